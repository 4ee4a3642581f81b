//! What a store knows about its own health beyond its heartbeat. It keeps that in PD's etcd while there is any.

use std::collections::BTreeMap;
use std::time::Duration;

use proto::mvccpb::KeyValue;
use serde::{Deserialize, Serialize};

use crate::etcd::change;
use crate::{Notice, PdClient, PdClientError};

/// The faults that one store observes. Unlike a [`Notice`], they are judged together with the state of other stores.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Conditions {
    /// The stores whose beacons have stopped. They may be down or removed.
    pub unheard_stores: Vec<u64>,
    /// The number of corrupt SSTs that are not repaired yet.
    pub corrupt_ssts: usize,
    /// The shards whose Raft logs are corrupt, and wait for an administrator.
    pub corrupt_logs: Vec<u32>,
    /// Whether the store has lost entries that it had acknowledged, and is getting them back.
    pub lost_entries: bool,
    /// The number of replicas that neither serve nor vote.
    pub closed_replicas: usize,
    /// The first of their regions, in ascending order.
    pub closed_regions: Vec<u64>,
}

#[derive(Serialize, Deserialize)]
struct Posting {
    store: u64,
    time_ms: u64,
    conditions: Conditions,
}

impl Conditions {
    /// The prefix of the keys that [`collect`](Self::collect) needs. Those who may read notices may read it.
    pub const PREFIX: &str = "/basalt/notices/conditions/";

    /// Returns the conditions that were posted within [`Notice::LIFETIME`], by store.
    pub fn collect(pairs: &[KeyValue], now_ms: u64) -> BTreeMap<u64, Conditions> {
        let postings = pairs.iter().flat_map(|pair| serde_json::from_slice::<Posting>(&pair.value));
        let is_current = |posting: &Posting| Duration::from_millis(now_ms.abs_diff(posting.time_ms)) < Notice::LIFETIME;
        postings.filter(is_current).map(|posting| (posting.store, posting.conditions)).collect()
    }
}

impl PdClient {
    /// Replaces the conditions of a store. They carry PD's time, so the store's clock does not matter.
    pub async fn post_conditions(&self, store: u64, conditions: Conditions) -> Result<(), PdClientError> {
        let mut value = None;
        if conditions != Conditions::default() {
            let posting = Posting { store, time_ms: base::TimeStamp(self.timestamps(1).await?).millis(), conditions };
            value = Some(serde_json::to_vec(&posting).expect("plain data is valid JSON").into());
        }
        let key = format!("{}{store}", Conditions::PREFIX).into();
        self.etcd_txn(Vec::new(), vec![change(&key, value)]).await.map(drop)
    }
}
