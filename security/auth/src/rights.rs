//! What one user may do, resolved from the settings and the policy.

use crate::keyspaces::of_keyspace;
use crate::resource_groups::{KEYSPACES, groups_of};
use crate::{Access, Denial, Grant, Policy, Roles, Settings};
use base::{KeyRange, KeySet};

/// The prefix of the cluster facts in PD's etcd.
const FACTS: &str = "/basalt/facts/";

/// The txn safe point in etcd, without which client-go stops reading after 100 s.
pub(crate) const SAFE_POINT: &str = "/tidb/store/gcworker/saved_safe_point";

/// The rights of a user under one version of the policy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rights {
    /// Why the user has no rights at all.
    absence: Option<Denial>,
    pub(crate) roles: Roles,
    /// The user keys that may be read.
    pub read: KeySet,
    /// The user keys that may be written.
    pub write: KeySet,
    /// The keys that may share a transaction with readable ones: all keys of each keyspace with a grant.
    pub(crate) related: KeySet,
    pub(crate) etcd_read: KeySet,
    pub(crate) etcd_write: KeySet,
}

impl Rights {
    /// Resolves the rights of `user`. Without a policy, only the users that `settings` name have any.
    pub fn resolve(user: &str, settings: &Settings, policy: Option<&Policy>) -> Rights {
        let configured = [("node", &settings.nodes), ("admin", &settings.admins)];
        let configured = configured.into_iter().find(|(_, names)| names.iter().any(|name| name == user));
        match (configured.and_then(|(role, _)| Roles::named(role)), policy) {
            (Some(roles), _) => Rights::new(roles, &[]),
            (None, Some(policy)) if let Some(names) = policy.users.get(user) => {
                let built_in = names.iter().filter_map(|name| Roles::named(name));
                let roles = built_in.filter(|roles| !roles.has_any(Roles::NODE)).fold(Roles::NONE, Roles::or);
                Rights::new(roles, &Vec::from_iter(names.iter().filter_map(|name| policy.roles.get(name)).flatten()))
            }
            (None, Some(_)) => Rights { absence: Some(Denial::UnknownUser), ..Rights::default() },
            (None, None) => Rights { absence: Some(Denial::NoPolicy), ..Rights::default() },
        }
    }

    fn new(roles: Roles, grants: &[&Grant]) -> Rights {
        let (mut read, mut write, mut related) = (Vec::new(), Vec::new(), Vec::new());
        let span = |(start, end): (&str, &str)| KeyRange::new(start.as_bytes(), end.as_bytes());
        let shared_groups = [("resource_group/", KEYSPACES.0), (KEYSPACES.1, "resource_group0")];
        let (mut etcd_read, mut etcd_write) = (Vec::from(shared_groups.map(span)), Vec::new());
        let mut safe_points = vec![KeyRange::of_key(SAFE_POINT)];
        for grant in grants {
            let spans = if grant.access == Access::ReadWrite { &mut write } else { &mut read };
            if let Some(keyspace) = &grant.keyspace {
                spans.extend(of_keyspace(keyspace.id, &grant.prefix));
                related.extend(of_keyspace(keyspace.id, b""));
                safe_points.push(KeyRange::of_key(format!("/keyspaces/tidb/{}{SAFE_POINT}", keyspace.id)));
            } else {
                spans.push(KeyRange::of_prefix(&grant.prefix));
                related.extend(related_to(&grant.prefix));
            }
        }
        if roles.has_any(Roles::MONITOR) {
            etcd_read.extend(["/basalt/upgrade", "/basalt/mirror/record"].map(KeyRange::of_key));
            etcd_read
                .extend(["/basalt/notices/", "/basalt/differences/", "/basalt/log-backup/"].map(KeyRange::of_prefix));
        }
        if roles.has_any(Roles::MONITOR) || roles.has_any(Roles::BACKUP) {
            etcd_read.push(KeyRange::of_prefix(FACTS));
        }
        if [Roles::GC, Roles::CDC, Roles::BACKUP].into_iter().any(|role| roles.has_any(role)) {
            etcd_read.push(KeyRange::of_prefix("/basalt/restore/period/"));
        }
        if roles.has_any(Roles::GC) {
            etcd_read.push(KeyRange::of_prefix("/tidb/server/minstartts"));
            etcd_write.extend(safe_points.iter().cloned());
        }
        if roles.has_any(Roles::CDC) {
            read.extend(["m", "t"].map(KeyRange::of_prefix));
            etcd_read.extend([
                KeyRange::of_key("health"),
                KeyRange::of_prefix("/topology/"),
                KeyRange::of_prefix("/tidb/brie/import"),
            ]);
            etcd_write.extend(["/tidb/cdc", "/ticdc/", "/topology/ticdc/"].map(KeyRange::of_prefix));
        }
        if roles.has_any(Roles::BACKUP) {
            read.push(KeyRange::of_prefix(""));
            etcd_write.extend(["/tidb/br-stream", "/basalt/backup/", "/basalt/log-backup/"].map(KeyRange::of_prefix));
        }
        if roles.has_any(Roles::TIDB) {
            write.extend(["m", "t"].map(KeyRange::of_prefix));
            etcd_read.push(KeyRange::of_prefix("/pd/"));
            // All but the keys of Basalt and of PD, and the resource groups of other keyspaces.
            etcd_write
                .extend([("", "/basalt/"), ("/basalt0", "/pd/"), ("/pd0", KEYSPACES.0), (KEYSPACES.1, "")].map(span));
            etcd_write.extend(groups_of(&write.iter().cloned().collect()));
        }
        if roles.has_any(Roles::ADMIN) {
            write.push(KeyRange::of_prefix(""));
            etcd_write.push(KeyRange::of_prefix(""));
        }
        read.extend(write.iter().cloned());
        etcd_read.extend(groups_of(&read.iter().cloned().collect()));
        Rights {
            absence: None,
            roles,
            related: related.into_iter().chain(read.iter().cloned()).collect(),
            read: read.into_iter().collect(),
            write: write.into_iter().collect(),
            etcd_read: etcd_read.into_iter().chain(safe_points).chain(etcd_write.iter().cloned()).collect(),
            etcd_write: etcd_write.into_iter().collect(),
        }
    }

    /// Returns whether the user has any of `roles`.
    pub fn has(&self, roles: Roles) -> bool {
        self.roles.has_any(roles)
    }

    /// Returns whether the user has the built-in role `name`, or one that includes it.
    pub fn has_role_named(&self, name: &str) -> bool {
        Roles::named(name).is_some_and(|roles| self.roles.has_all(roles))
    }

    /// Fails unless the policy or the settings name the user.
    pub fn check_user(&self) -> Result<(), Denial> {
        self.absence.map_or(Ok(()), Err)
    }

    /// Fails unless the user has any of `roles`.
    pub fn check_role(&self, roles: Roles) -> Result<(), Denial> {
        self.check_user()?;
        Denial::Role(roles).unless(self.has(roles))
    }

    /// Fails unless the user may access a range of PD's etcd. As in etcd, an empty `end` selects `key` alone, and a
    /// zero byte all keys from `key` on.
    pub fn check_etcd(&self, access: Access, key: &[u8], end: &[u8]) -> Result<(), Denial> {
        let spans = if access == Access::Read { &self.etcd_read } else { &self.etcd_write };
        let end = match end {
            [] => &[key, b"\0"].concat(),
            [0] => &b""[..],
            end => end,
        };
        let changes_facts =
            access == Access::ReadWrite && KeySet::from_iter([KeyRange::of_prefix(FACTS)]).overlaps(key, end);
        if changes_facts { Denial::Facts } else { Denial::Etcd }.unless(spans.covers(key, end))
    }

    /// Fails unless the user may follow the changes between two encoded keys. A bound that is none is unbounded.
    pub fn check_feed(&self, start: &[u8], end: &[u8]) -> Result<(), Denial> {
        self.check_user()?;
        let [start, end] = [start, end].map(|bound| decoded(bound).unwrap_or_default());
        Denial::Read.unless(self.read.covers(&start, &end))
    }

    /// Fails unless the user may scatter the region with these bounds, which takes one writable key in it.
    pub fn check_scatter(&self, start: &[u8], end: &[u8]) -> Result<(), Denial> {
        let [start, end] = [start, end].map(user_key);
        Denial::Write.unless(self.has(Roles::TIDB) || self.write.overlaps(&start, &end))
    }

    /// Returns whether these rights allow all that `other` does.
    pub fn includes(&self, other: &Rights) -> bool {
        (self.absence.is_none() || other.absence.is_some())
            && self.roles.has_all(other.roles)
            && self.read.includes(&other.read)
            && self.write.includes(&other.write)
            && self.etcd_read.includes(&other.etcd_read)
    }
}

/// Returns the keys that may share a transaction with those of a prefix that was granted without a keyspace.
fn related_to(prefix: &[u8]) -> Vec<KeyRange> {
    match prefix {
        [b'r' | b'x', high, middle, low, ..] => of_keyspace(u32::from_be_bytes([0, *high, *middle, *low]), b"").into(),
        _ => [("", "r"), ("s", "x"), ("y", "")]
            .map(|(start, end)| KeyRange::new(start.as_bytes(), end.as_bytes()))
            .into(),
    }
}

fn decoded(bound: &[u8]) -> Option<Vec<u8>> {
    let (key, length) = base::codec::decode_memcomparable(bound).ok()?;
    (length == bound.len()).then_some(key)
}

/// Returns the user key of a region bound. Only the bounds of raw keys under API V1 are not encoded.
pub(crate) fn user_key(bound: &[u8]) -> Vec<u8> {
    decoded(bound).unwrap_or_else(|| bound.to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::codec::memcomparable;

    fn resolve(user: &str, roles: &[&str]) -> Rights {
        let settings = Settings { nodes: vec!["store".into()], admins: vec!["root".into()], ..Settings::default() };
        let users = [(user.to_owned(), roles.iter().map(|role| (*role).to_owned()).collect())].into();
        Rights::resolve(user, &settings, Some(&Policy { users, ..Policy::default() }))
    }

    #[test]
    fn the_policy_neither_demotes_configured_users_nor_makes_nodes() {
        assert!(resolve("store", &[]).has(Roles::NODE));
        assert!(resolve("root", &["monitor"]).has(Roles::ADMIN) && !resolve("root", &[]).has(Roles::NODE));
        assert_eq!(resolve("ann", &["node"]), resolve("ann", &[]));
        assert_eq!(Rights::resolve("ann", &Settings::default(), None).check_user(), Err(Denial::NoPolicy));
    }

    #[test]
    fn no_role_below_admin_writes_the_keys_of_pd_or_the_policy() {
        let rights = resolve("ann", &["tidb", "cdc", "backup"]);
        for (key, end) in [(crate::POLICY_KEY, ""), ("/pd/cluster_id", "")] {
            assert_eq!(rights.check_etcd(Access::ReadWrite, key.as_bytes(), end.as_bytes()), Err(Denial::Etcd));
        }
        for (key, end) in [("/basalt/facts/record", ""), ("/", "0"), ("/a", "\0"), ("\0", "\0")] {
            assert_eq!(rights.check_etcd(Access::ReadWrite, key.as_bytes(), end.as_bytes()), Err(Denial::Facts));
        }
        assert_eq!(rights.check_etcd(Access::ReadWrite, b"/tidb/", b"/tidb0"), Ok(()));
    }

    #[test]
    fn a_feed_bound_that_is_not_an_encoded_key_is_unbounded() {
        let (rights, start, end) = (resolve("ann", &["cdc"]), memcomparable(b"t1"), memcomparable(b"t2"));
        assert_eq!(rights.check_feed(&start, &end), Ok(()));
        for (start, end) in [(&b"t1"[..], &end[..]), (&start, b"t2"), (&start, &[&end[..], b"0"].concat())] {
            assert_eq!(rights.check_feed(start, end), Err(Denial::Read));
        }
    }
}
