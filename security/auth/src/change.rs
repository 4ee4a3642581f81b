//! Changes of the policy.

use serde::{Deserialize, Serialize};

use crate::policy::hexadecimal;
use crate::{Access, Grant, Keyspace, Policy, Roles};

/// X.509 allows a common name 64 characters.
const NAME_CHARS_MAX: usize = 64;
/// Every node fetches and resolves the whole policy after each change. An export must also fit in one HTTP request.
const POLICY_BYTES_MAX: usize = 1000 << 10;

/// One change, as the body of a request to PD. Keyspaces are given by name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "change", rename_all = "kebab-case", deny_unknown_fields)]
#[allow(missing_docs, reason = "the names say it all")]
pub enum Change {
    /// Creates the user if necessary, and adds the roles.
    AddUser {
        user: String,
        roles: Vec<String>,
    },
    RemoveUser {
        user: String,
    },
    UnassignRoles {
        user: String,
        roles: Vec<String>,
    },
    /// Creates the role if necessary. Replaces its grant of the same keys.
    Grant {
        role: String,
        access: Access,
        keyspace: Option<String>,
        #[serde(with = "hexadecimal")]
        prefix: Vec<u8>,
    },
    Revoke {
        role: String,
        keyspace: Option<String>,
        #[serde(with = "hexadecimal")]
        prefix: Vec<u8>,
    },
    /// Also takes the role from its users.
    RemoveRole {
        role: String,
    },
    /// Replaces all users and roles.
    Import {
        policy: Policy,
    },
}

/// Why a change is rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages say it all")]
pub enum ChangeError {
    #[error("{0:?} is not a valid name: it must have 1 to {NAME_CHARS_MAX} characters, and no control characters")]
    Name(String),
    #[error("there is no user {0:?}")]
    NoUser(String),
    #[error("there is no role {0:?}; `basalt ctl auth role grant` creates one")]
    NoRole(String),
    #[error("there is no keyspace {0:?}")]
    NoKeyspace(String),
    #[error("the user {0:?} does not have the role {1:?}")]
    NotAssigned(String, String),
    #[error("the role {0:?} has no grant of exactly these keys; `basalt ctl auth show` lists its grants")]
    NoGrant(String),
    #[error("the role {0:?} is built in and cannot be changed")]
    BuiltIn(String),
    #[error("only security.authorization.nodes gives the role \"node\"")]
    Node,
    #[error("the policy would exceed {} KiB", POLICY_BYTES_MAX >> 10)]
    TooLarge,
}

impl Policy {
    /// Returns the next version of the policy. `keyspace_id` looks a keyspace up by its name.
    pub fn changed(mut self, change: Change, keyspace_id: impl Fn(&str) -> Option<u32>) -> Result<Policy, ChangeError> {
        match change {
            Change::AddUser { user, roles } => self.users.entry(user).or_default().extend(roles),
            Change::RemoveUser { user } => drop(self.users.remove(&user).ok_or(ChangeError::NoUser(user))?),
            Change::UnassignRoles { user, roles } => {
                let assigned = self.users.get_mut(&user).ok_or_else(|| ChangeError::NoUser(user.clone()))?;
                if let Some(role) = roles.iter().find(|role| !assigned.contains(*role)) {
                    return Err(ChangeError::NotAssigned(user, role.clone()));
                }
                assigned.retain(|role| !roles.contains(role));
            }
            Change::Grant { role, access, keyspace, prefix } => {
                let find = |name: String| match keyspace_id(&name) {
                    Some(id) => Ok(Keyspace { id, name }),
                    None => Err(ChangeError::NoKeyspace(name)),
                };
                let grants = self.roles.entry(role).or_default();
                grants.retain(|grant| !is_of(grant, keyspace.as_ref(), &prefix));
                grants.push(Grant { access, keyspace: keyspace.map(find).transpose()?, prefix });
            }
            Change::Revoke { role, keyspace, prefix } => {
                let grants = self.roles.get_mut(&role).ok_or_else(|| missing_role(&role))?;
                if grants.extract_if(.., |grant| is_of(grant, keyspace.as_ref(), &prefix)).count() == 0 {
                    return Err(ChangeError::NoGrant(role));
                }
            }
            Change::RemoveRole { role } => {
                self.roles.remove(&role).ok_or_else(|| missing_role(&role))?;
                self.users.values_mut().for_each(|roles| _ = roles.remove(&role));
            }
            Change::Import { policy } => {
                self = Policy { version: self.version, ..policy };
                // The file may come from a cluster in which its IDs belong to other keyspaces.
                for keyspace in self.roles.values_mut().flatten().filter_map(|grant| grant.keyspace.as_mut()) {
                    let id = keyspace_id(&keyspace.name);
                    keyspace.id = id.ok_or_else(|| ChangeError::NoKeyspace(keyspace.name.clone()))?;
                }
            }
        }
        self.version += 1;
        self.validate()?;
        Ok(self)
    }

    fn validate(&self) -> Result<(), ChangeError> {
        let is_valid =
            |name: &str| (1..=NAME_CHARS_MAX).contains(&name.chars().count()) && !name.contains(char::is_control);
        if let Some(name) = self.users.keys().chain(self.roles.keys()).find(|name| !is_valid(name)) {
            return Err(ChangeError::Name(name.clone()));
        }
        if let Some(role) = self.roles.keys().find(|role| Roles::named(role).is_some()) {
            return Err(ChangeError::BuiltIn(role.clone()));
        }
        for role in self.users.values().flatten() {
            match Roles::named(role) {
                Some(roles) if roles.has_any(Roles::NODE) => return Err(ChangeError::Node),
                None if !self.roles.contains_key(role) => return Err(ChangeError::NoRole(role.clone())),
                _ => {}
            }
        }
        if self.encode().len() > POLICY_BYTES_MAX { Err(ChangeError::TooLarge) } else { Ok(()) }
    }
}

fn is_of(grant: &Grant, keyspace: Option<&String>, prefix: &[u8]) -> bool {
    grant.prefix == prefix && grant.keyspace.as_ref().map(|keyspace| &keyspace.name) == keyspace
}

fn missing_role(role: &str) -> ChangeError {
    if Roles::named(role).is_some() { ChangeError::BuiltIn(role.into()) } else { ChangeError::NoRole(role.into()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn apply(policy: &Policy, change: Change) -> Result<Policy, ChangeError> {
        policy.clone().changed(change, |name| (name == "shop").then_some(7))
    }

    fn grant(role: &str, access: Access, keyspace: &str) -> Change {
        Change::Grant { role: role.into(), access, keyspace: Some(keyspace.into()), prefix: Vec::new() }
    }

    fn add(user: &str, role: &str) -> Change {
        Change::AddUser { user: user.into(), roles: vec![role.into()] }
    }

    #[test]
    fn a_grant_replaces_that_of_the_same_keys_and_a_removed_role_leaves_its_users() {
        let changes = [grant("r", Access::ReadWrite, "shop"), grant("r", Access::Read, "shop"), add("ann", "r")];
        let policy = changes.into_iter().try_fold(Policy::default(), |policy, change| apply(&policy, change));
        let policy = policy.expect("valid changes");
        let keyspace = Some(Keyspace { id: 7, name: "shop".into() });
        assert_eq!(policy.roles["r"], [Grant { access: Access::Read, keyspace, prefix: Vec::new() }]);
        let policy = apply(&policy, Change::RemoveRole { role: "r".into() }).expect("the role exists");
        assert_eq!((policy.version, policy.users["ann"].len(), policy.roles.len()), (4, 0, 0));
    }

    #[test]
    fn invalid_changes_are_rejected() {
        let policy = apply(&Policy::default(), grant("r", Access::Read, "shop")).expect("a valid change");
        let large = Change::Grant { role: "r".into(), access: Access::Read, keyspace: None, prefix: vec![0; 1 << 19] };
        for (change, error) in [
            (add("ann", "node"), ChangeError::Node),
            (add("ann", "typo"), ChangeError::NoRole("typo".into())),
            (add("", "gc"), ChangeError::Name(String::new())),
            (add("a\nb", "gc"), ChangeError::Name("a\nb".into())),
            (grant("admin", Access::Read, "shop"), ChangeError::BuiltIn("admin".into())),
            (grant("r", Access::Read, "other"), ChangeError::NoKeyspace("other".into())),
            (Change::Revoke { role: "r".into(), keyspace: None, prefix: Vec::new() }, ChangeError::NoGrant("r".into())),
            (Change::RemoveUser { user: "ann".into() }, ChangeError::NoUser("ann".into())),
            (large, ChangeError::TooLarge),
        ] {
            assert_eq!(apply(&policy, change), Err(error));
        }
    }
}
