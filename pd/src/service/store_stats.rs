//! The store heartbeats received in this term.

use super::liveness::saved_silence;
use base::{Instant, UnixTime};
use proto::metapb;
use proto::pdpb::StoreStats;
use std::collections::BTreeMap;
use std::time::Duration;

/// The latest report of one store.
#[derive(Clone, Debug, Default)]
pub(crate) struct StoreStatsEntry {
    pub(crate) stats: StoreStats,
    /// The arrival time of the last heartbeat in nanoseconds since the epoch; 0 before the first.
    pub(crate) heartbeat_ns: u64,
    /// The monotonic time of the last heartbeat or registration; `None` before the first.
    pub(crate) last_contact: Option<Instant>,
    /// How long the store had been silent at the start of the term; zero after its first contact.
    pub(crate) silent_before: Duration,
}

/// The reports of all registered stores.
#[derive(Debug)]
pub(crate) struct StoreStatsTable {
    by_store: BTreeMap<u64, StoreStatsEntry>,
    started: Instant,
}

impl StoreStatsTable {
    /// Initializes the reports from the stores' metadata at the start of a term.
    pub(super) fn resume(stores: &[metapb::Store], started: Instant, now: UnixTime) -> StoreStatsTable {
        let entry = |store| StoreStatsEntry { silent_before: saved_silence(store, now), ..StoreStatsEntry::default() };
        StoreStatsTable { by_store: stores.iter().map(|store| (store.id, entry(store))).collect(), started }
    }

    /// Returns a store's report, or the default if there is none.
    pub(crate) fn get(&self, store: u64) -> StoreStatsEntry {
        self.by_store.get(&store).cloned().unwrap_or_default()
    }

    /// Returns how long a store has been silent.
    pub(super) fn silence(&self, store: u64, now: Instant) -> Duration {
        let report = self.by_store.get(&store);
        let last_contact = report.and_then(|report| report.last_contact).unwrap_or(self.started);
        now.since(last_contact) + report.map_or(Duration::ZERO, |report| report.silent_before)
    }

    /// Records a heartbeat or registration of `store`.
    pub(super) fn record_contact(&mut self, store: u64, now: Instant) -> &mut StoreStatsEntry {
        let report = self.by_store.entry(store).or_default();
        (report.last_contact, report.silent_before) = (Some(now), Duration::ZERO);
        report
    }

    pub(super) fn heartbeat(&mut self, stats: StoreStats, now_ns: u64, now: Instant) {
        let report = self.record_contact(stats.store_id, now);
        report.stats = stats;
        report.heartbeat_ns = now_ns;
    }

    /// Drops the report of a removed store.
    pub(super) fn forget(&mut self, store: u64) {
        self.by_store.remove(&store);
    }
}
