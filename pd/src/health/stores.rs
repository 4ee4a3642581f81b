//! The checks of the stores.

use pd_client::Conditions;

use super::regions::list_first;
use super::{Finding, counted};
use crate::byte_size::byte_size;

/// From this slow score on, a store gets no leaders.
const SLOW_SCORE: u64 = 80;
/// The slow score of a store whose Raft log is stalled.
const STALLED_SCORE: u64 = 100;

/// One store that is not a tombstone.
#[derive(Debug, Default)]
pub struct StoreFacts {
    /// The store's ID.
    pub id: u64,
    /// The address of its gRPC port.
    pub address: String,
    /// Why the store counts as down, such as "has sent no heartbeat for 30 s".
    pub outage: Option<String>,
    /// Whether it is being removed.
    pub is_offline: bool,
    /// How far the replacement of its replicas has come.
    pub evacuation: Option<String>,
    /// Its last heartbeat.
    pub stats: std::rc::Rc<proto::pdpb::StoreStats>,
    /// The faults that it has posted.
    pub conditions: Conditions,
}

/// Checks all stores. PD places no replica on a disk that is fuller than `low_space_ratio`.
pub fn check_stores(stores: &[StoreFacts], low_space_ratio: f64) -> Vec<Finding> {
    if stores.is_empty() {
        let message = "PD knows no stores; if it has lost its data, start no empty node, and run `basalt ctl \
                       recover-pd`; if the cluster is new, start a node";
        return vec![Finding::problem("no-stores", &[], message)];
    }
    let check = |store: &StoreFacts| match &store.outage {
        Some(outage) => [Some(store.problem("store-down", outage)), None, None, None],
        None => [
            store.check_links(stores),
            store.check_ssts(),
            store.check_replicas(),
            store.check_heartbeat(low_space_ratio),
        ],
    };
    stores.iter().flat_map(check).flatten().collect()
}

impl StoreFacts {
    fn problem(&self, kind: &str, text: &str) -> Finding {
        let progress = self.evacuation.as_ref().map(|summary| format!("; {summary}")).unwrap_or_default();
        Finding::problem(kind, &[self.id], format!("store {} ({}) {text}{progress}", self.id, self.address))
    }

    fn warning(&self, kind: &str, text: &str) -> Finding {
        Finding { is_problem: false, ..self.problem(kind, text) }
    }

    /// Nodes that reach PD but not each other send normal heartbeats, while their regions serve nothing.
    fn check_links(&self, stores: &[StoreFacts]) -> Option<Finding> {
        let is_up = |id: &&u64| stores.iter().any(|other| other.id == **id && other.outage.is_none());
        let unheard: Vec<_> = self.conditions.unheard_stores.iter().filter(is_up).map(u64::to_string).collect();
        let text = format!("gets no Raft messages from store {}; check the network between them", unheard.join(", "));
        (!unheard.is_empty()).then(|| self.problem("store-cut-off", &text))
    }

    fn check_ssts(&self) -> Option<Finding> {
        let count = self.conditions.corrupt_ssts;
        let text = format!("has {} to repair from other replicas; check its disk", counted(count, "corrupt SST"));
        (count > 0).then(|| self.problem("store-corrupt", &text))
    }

    /// Names the worst cause for which replicas neither serve nor vote.
    fn check_replicas(&self) -> Option<Finding> {
        let Conditions { corrupt_logs, lost_entries, closed_replicas, closed_regions, .. } = &self.conditions;
        let mut closed = format!("{} out of service", counted(*closed_replicas, "replica"));
        if !closed_regions.is_empty() {
            closed += &format!(" (region {})", list_first(closed_regions, *closed_replicas));
        }
        Some(if !corrupt_logs.is_empty() {
            let shards: Vec<_> = corrupt_logs.iter().map(u32::to_string).collect();
            let remedy = "stop the node and run `basalt ctl check-log`";
            let text = format!("has a corrupt Raft log in shard {}, and {closed}; {remedy}", shards.join(", "));
            self.problem("store-log-corrupt", &text)
        } else if *lost_entries {
            let cause = "its files were an older copy, or corrupt";
            let remedy = "regions with a leader repair themselves, and for others see docs/lost-files.md#lost-entries";
            let text = format!("has lost acknowledged data ({cause}), and has {closed}; {remedy}");
            self.problem("store-lost-data", &text)
        } else if *closed_replicas > 0 {
            let causes = "a corrupt Raft log or differing data; see the node's log";
            self.problem("store-replicas-closed", &format!("has {closed}; the cause is {causes}"))
        } else {
            return None;
        })
    }

    fn check_heartbeat(&self, low_space_ratio: f64) -> Option<Finding> {
        let stats = &self.stats;
        let space = || format!("{} of {} available", byte_size(stats.available), byte_size(stats.capacity));
        Some(if stats.slow_score >= STALLED_SCORE {
            self.problem("store-stalled", "has a stalled disk")
        // A store is busy while it is stalled, stopping, catching up or full.
        } else if stats.is_busy && !stats.is_stopping && !stats.is_apply_busy {
            self.problem("store-full", &format!("is full and refuses writes: {}", space()))
        } else if self.is_offline {
            self.warning("store-offline", "is being removed")
        } else if stats.is_stopping {
            self.warning("store-stopping", "is stopping")
        } else if stats.is_apply_busy {
            self.warning("store-catching-up", "is catching up after its start; stop no other node yet")
        } else if stats.slow_score >= SLOW_SCORE {
            self.warning("store-slow", "has a slow disk and gives up its leaders")
        } else if (stats.available as f64) < stats.capacity as f64 * (1.0 - low_space_ratio) {
            self.warning("store-low-space", &format!("is low on space and gets no new replicas: {}", space()))
        } else {
            return None;
        })
    }
}
