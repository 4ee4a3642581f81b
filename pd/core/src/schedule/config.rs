//! The scheduling configuration, with PD's names, defaults and JSON format.

use super::hot_thresholds::HotThresholds;
use super::key_ranges::KeyRange;
use super::replica::Repair;
pub use super::schedulers::Schedulers;
use super::store_limit::Rates;
use super::{duration, fixed_config};
use base::UnixTime;
use serde_json::{Map, Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

pub(super) const LABELS_MAX: usize = 16;
pub(super) const REPLICAS_MAX: u64 = 63;

/// Settings that accept a TTL. Backups and imports pause scheduling this way, since they may crash before undoing it.
const TTL_SETTINGS: [&str; 10] = [
    "max-snapshot-count",
    "max-pending-peer-count",
    "max-merge-region-size",
    "max-merge-region-keys",
    "leader-schedule-limit",
    "region-schedule-limit",
    "replica-schedule-limit",
    "merge-schedule-limit",
    "hot-region-schedule-limit",
    "enable-location-replacement",
];

/// Unless `high-space-ratio` is set, ample space is this multiple of the free space at `low-space-ratio`. The margin
/// keeps a store that has shed peers from getting them back.
const AMPLE_SPACE: f64 = 1.5;

/// Marks a persisted configuration that holds only the differences from the defaults.
const ONLY_CHANGED: &str = "only-changed";

/// The scheduling configuration. PD's JSON uses the field names with dashes.
#[derive(Clone, Debug, PartialEq, smart_default::SmartDefault)]
pub struct ScheduleConfig {
    /// Voters that each region should have.
    #[default(3)]
    pub max_replicas: u64,
    /// Store label keys, from the widest failure domain to the narrowest, such as `zone`, `rack`, `host`. Replicas are
    /// spread across them as far as possible.
    pub location_labels: Vec<String>,
    /// One of the location labels, or empty. No two replicas are placed in the same domain at this level.
    pub isolation_level: String,
    /// `table`, `txn` or `raw`. Unless it is `raw`, the bounds of placement rules must be encoded keys.
    #[default("table")]
    pub key_type: String,
    /// A store's replicas are replaced after this long without a heartbeat.
    #[default(Duration::from_secs(30 * 60))]
    pub max_store_down_time: Duration,
    /// Maximum number of running leader transfer operators.
    #[default(4)]
    pub leader_schedule_limit: u64,
    /// Maximum number of running balance-region operators.
    #[default(2048)]
    pub region_schedule_limit: u64,
    /// Maximum number of running replica repair operators.
    #[default(64)]
    pub replica_schedule_limit: u64,
    /// Maximum number of running merge operators.
    #[default(8)]
    pub merge_schedule_limit: u64,
    /// Maximum number of running hot-region operators.
    #[default(4)]
    pub hot_region_schedule_limit: u64,
    /// A hot peer of more than this many MiB is not moved to another store or core.
    #[default(512)]
    pub max_movable_hot_peer_size: u64,
    /// Regions of at most this many MiB are merged with a neighbour; 0 disables merging.
    #[default(54)]
    pub max_merge_region_size: u64,
    /// The same limit in keys; 0 means 10,000 per MiB of `max_merge_region_size`.
    pub max_merge_region_keys: u64,
    /// A region is not merged for this long after a split.
    #[default(Duration::from_secs(3600))]
    pub split_merge_interval: Duration,
    /// A store with more snapshots in flight gets no new peer.
    #[default(64)]
    pub max_snapshot_count: u64,
    /// A store with more pending peers gets no new peer.
    #[default(64)]
    pub max_pending_peer_count: u64,
    /// A store gets no new peer if more than this fraction of its capacity is used.
    #[default(0.8)]
    pub low_space_ratio: f64,
    /// Above this fraction of its capacity, a store gets peers only if no other store can. 0 follows `low_space_ratio`.
    pub high_space_ratio: f64,
    /// Stores count as balanced within this many leaders, or regions of average size. 0 means 2% of the mean score.
    pub tolerant_size_ratio: f64,
    /// What `balance-leader-scheduler` evens out.
    pub leader_schedule_policy: LeaderPolicy,
    /// Whether regions of different tables are merged. It applies only to the key type `table`.
    #[default(true)]
    pub enable_cross_table_merge: bool,
    /// Stops all checkers and schedulers. Running operators, and those that a client requests, go on.
    pub halt_scheduling: bool,
    /// Interval between patrol batches while there is work. PD's default is 10 ms. Ours is 100 ms, which is cheaper and
    /// suffices because heartbeats trigger the urgent checks.
    #[default(Duration::from_millis(100))]
    pub patrol_region_interval: Duration,
    /// Whether a voter is replaced in one step, through a joint configuration.
    #[default(true)]
    pub enable_joint_consensus: bool,
    /// Store limits that override `default_store_limit`, by store id.
    pub store_limit: BTreeMap<u64, Rates>,
    /// Peers that a store may add and remove per minute.
    pub default_store_limit: Rates,
    /// Leader and region weights by store id. The default is 1.
    pub store_weight: BTreeMap<u64, Weight>,
    /// The enabled schedulers.
    pub schedulers: Schedulers,
    /// Maximum number of leaders that `balance-leader-scheduler` transfers per tick.
    #[default(4)]
    pub balance_leader_batch: u64,
    /// Maximum number of leaders that `evict-leader-scheduler` transfers per store and tick.
    #[default(4)]
    pub evict_leader_batch: u64,
    /// Repairs that the replica checker skips.
    pub disabled_repairs: BTreeSet<Repair>,
    /// Overrides with a TTL, by setting name.
    pub temporary: BTreeMap<String, Temporary>,
    /// The thresholds of `balance-hot-region-scheduler`.
    pub hot_thresholds: HotThresholds,
    /// The disjoint ranges of `scatter-range-scheduler-{name}`, by name.
    pub scatter_ranges: BTreeMap<String, KeyRange>,
    /// The pauses of schedulers and checkers, by name.
    pub pauses: BTreeMap<String, Range<UnixTime>>,
}

/// What a store's leader score measures.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LeaderPolicy {
    /// The number of its leaders.
    #[default]
    Count,
    /// The size of their regions, in MiB.
    Size,
}

/// A value that overrides a setting until it expires.
#[derive(Clone, Debug, PartialEq)]
#[allow(missing_docs, reason = "the field names say it all")]
pub struct Temporary {
    pub value: Value,
    pub until: UnixTime,
}

/// A store's weights, relative to the other stores.
#[derive(Clone, Copy, Debug, PartialEq, smart_default::SmartDefault)]
#[allow(missing_docs, reason = "the field names say it all")]
pub struct Weight {
    #[default(1.0)]
    pub leader: f64,
    #[default(1.0)]
    pub region: f64,
}

/// Why a setting is rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages say it all")]
pub enum ConfigError {
    #[error("config item {0} not found")]
    Unknown(String),
    #[error("unsupported ttl config {0}")]
    TtlUnsupported(String),
    #[error("need to clean up TTL first for {0}")]
    Overridden(String),
    #[error("config item {name} cannot be {value}")]
    Value { name: String, value: String },
    #[error("affinity-schedule-limit must be 0: this PD stores affinity groups, but moves no region for them")]
    AffinityScheduling,
}

impl ScheduleConfig {
    /// Returns the maximum key count of a merge source.
    pub fn merge_keys_max(&self) -> u64 {
        match self.max_merge_region_keys {
            0 => self.max_merge_region_size.saturating_mul(10_000),
            keys => keys,
        }
    }

    /// Returns the fraction of its capacity that a store with ample space has free.
    pub fn ample_space(&self) -> f64 {
        if self.high_space_ratio > 0.0 {
            1.0 - self.high_space_ratio.min(self.low_space_ratio)
        } else {
            (1.0 - self.low_space_ratio) * AMPLE_SPACE
        }
    }

    /// Returns the store limit of `store`.
    pub fn rates(&self, store: u64) -> Rates {
        self.store_limit.get(&store).copied().unwrap_or(self.default_store_limit)
    }

    /// Returns the weights of `store`.
    pub fn weight(&self, store: u64) -> Weight {
        self.store_weight.get(&store).copied().unwrap_or_default()
    }

    /// Removes all settings of a removed store.
    pub fn remove_store(&mut self, store: u64) {
        self.store_limit.remove(&store);
        self.store_weight.remove(&store);
        self.schedulers.evict_leader.remove(&store);
        self.schedulers.grant_leader.remove(&store);
    }

    /// Returns PD's `schedule` section.
    pub fn schedule_json(&self) -> Value {
        let limits: Map<String, Value> =
            self.store_limit.iter().map(|(store, rates)| (store.to_string(), rates.to_json())).collect();
        let mut section = fixed_config::schedule();
        for repair in Repair::ALL {
            section[repair.name()] = json!((!self.disabled_repairs.contains(&repair)).to_string());
        }
        let configurable = json!({
            "max-snapshot-count": self.max_snapshot_count,
            "max-pending-peer-count": self.max_pending_peer_count,
            "max-merge-region-size": self.max_merge_region_size,
            "max-merge-region-keys": self.max_merge_region_keys,
            "split-merge-interval": duration::print(self.split_merge_interval),
            "max-store-down-time": duration::print(self.max_store_down_time),
            "leader-schedule-limit": self.leader_schedule_limit,
            "region-schedule-limit": self.region_schedule_limit,
            "replica-schedule-limit": self.replica_schedule_limit,
            "merge-schedule-limit": self.merge_schedule_limit,
            "hot-region-schedule-limit": self.hot_region_schedule_limit,
            "max-movable-hot-peer-size": self.max_movable_hot_peer_size,
            "low-space-ratio": self.low_space_ratio,
            "high-space-ratio": self.high_space_ratio,
            "tolerant-size-ratio": self.tolerant_size_ratio,
            "leader-schedule-policy": self.leader_schedule_policy,
            "enable-cross-table-merge": self.enable_cross_table_merge.to_string(),
            "halt-scheduling": self.halt_scheduling.to_string(),
            "patrol-region-interval": duration::print(self.patrol_region_interval),
            "enable-joint-consensus": self.enable_joint_consensus.to_string(),
            "store-limit": limits,
            "schedulers-v2": self.schedulers.to_json(),
        });
        merge_objects(section, configurable)
    }

    /// Returns PD's `replication` section.
    pub fn replication_json(&self) -> Value {
        let configurable = json!({
            "max-replicas": self.max_replicas,
            "location-labels": self.location_labels.join(","),
            "isolation-level": self.isolation_level,
        });
        merge_objects(fixed_config::replication(), configurable)
    }

    /// Returns PD's `pd-server` section.
    pub fn server_json(&self) -> Value {
        merge_objects(fixed_config::server(), json!({ "key-type": self.key_type }))
    }

    /// Returns the JSON to persist: only the differences from `defaults`, so unset items follow the reader's defaults.
    pub fn to_persisted(&self, defaults: &ScheduleConfig) -> Value {
        let (mut persisted, defaults) = (self.to_json(), defaults.to_json());
        for (section, items) in persisted.as_object_mut().into_iter().flatten() {
            if let Value::Object(items) = items {
                items.retain(|name, value| defaults[section].get(name) != Some(value));
            }
        }
        persisted[ONLY_CHANGED] = Value::Bool(true);
        persisted
    }

    /// Returns PD's sections and the settings that PD stores elsewhere.
    fn to_json(&self) -> Value {
        let weight_json = |weight: &Weight| json!({ "leader": weight.leader, "region": weight.region });
        let weights: Map<_, _> =
            self.store_weight.iter().map(|(id, weight)| (id.to_string(), weight_json(weight))).collect();
        let temporary = self.temporary.iter();
        let temporary: Map<String, Value> = temporary
            .map(|(name, Temporary { value, until })| (name.clone(), json!({ "value": value, "until": until.0 })))
            .collect();
        let pause_json = |period: &Range<UnixTime>| json!({ "from": period.start.0, "until": period.end.0 });
        let pauses: Map<_, _> = self.pauses.iter().map(|(name, period)| (name.clone(), pause_json(period))).collect();
        json!({
            "schedule": self.schedule_json(),
            "replication": self.replication_json(),
            "pd-server": self.server_json(),
            "default-store-limit": self.default_store_limit.to_json(),
            "store-weight": weights,
            "temporary": temporary,
            "hot-region": self.hot_thresholds.to_json(),
            "scatter-range": self.scatter_ranges,
            "pauses": pauses,
            "batch": { "balance-leader": self.balance_leader_batch, "evict-leader": self.evict_leader_batch },
        })
    }

    /// Loads what [`ScheduleConfig::to_persisted`] of any version wrote, skipping unknown or invalid items. Older
    /// versions persisted all settings, including two defaults that have changed since. Those are ignored.
    pub fn restore(&mut self, persisted: &Value) {
        let is_old_default = |name: &str, value: &Value| {
            persisted[ONLY_CHANGED].is_null()
                && (name == "high-space-ratio" || (name == "merge-schedule-limit" && *value == 0))
        };
        for section in ["schedule", "replication", "pd-server"] {
            for (name, value) in persisted[section].as_object().into_iter().flatten() {
                if !is_old_default(name, value) {
                    let _ = self.set(name, value);
                }
            }
        }
        self.default_store_limit.restore(&persisted["default-store-limit"]);
        let batch = |name: &str| as_batch(&persisted["batch"][name]);
        self.balance_leader_batch = batch("balance-leader").unwrap_or(self.balance_leader_batch);
        self.evict_leader_batch = batch("evict-leader").unwrap_or(self.evict_leader_batch);
        for (name, item) in persisted["temporary"].as_object().into_iter().flatten() {
            if let Some(until) = item["until"].as_u64() {
                self.temporary.insert(name.clone(), Temporary { value: item["value"].clone(), until: UnixTime(until) });
            }
        }
        for (name, value) in persisted["hot-region"].as_object().into_iter().flatten() {
            let _ = self.hot_thresholds.set(name, value);
        }
        for (name, range) in persisted["scatter-range"].as_object().into_iter().flatten() {
            self.scatter_ranges.extend(serde_json::from_value(range.clone()).map(|range| (name.clone(), range)));
        }
        for (name, period) in persisted["pauses"].as_object().into_iter().flatten() {
            if let (Some(from), Some(until)) = (period["from"].as_u64(), period["until"].as_u64()) {
                self.pauses.insert(name.clone(), UnixTime(from)..UnixTime(until));
            }
        }
        for (store, weight) in persisted["store-weight"].as_object().into_iter().flatten() {
            if let (Ok(store), Some(leader), Some(region)) =
                (store.parse(), weight["leader"].as_f64(), weight["region"].as_f64())
            {
                self.store_weight.insert(store, Weight { leader, region });
            }
        }
    }

    /// Returns the effective configuration at `now`, and the time at which the next override expires.
    pub fn effective_at(&self, now: UnixTime) -> (ScheduleConfig, Option<UnixTime>) {
        let mut config = self.clone();
        let live = self.temporary.iter().filter(|(_, item)| item.until > now);
        let expiries = live.map(|(name, item)| {
            // The value was validated when it was set, but possibly by another version.
            let _ = config.set(name, &item.value);
            item.until
        });
        let next_expiry = expiries.min();
        (config, next_expiry)
    }

    /// Overrides the item `schedule.{name}` until `until`, or removes the override if `until` is `None`.
    pub fn set_until(&mut self, name: &str, value: &Value, until: Option<UnixTime>) -> Result<(), ConfigError> {
        let bare = name.strip_prefix("schedule.").filter(|bare| TTL_SETTINGS.contains(bare));
        let bare = bare.ok_or_else(|| ConfigError::TtlUnsupported(name.to_owned()))?;
        self.clone().set(bare, value)?;
        match until {
            Some(until) => drop(self.temporary.insert(bare.to_owned(), Temporary { value: value.clone(), until })),
            None => drop(self.temporary.remove(bare)),
        }
        Ok(())
    }

    /// Sets one item permanently, unless an active override would hide the change.
    pub fn set_permanent(&mut self, name: &str, value: &Value, now: UnixTime) -> Result<(), ConfigError> {
        self.temporary.retain(|_, item| item.until > now);
        if self.temporary.contains_key(name) {
            return Err(ConfigError::Overridden(name.to_owned()));
        }
        self.set(name, value)
    }

    /// Sets one item of any section.
    ///
    /// # Errors
    /// [`ConfigError`] for an unknown name or an invalid value. The configuration is then unchanged.
    pub fn set(&mut self, name: &str, value: &Value) -> Result<(), ConfigError> {
        let bad = || ConfigError::Value { name: name.to_owned(), value: value.to_string() };
        let number = || as_number(value).ok_or_else(bad);
        let time = || value.as_str().and_then(duration::parse).ok_or_else(bad);
        match name {
            "max-replicas" => {
                self.max_replicas = number().ok().filter(|n| (1..=REPLICAS_MAX).contains(n)).ok_or_else(bad)?;
            }
            "location-labels" => self.location_labels = as_labels(value).ok_or_else(bad)?,
            "isolation-level" => self.isolation_level = value.as_str().ok_or_else(bad)?.to_owned(),
            "key-type" => {
                let known = value.as_str().filter(|kind| ["table", "txn", "raw"].contains(kind));
                self.key_type = known.ok_or_else(bad)?.to_owned();
            }
            "max-store-down-time" => self.max_store_down_time = time()?,
            "leader-schedule-limit" => self.leader_schedule_limit = number()?,
            "region-schedule-limit" => self.region_schedule_limit = number()?,
            "replica-schedule-limit" => self.replica_schedule_limit = number()?,
            "merge-schedule-limit" => self.merge_schedule_limit = number()?,
            "hot-region-schedule-limit" => self.hot_region_schedule_limit = number()?,
            "max-movable-hot-peer-size" => self.max_movable_hot_peer_size = number()?,
            "max-merge-region-size" => self.max_merge_region_size = number()?,
            "max-merge-region-keys" => self.max_merge_region_keys = number()?,
            "split-merge-interval" => self.split_merge_interval = time()?,
            "max-snapshot-count" => self.max_snapshot_count = number()?,
            "max-pending-peer-count" => self.max_pending_peer_count = number()?,
            "low-space-ratio" => {
                self.low_space_ratio = as_float(value).filter(|n| (0.0..=1.0).contains(n)).ok_or_else(bad)?;
            }
            "high-space-ratio" => self.high_space_ratio = as_float(value).filter(|n| *n < 1.0).ok_or_else(bad)?,
            "tolerant-size-ratio" => self.tolerant_size_ratio = as_float(value).ok_or_else(bad)?,
            "leader-schedule-policy" => {
                self.leader_schedule_policy = serde_json::from_value(value.clone()).map_err(|_| bad())?;
            }
            "enable-cross-table-merge" => self.enable_cross_table_merge = as_bool(value).ok_or_else(bad)?,
            "halt-scheduling" => self.halt_scheduling = as_bool(value).ok_or_else(bad)?,
            "patrol-region-interval" => {
                self.patrol_region_interval = time().ok().filter(|time| !time.is_zero()).ok_or_else(bad)?;
            }
            "enable-joint-consensus" => self.enable_joint_consensus = as_bool(value).ok_or_else(bad)?,
            "affinity-schedule-limit" => {
                return if number()? == 0 { Ok(()) } else { Err(ConfigError::AffinityScheduling) };
            }
            "store-limit" => self.store_limit = as_limits(value).ok_or_else(bad)?,
            "schedulers-v2" => self.schedulers = Schedulers::from_json(value).ok_or_else(bad)?,
            _ => match Repair::ALL.into_iter().find(|repair| repair.name() == name) {
                Some(repair) if as_bool(value).ok_or_else(bad)? => drop(self.disabled_repairs.remove(&repair)),
                Some(repair) => drop(self.disabled_repairs.insert(repair)),
                None => match fixed_config::schedule().get(name).or(fixed_config::replication().get(name)) {
                    // Setting a fixed item to its own value is allowed.
                    Some(fixed) if fixed == value => {}
                    Some(_) => return Err(bad()),
                    None => return Err(ConfigError::Unknown(name.to_owned())),
                },
            },
        }
        Ok(())
    }
}

fn merge_objects(mut all: Value, more: Value) -> Value {
    if let (Value::Object(all), Value::Object(more)) = (&mut all, more) {
        all.extend(more);
    }
    all
}

/// Parses an integer or a string of digits; `pd-ctl` sends either.
pub fn as_number(value: &Value) -> Option<u64> {
    let float = || value.as_f64().filter(|n| n.fract() == 0.0 && (0.0..1e15).contains(n)).map(|n| n as u64);
    value.as_u64().or_else(float).or_else(|| value.as_str()?.parse().ok())
}

/// Parses a scheduler's batch size: 1 to 10, as in PD.
pub fn as_batch(value: &Value) -> Option<u64> {
    as_number(value).filter(|batch| (1..=10).contains(batch))
}

/// Parses a finite, non-negative number, given as a number or a string.
pub fn as_float(value: &Value) -> Option<f64> {
    value.as_f64().or_else(|| value.as_str()?.parse().ok()).filter(|n| n.is_finite() && *n >= 0.0)
}

fn as_bool(value: &Value) -> Option<bool> {
    value.as_bool().or_else(|| value.as_str()?.parse().ok())
}

fn as_labels(value: &Value) -> Option<Vec<String>> {
    let labels: Vec<String> = match value {
        Value::String(text) => text.split(',').map(|label| label.trim().to_owned()).collect(),
        Value::Array(list) => list.iter().map(|label| label.as_str().map(str::to_owned)).collect::<Option<_>>()?,
        _ => return None,
    };
    let labels: Vec<String> = labels.into_iter().filter(|label| !label.is_empty()).collect();
    Some(labels).filter(|labels| labels.len() <= LABELS_MAX)
}

fn as_limits(value: &Value) -> Option<BTreeMap<u64, Rates>> {
    value.as_object()?.iter().map(|(store, rates)| Some((store.parse().ok()?, Rates::from_json(rates)?))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_round_trip_and_invalid_values_change_nothing() {
        let mut config = ScheduleConfig::default();
        for (name, value) in [
            ("max-replicas", json!(5)),
            ("location-labels", json!("zone, host")),
            ("isolation-level", json!("zone")),
            ("max-store-down-time", json!("10m")),
            ("leader-schedule-limit", json!("8")),
            ("low-space-ratio", json!(0.9)),
            ("enable-joint-consensus", json!("false")),
            ("store-limit", json!({ "4": { "add-peer": 30, "remove-peer": 1.5 } })),
            ("enable-placement-rules", json!("true")),
            ("enable-make-up-replica", json!("false")),
        ] {
            assert_eq!(config.set(name, &value), Ok(()), "{name}");
        }
        config.set_until("schedule.merge-schedule-limit", &json!(0), Some(UnixTime(9))).expect("set with a TTL");
        config.schedulers.evict_leader.insert(7);
        config.schedulers.balance_region = false;
        config.store_weight.insert(2, Weight { leader: 0.5, region: 2.0 });
        config.default_store_limit.add_peer = 99.0;
        assert_eq!((config.location_labels.len(), config.leader_schedule_limit), (2, 8));
        let mut reloaded = ScheduleConfig::default();
        reloaded.restore(&config.to_persisted(&ScheduleConfig::default()));
        assert_eq!(reloaded, config);
        for (name, value) in [
            ("max-replicas", json!(0)),
            ("max-replicas", json!(-1)),
            ("max-replicas", json!(1.5)),
            ("location-labels", json!(3)),
            ("max-store-down-time", json!("soon")),
            ("low-space-ratio", json!(2)),
            ("patrol-region-interval", json!("0s")),
            ("store-limit", json!({ "x": {} })),
            ("enable-placement-rules", json!("false")),
            ("enable-make-up-replica", json!("perhaps")),
            ("no-such-thing", json!(1)),
        ] {
            assert!(config.set(name, &value).is_err(), "{name}");
        }
        assert_eq!(reloaded, config);
    }

    #[test]
    fn ttl_overrides_apply_until_they_expire() {
        let mut config = ScheduleConfig::default();
        let (now, name) = (UnixTime(100), "schedule.leader-schedule-limit");
        let limit = |config: &ScheduleConfig, now| config.effective_at(now).0.leader_schedule_limit;
        config.set_until(name, &json!(0), Some(UnixTime(200))).expect("set with a TTL");
        config.set_until("schedule.max-snapshot-count", &json!(1), Some(UnixTime(150))).expect("set with a TTL");
        assert_eq!((config.leader_schedule_limit, limit(&config, now), limit(&config, UnixTime(200))), (4, 0, 4));
        assert_eq!(
            [now, UnixTime(150), UnixTime(200)].map(|now| config.effective_at(now).1),
            [Some(UnixTime(150)), Some(UnixTime(200)), None]
        );
        let overridden = config.set_permanent("leader-schedule-limit", &json!(7), now);
        assert_eq!(overridden, Err(ConfigError::Overridden("leader-schedule-limit".into())));
        config.set_until(name, &json!(0), None).expect("override removed");
        config.set_permanent("leader-schedule-limit", &json!(7), now).expect("set permanently");
        assert_eq!(limit(&config, now), 7);
        config.set_permanent("max-snapshot-count", &json!(7), UnixTime(150)).expect("the override has expired");
        for name in ["leader-schedule-limit", "schedule.patrol-region-interval", "replication.max-replicas"] {
            assert_eq!(config.set_until(name, &json!(1), Some(now)), Err(ConfigError::TtlUnsupported(name.into())));
        }
        assert!(config.set_until(name, &json!("many"), Some(now)).is_err());
    }

    #[test]
    fn unset_items_follow_the_defaults() {
        let old = ScheduleConfig { merge_schedule_limit: 0, ..ScheduleConfig::default() };
        let mut config = old.clone();
        config.set("leader-schedule-limit", &json!(17)).expect("a setting");
        let persisted = config.to_persisted(&old);
        assert_eq!(persisted["schedule"], json!({ "leader-schedule-limit": 17 }));
        // Older versions persisted every setting.
        for persisted in [persisted, config.to_json()] {
            let mut restored = ScheduleConfig::default();
            restored.restore(&persisted);
            assert_eq!((restored.leader_schedule_limit, restored.merge_schedule_limit), (17, 8), "{persisted}");
        }
        let mut restored = ScheduleConfig::default();
        restored.restore(&old.to_persisted(&ScheduleConfig::default()));
        assert_eq!(restored.merge_schedule_limit, 0, "it was set explicitly");
        restored.default_store_limit.remove_peer = 3.0;
        let mut reloaded = ScheduleConfig::default();
        reloaded.restore(&restored.to_persisted(&ScheduleConfig::default()));
        assert_eq!(reloaded, restored);
    }

    #[test]
    fn merge_key_limit_derives_from_size_unless_set() {
        let mut config = ScheduleConfig::default();
        assert_eq!(config.merge_keys_max(), 540_000);
        config.max_merge_region_keys = 7;
        assert_eq!(config.merge_keys_max(), 7);
    }
}
