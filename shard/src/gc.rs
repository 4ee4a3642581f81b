//! Garbage collection: a task of each shard that removes what no reader at or above the safe point misses.
//!
//! ```text
//!  placement driver ─▶ safe point ─▶ every shard ─┬▶ compactions drop what stands alone (`engine/garbage.rs`)
//!                                                 │      └─ keys of the rest ─┐
//!                      reads that step over much ─┴▶ due regions ─▶ sweep ◀───┘  on helpers, in slices
//!                                                                     └▶ one batch: value and record
//! ```
//!
//! `mvcc::txn::Sweep` decides what goes of transactional data, and `mvcc::raw::RawSweep` of raw data under API V2. The
//! batches go straight into the engine. Each replica collects by itself, the leader as its followers, so replicas differ in
//! garbage; who compares them compares what a collection leaves (`compare.rs`).
//!
//! A batch is a write like any other in the engine's order, so that a crash leaves a prefix: removals that were lost are
//! found again. Entries that are replayed bring back what they wrote, in the order in which they did: that is a state
//! without the collection, or what the collection had gone through before, and both are right. A removal that is replayed
//! finds nothing. A region that has come by a migration or a snapshot is swept once.
//!
//! In the moment of a batch the peer is here and serves, or nothing is written: a range that is emptied, filled or on its
//! way to another shard is left alone. What a move or a snapshot has read before brings garbage along, no more.
//!
//! A sweep reads a whole region, so it begins only when the region's forecast (`stats.rs`) says that a tenth of it is garbage, or
//! reads skip much, or the region is small. Bytes that are read and removed share one bandwidth per node. The GC horizon rises
//! before each removal, so requests that would miss the removed versions are refused.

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
use super::planted::PlantedFault;
use super::records::HomeRecord;
use super::shard::{Input, Shard, add};
use engine::{EngineError, RegionView, SafePoints, Tier, WriteError};

/// Records that a helper looks at in one go: some milliseconds from memory.
const SLICE_RECORDS: u64 = 4096;
/// The same in bytes, for raw values.
const SLICE_BYTES: u64 = 2 << 20;
/// A region is swept when this fraction of it is estimated to be garbage. TiKV's `gc.ratio-threshold` is the same.
const GARBAGE_FRACTION: u64 = 10;
/// A region up to this size is swept for any garbage.
const SMALL_REGION_BYTES: u64 = 1 << 20;
/// The pause before a failed sweep is repeated.
const RETRY_PAUSE: Duration = Duration::from_secs(30);
/// Removals of one batch: some hundred microseconds of the core.
const BATCH_REMOVALS: usize = 256;
/// Keys and values of removals after which a flush is asked for: nothing else bounds the memtables of an idle shard.
const FLUSH_AFTER_BYTES: u64 = 8 << 20;
/// Time between two looks for what compactions left, and for regions that have come.
const LOOK_EVERY: Duration = Duration::from_secs(5);
/// Entries that reads have stepped over for nothing, after which a region is collected before others.
const HOT_AFTER: u64 = 10_000;

/// How garbage is collected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GcConfig {
    /// What is older may go (`basalt.gc-life-time`): the node that leads the first region raises the safe point to so long ago,
    /// where no TiDB does. Zero leaves that to clients. Older transactions may be refused, and not every client
    /// holds the safe point back: so it is long, a day, where TiDB keeps ten minutes.
    pub life: Duration,
    /// Time between two questions for the safe point (`basalt.gc-poll-interval`). TiKV asks as often.
    pub poll: Duration,
    /// Bytes per second that a node reads and removes for it (`basalt.gc-io-max-bytes-per-sec`); 0 is no bound. A third of
    /// what snapshots have: it goes on day and night.
    pub bytes_per_second: u64,
}

impl Default for GcConfig {
    fn default() -> Self {
        GcConfig { life: Duration::from_secs(86_400), poll: Duration::from_secs(10), bytes_per_second: 32 << 20 }
    }
}

impl GcConfig {
    /// The bandwidth, of which a tenth of a second is saved up.
    pub fn bucket(&self) -> TokenBucket {
        TokenBucket::new(self.bytes_per_second, self.bytes_per_second / 10)
    }
}

/// What a shard's collector knows besides its peers.
#[derive(Default)]
pub(crate) struct Collector {
    wake: executor::Notify,
    /// Regions whose reads stepped over much.
    hot: RefCell<BTreeSet<RegionId>>,
    /// Bytes of removals since a flush was asked for.
    unflushed: Cell<u64>,
}

/// What the collector remembers of a peer, beside its stored forecast.
#[derive(Debug, Default)]
pub(crate) struct PeerGarbage {
    /// Entries that reads have skipped since the last sweep began.
    stepped_over: Cell<u64>,
    retry_at: Instant,
}

/// A sweep of either kind of data.
trait Plan: Send + 'static {
    fn step(&mut self, view: &RegionView) -> Result<Step, ReadError>;
    fn drain(&mut self) -> Vec<Modify>;
    fn stats(&self) -> SweepStats;
    fn horizon(&self) -> Horizon;
}

impl Plan for Sweep {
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

impl Plan for RawSweep {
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

/// The estimated garbage of a region that is worth a sweep now.
fn due_bytes(peer: &PeerState, safe_points: &SafePoints) -> Option<u64> {
    let meta = &peer.meta;
    let safe_point = safe_points.of_range(&meta.region.start_key, &meta.region.end_key);
    if safe_point == 0 || !is_open(peer) || executor::now() < peer.garbage.retry_at {
        return None;
    }
    let Some(forecast) = &meta.stats.garbage else { return Some(0) };
    let bytes = forecast.bytes_at(safe_point);
    let is_worth_it = bytes >= meta.approximate_bytes / GARBAGE_FRACTION
        || meta.approximate_bytes <= SMALL_REGION_BYTES
        || peer.garbage.stepped_over.get() >= HOT_AFTER.max(meta.stats.write_records);
    (bytes > 0 && is_worth_it).then_some(bytes)
}

/// Where a removal would be wrong: the peer is gone, or its range is being emptied, filled or taken away.
struct Away;

impl Shard {
    /// Versions that are not visible from their safe point on may be removed.
    pub fn raise_safe_point(&self, safe_points: impl Into<SafePoints>) {
        if self.engine.garbage().raise(safe_points) {
            self.collector.wake.notify();
        }
    }

    /// The timestamps that removals in `region` have invalidated.
    pub(crate) fn gc_horizon(&self, region: &metapb::Region) -> Horizon {
        self.engine.garbage().horizons().of(&region.start_key, &region.end_key)
    }

    /// Takes over the horizon of data that another shard or store has copied here. If the sender gave none, the safe point counts.
    pub(crate) async fn adopt_gc_horizon(&self, home: &HomeRecord) -> Result<(), EngineError> {
        let region = home.region.clone().unwrap_or_default();
        let safe_point = self.engine.garbage().safe_points().map_or(0, |points| points.highest());
        let horizon = home.gc_horizon.map_or(Horizon { read_ts: safe_point, write_ts: safe_point }, Horizon::from);
        if horizon == Horizon::default() {
            return Ok(());
        }
        let garbage = self.engine.garbage();
        let raise = move || garbage.horizons().raise(&[(region.start_key, region.end_key, horizon)]);
        executor::blocking(Class::Background, raise).await
    }

    /// Up to where garbage is collected; 0 while there is no safe point.
    pub fn safe_point(&self) -> u64 {
        self.engine.garbage().safe_point()
    }

    /// Notes that a read of `region` looked at `stepped` entries for `found` answers.
    pub fn note_stepped(&self, region: RegionId, stepped: u64, found: u64) {
        let wasted = stepped.saturating_sub(found);
        if wasted == 0 {
            return;
        }
        let peers = self.peers.borrow();
        let Some(peer) = peers.get(&region) else { return };
        add(&peer.garbage.stepped_over, wasted);
        let is_due = || self.engine.garbage().safe_points().is_some_and(|points| due_bytes(peer, &points).is_some());
        if peer.garbage.stepped_over.get() >= HOT_AFTER && is_due() {
            self.collector.hot.borrow_mut().insert(region);
        }
    }

    /// Wakes the collector, which looks whether the shard has finished.
    pub(crate) fn end_collector(&self) {
        self.collector.wake.notify();
    }

    /// Collects until the shard is closed.
    pub(crate) async fn collect_garbage(self: Rc<Self>) {
        let bandwidth = self.outlet.gc_io();
        let mut due = VecDeque::new();
        let (garbage, mut round) = (self.engine.garbage(), Arc::default());
        while self.is_running() {
            let Some(safe_points) = garbage.safe_points() else {
                self.collector.wake.notified().await;
                continue;
            };
            let hot = || self.collector.hot.borrow_mut().pop_first();
            let result = if garbage.horizons().is_incomplete() {
                let (garbage, highest) = (garbage.clone(), safe_points.highest());
                let complete = move || garbage.horizons().complete(highest).map_err(|error| error.to_string());
                executor::blocking(Class::Background, complete).await
            } else if let Some(keys) = Some(garbage.take_keys()).filter(|keys| !keys.is_empty()) {
                self.collect_keys(keys, &safe_points, &bandwidth).await
            } else if let Some(region) = hot().or_else(|| due.pop_front()) {
                self.collect_region(region, &safe_points, &bandwidth).await
            } else {
                // A replica that catches up has more garbage at every moment, so each round ends with a pause.
                if std::mem::replace(&mut round, safe_points.clone()) == safe_points {
                    self.rest().await;
                }
                round = garbage.safe_points().unwrap_or(safe_points);
                due = self.due_regions(&round);
                Ok(())
            };
            if let Err(error) = result {
                tracing::warn!(shard = self.id.0, %error, "garbage collection failed, and is tried again later");
                self.rest().await;
            }
        }
    }

    async fn rest(&self) {
        futures_util::select_biased! {
            () = self.collector.wake.notified().fuse() => {}
            () = executor::sleep(LOOK_EVERY).fuse() => {}
        }
    }

    /// The regions that are worth a sweep: first those whose reads skip most, then those with most garbage.
    fn due_regions(&self, safe_points: &SafePoints) -> VecDeque<RegionId> {
        let peers = self.peers.borrow();
        let rank = |(region, peer): (&RegionId, &PeerState)| {
            Some((peer.garbage.stepped_over.get(), due_bytes(peer, safe_points)?, *region))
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
            peer.garbage.stepped_over.set(0);
            (peer.meta.stats.garbage, peer.meta.stats.is_sweeping) = (Some(GarbageForecast::default()), true);
            (peer.meta.peer_id(), peer.meta.region.clone(), peer.meta.row_bytes())
        };
        let (start, end) = (&range.start_key, &range.end_key);
        let safe_point = safe_points.of_range(start, end);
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
        // A split, a merge or a snapshot has reset the statistics if they are not sweeping any more.
        if let Some(held) = self.peers.borrow_mut().get_mut(&region).filter(|held| held.meta.stats.is_sweeping) {
            let stats = &mut held.meta.stats;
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
                held.garbage.retry_at = executor::now() + RETRY_PAUSE;
            }
        }
        swept.map(drop)
    }

    /// Keys of which a compaction found garbage that it may not drop.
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
            // A key of no region here has left since; `remove` looks whether this one has it.
            let Some((_, region, peer)) = next.checked_sub(1).and_then(|at| regions.get(at)) else { continue };
            let sweep = Sweep::new(self.sweep_point(safe_points.of_key(&encoded)), &encoded, &key::after(&encoded));
            self.sweep(*region, *peer, sweep, bandwidth).await?;
        }
        Ok(())
    }

    /// The safe point; with a planted fault, one that spares only the newest version of each key.
    fn sweep_point(&self, safe_point: u64) -> TimeStamp {
        match self.config.is_planted(PlantedFault::GcDropsLive) {
            true => TimeStamp::MAX,
            false => TimeStamp(safe_point),
        }
    }

    /// Goes through with a sweep; `None` if the peer went away meanwhile. Each slice reads the state of its moment.
    async fn sweep<P: Plan>(
        self: &Rc<Self>,
        region: RegionId,
        peer: PeerId,
        mut sweep: P,
        bandwidth: &TokenBucket,
    ) -> Result<Option<P>, String> {
        loop {
            let Some((view, range)) = self.view_to_sweep(region, peer) else { return Ok(None) };
            let (before, garbage) = (sweep.stats(), self.engine.garbage());
            // The injected bug removes live versions silently.
            let keeps_horizon = !self.config.is_planted(PlantedFault::GcDropsLive);
            let work = move || {
                let step = sweep.step(&view).map_err(|error| error.to_string()).and_then(|step| {
                    if keeps_horizon && sweep.horizon() != Horizon::default() {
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
            let removals = sweep.drain();
            let bytes = removals.iter().map(Modify::data_bytes).sum::<usize>() as u64;
            let wait = bandwidth.take(executor::now(), after.bytes - before.bytes + bytes);
            if !wait.is_zero() {
                executor::sleep(wait).await;
            }
            if self.remove(region, peer, removals).await?.is_err() {
                return Ok(None);
            }
            add(&self.metrics.gc_deleted_total, after.garbage - before.garbage);
            if let Some(held) = self.peers.borrow_mut().get_mut(&region) {
                held.meta.note_deleted(after.garbage - before.garbage);
            }
            if add_up(&self.collector.unflushed, bytes) >= FLUSH_AFTER_BYTES && !self.closing.get() {
                self.collector.unflushed.set(0);
                // A shard that closes flushes for itself.
                drop(self.flush().await);
            }
            if step == Step::Done {
                return Ok(Some(sweep));
            }
        }
    }

    fn view_to_sweep(&self, region: RegionId, peer: PeerId) -> Option<(RegionView, Arc<metapb::Region>)> {
        let peers = self.peers.borrow();
        let held = self.open_peer(&peers, region, peer)?;
        let meta = &held.meta.region;
        let view = RegionView::new(self.engine.snapshot(), Tier::Disk, meta.start_key.clone(), meta.end_key.clone());
        Some((view.fill_cache(false), meta.clone()))
    }

    fn open_peer<'a>(
        &self,
        peers: &'a std::collections::BTreeMap<RegionId, PeerState>,
        region: RegionId,
        peer: PeerId,
    ) -> Option<&'a PeerState> {
        let is_over = self.closing.get() || self.finished.get();
        peers.get(&region).filter(|held| !is_over && held.meta.peer_id() == peer && is_open(held))
    }

    /// Removes, in this order, what is the region's at the moment of each batch.
    async fn remove(&self, region: RegionId, peer: PeerId, removals: Vec<Modify>) -> Result<Result<(), Away>, String> {
        let mut rest = removals.as_slice();
        while !rest.is_empty() {
            let (some, others) = rest.split_at(batch_len(rest));
            rest = others;
            let mut pause = Duration::from_millis(1);
            loop {
                // Looked at and written in one moment.
                let refused = {
                    let peers = self.peers.borrow();
                    let Some(held) = self.open_peer(&peers, region, peer) else { return Ok(Err(Away)) };
                    let meta = &held.meta.region;
                    let mut batch = self.engine.batch();
                    for change in some {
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
                executor::sleep(pause).await;
                pause = (pause * 2).min(Duration::from_millis(100));
            }
            executor::yield_now().await;
        }
        Ok(Ok(()))
    }
}

/// Whether a peer's data may be removed from: it is whole, stays, and nothing is about to replace it.
fn is_open(peer: &PeerState) -> bool {
    peer.phase == Phase::Serving && !peer.leaving && !peer.is_merging()
}

/// How many removals the next batch takes: a value goes with its record.
fn batch_len(removals: &[Modify]) -> usize {
    let splits_a_pair = |at: usize| removals.get(at - 1).is_some_and(|last| last.cf() == Cf::Default);
    match removals.len().min(BATCH_REMOVALS) {
        at if at < removals.len() && splits_a_pair(at) => at + 1,
        at => at,
    }
}

fn add_up(cell: &Cell<u64>, by: u64) -> u64 {
    add(cell, by);
    cell.get()
}
