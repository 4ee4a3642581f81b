//! The store's health, as clients and PD see it.

use std::sync::atomic::Ordering;

use proto::kvrpcpb::HealthFeedback;
use shard::NodeResources;

use crate::TikvService;
use crate::shared::OverloadGauge;
use crate::state::admission::SHEDDING_SCORE;

/// The score of a store whose Raft log is stalled.
const STALLED_SCORE: u8 = 100;
/// The score of a store whose Raft log is much slower than those of most others.
const SLOW_DISK_SCORE: u8 = 90;

/// Returns the slow score for store heartbeats, from 1 (healthy) to 100. Load alone stays below the score at which PD
/// avoids a store: if all stores were overloaded, PD could not replace lost replicas.
pub fn heartbeat_slow_score(resources: &NodeResources, overload: &OverloadGauge) -> u8 {
    match resources.stalls.load(Ordering::Relaxed) {
        0 if resources.is_log_slow.load(Ordering::Relaxed) => SLOW_DISK_SCORE,
        0 => overload.score(executor::now()).min(SHEDDING_SCORE - 1),
        _ => STALLED_SCORE,
    }
}

/// Returns the slow score for clients. They send replica reads to other stores while it is high.
fn feedback_slow_score(resources: &NodeResources, overload: &OverloadGauge) -> u8 {
    match resources.stalls.load(Ordering::Relaxed) {
        0 if resources.is_log_slow.load(Ordering::Relaxed) => SLOW_DISK_SCORE,
        0 if resources.storage.is_throttled() => SHEDDING_SCORE,
        0 => overload.score(executor::now()),
        _ => STALLED_SCORE,
    }
}

impl TikvService {
    /// Returns the store's health feedback for clients.
    pub(crate) fn health(&self) -> HealthFeedback {
        HealthFeedback {
            store_id: self.host.node.store.0,
            feedback_seq_no: executor::unix_time().millis(),
            slow_score: feedback_slow_score(&self.host.node.resources, &self.shared.overload).into(),
        }
    }

    /// Returns `transport_layer_load`: the percent of one CPU that the node would use if all cores were as busy as this
    /// one. Never zero, which client-go ignores.
    pub(crate) fn transport_load(&self) -> u64 {
        (self.admission.busy_percent() * self.host.node.mailboxes.len() as u64).max(1)
    }
}
