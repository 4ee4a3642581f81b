//! The stores' heartbeats in this term.

use super::liveness::saved_silence;
use base::{Instant, UnixTime};
use proto::metapb;
use proto::pdpb::StoreStats;
use std::collections::BTreeMap;
use std::time::Duration;

/// One store's reports.
#[derive(Clone, Debug, Default)]
pub(crate) struct StoreVitals {
    /// The last heartbeat.
    pub(crate) stats: StoreStats,
    /// When it came, in nanoseconds since the epoch; 0 before the first.
    pub(crate) heartbeat_ns: u64,
    /// Its last heartbeat or registration, on the clock that never steps; `None` before the first.
    pub(crate) heard: Option<Instant>,
    /// How long it had been silent when the term began; zero once it is heard.
    pub(crate) silent_before: Duration,
}

/// The reports of all stores. Bounded by the number of stores: only known ones are kept.
#[derive(Debug)]
pub(crate) struct Vitals {
    by_store: BTreeMap<u64, StoreVitals>,
    started: Instant,
}

impl Vitals {
    /// What the descriptions of `stores` say at the start of a term.
    pub(super) fn resume(stores: &[metapb::Store], started: Instant, now: UnixTime) -> Vitals {
        let of = |store| StoreVitals { silent_before: saved_silence(store, now), ..StoreVitals::default() };
        Vitals { by_store: stores.iter().map(|store| (store.id, of(store))).collect(), started }
    }

    /// A store's reports.
    pub(crate) fn of(&self, store: u64) -> StoreVitals {
        self.by_store.get(&store).cloned().unwrap_or_default()
    }

    /// How long a store has been silent.
    pub(super) fn silence(&self, store: u64, now: Instant) -> Duration {
        let vitals = self.by_store.get(&store);
        let heard = vitals.and_then(|vitals| vitals.heard).unwrap_or(self.started);
        now.since(heard) + vitals.map_or(Duration::ZERO, |vitals| vitals.silent_before)
    }

    /// A store has given a sign of life.
    pub(super) fn heard(&mut self, store: u64, now: Instant) -> &mut StoreVitals {
        let vitals = self.by_store.entry(store).or_default();
        (vitals.heard, vitals.silent_before) = (Some(now), Duration::ZERO);
        vitals
    }

    /// Takes a heartbeat.
    pub(super) fn heartbeat(&mut self, stats: StoreStats, now_ns: u64, now: Instant) {
        let vitals = self.heard(stats.store_id, now);
        vitals.stats = stats;
        vitals.heartbeat_ns = now_ns;
    }

    /// Drops the reports of a store that has left.
    pub(super) fn forget(&mut self, store: u64) {
        self.by_store.remove(&store);
    }
}
