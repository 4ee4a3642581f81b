//! The load of stores, cores and hot peers, from the stores' core heartbeats.
//!
//! *Load* is in units of about one request per second: one per query, plus one per 4 KiB. It is the median of a store's
//! last reports, so that a burst moves nothing. A move invalidates the reports of its stores, and they are not
//! scheduled again until they have *settled*: sent a full window of reports that show its effect.

use super::spread::Tolerance;
use super::view::DISCONNECTED_AFTER;
use base::Instant;
use proto::corepb::{CoreHeartbeatRequest, CoreLoad, PeerLoad, SplitLimits};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// The number of reports from which the load is taken (`hot-region-cache-hits-threshold`).
const WINDOW: usize = 3;
/// The number of reports without a move after which a store is at rest.
const REST_AFTER: u32 = 15;
/// The load from which a peer is hot.
pub(super) const HOT_PEER_MIN: f64 = 32.0;
/// The load below which a store is not worth balancing. It is above the load from which a node leaves its active
/// regions to PD, so the two never move the same region.
pub(super) const STORE_LOAD_MIN: f64 = 1200.0;
/// How long a peer counts as hot for the other schedulers after it was last reported as hot.
const HOT_HOLD: Duration = Duration::from_secs(30);
/// The parts of a split by load each have at least about this fraction of the load at which their store splits.
const PART_OF_SPLIT: f64 = 0.25;
const BYTES_PER_UNIT: f64 = 4096.0;
const CORES_MAX: usize = 1024;
/// Further peers of a core's report are ignored.
const PEERS_PER_CORE_MAX: usize = 64;

/// Why a core heartbeat is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages say it all")]
pub enum ReportError {
    #[error("the core heartbeat has no interval")]
    NoInterval,
    #[error("a core heartbeat must list 1 to {CORES_MAX} cores, numbered from 0 in order")]
    Cores,
}

/// A peer with at least `HOT_PEER_MIN` of load in its store's last report.
#[derive(Clone, Copy, Debug, PartialEq)]
#[allow(missing_docs, reason = "some field names say it all")]
pub struct HotPeer {
    pub region: u64,
    pub core: usize,
    pub is_leader: bool,
    pub size_mib: u64,
    pub load: f64,
    /// Queries per second.
    pub query_rate: f64,
    /// Bytes read and written per second.
    pub byte_rate: f64,
    /// Whether it had the same core and role, and a similar load, in all reports of the window. Only such peers move.
    pub is_steady: bool,
}

/// The load of one core.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct CoreView {
    /// The load of its peers.
    pub load: f64,
    /// The further load of its connections.
    pub connection_load: f64,
    /// The fraction of the last interval in which the core worked.
    pub busy: f64,
    /// The number of peers, idle ones included.
    pub peer_count: u64,
}

#[derive(Clone, Debug, Default)]
struct Report {
    cores: Vec<CoreView>,
    peers: BTreeMap<u64, HotPeer>,
}

impl Report {
    fn new(request: &CoreHeartbeatRequest) -> Result<Report, ReportError> {
        let is_numbered = request.cores.iter().enumerate().all(|(index, core)| core.core as usize == index);
        if !is_numbered || !(1..=CORES_MAX).contains(&request.cores.len()) {
            return Err(ReportError::Cores);
        }
        if request.interval_ms == 0 {
            return Err(ReportError::NoInterval);
        }
        let mut report = Report::default();
        request.cores.iter().for_each(|core| report.add_core(core, request.interval_ms as f64 / 1000.0));
        Ok(report)
    }

    fn add_core(&mut self, core: &CoreLoad, seconds: f64) {
        let byte_units = |peer: &PeerLoad| (peer.read_bytes as f64 + peer.written_bytes as f64) / BYTES_PER_UNIT;
        let peers = core.peers.iter().take(PEERS_PER_CORE_MAX);
        let load = (core.queries as f64 + peers.clone().map(byte_units).sum::<f64>()) / seconds;
        let hot_peer = |peer: &PeerLoad| HotPeer {
            region: peer.region_id,
            core: self.cores.len(),
            is_leader: peer.is_leader,
            size_mib: peer.size_mib,
            load: (peer.queries as f64 + byte_units(peer)) / seconds,
            query_rate: peer.queries as f64 / seconds,
            byte_rate: byte_units(peer) * BYTES_PER_UNIT / seconds,
            is_steady: false,
        };
        self.peers.extend(peers.map(hot_peer).filter(|peer| peer.load >= HOT_PEER_MIN).map(|peer| (peer.region, peer)));
        let busy = (core.busy_ms as f64 / 1000.0 / seconds).min(1.0);
        self.cores.push(CoreView {
            load,
            connection_load: core.connection_load as f64 / seconds,
            busy,
            peer_count: core.peer_count,
        });
    }
}

/// The load of one store.
#[derive(Debug, Default)]
pub struct StoreLoad {
    /// The last report, with the loads of the window once that is full.
    current: Report,
    /// The reports since the last move, oldest first.
    window: VecDeque<Report>,
    /// The next report includes time before the end of a move.
    skips_next: bool,
    /// The number of reports since the last move.
    quiet_reports: u32,
    reported: Instant,
    /// The regions whose peer was hot lately, each with the end of its [`HOT_HOLD`].
    held: BTreeMap<u64, Instant>,
    /// The same for the peers whose load was near the store's limits.
    near_split: BTreeMap<u64, Instant>,
    split_limits: Option<SplitLimits>,
}

impl StoreLoad {
    /// Returns the cores, by number.
    pub fn cores(&self) -> &[CoreView] {
        &self.current.cores
    }

    /// Returns the hot peers, by region id.
    pub fn peers(&self) -> &BTreeMap<u64, HotPeer> {
        &self.current.peers
    }

    /// Returns the load of all cores together.
    pub fn total(&self) -> f64 {
        self.cores().iter().map(|core| core.load).sum()
    }

    /// Returns whether the load reflects all moves so far.
    pub fn is_settled(&self) -> bool {
        self.window.len() == WINDOW
    }

    pub(super) fn tolerance(&self) -> Tolerance {
        if self.quiet_reports < REST_AFTER { Tolerance::WHILE_BALANCING } else { Tolerance::AT_REST }
    }

    fn record(&mut self, now: Instant, report: Report) {
        self.quiet_reports = self.quiet_reports.saturating_add(1);
        self.reported = now;
        self.held.retain(|_, until| now < *until);
        self.held.extend(report.peers.keys().map(|region| (*region, now + HOT_HOLD)));
        // A store may restart with another number of cores.
        self.window.retain(|earlier| earlier.cores.len() == report.cores.len());
        if !std::mem::take(&mut self.skips_next) {
            self.window.push_back(report.clone());
            self.window.drain(..self.window.len().saturating_sub(WINDOW));
        }
        self.current = report;
        if self.is_settled() {
            self.smooth();
        }
    }

    fn record_limits(&mut self, now: Instant, request: &CoreHeartbeatRequest) {
        self.split_limits = request.split_limits;
        self.near_split.retain(|_, until| now < *until);
        let Some(limits) = request.split_limits else { return };
        let is_near = |count: u64, per_second: u64| {
            count as f64 * 1000.0 / request.interval_ms as f64 >= per_second as f64 * PART_OF_SPLIT
        };
        let peers = request.cores.iter().flat_map(|core| core.peers.iter().take(PEERS_PER_CORE_MAX));
        let near = peers.filter(|peer| {
            is_near(peer.queries, limits.queries_per_second)
                || is_near(peer.read_bytes.saturating_add(peer.written_bytes), limits.bytes_per_second)
        });
        self.near_split.extend(near.map(|peer| (peer.region_id, now + HOT_HOLD)));
    }

    /// Returns whether the store would soon split a merged region of these `parts`, of `bytes` and `keys` in total.
    pub(super) fn would_split(&self, parts: [u64; 2], bytes: u64, keys: u64) -> bool {
        parts.iter().any(|region| self.near_split.contains_key(region))
            || self.split_limits.is_some_and(|limits| bytes >= limits.bytes || keys >= limits.keys)
    }

    fn smooth(&mut self) {
        for (index, core) in self.current.cores.iter_mut().enumerate() {
            let history = self.window.iter().filter_map(|report| report.cores.get(index));
            core.load = median(history.clone().map(|core| core.load)).unwrap_or(core.load);
            core.connection_load = median(history.map(|core| core.connection_load)).unwrap_or(core.connection_load);
        }
        for peer in self.current.peers.values_mut() {
            let history = self.window.iter().filter_map(|report| report.peers.get(&peer.region));
            let same = history.filter(|other| (other.core, other.is_leader) == (peer.core, peer.is_leader));
            let load = median(same.map(|other| other.load)).filter(|load| (0.5..=2.0).contains(&(load / peer.load)));
            (peer.load, peer.is_steady) = (load.unwrap_or(peer.load), load.is_some());
        }
    }
}

/// Returns the median, or `None` unless there is a value for each report of the window.
fn median(values: impl Iterator<Item = f64>) -> Option<f64> {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    values.get(WINDOW / 2).copied().filter(|_| values.len() == WINDOW)
}

/// The load of the stores that send core heartbeats.
#[derive(Debug, Default)]
pub struct Loads {
    stores: BTreeMap<u64, StoreLoad>,
    /// The load of all stores at the last [`refresh`](Self::refresh).
    total: f64,
    /// The number of their cores.
    cores: usize,
}

impl Loads {
    /// Returns the load of each store, by id.
    pub fn stores(&self) -> &BTreeMap<u64, StoreLoad> {
        &self.stores
    }

    /// Returns whether the peer of `region` on `store` was hot lately.
    pub fn is_hot(&self, region: u64, store: u64) -> bool {
        self.stores.get(&store).is_some_and(|store| store.held.contains_key(&region))
    }

    /// Returns whether the cluster has enough load for the hot-region scheduler to act. No move changes this.
    pub(super) fn is_loaded(&self) -> bool {
        self.total >= STORE_LOAD_MIN
    }

    /// Returns whether a core of `store` is far enough above the cluster's mean to be worth any move.
    pub(super) fn has_busy_core(&self, store: &StoreLoad) -> bool {
        let limit = self.total / self.cores as f64 * store.tolerance().busiest_core_above;
        store.cores().iter().any(|core| core.load + core.connection_load > limit)
    }

    pub(super) fn record(&mut self, now: Instant, request: &CoreHeartbeatRequest) -> Result<(), ReportError> {
        let report = Report::new(request)?;
        let store = self.stores.entry(request.store_id).or_default();
        store.record(now, report);
        store.record_limits(now, request);
        Ok(())
    }

    /// Forgets the stores that have stopped reporting.
    pub(super) fn refresh(&mut self, now: Instant) {
        self.stores.retain(|_, store| now.since(store.reported) < DISCONNECTED_AFTER);
        self.total = self.stores.values().map(StoreLoad::total).sum();
        self.cores = self.stores.values().map(|store| store.cores().len()).sum();
    }

    /// Discards the reports of a store whose load a move is changing.
    pub(super) fn unsettle(&mut self, store: u64) {
        if let Some(store) = self.stores.get_mut(&store) {
            store.window.clear();
            (store.skips_next, store.quiet_reports) = (true, 0);
        }
    }

    /// Counts all `parts` of a split as hot where the region was hot, until the stores' reports show their load.
    pub(super) fn hold_parts(&mut self, now: Instant, parts: &[u64]) {
        if !self.is_loaded() {
            return;
        }
        for store in self.stores.values_mut().filter(|store| parts.iter().any(|id| store.held.contains_key(id))) {
            store.held.extend(parts.iter().map(|id| (*id, now + HOT_HOLD)));
        }
    }

    /// Counts a peer as hot that is about to receive load, until its store's reports show it.
    pub(super) fn hold(&mut self, now: Instant, region: u64, store: u64) {
        if let Some(store) = self.stores.get_mut(&store) {
            store.held.insert(region, now + HOT_HOLD);
        }
    }
}
