//! The store heartbeats received in this term.

pub(crate) mod liveness;
pub(crate) mod removal;

use base::{Instant, UnixTime};
use liveness::saved_silence;
use proto::metapb;
use proto::pdpb::StoreStats;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

/// The latest report of one store.
#[derive(Clone, Debug, Default)]
pub(crate) struct StoreStatsEntry {
    pub(crate) stats: Rc<StoreStats>,
    /// The arrival time of the last heartbeat in nanoseconds since the epoch; 0 before the first.
    pub(crate) heartbeat_ns: u64,
    /// The monotonic time of the last heartbeat or registration; `None` before the first.
    pub(crate) last_contact: Option<Instant>,
    /// How long the store had been silent at the start of the term; zero after its first contact.
    pub(crate) silent_before: Duration,
}

/// The reports of all registered stores.
#[derive(Debug)]
pub(crate) struct Stores {
    reports: RefCell<BTreeMap<u64, StoreStatsEntry>>,
    started: Instant,
}

impl Stores {
    /// Initializes the reports from the stores' metadata at the start of a term.
    pub(super) fn resume(stores: &[metapb::Store], now: UnixTime) -> Stores {
        let entry = |store| StoreStatsEntry { silent_before: saved_silence(store, now), ..StoreStatsEntry::default() };
        let reports = stores.iter().map(|store| (store.id, entry(store))).collect();
        Stores { reports: RefCell::new(reports), started: executor::now() }
    }

    /// Returns a store's report, or the default if there is none.
    pub(crate) fn report(&self, store: u64) -> StoreStatsEntry {
        self.reports.borrow().get(&store).cloned().unwrap_or_default()
    }

    /// Returns the time since the store's last heartbeat.
    pub(crate) fn silence(&self, store: u64) -> Duration {
        let known = self.reports.borrow().get(&store).map(|report| (report.last_contact, report.silent_before));
        let (last_contact, silent_before) = known.unwrap_or_default();
        executor::now().since(last_contact.unwrap_or(self.started)) + silent_before
    }

    /// Records the registration of `store`.
    pub(crate) fn record_contact(&self, store: u64) {
        let mut reports = self.reports.borrow_mut();
        let report = reports.entry(store).or_default();
        (report.last_contact, report.silent_before) = (Some(executor::now()), Duration::ZERO);
    }

    pub(crate) fn heartbeat(&self, stats: StoreStats) {
        let (heartbeat_ns, last_contact) = (executor::unix_time().0, Some(executor::now()));
        let report =
            StoreStatsEntry { stats: Rc::new(stats), heartbeat_ns, last_contact, silent_before: Duration::ZERO };
        self.reports.borrow_mut().insert(report.stats.store_id, report);
    }

    /// Fills in the time of the last heartbeat, which is persisted only for a disconnected store.
    pub(crate) fn with_heartbeat(&self, mut store: metapb::Store) -> metapb::Store {
        if let Some(report) = self.reports.borrow().get(&store.id).filter(|report| report.heartbeat_ns > 0) {
            store.last_heartbeat = i64::try_from(report.heartbeat_ns).unwrap_or(i64::MAX);
        }
        store
    }
}
