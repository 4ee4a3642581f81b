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
//! A sweep reads the whole region. It starts only if the region's estimated garbage reaches a tenth of its size, reads
//! skip many versions, or the region is small. Reads and deletions share one rate limit per node. The GC horizon is
//! raised before each deletion, so requests that would need the deleted versions are refused.

use std::cell::Cell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use base::{PeerId, RegionId, TokenBucket, keys};
use bytes::Bytes;
use engine::{RegionView, SafePoints, Tier, WriteError};
use executor::Class;
use futures_util::FutureExt as _;
use mvcc::raw::{RawSweep, Step};
use mvcc::txn::{Sweep, SweepStats, TimeStamp, key};
use mvcc::{Cf, GarbageForecast, Horizon, Modify, ReadError};
use proto::metapb;

use crate::gc::due::{due_bytes, due_regions, is_collectable};
use crate::peer::PeerState;
use crate::state::{Background, Check, Peers, Shard, StatsInput};
use crate::types::{InjectedBug, add};

/// Records scanned per blocking-pool job. Takes a few milliseconds from memory.
const SLICE_RECORDS: u64 = 4096;

/// Bytes of raw values scanned per job.
const SLICE_BYTES: u64 = 2 << 20;

/// Delay before a failed sweep is retried.
const RETRY_DELAY: Duration = Duration::from_secs(30);

/// Deletions per batch. A batch occupies the core for a few hundred microseconds.
const BATCH_DELETES: usize = 256;

/// Bytes of deletions after which the worker requests a flush. Nothing else bounds the memtables of an idle shard.
const FLUSH_AFTER_BYTES: u64 = 8 << 20;

/// Interval of the checks for due regions and for keys from the compaction filter.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// A shard's GC worker.
pub(crate) struct GcWorker {
    shard: Rc<Shard>,
    /// Bytes of deletions since the last flush request.
    unflushed: Cell<u64>,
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

/// The peer is gone, or its range is being erased, ingested or migrated. GC must not write to it.
struct PeerUnavailable;

impl GcWorker {
    pub(crate) fn new(shard: Rc<Shard>) -> GcWorker {
        GcWorker { shard, unflushed: Cell::new(0) }
    }

    /// Runs the GC worker until the shard closes.
    pub(crate) async fn run(self) {
        let bandwidth = &self.shard.ctx.resources.gc_io;
        let mut due = VecDeque::new();
        // `round` holds the safe points from which `due` was last computed.
        let (garbage, mut round) = (self.shard.ctx.engine.gc_context(), Arc::<SafePoints>::default());
        while !self.shard.run_state.is_closing() {
            let Some(safe_points) = garbage.safe_points() else {
                self.shard.run_state.wait_for_wake(Background::Gc).await;
                continue;
            };
            let hot = || self.shard.gc_queue.pop();
            let result = if garbage.horizons().is_incomplete() {
                // The engine lacks a record of some earlier removals, so raise all GC horizons to the safe point.
                let (garbage, highest) = (garbage.clone(), safe_points.highest());
                let complete = move || garbage.horizons().complete(highest).map_err(|error| error.to_string());
                executor::blocking(Class::Background, complete).await
            } else if let Some(keys) = Some(garbage.take_deferred_keys()).filter(|keys| !keys.is_empty()) {
                self.collect_keys(keys, &safe_points, bandwidth).await
            } else if let Some(region) = hot().or_else(|| due.pop_front()) {
                self.collect_region(region, &safe_points, bandwidth).await
            } else {
                // A replica that is catching up always has new garbage, so pause between rounds.
                if round == safe_points {
                    self.wait_for_gc_work().await;
                }
                if std::mem::replace(&mut round, garbage.safe_points().unwrap_or(safe_points)) != round {
                    self.shard.peers.checks.transfer(Check::LaterGc, Check::Gc);
                }
                due = due_regions(&self.shard, &round).await;
                Ok(())
            };
            if let Err(error) = result {
                tracing::warn!(shard = self.shard.ctx.id.0, %error, "failed to collect garbage; retrying later");
                self.wait_for_gc_work().await;
            }
        }
    }

    async fn wait_for_gc_work(&self) {
        futures_util::select_biased! {
            () = self.shard.run_state.wait_for_wake(Background::Gc).fuse() => {}
            () = executor::sleep(POLL_INTERVAL).fuse() => {}
        }
    }

    /// Sweeps `region` if it is still due, and replaces its garbage estimate with the sweep's.
    async fn collect_region(
        &self,
        region: RegionId,
        safe_points: &SafePoints,
        bandwidth: &TokenBucket,
    ) -> Result<(), String> {
        let (peer, range, row_bytes) = {
            let mut peers = self.shard.peers.borrow_mut();
            let Some(peer) = peers.get_mut(&region).filter(|peer| due_bytes(peer, safe_points).is_some()) else {
                return Ok(());
            };
            peer.activity.garbage.skipped.set(0);
            (peer.meta.stats.garbage, peer.meta.stats.is_sweeping) = (Some(GarbageForecast::default()), true);
            (peer.meta.peer_id(), peer.meta.region.clone(), peer.meta.row_bytes())
        };
        let (start, end) = (&range.start_key, &range.end_key);
        let safe_point = safe_points.for_range(start, end);
        let swept = async {
            let sweep = Sweep::new(self.sweep_point(safe_point), start, end).with_long_value_bytes(row_bytes);
            let Some(sweep) = self.sweep(region, peer, sweep, bandwidth).await? else { return Ok(None) };
            let mut forecast = sweep.forecast().clone();
            if self.shard.ctx.config.versioned_raw_keys {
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
        if let Some(state) = self.shard.peers.borrow_mut().get_mut(&region).filter(|state| state.meta.stats.is_sweeping)
        {
            let stats = &mut state.meta.stats;
            stats.is_sweeping = false;
            match (&swept, &mut stats.garbage) {
                (Ok(Some(forecast)), Some(written)) => {
                    written.append(forecast);
                    add(&self.shard.ctx.metrics.gc_regions_total, 1);
                    self.shard.inbox.push(StatsInput::Save(region));
                }
                _ => stats.garbage = None,
            }
            self.shard.peers.checks.add(region);
            if swept.is_err() {
                state.activity.garbage.retry_at = executor::now() + RETRY_DELAY;
            }
        }
        swept.map(drop)
    }

    /// Collects the keys whose garbage the compaction filter found but could not drop.
    async fn collect_keys(
        &self,
        mut found: Vec<Bytes>,
        safe_points: &SafePoints,
        bandwidth: &TokenBucket,
    ) -> Result<(), String> {
        found.sort_unstable();
        found.dedup();
        let mut regions: Vec<(Bytes, RegionId, PeerId)> = {
            let peers = self.shard.peers.borrow();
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
        match self.shard.ctx.config.is_injected(InjectedBug::GcIgnoresSafePoint) {
            true => TimeStamp::MAX,
            false => TimeStamp(safe_point),
        }
    }

    /// Runs a sweep to its end, one blocking-pool job at a time. Each job reads a new engine snapshot. Returns `None`
    /// if the peer became unavailable.
    async fn sweep<P: GcSweep>(
        &self,
        region: RegionId,
        peer: PeerId,
        mut sweep: P,
        bandwidth: &TokenBucket,
    ) -> Result<Option<P>, String> {
        loop {
            let Some((view, range)) = self.view_to_sweep(region, peer) else { return Ok(None) };
            let (before, garbage) = (sweep.stats(), self.shard.ctx.engine.gc_context());
            // The injected bug deletes live versions without raising the horizon.
            let raises_horizon = !self.shard.ctx.config.is_injected(InjectedBug::GcIgnoresSafePoint);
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
            add(&self.shard.ctx.metrics.gc_scanned_total, after.records - before.records);
            let deletes = sweep.drain();
            let bytes = deletes.iter().map(Modify::data_bytes).sum::<usize>() as u64;
            let wait = bandwidth.take(executor::now(), after.bytes - before.bytes + bytes);
            if !wait.is_zero() {
                executor::sleep(wait).await;
            }
            if self.delete_garbage(region, peer, deletes).await?.is_err() {
                return Ok(None);
            }
            add(&self.shard.ctx.metrics.gc_deleted_total, after.garbage - before.garbage);
            if let Some(state) = self.shard.peers.borrow_mut().get_mut(&region) {
                state.meta.record_deletes(after.garbage - before.garbage);
                self.shard.peers.checks.add(region);
            }
            if add_and_get(&self.unflushed, bytes) >= FLUSH_AFTER_BYTES && !self.shard.run_state.is_closing() {
                self.unflushed.set(0);
                // This fails only if the shard is closing, which flushes too.
                drop(self.shard.flush().await);
            }
            if step == Step::Done {
                return Ok(Some(sweep));
            }
        }
    }

    fn view_to_sweep(&self, region: RegionId, peer: PeerId) -> Option<(RegionView, Arc<metapb::Region>)> {
        let peers = self.shard.peers.borrow();
        let state = self.collectable_peer(&peers, region, peer)?;
        let meta = &state.meta.region;
        let view =
            RegionView::new(self.shard.ctx.engine.snapshot(), Tier::Disk, meta.start_key.clone(), meta.end_key.clone());
        Some((view.fill_cache(false), meta.clone()))
    }

    fn collectable_peer<'a>(&self, peers: &'a Peers, region: RegionId, peer: PeerId) -> Option<&'a PeerState> {
        let is_closing = self.shard.run_state.is_closing();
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
                    let peers = self.shard.peers.borrow();
                    let Some(state) = self.collectable_peer(&peers, region, peer) else {
                        return Ok(Err(PeerUnavailable));
                    };
                    let meta = &state.meta.region;
                    let mut batch = self.shard.ctx.engine.batch();
                    for change in chunk {
                        if let Modify::Delete { cf, key } = change
                            && keys::contains(&meta.start_key, &meta.end_key, key)
                        {
                            batch.delete_data(*cf, key);
                        }
                    }
                    match self.shard.read_cache.write_through(&self.shard.ctx, batch) {
                        Ok(()) => false,
                        Err(WriteError::Incomplete(_)) => true,
                        Err(WriteError::Failed(error)) => return Err(error.to_string()),
                    }
                };
                if !refused {
                    break;
                }
                add(&self.shard.ctx.metrics.engine_refusals_total, 1);
                executor::sleep(backoff).await;
                backoff = (backoff * 2).min(Duration::from_millis(100));
            }
            executor::yield_now().await;
        }
        Ok(Ok(()))
    }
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
