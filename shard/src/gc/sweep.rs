//! Runs one GC sweep: reads a slice on the blocking pool, deletes its garbage, and waits for the rate limit.
//!
//! A sweep removes a key's delete marker because it has already removed the older versions, and an old version because
//! it has seen a newer one. Neither holds once the range is replaced, so all its reads and writes use one [`RangePlan`].

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use base::RegionId;
use engine::{EngineSnapshot, RegionView, Tier, WriteError};
use mvcc::raw::{RawSweep, Step};
use mvcc::txn::{Sweep, SweepStats};
use mvcc::{Cf, GarbageForecast, Horizon, Modify, ReadError};
use proto::metapb;

use crate::gc::due::is_collectable;
use crate::state::{Purpose, RangeChange, RangePlan, Shard};
use crate::types::config::GcConfig;
use crate::types::{InjectedBug, TaskError, add};

/// Bytes of deletions after which a flush is requested. Nothing else bounds the memtables of an idle shard.
const FLUSH_AFTER_BYTES: u64 = 8 << 20;

/// How often in a row writes may void a sweep before it has finished a key. It then waits for the next round.
const ATTEMPTS_MAX: u32 = 16;

/// The pause before each further attempt.
const ATTEMPT_PAUSE: Duration = Duration::from_millis(2);
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// A sweep of transactional or raw data.
pub(super) trait GcSweep: Send + 'static {
    fn step(&mut self, view: &RegionView, config: &GcConfig) -> Result<Step, ReadError>;
    fn drain(&mut self) -> Vec<Modify>;
    fn stats(&self) -> SweepStats;
    fn frontier(&self) -> &[u8];
    fn forecast(&self) -> &GarbageForecast;
    fn horizon(&self) -> Horizon;
}

impl GcSweep for Sweep {
    fn step(&mut self, view: &RegionView, config: &GcConfig) -> Result<Step, ReadError> {
        self.step_within(view, config.slice_records, config.slice_bytes)
    }
    fn drain(&mut self) -> Vec<Modify> {
        Sweep::drain(self)
    }
    fn stats(&self) -> SweepStats {
        Sweep::stats(self)
    }
    fn frontier(&self) -> &[u8] {
        Sweep::frontier(self).unwrap_or_default()
    }
    fn forecast(&self) -> &GarbageForecast {
        Sweep::forecast(self)
    }
    fn horizon(&self) -> Horizon {
        Sweep::horizon(self)
    }
}

impl GcSweep for RawSweep {
    fn step(&mut self, view: &RegionView, config: &GcConfig) -> Result<Step, ReadError> {
        RawSweep::step(self, view, config.slice_records, config.slice_bytes)
    }
    fn drain(&mut self) -> Vec<Modify> {
        RawSweep::drain(self)
    }
    fn stats(&self) -> SweepStats {
        RawSweep::stats(self)
    }
    fn frontier(&self) -> &[u8] {
        RawSweep::frontier(self)
    }
    fn forecast(&self) -> &GarbageForecast {
        RawSweep::forecast(self)
    }
    /// Raw reads have no timestamp.
    fn horizon(&self) -> Horizon {
        Horizon::default()
    }
}

/// Why a sweep has ended early.
#[derive(Debug, thiserror::Error)]
enum Interruption {
    #[error(transparent)]
    Void(#[from] RangeChange),
    #[error("the peer may not be collected now")]
    Unavailable,
    #[error("{0}")]
    Failed(TaskError),
}

/// The finished part of a sweep.
struct Progress {
    /// All garbage below this encoded key is deleted.
    frontier: Vec<u8>,
    forecast: GarbageForecast,
}

/// Runs the sweeps of a shard.
pub(super) struct Sweeper {
    shard: Rc<Shard>,
    /// Bytes of deletions since the last flush request.
    unflushed: Cell<u64>,
    /// The last stop of GC after which each region has caught up.
    caught_up: RefCell<BTreeMap<RegionId, u64>>,
}

impl Sweeper {
    pub(super) fn new(shard: Rc<Shard>) -> Sweeper {
        Sweeper { shard, unflushed: Cell::new(0), caught_up: RefCell::default() }
    }

    /// Sweeps `region` from `start`. Returns the forecast of its later garbage, or `None` if the sweep was interrupted.
    ///
    /// `sweep_from` creates a sweep from a given key. Range deletions and writes below the safe point may be frequent,
    /// so after one a new sweep continues at the first unfinished key.
    pub(super) async fn sweep<S: GcSweep>(
        &self,
        region: &metapb::Region,
        safe_point: u64,
        start: &[u8],
        sweep_from: impl Fn(&[u8]) -> S,
    ) -> Result<Option<GarbageForecast>, TaskError> {
        self.catch_up(RegionId(region.id)).await?;
        let (mut from, mut forecast, mut attempts) = (start.to_vec(), GarbageForecast::default(), 0);
        while attempts < ATTEMPTS_MAX {
            let mut progress = Progress { frontier: from.clone(), forecast: GarbageForecast::default() };
            let result = self.attempt(region, safe_point, sweep_from(&from), &mut progress).await;
            forecast.append(&progress.forecast);
            match result {
                Ok(()) => return Ok(Some(forecast)),
                Err(Interruption::Void(RangeChange::Versions(_))) => executor::sleep(ATTEMPT_PAUSE).await,
                Err(Interruption::Void(_) | Interruption::Unavailable) => break,
                Err(Interruption::Failed(why)) => return Err(why),
            }
            (from, attempts) = if progress.frontier > from { (progress.frontier, 0) } else { (from, attempts + 1) };
        }
        Ok(None)
    }

    /// Applies all that was committed while GC was stopped. A lagging replica may have a restored Delete, and not yet
    /// the older Put that it hides.
    async fn catch_up(&self, region: RegionId) -> Result<(), TaskError> {
        let stops = self.shard.ctx.resources.gc_stops.load(Ordering::SeqCst);
        if let Some((mut context, _)) = self
            .shard
            .context_of(region)
            .filter(|_| !self.has_caught_up(region) && !self.shard.ctx.resources.is_gc_stopped())
        {
            context.replica_read = true;
            let read =
                executor::timeout(CATCH_UP_TIMEOUT, Box::pin(crate::read::replica_read(&self.shard, &context))).await;
            read.map_err(|_| TaskError::Refused("the replica has not caught up since GC was stopped"))??;
            self.caught_up.borrow_mut().insert(region, stops);
        }
        Ok(())
    }

    fn has_caught_up(&self, region: RegionId) -> bool {
        self.caught_up.borrow().get(&region).copied().unwrap_or(0)
            == self.shard.ctx.resources.gc_stops.load(Ordering::SeqCst)
    }

    /// Runs `sweep` under one plan.
    async fn attempt<S: GcSweep>(
        &self,
        region: &metapb::Region,
        safe_point: u64,
        mut sweep: S,
        progress: &mut Progress,
    ) -> Result<(), Interruption> {
        let (ctx, id) = (&self.shard.ctx, RegionId(region.id));
        let outlives_peer = ctx.config.is_injected(InjectedBug::GcOutlivesSnapshot);
        let plan = RangePlan::begin_at(&self.shard, id, Purpose::Gc { safe_point, outlives_peer })?;
        // Another range may have another safe point.
        if (&plan.region().start_key, &plan.region().end_key) != (&region.start_key, &region.end_key) {
            return Err(RangeChange::Bounds.into());
        }
        loop {
            let before = sweep.stats();
            let step;
            (sweep, step) = self.read_slice(&plan, sweep).await?;
            let (after, deletes) = (sweep.stats(), sweep.drain());
            add(&ctx.metrics.gc_scanned_total, after.records - before.records);
            let bytes = deletes.iter().map(Modify::data_bytes).sum::<usize>() as u64;
            let (resources, io_bytes) = (&ctx.resources, after.bytes - before.bytes + bytes);
            // A limit must collect as many versions wherever their values are. The disk budget counts all bytes.
            let record_bytes = io_bytes - (after.inline_bytes - before.inline_bytes);
            let charged = resources.gc_backlog.discount(record_bytes, resources.gc_io.rate());
            let mut wait = resources.gc_io.take(executor::now(), charged);
            if outlives_peer {
                // The injected bug also keeps the slice's deletions over the pause.
                executor::sleep(std::mem::take(&mut wait)).await;
            }
            self.delete(&plan, &deletes).await?;
            *progress = Progress { frontier: sweep.frontier().to_vec(), forecast: sweep.forecast().clone() };
            self.record_deletes(id, after.garbage - before.garbage, bytes).await;
            if !wait.is_zero() {
                executor::sleep(wait).await;
            }
            resources.disk_budget.pace(io_bytes).await;
            if step == Step::Done {
                return Ok(());
            }
        }
    }

    /// Plans the next slice on a new engine snapshot, and raises the GC horizon for its deletions.
    async fn read_slice<S: GcSweep>(&self, plan: &RangePlan, mut sweep: S) -> Result<(S, Step), Interruption> {
        self.check_collectable(plan)?;
        let ctx = &self.shard.ctx;
        let (region, garbage, config) = (plan.region().clone(), ctx.engine.gc_context(), ctx.config.gc);
        // The injected bug deletes live versions without raising the horizon.
        let raises_horizon = !ctx.config.is_injected(InjectedBug::GcIgnoresSafePoint);
        let work = move |snapshot: &EngineSnapshot| {
            let (start, end) = (&region.start_key, &region.end_key);
            let view = RegionView::new(snapshot.clone(), Tier::Disk, start.clone(), end.clone()).fill_cache(false);
            let step = sweep.step(&view, &config)?;
            if raises_horizon && sweep.horizon() != Horizon::default() {
                garbage.horizons().raise(&[(start, end, sweep.horizon())])?;
            }
            Ok((sweep, step))
        };
        plan.snapshot(&self.shard).read(work).await?.map_err(Interruption::Failed)
    }

    /// Writes `deletes` in order.
    async fn delete(&self, plan: &RangePlan, mut deletes: &[Modify]) -> Result<(), Interruption> {
        let (ctx, region) = (&self.shard.ctx, plan.region());
        while !deletes.is_empty() {
            let (chunk, rest) = deletes.split_at(batch_len(deletes, ctx.config.gc.batch_deletes));
            deletes = rest;
            let (mut batch, mut backoff) = (ctx.engine.batch(), Duration::from_millis(1));
            for change in chunk {
                if let Modify::Delete { cf, key } = change
                    && base::keys::contains(&region.start_key, &region.end_key, key)
                {
                    batch.delete_data(*cf, key);
                }
            }
            loop {
                self.check_collectable(plan)?;
                match plan.write(&self.shard, batch)? {
                    Ok(()) => break,
                    Err(WriteError::Incomplete(refused)) => batch = refused,
                    Err(WriteError::Failed(error)) => return Err(Interruption::Failed(error.into())),
                }
                add(&ctx.metrics.engine_refusals_total, 1);
                executor::sleep(backoff).await;
                backoff = (backoff * 2).min(Duration::from_millis(100));
            }
            executor::yield_now().await;
        }
        Ok(())
    }

    fn check_collectable(&self, plan: &RangePlan) -> Result<(), Interruption> {
        let may_collect = is_collectable(&self.shard, plan.peer(&mut self.shard.peers.borrow_mut())?)
            && self.has_caught_up(RegionId(plan.region().id));
        if may_collect && !self.shard.run_state.is_closing() { Ok(()) } else { Err(Interruption::Unavailable) }
    }

    /// Counts deleted versions towards the region's next size scan, and their `bytes` towards the next flush.
    async fn record_deletes(&self, region: RegionId, versions: u64, bytes: u64) {
        add(&self.shard.ctx.metrics.gc_deleted_total, versions);
        if let Some(peer) = self.shard.peers.borrow_mut().get_mut(&region) {
            peer.meta.record_deletes(versions);
            self.shard.peers.checks.add(region);
        }
        add(&self.unflushed, bytes);
        if self.unflushed.get() >= FLUSH_AFTER_BYTES && !self.shard.run_state.is_closing() {
            self.unflushed.set(0);
            // This fails only if the shard is closing, which flushes too.
            drop(self.shard.flush().await);
        }
    }
}

/// Returns the length of the next batch. A value and its write record stay in the same batch.
fn batch_len(deletes: &[Modify], limit: usize) -> usize {
    let splits_a_pair = |at: usize| deletes.get(at - 1).is_some_and(|last| last.cf() == Cf::Default);
    match deletes.len().min(limit.max(1)) {
        at if at < deletes.len() && splits_a_pair(at) => at + 1,
        at => at,
    }
}
