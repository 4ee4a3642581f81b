//! Resource groups. Their settings are at PD's keys, which clients read and watch.
//!
//! Each keyspace has its own groups, and so do the clients without a keyspace. The default group of a keyspace always
//! exists. It is stored with the keyspace's first change, so that a read writes nothing.

use super::{NULL_KEYSPACE, State};
use crate::kv::Op;
use bytes::Bytes;
use prost::Message as _;
use proto::resource_manager::{
    Consumption, GroupMode, GroupRequestUnitSettings, KeyspaceIdValue, ResourceGroup, TokenBucket, TokenLimitSettings,
};
use proto::rpc::{Code, Status};
use serde_json::json;

/// The key of the clients' configuration, which is JSON.
pub const CONTROLLER_KEY: &str = "resource_group/controller";
/// The prefix of the keys that hold a `ResourceGroup` without a keyspace each.
const SETTINGS_PREFIX: &str = "resource_group/settings/";
/// The group of requests that name none.
const DEFAULT_GROUP: &str = "default";
const NAME_BYTES_MAX: usize = 32;
const PRIORITY_MEDIUM: u32 = 8;
const PRIORITY_MAX: u32 = 16;

/// Why a resource group cannot be read or changed. The texts are PD's, except that of `UnsupportedMode`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages say it all")]
pub enum ResourceGroupError {
    #[error("[PD:resourcemanager:ErrGroupNotExists]the {0} resource group does not exist")]
    NotFound(String),
    #[error("[PD:resourcemanager:ErrKeyspaceNotExists]the keyspace does not exist with id {0}")]
    NoKeyspace(u32),
    #[error("[PD:resourcemanager:ErrDeleteReservedGroup]cannot delete reserved group")]
    Reserved,
    #[error(
        "[PD:resourcemanager:ErrInvalidGroup]invalid group settings, please check the group name, priority and the \
         number of resources"
    )]
    Invalid,
    #[error("invalid resource group settings, RU mode should set RU settings")]
    NoLimit,
    #[error("resource groups must use RU mode")]
    UnsupportedMode,
}

/// Returns the token bucket in a group's settings.
pub fn token_bucket(group: &mut ResourceGroup) -> Option<&mut TokenBucket> {
    group.r_u_settings.as_mut()?.r_u.as_mut()
}

/// Returns the keyspace that a message names.
pub fn keyspace_of(id: Option<KeyspaceIdValue>) -> Option<u32> {
    id.map(|id| id.value).filter(|id| *id != NULL_KEYSPACE)
}

/// The identity of a group.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[allow(missing_docs, reason = "the field names say it all")]
pub struct GroupId {
    pub keyspace: Option<u32>,
    pub name: String,
}

impl GroupId {
    /// Takes the two fields of a request.
    pub fn new(keyspace: Option<KeyspaceIdValue>, name: &str) -> GroupId {
        GroupId { keyspace: keyspace_of(keyspace), name: name.to_owned() }
    }

    /// Returns the identity of `group`.
    pub fn of(group: &ResourceGroup) -> GroupId {
        GroupId::new(group.keyspace_id, &group.name)
    }

    /// Returns the keyspace as responses have it. Go's clients would take an absent one for keyspace 0.
    pub fn keyspace_value(&self) -> Option<KeyspaceIdValue> {
        Some(KeyspaceIdValue { value: self.keyspace.unwrap_or(NULL_KEYSPACE) })
    }
}

impl State {
    /// Creates the default group without a keyspace and the clients' configuration if they do not exist.
    pub fn init_resource_groups(&mut self) {
        let defaults = [
            (settings_key(None, DEFAULT_GROUP), default_group(None).encode_to_vec()),
            (CONTROLLER_KEY.into(), default_controller_config()),
        ];
        let missing = defaults.into_iter().filter(|(key, _)| self.space.get(key).is_none());
        self.commit(missing.map(|(key, value)| Op::put(key, value)).collect());
    }

    /// Returns the settings of a group.
    pub fn resource_group(&self, id: &GroupId) -> Result<ResourceGroup, ResourceGroupError> {
        self.check_keyspace(id.keyspace)?;
        let stored = self.space.value(&settings_key(id.keyspace, &id.name));
        let group = stored.and_then(|value| decode(id.keyspace, &id.name, value));
        let group = group.or_else(|| (id.name == DEFAULT_GROUP).then(|| default_group(id.keyspace)));
        group.ok_or_else(|| ResourceGroupError::NotFound(id.name.clone()))
    }

    /// Returns the settings of a keyspace's groups, ordered by name.
    pub fn resource_groups(&self, keyspace: Option<u32>) -> Result<Vec<ResourceGroup>, ResourceGroupError> {
        self.check_keyspace(keyspace)?;
        let prefix = settings_key(keyspace, "");
        let stored = self.space.prefix(&prefix).filter_map(|(key, record)| {
            decode(keyspace, std::str::from_utf8(&key[prefix.len()..]).ok()?, &record.value)
        });
        let mut groups: Vec<ResourceGroup> = stored.collect();
        if let Err(position) = groups.binary_search_by(|group| group.name.as_str().cmp(DEFAULT_GROUP)) {
            groups.insert(position, default_group(keyspace));
        }
        Ok(groups)
    }

    /// Creates a group or replaces its settings. Its tokens and statistics are not settings, and are not stored.
    pub fn put_resource_group(&mut self, mut group: ResourceGroup) -> Result<(), ResourceGroupError> {
        if !(1..=NAME_BYTES_MAX).contains(&group.name.len()) || group.priority > PRIORITY_MAX {
            return Err(ResourceGroupError::Invalid);
        }
        if group.mode() != GroupMode::RuMode {
            return Err(ResourceGroupError::UnsupportedMode);
        }
        let bucket = token_bucket(&mut group).filter(|bucket| bucket.settings.is_some());
        bucket.ok_or(ResourceGroupError::NoLimit)?.tokens = 0.0;
        let keyspace = keyspace_of(group.keyspace_id);
        self.check_keyspace(keyspace)?;
        let group = ResourceGroup { ru_stats: None, keyspace_id: stored_keyspace(keyspace), ..group };
        let mut ops = vec![Op::put(settings_key(keyspace, &group.name), group.encode_to_vec())];
        let default_key = settings_key(keyspace, DEFAULT_GROUP);
        if group.name != DEFAULT_GROUP && self.space.get(&default_key).is_none() {
            ops.push(Op::put(default_key, default_group(keyspace).encode_to_vec()));
        }
        self.commit(ops);
        Ok(())
    }

    /// Deletes a group and its consumption. As in PD, an unknown group is not an error.
    pub fn delete_resource_group(&mut self, GroupId { keyspace, name }: &GroupId) -> Result<(), ResourceGroupError> {
        self.check_keyspace(*keyspace)?;
        if name == DEFAULT_GROUP {
            return Err(ResourceGroupError::Reserved);
        }
        self.commit(vec![
            Op::delete(settings_key(*keyspace, name)),
            Op::delete(self.keys.consumption(*keyspace, name)),
        ]);
        Ok(())
    }

    /// Returns the saved consumption of a group.
    pub fn consumption(&self, id: &GroupId) -> Consumption {
        let value = self.space.value(&self.keys.consumption(id.keyspace, &id.name));
        value.and_then(|value| Consumption::decode(value.clone()).ok()).unwrap_or_default()
    }

    /// Saves the consumption of a group if it has changed.
    pub fn set_consumption(&mut self, id: &GroupId, total: &Consumption) {
        if self.consumption(id) != *total {
            self.commit(vec![Op::put(self.keys.consumption(id.keyspace, &id.name), total.encode_to_vec())]);
        }
    }

    /// Refuses an unused id, whose groups a later keyspace would inherit.
    fn check_keyspace(&self, keyspace: Option<u32>) -> Result<(), ResourceGroupError> {
        let unknown = keyspace.filter(|id| self.space.get(&self.keys.keyspace(*id)).is_none());
        unknown.map_or(Ok(()), |id| Err(ResourceGroupError::NoKeyspace(id)))
    }
}

fn settings_key(keyspace: Option<u32>, name: &str) -> Vec<u8> {
    (keyspace.map_or_else(|| SETTINGS_PREFIX.to_owned(), auth::resource_groups::settings_prefix) + name).into_bytes()
}

fn stored_keyspace(keyspace: Option<u32>) -> Option<KeyspaceIdValue> {
    keyspace.map(|value| KeyspaceIdValue { value })
}

/// Decodes stored settings. The key decides the group's identity, because an etcd client may have written any value.
fn decode(keyspace: Option<u32>, name: &str, value: &Bytes) -> Option<ResourceGroup> {
    let group = ResourceGroup::decode(value.clone()).ok()?;
    Some(ResourceGroup { name: name.to_owned(), keyspace_id: stored_keyspace(keyspace), ..group })
}

fn default_group(keyspace: Option<u32>) -> ResourceGroup {
    let unlimited = TokenLimitSettings { fill_rate: i32::MAX as u64, burst_limit: -1, max_tokens: 0.0 };
    let bucket = TokenBucket { settings: Some(unlimited), tokens: 0.0 };
    ResourceGroup {
        name: DEFAULT_GROUP.to_owned(),
        mode: GroupMode::RuMode.into(),
        r_u_settings: Some(GroupRequestUnitSettings { r_u: Some(bucket) }),
        priority: PRIORITY_MEDIUM,
        keyspace_id: stored_keyspace(keyspace),
        ..ResourceGroup::default()
    }
}

/// Returns PD's default waiting times and prices in RU.
fn default_controller_config() -> Vec<u8> {
    let config = json!({
        "degraded-mode-wait-duration": "0s",
        "ltb-max-wait-duration": "30s",
        "ltb-token-rpc-max-delay": "1s",
        "enable-controller-trace-log": "false",
        "request-unit": {
            "read-base-cost": 0.125,
            "read-per-batch-base-cost": 0.5,
            "read-cost-per-byte": 1.0 / 65536.0,
            "write-base-cost": 1,
            "write-per-batch-base-cost": 1,
            "write-cost-per-byte": 1.0 / 1024.0,
            "read-cpu-ms-cost": 1.0 / 3.0,
        },
    });
    config.to_string().into_bytes()
}

/// PD reports all these errors with the code UNKNOWN.
impl From<ResourceGroupError> for Status {
    fn from(error: ResourceGroupError) -> Status {
        Status::new(Code::Unknown, error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The group `app` with a fill rate of 10, as release 0.3.0 stores it. A keyspace adds the field 9.
    const APP: &[u8] = b"\x0a\x03app\x10\x01\x1a\x06\x0a\x04\x0a\x02\x08\x0a";

    #[test]
    fn groups_of_earlier_releases_have_no_keyspace_and_new_ones_have_other_keys() {
        let mut state = State::create(base::ClusterId(1));
        state.create_default_keyspace(base::UnixTime(0));
        state.init_resource_groups();
        state.commit(vec![Op::put("resource_group/settings/app", APP)]);
        let id = |value| GroupId::new(Some(KeyspaceIdValue { value }), "app");
        let old = state.resource_group(&id(NULL_KEYSPACE)).expect("the group stays");
        assert_eq!(state.resource_group(&id(0)), Err(ResourceGroupError::NotFound("app".into())));

        for id in [id(0), id(NULL_KEYSPACE)] {
            let group = ResourceGroup { keyspace_id: id.keyspace_value(), ..old.clone() };
            state.put_resource_group(group).expect("valid");
        }
        let keys = state.space.prefix(b"resource_group/").map(|(key, _)| String::from_utf8_lossy(&key[15..]));
        let expected = [
            "controller",
            "keyspace/settings/0/app",
            "keyspace/settings/0/default",
            "settings/app",
            "settings/default",
        ];
        assert_eq!(keys.collect::<Vec<_>>(), expected);
        let value = |key: &str| state.space.value(key.as_bytes()).expect(key).to_vec();
        assert_eq!(value("resource_group/settings/app"), APP);
        assert_eq!(value("resource_group/keyspace/settings/0/app"), [APP, b"\x4a\x00"].concat());
    }

    #[test]
    fn a_stored_value_cannot_claim_another_identity() {
        let mut state = State::create(base::ClusterId(1));
        state.commit(vec![Op::put("resource_group/settings/other", [APP, b"\x4a\x02\x08\x07"].concat())]);
        let id = GroupId::new(None, "other");
        assert_eq!(GroupId::of(&state.resource_group(&id).expect("a group")), id);
        assert_eq!(GroupId::of(&state.resource_groups(None).expect("groups")[1]), id);
    }
}
