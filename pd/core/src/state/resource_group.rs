//! Resource groups. Their settings are at PD's keys, which clients read and watch.

use super::State;
use crate::kv::Op;
use prost::Message as _;
use proto::resource_manager::{
    Consumption, GroupMode, GroupRequestUnitSettings, ResourceGroup, TokenBucket, TokenLimitSettings,
};
use proto::rpc::{Code, Status};
use serde_json::json;

/// The key of the clients' configuration, which is JSON.
pub const CONTROLLER_KEY: &str = "resource_group/controller";
/// The prefix of the keys that hold a `ResourceGroup` each.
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

impl State {
    /// Creates the default group and the clients' configuration if they do not exist.
    pub fn init_resource_groups(&mut self) {
        let defaults = [
            (settings_key(DEFAULT_GROUP), default_group().encode_to_vec()),
            (CONTROLLER_KEY.into(), default_controller_config()),
        ];
        let missing = defaults.into_iter().filter(|(key, _)| self.space.get(key).is_none());
        self.commit(missing.map(|(key, value)| Op::put(key, value)).collect());
    }

    /// Returns the settings of a group.
    pub fn resource_group(&self, name: &str) -> Result<ResourceGroup, ResourceGroupError> {
        let group = self.space.value(&settings_key(name)).and_then(|value| ResourceGroup::decode(value.clone()).ok());
        group.ok_or_else(|| ResourceGroupError::NotFound(name.to_owned()))
    }

    /// Returns the settings of all groups, ordered by name.
    pub fn resource_groups(&self) -> Vec<ResourceGroup> {
        let records = self.space.prefix(SETTINGS_PREFIX.as_bytes());
        records.filter_map(|(_, record)| ResourceGroup::decode(record.value.clone()).ok()).collect()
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
        group.ru_stats = None;
        self.commit(vec![Op::put(settings_key(&group.name), group.encode_to_vec())]);
        Ok(())
    }

    /// Deletes a group and its consumption. As in PD, an unknown group is not an error.
    pub fn delete_resource_group(&mut self, name: &str) -> Result<(), ResourceGroupError> {
        if name == DEFAULT_GROUP {
            return Err(ResourceGroupError::Reserved);
        }
        self.commit(vec![Op::delete(settings_key(name)), Op::delete(self.keys.consumption(name))]);
        Ok(())
    }

    /// Returns the saved consumption of a group.
    pub fn consumption(&self, name: &str) -> Consumption {
        let value = self.space.value(&self.keys.consumption(name));
        value.and_then(|value| Consumption::decode(value.clone()).ok()).unwrap_or_default()
    }

    /// Saves the consumption of a group if it has changed.
    pub fn set_consumption(&mut self, name: &str, total: &Consumption) {
        if self.consumption(name) != *total {
            self.commit(vec![Op::put(self.keys.consumption(name), total.encode_to_vec())]);
        }
    }
}

fn settings_key(name: &str) -> Vec<u8> {
    format!("{SETTINGS_PREFIX}{name}").into_bytes()
}

fn default_group() -> ResourceGroup {
    let unlimited = TokenLimitSettings { fill_rate: i32::MAX as u64, burst_limit: -1, max_tokens: 0.0 };
    let bucket = TokenBucket { settings: Some(unlimited), tokens: 0.0 };
    ResourceGroup {
        name: DEFAULT_GROUP.to_owned(),
        mode: GroupMode::RuMode.into(),
        r_u_settings: Some(GroupRequestUnitSettings { r_u: Some(bucket) }),
        priority: PRIORITY_MEDIUM,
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
