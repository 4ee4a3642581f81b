//! The set of enabled schedulers, and its form in PD's `schedulers-v2`.

use super::{BALANCE_CORE, BALANCE_LEADER, BALANCE_REGION, EVICT_SLOW_STORE, HOT_REGION};
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// The enabled schedulers.
#[derive(Clone, Debug, PartialEq, Eq, smart_default::SmartDefault)]
pub struct Schedulers {
    /// `balance-leader-scheduler`.
    #[default(true)]
    pub balance_leader: bool,
    /// `balance-region-scheduler`.
    #[default(true)]
    pub balance_region: bool,
    /// `balance-hot-region-scheduler`.
    #[default(true)]
    pub hot_region: bool,
    /// `balance-core-scheduler`.
    #[default(true)]
    pub balance_core: bool,
    /// Stores of `evict-leader-scheduler-{id}`.
    pub evict_leader: BTreeSet<u64>,
    /// Stores of `grant-leader-scheduler`.
    pub grant_leader: BTreeSet<u64>,
    /// `evict-slow-store-scheduler`. A slow node gives up its leaders also without it.
    pub evict_slow_store: bool,
}

impl Schedulers {
    /// Returns the names of the schedulers that run by default, and whether each is enabled.
    pub fn switches(&self) -> [(&'static str, bool); 4] {
        [
            (BALANCE_LEADER, self.balance_leader),
            (BALANCE_REGION, self.balance_region),
            (HOT_REGION, self.hot_region),
            (BALANCE_CORE, self.balance_core),
        ]
    }

    /// Enables or disables a scheduler that takes no arguments. Returns false for any other name.
    pub fn switch(&mut self, name: &str, is_enabled: bool) -> bool {
        match name {
            BALANCE_LEADER => self.balance_leader = is_enabled,
            BALANCE_REGION => self.balance_region = is_enabled,
            HOT_REGION => self.hot_region = is_enabled,
            BALANCE_CORE => self.balance_core = is_enabled,
            EVICT_SLOW_STORE => self.evict_slow_store = is_enabled,
            _ => return false,
        }
        true
    }

    pub(super) fn to_json(&self) -> Value {
        let entry = |kind: &str, disable: bool, args: Vec<String>| json!({ "type": kind, "args": args, "disable": disable, "args-payload": "" });
        let mut list = vec![
            entry("balance-leader", !self.balance_leader, vec![]),
            entry("balance-region", !self.balance_region, vec![]),
            entry("hot-region", !self.hot_region, vec![]),
            entry("balance-core", !self.balance_core, vec![]),
        ];
        list.extend(self.evict_leader.iter().map(|store| entry("evict-leader", false, vec![store.to_string()])));
        list.extend(self.grant_leader.iter().map(|store| entry("grant-leader", false, vec![store.to_string()])));
        list.extend(self.evict_slow_store.then(|| entry("evict-slow-store", false, vec![])));
        Value::from(list)
    }

    pub(super) fn from_json(list: &Value) -> Option<Schedulers> {
        // The lists of older versions lack the schedulers for load, which are then enabled.
        let mut schedulers = Schedulers { balance_leader: false, balance_region: false, ..Schedulers::default() };
        for entry in list.as_array()? {
            let is_enabled = entry["disable"] != Value::Bool(true);
            match entry["type"].as_str()? {
                "balance-leader" => schedulers.balance_leader = is_enabled,
                "balance-region" => schedulers.balance_region = is_enabled,
                "hot-region" => schedulers.hot_region = is_enabled,
                "balance-core" => schedulers.balance_core = is_enabled,
                "evict-slow-store" => schedulers.evict_slow_store = is_enabled,
                "evict-leader" if is_enabled => schedulers.evict_leader.extend(stores_of(entry)?),
                "grant-leader" if is_enabled => schedulers.grant_leader.extend(stores_of(entry)?),
                _ => {}
            }
        }
        Some(schedulers)
    }
}

fn stores_of(entry: &Value) -> Option<impl Iterator<Item = u64>> {
    Some(entry["args"].as_array()?.iter().filter_map(|store| store.as_str()?.parse().ok()))
}
