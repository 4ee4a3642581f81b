//! Describes an import by its single changes, for the audit log.

use std::collections::{BTreeMap, BTreeSet};

use crate::{Access, Change, Policy};

impl Policy {
    /// Returns what users and roles have gained and lost since `before`.
    pub fn changes_since(&self, before: &Policy) -> Vec<Change> {
        let (mut changes, none) = (Vec::new(), BTreeSet::new());
        for role in self.roles.keys() {
            let (old, new) = (before.grants(role), self.grants(role));
            for (keyspace, prefix) in old.keys().filter(|keys| !new.contains_key(*keys)).cloned() {
                changes.push(Change::Revoke { role: role.clone(), keyspace, prefix });
            }
            for ((keyspace, prefix), access) in new.into_iter().filter(|(keys, access)| old.get(keys) != Some(access)) {
                changes.push(Change::Grant { role: role.clone(), access, keyspace, prefix });
            }
        }
        for (user, new) in &self.users {
            let old = before.users.get(user).unwrap_or(&none);
            if !new.is_subset(old) || !before.users.contains_key(user) {
                changes.push(Change::AddUser { user: user.clone(), roles: Vec::from_iter(new - old) });
            }
            if !old.is_subset(new) {
                changes.push(Change::UnassignRoles { user: user.clone(), roles: Vec::from_iter(old - new) });
            }
        }
        let users = before.users.keys().filter(|user| !self.users.contains_key(*user));
        changes.extend(users.map(|user| Change::RemoveUser { user: user.clone() }));
        let roles = before.roles.keys().filter(|role| !self.roles.contains_key(*role));
        changes.extend(roles.map(|role| Change::RemoveRole { role: role.clone() }));
        changes
    }

    /// Returns a role's widest access by keyspace and prefix.
    fn grants(&self, role: &str) -> BTreeMap<(Option<String>, Vec<u8>), Access> {
        let mut grants = BTreeMap::new();
        for grant in self.roles.get(role).into_iter().flatten() {
            let keys = (grant.keyspace.as_ref().map(|keyspace| keyspace.name.clone()), grant.prefix.clone());
            if grant.access == Access::ReadWrite || !grants.contains_key(&keys) {
                grants.insert(keys, grant.access);
            }
        }
        grants
    }
}
