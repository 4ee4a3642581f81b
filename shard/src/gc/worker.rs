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
//! during the sweep. A region that arrives by migration or snapshot is swept once; its SST properties decide
//! how soon.
//!
//! A batch is written only while its peer is serving, and only to the data that it was planned for (see `sweep`). A
//! migration or snapshot that has read the data earlier merely carries some garbage along.
//!
//! A sweep reads the whole region. It is due if the region's estimated garbage reaches a tenth of its size, reads
//! skip many versions, or the region is small. The `patrol` reaches the others in the end. Reads and deletions share one
//! rate limit per node. The GC horizon is raised before each deletion, so requests that would need the deleted
//! versions are refused.

use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use base::{RegionId, keys};
use bytes::Bytes;
use engine::SafePoints;
use executor::Class;
use futures_util::FutureExt as _;
use mvcc::GarbageForecast;
use mvcc::raw::RawSweep;
use mvcc::txn::{Sweep, TimeStamp, key};

use crate::gc::due::{due_bytes, due_regions};
use crate::gc::estimate::{estimate, needs_estimate};
use crate::gc::patrol::Patrol;
use crate::gc::sweep::Sweeper;
use crate::state::{Background, Check, Shard, StatsInput};
use crate::types::{InjectedBug, TaskError, add};

/// Delay before a failed sweep is retried.
const RETRY_DELAY: Duration = Duration::from_secs(30);

/// Interval of the checks for due regions and for keys from the compaction filter.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// A shard's GC worker.
pub(crate) struct GcWorker {
    shard: Rc<Shard>,
    sweeper: Sweeper,
}

impl GcWorker {
    pub(crate) fn new(shard: Rc<Shard>) -> GcWorker {
        GcWorker { sweeper: Sweeper::new(shard.clone()), shard }
    }

    /// Runs the GC worker until the shard closes.
    pub(crate) async fn run(self) {
        let (mut due, mut backlog) = (VecDeque::new(), None);
        let mut patrol = Patrol::new(&self.shard);
        // `round` holds the safe points from which `due` was last computed.
        let (garbage, mut round) = (self.shard.ctx.engine.gc_context(), Arc::<SafePoints>::default());
        while !self.shard.run_state.is_closing() {
            let Some(safe_points) = garbage.collectable() else {
                self.shard.run_state.wait_for_wake(Background::Gc).await;
                continue;
            };
            let hot = || self.shard.gc_queue.pop();
            let result = if garbage.horizons().is_incomplete() {
                // The engine lacks a record of some earlier removals, so raise all GC horizons to the safe point.
                let (garbage, safe_points) = (garbage.clone(), garbage.safe_points().unwrap_or(safe_points));
                let complete = move || garbage.horizons().complete(&safe_points).map_err(TaskError::from);
                executor::blocking(Class::Background, complete).await
            } else if let Some(keys) = Some(garbage.take_deferred_keys()).filter(|keys| !keys.is_empty()) {
                self.collect_keys(keys, &safe_points).await
            } else if let Some(region) = hot().or_else(|| due.pop_front()) {
                let is_due = self
                    .shard
                    .peers
                    .find(region)
                    .is_ok_and(|peer| due_bytes(&self.shard, &peer, &safe_points).is_some());
                if is_due { self.collect_region(region, &safe_points).await } else { Ok(()) }
            } else {
                drop(backlog.take());
                let patrolled = match patrol.next_region(&self.shard, &safe_points) {
                    Some(region) => self.collect_region(region, &safe_points).await,
                    None => Ok(()),
                };
                // A replica that is catching up always has new garbage, so pause between rounds.
                if round == safe_points {
                    self.wait_for_gc_work().await;
                }
                if std::mem::replace(&mut round, garbage.collectable().unwrap_or(safe_points)) != round {
                    self.shard.peers.checks.transfer(Check::LaterGc, Check::Gc);
                    super::range_deletes::collect(&self.shard, &round).await;
                }
                let bytes;
                (due, bytes) = due_regions(&self.shard, &round).await;
                let ctx = &self.shard.ctx;
                backlog = ctx.settings().gc.follows_backlog.then(|| ctx.resources.gc_backlog.add(bytes));
                patrolled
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

    /// Sweeps `region`, and replaces its garbage estimate with the sweep's. A large region
    /// without an estimate only gets one, and may be due in the next round.
    async fn collect_region(&self, region: RegionId, safe_points: &SafePoints) -> Result<(), TaskError> {
        let (range, row_bytes, records, is_estimated) = {
            let mut peers = self.shard.peers.borrow_mut();
            let Some(peer) = peers.get_mut(&region) else {
                return Ok(());
            };
            let is_estimated = needs_estimate(&self.shard, &peer.meta);
            peer.activity.garbage.skipped.set(0);
            (peer.meta.stats.garbage, peer.meta.stats.is_sweeping) = (Some(GarbageForecast::default()), true);
            (peer.meta.region.clone(), peer.meta.row_bytes(), peer.meta.stats.write_records, is_estimated)
        };
        let (start, end) = (&range.start_key, &range.end_key);
        let safe_point = safe_points.for_range(start, end);
        let (scanned, mut dropped) = (&self.shard.ctx.metrics.gc_scanned_total, 0);
        let expected = scanned.get() + records;
        let swept = async {
            if is_estimated && let Some(forecast) = estimate(&self.shard, region, safe_point).await {
                return Ok(Some(forecast));
            }
            let txn =
                |from: &[u8]| Sweep::new(self.sweep_point(safe_point), from, end).with_long_value_bytes(row_bytes);
            let Some(mut forecast) = self.sweeper.sweep(&range, safe_point, start, txn).await? else { return Ok(None) };
            dropped = expected.saturating_sub(scanned.get());
            if self.shard.ctx.config.versioned_raw_keys {
                let raw = |from: &[u8]| RawSweep::new(safe_point, from, end);
                let Some(raw) = self.sweeper.sweep(&range, safe_point, start, raw).await? else { return Ok(None) };
                forecast.append(&raw);
            }
            add(&self.shard.ctx.metrics.gc_regions_total, 1);
            Ok::<_, TaskError>(Some(forecast))
        }
        .await;
        // `is_sweeping` is false if a split, merge or snapshot has reset the statistics meanwhile.
        if let Some(state) = self.shard.peers.borrow_mut().get_mut(&region).filter(|state| state.meta.stats.is_sweeping)
        {
            let stats = &mut state.meta.stats;
            stats.is_sweeping = false;
            // Nothing else shows that compactions have removed records.
            stats.drift_bytes = stats.drift_bytes.max(dropped.saturating_mul(row_bytes));
            match (&swept, &mut stats.garbage) {
                (Ok(Some(forecast)), Some(written)) => {
                    written.append(forecast);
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
    async fn collect_keys(&self, mut found: Vec<Bytes>, safe_points: &SafePoints) -> Result<(), TaskError> {
        found.sort_unstable();
        found.dedup();
        let mut regions: Vec<_> = self.shard.peers.borrow().values().map(|peer| peer.meta.region.clone()).collect();
        regions.sort_unstable_by(|a, b| a.start_key.cmp(&b.start_key));
        for encoded in found {
            let before = regions[..regions.partition_point(|region| region.start_key <= encoded)].last();
            // The key's region may have left.
            let Some(region) = before.filter(|region| keys::contains(&region.start_key, &region.end_key, &encoded))
            else {
                continue;
            };
            // The sweep raises the horizon of the whole region, so it uses the region's lowest safe point.
            let safe_point = safe_points.for_range(&region.start_key, &region.end_key);
            let versions = |from: &[u8]| Sweep::new(self.sweep_point(safe_point), from, &key::after(&encoded));
            self.sweeper.sweep(region, safe_point, &encoded, versions).await?;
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
}
