//! The etcd keys of resource groups. Access to the groups of a keyspace is access to their keys, whichever API is used.

use bytes::Bytes;

use crate::{Access, Denial, Rights};
use base::{KeyRange, KeySet};

/// The start and the end of the keys that belong to keyspaces.
pub(crate) const KEYSPACES: (&str, &str) = ("resource_group/keyspace/", "resource_group/keyspace0");
const SETTINGS: &str = "resource_group/keyspace/settings/";

/// Returns the prefix of the keys that hold the settings of a keyspace's groups.
pub fn settings_prefix(keyspace: u32) -> String {
    format!("{SETTINGS}{keyspace}/")
}

/// Returns the range that a request of `MetaStorage` for `[key, end)` reads.
///
/// PD's client asks for the groups of keyspace 1 with the prefix `resource_group/keyspace/settings/1`. That also matches
/// keyspace 10, whose settings the client would apply to its own groups of the same names.
pub fn intended_range(key: Bytes, end: Bytes) -> (Bytes, Bytes) {
    let id = key.strip_prefix(SETTINGS.as_bytes()).unwrap_or_default();
    if id.is_empty() || !id.iter().all(u8::is_ascii_digit) || KeyRange::of_prefix(&key).end != end {
        return (key, end);
    }
    let KeyRange { start, end } = KeyRange::of_prefix([&key[..], b"/"].concat());
    (start, end)
}

/// Returns the etcd keys of the groups of each keyspace that has any of the user keys `keys`.
pub(crate) fn groups_of(keys: &KeySet) -> Vec<KeyRange> {
    if keys.covers(b"r", b"s") || keys.covers(b"x", b"y") {
        return vec![KeyRange::of_prefix(KEYSPACES.0)];
    }
    // Adjacent keyspaces form one range.
    let ids = keys.ranges().filter_map(|(start, end)| {
        let (mode, first) = keyspace_of(start)?;
        let last = match keyspace_of(end) {
            Some((same, next)) if same == mode && end.len() == 4 => next.checked_sub(1)?,
            Some((same, last)) if same == mode => last,
            _ => first,
        };
        Some(first..=last)
    });
    ids.flatten().map(|id| KeyRange::of_prefix(settings_prefix(id))).collect()
}

/// Returns the mode and the keyspace of a key of API V2.
fn keyspace_of(key: &[u8]) -> Option<(u8, u32)> {
    let [mode @ (b'r' | b'x'), high, middle, low, ..] = key else { return None };
    Some((*mode, u32::from_be_bytes([0, *high, *middle, *low])))
}

impl Rights {
    /// Fails unless the user may access the resource groups of a keyspace, which takes a grant in it. The groups without
    /// a keyspace need none.
    pub(crate) fn check_groups(&self, access: Access, keyspace: Option<u32>) -> Result<(), Denial> {
        let Some(id) = keyspace.filter(|id| *id != u32::MAX) else { return Ok(()) };
        let KeyRange { start, end } = KeyRange::of_prefix(settings_prefix(id));
        Denial::Keyspace.unless(self.check_etcd(access, &start, &end).is_ok())
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use proto::keyspacepb::LoadKeyspaceByIdRequest;
    use proto::meta_storagepb as meta;
    use proto::resource_manager::*;

    use super::*;
    use crate::{Grant, Keyspace, Policy, Settings, table};

    const GROUPS: &str = "resource_manager.ResourceManager";

    /// Returns the rights of a user with built-in `roles`, and a grant in each of `keyspaces`.
    fn user(roles: &[&str], access: Access, keyspaces: &[u32]) -> Rights {
        let grant =
            |&id: &u32| Grant { access, keyspace: Some(Keyspace { name: format!("k{id}"), id }), prefix: Vec::new() };
        let policy = Policy {
            users: [("ann".into(), roles.iter().chain(&["own"]).map(|role| (*role).into()).collect())].into(),
            roles: [("own".into(), keyspaces.iter().map(grant).collect())].into(),
            ..Policy::default()
        };
        Rights::resolve("ann", &Settings::default(), Some(&policy))
    }

    fn allows(rights: &Rights, service: &str, method: &str, request: &impl Message) -> bool {
        let rule = table::method(service, method).expect("a rule");
        rule.check_call(rights).is_ok() && rule.check_message(rights, &request.encode_to_vec().into()).is_ok()
    }

    /// Returns whether the user may read and change the groups of a keyspace. All ways to do that must agree.
    fn reach(rights: &Rights, id: u32) -> (bool, bool) {
        let keyspace_id = Some(KeyspaceIdValue { value: id });
        let prefix = if id == u32::MAX { "resource_group/settings".to_owned() } else { format!("{SETTINGS}{id}") };
        let KeyRange { start: key, end } = KeyRange::of_prefix(&prefix);
        let watch = meta::WatchRequest { key, range_end: end, ..Default::default() };
        let get = meta::GetRequest { key: watch.key.clone(), range_end: watch.range_end.clone(), ..Default::default() };
        let requests = vec![TokenBucketRequest::default(), TokenBucketRequest { keyspace_id, ..Default::default() }];
        let reads = [
            allows(
                rights,
                GROUPS,
                "ListResourceGroups",
                &ListResourceGroupsRequest { keyspace_id, with_ru_stats: true },
            ),
            allows(rights, GROUPS, "GetResourceGroup", &GetResourceGroupRequest { keyspace_id, ..Default::default() }),
            allows(rights, GROUPS, "AcquireTokenBuckets", &TokenBucketsRequest { requests, ..Default::default() }),
            allows(rights, "meta_storagepb.MetaStorage", "Watch", &watch),
            allows(rights, "meta_storagepb.MetaStorage", "Get", &get),
        ];
        let put = PutResourceGroupRequest { group: Some(ResourceGroup { keyspace_id, ..Default::default() }) };
        let delete = DeleteResourceGroupRequest { keyspace_id, ..Default::default() };
        let changes = [
            allows(rights, GROUPS, "AddResourceGroup", &put),
            allows(rights, GROUPS, "ModifyResourceGroup", &put),
            allows(rights, GROUPS, "DeleteResourceGroup", &delete),
            rights.check_etcd(Access::ReadWrite, format!("{prefix}/app").as_bytes(), b"").is_ok(),
        ];
        assert!(reads == [reads[0]; 5] && changes == [changes[0]; 4], "keyspace {id}: {reads:?} {changes:?}");
        (reads[0], changes[0])
    }

    #[test]
    fn a_tenant_reaches_only_the_groups_of_its_keyspaces() {
        let (none, reads, changes) = ((false, false), (true, false), (true, true));
        for (rights, expected) in [
            (user(&[], Access::ReadWrite, &[]), [none, none, none, none, none, reads]),
            (user(&[], Access::ReadWrite, &[1]), [none, reads, none, none, none, reads]),
            (user(&["tidb"], Access::Read, &[1]), [none, reads, none, none, none, changes]),
            (user(&["tidb"], Access::ReadWrite, &[1, 2]), [none, changes, changes, none, none, changes]),
            (user(&["tidb", "backup"], Access::ReadWrite, &[0]), [changes, reads, reads, reads, reads, changes]),
            (user(&["admin"], Access::Read, &[]), [changes; 6]),
        ] {
            assert_eq!([0, 1, 2, 3, 10, u32::MAX].map(|id| reach(&rights, id)), expected);
        }
    }

    #[test]
    fn a_tenant_loads_only_its_own_keyspace_by_id() {
        let loads = |rights: &Rights, id| {
            allows(rights, "keyspacepb.Keyspace", "LoadKeyspaceByID", &LoadKeyspaceByIdRequest { header: None, id })
        };
        let (tenant, monitor) = (user(&[], Access::Read, &[1]), user(&["monitor"], Access::Read, &[]));
        assert_eq!([0, 1, 2].map(|id| loads(&tenant, id)), [false, true, false]);
        assert!(loads(&monitor, 2));
    }

    #[test]
    fn only_the_prefix_of_a_keyspace_id_is_narrowed() {
        let intended = |key: &str, end: &str| {
            let [key, end] = [key, end].map(|rest| Bytes::from(format!("{SETTINGS}{rest}")));
            let (key, end) = intended_range(key, end);
            [key, end].map(|bound| String::from_utf8_lossy(&bound[SETTINGS.len()..]).into_owned())
        };
        assert_eq!(intended("1", "2"), ["1/", "10"]);
        assert_eq!(intended("19", "1:"), ["19/", "190"]);
        for (key, end) in [("1", "3"), ("1/", "10"), ("1/a", "1/b"), ("", "9")] {
            assert_eq!(intended(key, end), [key, end]);
        }
    }
}
