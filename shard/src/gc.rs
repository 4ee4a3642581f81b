//! The GC worker: one task per shard, which deletes the versions that no read at or above the safe point can see.
//!
//! ```text
//!  PD ─▶ safe point ─▶ every shard ─┬▶ the compaction filter drops records without a long value
//!                                   │      └─ keys of the others ─┐
//!     reads that skip many versions ┴▶ due regions ─▶ sweep ◀─────┘  on the blocking pool, in slices
//!                                                       └▶ deletes a record and its value in one batch
//! ```
//!
//! `mvcc::txn::Sweep` finds transactional garbage, and `mvcc::raw::RawSweep` finds raw garbage under API V2. The
//! deletions bypass Raft, so replicas differ in their garbage. The consistency check therefore excludes it.
//!
//! The engine orders GC batches with all other writes, so a crash leaves a prefix, and a later sweep repeats the lost
//! deletions. Replayed entries restore their writes in the original order, which yields a valid state from before or
//! during the sweep. A region that arrives by migration or snapshot is swept once.
//!
//! A batch is written only while its peer is serving, never while the range is being erased, ingested or migrated. A
//! migration or snapshot that has read the data earlier merely carries some garbage along.
//!
//! A sweep reads the whole region. It starts only if the forecast puts the garbage at a tenth of the region, reads skip
//! many versions, or the region is small. Reads and deletions share one rate limit per node. The GC horizon is raised
//! before each deletion, so requests that would need the deleted versions are refused.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeSet, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use base::{Instant, PeerId, RegionId, TokenBucket, keys};
use bytes::Bytes;
use executor::Class;
use futures_util::FutureExt as _;
use mvcc::raw::{RawSweep, Step};
use mvcc::txn::{Sweep, SweepStats, TimeStamp, key};
use mvcc::{Cf, GarbageForecast, Horizon, Modify, ReadError};
use proto::metapb;

use super::peer::{PeerState, Phase};
use super::planted::InjectedBug;
use super::records::PeerRecord;
use super::shard::{Input, Shard, add};
use engine::{EngineError, RegionView, SafePoints, Tier, WriteError};

/// Records scanned per blocking-pool job. Takes a few milliseconds from memory.
const SLICE_RECORDS: u64 = 4096;
/// Bytes of raw values scanned per job.
const SLICE_BYTES: u64 = 2 << 20;
/// A region is swept when 1/N of it is estimated to be garbage. Equivalent to TiKV's `gc.ratio-threshold`.
const GARBAGE_FRACTION: u64 = 10;
/// A region up to this size is swept for any garbage.
const SMALL_REGION_BYTES: u64 = 1 << 20;
/// Delay before a failed sweep is retried.
const RETRY_DELAY: Duration = Duration::from_secs(30);
/// Deletions per batch. A batch occupies the core for a few hundred microseconds.
const BATCH_DELETES: usize = 256;
/// Bytes of deletions after which the worker requests a flush. Nothing else bounds the memtables of an idle shard.
const FLUSH_AFTER_BYTES: u64 = 8 << 20;
/// Interval of the checks for due regions and for keys from the compaction filter.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// A region is collected first once reads have skipped this many of its entries.
const HOT_SKIPPED_ENTRIES: u64 = 10_000;

/// GC settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GcConfig {
    /// How long old versions are kept (`basalt.gc-life-time`). Without TiDB, the node that leads the first region
    /// advances the safe point to this age; zero leaves that to clients. Older transactions may be refused, and not
    /// every client holds the safe point back, so the default is a day rather than TiDB's ten minutes.
    pub life_time: Duration,
    /// Interval at which the safe point is fetched from PD (`basalt.gc-poll-interval`). The default is TiKV's.
    pub poll_interval: Duration,
    /// Node-wide rate limit for GC reads and deletions (`basalt.gc-io-max-bytes-per-sec`); 0 is unlimited. The default
    /// is a third of that for snapshots, because GC runs continuously.
    pub bytes_per_second: u64,
}

impl Default for GcConfig {
    fn default() -> Self {
        GcConfig {
            life_time: Duration::from_secs(86_400),
            poll_interval: Duration::from_secs(10),
            bytes_per_second: 32 << 20,
        }
    }
}

impl GcConfig {
    /// Returns a rate limiter with a burst of 100 ms.
    pub fn bucket(&self) -> TokenBucket {
        TokenBucket::new(self.bytes_per_second, self.bytes_per_second / 10)
    }
}

/// The state of a shard's GC worker.
#[derive(Default)]
pub(crate) struct GcWorker {
    wake: executor::Notify,
    /// Regions whose reads have skipped many entries.
    hot: RefCell<BTreeSet<RegionId>>,
    /// Bytes of deletions since the last flush request.
    unflushed: Cell<u64>,
}

/// A peer's in-memory GC state. Its garbage forecast is stored with the apply state.
#[derive(Debug, Default)]
pub(crate) struct PeerGcState {
    /// Entries that reads have skipped since the last sweep started.
    skipped: Cell<u64>,
    retry_at: Instant,
}

/// A sweep of transactional or raw data.
trait GcSweep: Send + 'static {
    fn step(&mut self, view: &RegionView) -> Result<Step, ReadError>;
    fn drain(&mut self) -> Vec<Modify>;
    fn stats(&self) -> SweepStats;
    fn horizon(&self) -> Horizon;
}

impl GcSweep for Sweep {
    fn step(&mut self, view: &RegionView) -> Result<Step, ReadError> {
        Sweep::step(self, view, SLICE_RECORDS)
    }
    fn drain(&mut self) -> Vec<Modify> {
        Sweep::drain(self)
    }
    fn stats(&self) -> SweepStats {
        Sweep::stats(self)
    }
    fn horizon(&self) -> Horizon {
        Sweep::horizon(self)
    }
}

impl GcSweep for RawSweep {
    fn step(&mut self, view: &RegionView) -> Result<Step, ReadError> {
        RawSweep::step(self, view, SLICE_RECORDS, SLICE_BYTES)
    }
    fn drain(&mut self) -> Vec<Modify> {
        RawSweep::drain(self)
    }
    fn stats(&self) -> SweepStats {
        RawSweep::stats(self)
    }
    /// Raw reads have no timestamp.
    fn horizon(&self) -> Horizon {
        Horizon::default()
    }
}

/// Returns a region's estimated bytes of garbage, if a sweep is due.
fn due_bytes(peer: &PeerState, safe_points: &SafePoints) -> Option<u64> {
    let meta = &peer.meta;
    let safe_point = safe_points.for_range(&meta.region.start_key, &meta.region.end_key);
    if safe_point == 0 || !is_collectable(peer) || executor::now() < peer.garbage.retry_at {
        return None;
    }
    let Some(forecast) = &meta.stats.garbage else { return Some(0) };
    let bytes = forecast.bytes_at(safe_point);
    let is_due = bytes >= meta.approximate_bytes / GARBAGE_FRACTION
        || meta.approximate_bytes <= SMALL_REGION_BYTES
        || peer.garbage.skipped.get() >= HOT_SKIPPED_ENTRIES.max(meta.stats.write_records);
    (bytes > 0 && is_due).then_some(bytes)
}

/// The peer is gone, or its range is being erased, ingested or migrated. GC must not write to it.
struct PeerUnavailable;

impl Shard {
    /// Raises the safe points, and wakes the GC worker if one has advanced.
    pub fn raise_safe_point(&self, safe_points: impl Into<SafePoints>) {
        if self.engine.gc_context().set_safe_points(safe_points) {
            self.gc_worker.wake.notify();
        }
    }

    /// Returns the timestamps that GC has invalidated in `region`.
    pub(crate) fn gc_horizon(&self, region: &metapb::Region) -> Horizon {
        self.engine.gc_context().horizons().max_in_range(&region.start_key, &region.end_key)
    }

    /// Adopts the GC horizon of data copied from another shard or store. Uses the safe point if the sender gave none.
    pub(crate) async fn adopt_gc_horizon(&self, record: &PeerRecord) -> Result<(), EngineError> {
        let region = record.region.clone().unwrap_or_default();
        let safe_point = self.engine.gc_context().safe_points().map_or(0, |points| points.highest());
        let horizon = record.gc_horizon.map_or(Horizon { read_ts: safe_point, write_ts: safe_point }, Horizon::from);
        if horizon == Horizon::default() {
            return Ok(());
        }
        let garbage = self.engine.gc_context();
        let raise = move || garbage.horizons().raise(&[(region.start_key, region.end_key, horizon)]);
        executor::blocking(Class::Background, raise).await
    }

    /// Returns the GC safe point; 0 if none is known.
    pub fn safe_point(&self) -> u64 {
        self.engine.gc_context().safe_point()
    }

    /// Records that a read of `region` scanned `scanned` entries for `found` results.
    pub fn record_scan(&self, region: RegionId, scanned: u64, found: u64) {
        let skipped = scanned.saturating_sub(found);
        if skipped == 0 {
            return;
        }
        let peers = self.peers.borrow();
        let Some(peer) = peers.get(&region) else { return };
        add(&peer.garbage.skipped, skipped);
        let is_due = || self.engine.gc_context().safe_points().is_some_and(|points| due_bytes(peer, &points).is_some());
        if peer.garbage.skipped.get() >= HOT_SKIPPED_ENTRIES && is_due() {
            self.gc_worker.hot.borrow_mut().insert(region);
        }
    }

    /// Wakes the GC worker, so that it exits if the shard has finished.
    pub(crate) fn wake_gc_worker(&self) {
        self.gc_worker.wake.notify();
    }

    /// Runs the GC worker until the shard closes.
    pub(crate) async fn collect_garbage(self: Rc<Self>) {
        let bandwidth = self.outlet.gc_io();
        let mut due = VecDeque::new();
        let (garbage, mut round) = (self.engine.gc_context(), Arc::default());
        while self.is_running() {
            let Some(safe_points) = garbage.safe_points() else {
                self.gc_worker.wake.notified().await;
                continue;
            };
            let hot = || self.gc_worker.hot.borrow_mut().pop_first();
            let result = if garbage.horizons().is_incomplete() {
                let (garbage, highest) = (garbage.clone(), safe_points.highest());
                let complete = move || garbage.horizons().complete(highest).map_err(|error| error.to_string());
                executor::blocking(Class::Background, complete).await
            } else if let Some(keys) = Some(garbage.take_deferred_keys()).filter(|keys| !keys.is_empty()) {
                self.collect_keys(keys, &safe_points, &bandwidth).await
            } else if let Some(region) = hot().or_else(|| due.pop_front()) {
                self.collect_region(region, &safe_points, &bandwidth).await
            } else {
                // A replica that is catching up always has new garbage, so pause between rounds.
                if std::mem::replace(&mut round, safe_points.clone()) == safe_points {
                    self.wait_for_gc_work().await;
                }
                round = garbage.safe_points().unwrap_or(safe_points);
                due = self.due_regions(&round);
                Ok(())
            };
            if let Err(error) = result {
                tracing::warn!(shard = self.id.0, %error, "failed to collect garbage; retrying later");
                self.wait_for_gc_work().await;
            }
        }
    }

    async fn wait_for_gc_work(&self) {
        futures_util::select_biased! {
            () = self.gc_worker.wake.notified().fuse() => {}
            () = executor::sleep(POLL_INTERVAL).fuse() => {}
        }
    }

    /// Returns the regions that are due for a sweep, ordered by skipped entries and then by garbage, descending.
    fn due_regions(&self, safe_points: &SafePoints) -> VecDeque<RegionId> {
        let peers = self.peers.borrow();
        let rank = |(region, peer): (&RegionId, &PeerState)| {
            Some((peer.garbage.skipped.get(), due_bytes(peer, safe_points)?, *region))
        };
        let mut due: Vec<(u64, u64, RegionId)> = peers.iter().filter_map(rank).collect();
        due.sort_unstable_by(|a, b| b.cmp(a));
        due.into_iter().map(|(.., region)| region).collect()
    }

    async fn collect_region(
        self: &Rc<Self>,
        region: RegionId,
        safe_points: &SafePoints,
        bandwidth: &TokenBucket,
    ) -> Result<(), String> {
        let (peer, range, row_bytes) = {
            let mut peers = self.peers.borrow_mut();
            let Some(peer) = peers.get_mut(&region).filter(|peer| due_bytes(peer, safe_points).is_some()) else {
                return Ok(());
            };
            peer.garbage.skipped.set(0);
            (peer.meta.stats.garbage, peer.meta.stats.is_sweeping) = (Some(GarbageForecast::default()), true);
            (peer.meta.peer_id(), peer.meta.region.clone(), peer.meta.row_bytes())
        };
        let (start, end) = (&range.start_key, &range.end_key);
        let safe_point = safe_points.for_range(start, end);
        let swept = async {
            let sweep = Sweep::new(self.sweep_point(safe_point), start, end).with_long_value_bytes(row_bytes);
            let Some(sweep) = self.sweep(region, peer, sweep, bandwidth).await? else { return Ok(None) };
            let mut forecast = sweep.forecast().clone();
            if self.config.versioned_raw_keys {
                let Some(raw) = self.sweep(region, peer, RawSweep::new(safe_point, start, end), bandwidth).await?
                else {
                    return Ok(None);
                };
                forecast.append(raw.forecast());
            }
            Ok::<_, String>(Some(forecast))
        }
        .await;
        // `is_sweeping` is false if a split, merge or snapshot has reset the statistics meanwhile.
        if let Some(state) = self.peers.borrow_mut().get_mut(&region).filter(|state| state.meta.stats.is_sweeping) {
            let stats = &mut state.meta.stats;
            stats.is_sweeping = false;
            match (&swept, &mut stats.garbage) {
                (Ok(Some(forecast)), Some(written)) => {
                    written.append(forecast);
                    add(&self.metrics.gc_regions_total, 1);
                    self.push(Input::SaveStats(region));
                }
                _ => stats.garbage = None,
            }
            if swept.is_err() {
                state.garbage.retry_at = executor::now() + RETRY_DELAY;
            }
        }
        swept.map(drop)
    }

    /// Collects the keys whose garbage the compaction filter found but could not drop.
    async fn collect_keys(
        self: &Rc<Self>,
        mut found: Vec<Bytes>,
        safe_points: &SafePoints,
        bandwidth: &TokenBucket,
    ) -> Result<(), String> {
        found.sort_unstable();
        found.dedup();
        let mut regions: Vec<(Bytes, RegionId, PeerId)> = {
            let peers = self.peers.borrow();
            peers.values().map(|p| (p.meta.region.start_key.clone(), p.meta.region_id(), p.meta.peer_id())).collect()
        };
        regions.sort_unstable();
        for encoded in found {
            let next = regions.partition_point(|(start, ..)| *start <= encoded);
            // The key's region may have left. `delete_garbage` checks that this one contains the key.
            let Some((_, region, peer)) = next.checked_sub(1).and_then(|at| regions.get(at)) else { continue };
            let sweep = Sweep::new(self.sweep_point(safe_points.for_key(&encoded)), &encoded, &key::after(&encoded));
            self.sweep(*region, *peer, sweep, bandwidth).await?;
        }
        Ok(())
    }

    /// Returns the safe point, or with the injected bug a timestamp that spares only each key's newest version.
    fn sweep_point(&self, safe_point: u64) -> TimeStamp {
        match self.config.is_injected(InjectedBug::GcDropsLive) {
            true => TimeStamp::MAX,
            false => TimeStamp(safe_point),
        }
    }

    /// Runs a sweep to its end. Each slice reads a new engine snapshot. Returns `None` if the peer became unavailable.
    async fn sweep<P: GcSweep>(
        self: &Rc<Self>,
        region: RegionId,
        peer: PeerId,
        mut sweep: P,
        bandwidth: &TokenBucket,
    ) -> Result<Option<P>, String> {
        loop {
            let Some((view, range)) = self.view_to_sweep(region, peer) else { return Ok(None) };
            let (before, garbage) = (sweep.stats(), self.engine.gc_context());
            // The injected bug deletes live versions without raising the horizon.
            let raises_horizon = !self.config.is_injected(InjectedBug::GcDropsLive);
            let work = move || {
                let step = sweep.step(&view).map_err(|error| error.to_string()).and_then(|step| {
                    if raises_horizon && sweep.horizon() != Horizon::default() {
                        let raised = [(&range.start_key, &range.end_key, sweep.horizon())];
                        garbage.horizons().raise(&raised).map_err(|error| error.to_string())?;
                    }
                    Ok(step)
                });
                (sweep, step)
            };
            let step;
            (sweep, step) = executor::blocking(Class::Background, work).await;
            let step = step?;
            let after = sweep.stats();
            add(&self.metrics.gc_scanned_total, after.records - before.records);
            let deletes = sweep.drain();
            let bytes = deletes.iter().map(Modify::data_bytes).sum::<usize>() as u64;
            let wait = bandwidth.take(executor::now(), after.bytes - before.bytes + bytes);
            if !wait.is_zero() {
                executor::sleep(wait).await;
            }
            if self.delete_garbage(region, peer, deletes).await?.is_err() {
                return Ok(None);
            }
            add(&self.metrics.gc_deleted_total, after.garbage - before.garbage);
            if let Some(state) = self.peers.borrow_mut().get_mut(&region) {
                state.meta.record_deletes(after.garbage - before.garbage);
            }
            if add_and_get(&self.gc_worker.unflushed, bytes) >= FLUSH_AFTER_BYTES && !self.closing.get() {
                self.gc_worker.unflushed.set(0);
                // This fails only if the shard is closing, which flushes too.
                drop(self.flush().await);
            }
            if step == Step::Done {
                return Ok(Some(sweep));
            }
        }
    }

    fn view_to_sweep(&self, region: RegionId, peer: PeerId) -> Option<(RegionView, Arc<metapb::Region>)> {
        let peers = self.peers.borrow();
        let state = self.collectable_peer(&peers, region, peer)?;
        let meta = &state.meta.region;
        let view = RegionView::new(self.engine.snapshot(), Tier::Disk, meta.start_key.clone(), meta.end_key.clone());
        Some((view.fill_cache(false), meta.clone()))
    }

    fn collectable_peer<'a>(
        &self,
        peers: &'a std::collections::BTreeMap<RegionId, PeerState>,
        region: RegionId,
        peer: PeerId,
    ) -> Option<&'a PeerState> {
        let is_closing = self.closing.get() || self.finished.get();
        peers.get(&region).filter(|state| !is_closing && state.meta.peer_id() == peer && is_collectable(state))
    }

    /// Writes `deletes` in order, skipping keys that are outside the region when their batch is written.
    async fn delete_garbage(
        &self,
        region: RegionId,
        peer: PeerId,
        deletes: Vec<Modify>,
    ) -> Result<Result<(), PeerUnavailable>, String> {
        let mut rest = deletes.as_slice();
        while !rest.is_empty() {
            let (chunk, others) = rest.split_at(batch_len(rest));
            rest = others;
            let mut backoff = Duration::from_millis(1);
            loop {
                // No await may separate the check from the write.
                let refused = {
                    let peers = self.peers.borrow();
                    let Some(state) = self.collectable_peer(&peers, region, peer) else {
                        return Ok(Err(PeerUnavailable));
                    };
                    let meta = &state.meta.region;
                    let mut batch = self.engine.batch();
                    for change in chunk {
                        if let Modify::Delete { cf, key } = change
                            && keys::contains(&meta.start_key, &meta.end_key, key)
                        {
                            batch.delete_data(*cf, key);
                        }
                    }
                    match self.write_now(batch) {
                        Ok(()) => false,
                        Err(WriteError::Incomplete(_)) => true,
                        Err(WriteError::Failed(error)) => return Err(error.to_string()),
                    }
                };
                if !refused {
                    break;
                }
                add(&self.metrics.engine_refusals_total, 1);
                executor::sleep(backoff).await;
                backoff = (backoff * 2).min(Duration::from_millis(100));
            }
            executor::yield_now().await;
        }
        Ok(Ok(()))
    }
}

/// Returns whether GC may delete a peer's data: the peer is serving, and is neither being removed nor merging.
fn is_collectable(peer: &PeerState) -> bool {
    peer.phase == Phase::Serving && !peer.pending_remove && !peer.is_merging()
}

/// Returns the length of the next batch. A value and its write record stay in the same batch.
fn batch_len(deletes: &[Modify]) -> usize {
    let splits_a_pair = |at: usize| deletes.get(at - 1).is_some_and(|last| last.cf() == Cf::Default);
    match deletes.len().min(BATCH_DELETES) {
        at if at < deletes.len() && splits_a_pair(at) => at + 1,
        at => at,
    }
}

fn add_and_get(cell: &Cell<u64>, by: u64) -> u64 {
    add(cell, by);
    cell.get()
}
