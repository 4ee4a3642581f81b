//! The engine snapshot, the rows and the ranges that a shard's reads share.

use std::cell::{Ref, RefCell, RefMut};
use std::sync::Arc;

use base::ShardId;
use bytes::Bytes;
use engine::{EncodedBatch, Engine, EngineSnapshot, GcContext, SharedSnapshot, WriteError, WriteMode};
use executor::Class;
use mvcc::runs::RunView;
use mvcc::txn::TimeStamp;
use proto::metapb;

use crate::context::ShardContext;
use crate::state::plan_registry::{PlanRegistry, RangeChange};
use crate::state::range_cache::RangeCache;
use crate::state::row_cache::{KeyKind, Row, RowCache};
use crate::state::write_times::{WriteTimes, newest_record_ts};
use crate::types::{InjectedBug, add};

/// When the cache is nearly full, one in this many misses is admitted.
const ADMIT_ONE_IN: u64 = 4;

/// The changes of a large write that are invalidated without a yield.
const CHANGES_PER_SLICE: usize = 512;

/// A point-in-time view of a region for one read.
pub struct RegionRead {
    /// The shard that held the region.
    pub shard: ShardId,
    /// The region.
    pub region: Arc<metapb::Region>,
    /// The engine snapshot.
    pub snapshot: EngineSnapshot,
    /// The engine's GC state.
    pub garbage: Arc<GcContext>,
    /// Index of the last entry that the snapshot contains.
    pub applied_index: u64,
    /// The peer's term when the view was taken.
    pub term: u64,
    /// The `start_ts` of the last flashback that the peer had finished.
    pub last_flashback_ts: u64,
    /// Whether a short scan may fill the block cache (the inverse of `Context.not_fill_cache`).
    pub fills_cache: bool,
    /// Whether the read should pass its keys to [`Shard::sample_read`](crate::Shard::sample_read).
    pub is_sampled: bool,
    /// The runs of the range cache that agree with the snapshot, if a scan has asked for them.
    pub runs: Option<Arc<RunView>>,
    /// Set for a raw read on a standby, which sees no later version and so bypasses the caches.
    pub raw_ts: Option<base::TimeStamp>,
}

/// The state that a shard's reads share: the row cache, the range cache, the write times and the last engine snapshot.
pub(crate) struct ReadCache {
    rows: RefCell<RowCache>,
    ranges: RefCell<RangeCache>,
    write_times: RefCell<WriteTimes>,
    snapshot: RefCell<Option<SharedSnapshot>>,
}

impl ReadCache {
    pub(crate) fn new(ctx: &ShardContext) -> ReadCache {
        let rows = RowCache::new(ctx.config.row_cache_bytes, ctx.config.versioned_raw_keys, ctx.seed);
        let ranges = RangeCache::new(ctx.config.range_cache).into();
        ReadCache { rows: rows.into(), ranges, write_times: RefCell::default(), snapshot: RefCell::default() }
    }

    /// Returns a current engine snapshot. Reads with no write between them share one, because each new snapshot takes
    /// RocksDB's mutex twice, and needs its own read options and iterator.
    pub(crate) fn snapshot(&self, engine: &Engine) -> EngineSnapshot {
        let mut cached = self.snapshot.borrow_mut();
        match cached.as_ref().map(SharedSnapshot::snapshot) {
            Some(snapshot) if snapshot.sequence() == engine.last_sequence() => snapshot.clone(),
            _ => cached.insert(SharedSnapshot::new(engine.snapshot())).snapshot().clone(),
        }
    }

    /// Drops the cached snapshot. While it is open, compactions cannot discard overwritten data.
    pub(crate) fn release_snapshot(&self) {
        drop(self.snapshot.take());
    }

    pub(crate) fn clear_rows(&self) {
        self.rows.borrow_mut().invalidate_all();
    }

    /// Sets the capacity of the row cache. Returns the rows that it has lost, in parts that are quick to drop.
    pub(crate) fn resize_rows(&self, ctx: &ShardContext, bytes_max: u64) -> Vec<impl Sized + use<>> {
        self.rows.borrow_mut().resize(bytes_max, ctx.seed)
    }

    pub(crate) fn rows(&self) -> Ref<'_, RowCache> {
        self.rows.borrow()
    }

    /// Returns the range cache, without the runs that changes of their ranges have voided.
    pub(crate) fn ranges(&self, ctx: &ShardContext, plans: &PlanRegistry) -> RefMut<'_, RangeCache> {
        self.drop_voided(ctx, plans);
        self.ranges.borrow_mut()
    }

    /// Returns the write times, without the floors that changes of their ranges have voided.
    pub(crate) fn write_times(&self, ctx: &ShardContext, plans: &PlanRegistry) -> RefMut<'_, WriteTimes> {
        self.drop_voided(ctx, plans);
        self.write_times.borrow_mut()
    }

    fn drop_voided(&self, ctx: &ShardContext, plans: &PlanRegistry) {
        for (change, start, end) in plans.take_voided() {
            let is_ignored = match change {
                RangeChange::Peer => ctx.config.is_injected(InjectedBug::RangeCacheOutlivesPeer),
                RangeChange::Import => ctx.config.is_injected(InjectedBug::RangeCacheOutlivesImport),
                RangeChange::Destruction => ctx.config.is_injected(InjectedBug::RangeCacheOutlivesDestruction),
                _ => false,
            };
            let mut ranges = self.ranges.borrow_mut();
            if change == RangeChange::Bounds {
                // The data stays, and a hot region splits just when its runs matter. A merge also counts as a new peer.
                [&start, &end].into_iter().for_each(|bound| ranges.drop_at_bound(bound));
            } else if !is_ignored {
                ranges.drop_range(&start, &end);
            }
            self.write_times.borrow_mut().drop_range(&start, &end);
        }
    }

    /// Caches a row. A nearly full cache admits only a sample, which keeps one-off reads cheap and still admits hot
    /// keys soon.
    pub(crate) fn admit(&self, ctx: &ShardContext, read: &RegionRead, kind: KeyKind, key: &[u8], row: &Row<&[u8]>) {
        add(&ctx.metrics.row_misses_total, 1);
        let mut rows = self.rows.borrow_mut();
        let is_admitted = rows.has_space() || ctx.metrics.row_misses_total.get().is_multiple_of(ADMIT_ONE_IN);
        if read.shard == ctx.id && is_admitted {
            rows.insert(read.snapshot.sequence(), kind, key, row);
        }
    }

    pub(crate) fn admit_newest_ts(&self, ctx: &ShardContext, read: &RegionRead, key: &[u8], newest_ts: TimeStamp) {
        if read.shard == ctx.id {
            self.rows.borrow_mut().insert_newest_ts(read.snapshot.sequence(), key, newest_ts);
        }
    }

    /// Returns the newest timestamp among the write records of `keys`, if recent reads have seen that of each key.
    pub(crate) fn newest_ts(&self, ctx: &ShardContext, read: &RegionRead, keys: &[Bytes]) -> Option<TimeStamp> {
        let (rows, sequence) = (self.rows(), (read.shard == ctx.id).then_some(read.snapshot.sequence())?);
        keys.iter().try_fold(TimeStamp::ZERO, |newest, key| Some(newest.max(rows.newest_ts(sequence, key)?)))
    }

    /// Writes `batch` without blocking, and invalidates its rows and runs. Every engine write from a core must use this.
    pub(crate) fn write_through(&self, ctx: &ShardContext, batch: EncodedBatch) -> Result<(), WriteError> {
        let count = batch.count() as u64;
        let mut rows = self.rows.borrow_mut();
        if !ctx.config.is_injected(InjectedBug::StaleRowCache) {
            rows.invalidate(batch.ops());
        }
        if !ctx.config.is_injected(InjectedBug::RangeCacheIgnoresWrites) {
            self.ranges.borrow_mut().invalidate(batch.ops());
        }
        if !ctx.config.is_injected(InjectedBug::WriteTimesIgnoreWrites) {
            self.write_times.borrow_mut().record(&batch);
        }
        ctx.engine.write(batch, WriteMode::Core)?;
        rows.advance(count, ctx.engine.last_sequence());
        Ok(())
    }

    /// Like [`ReadCache::write_through`], on the blocking pool.
    pub(crate) async fn write_in_pool(&self, ctx: &ShardContext, batch: EncodedBatch) -> Result<(), WriteError> {
        self.rows.borrow_mut().begin_pool_write();
        self.ranges.borrow_mut().begin_pool_write();
        self.write_times.borrow_mut().begin_pool_write();
        self.invalidate_in_slices(ctx, &batch).await;
        let (engine, count) = (ctx.engine.clone(), batch.count() as u64);
        let write = move || (newest_record_ts(&batch), engine.write(batch, WriteMode::Blocking));
        let (newest_ts, written) = executor::blocking(Class::Raft, write).await;
        self.rows.borrow_mut().end_pool_write(if written.is_ok() { count } else { 0 }, ctx.engine.last_sequence());
        self.ranges.borrow_mut().end_pool_write();
        self.write_times.borrow_mut().end_pool_write(newest_ts);
        written
    }

    async fn invalidate_in_slices(&self, ctx: &ShardContext, batch: &EncodedBatch) {
        let mut changes = batch.ops();
        while !self.rows.borrow().is_empty() || !self.ranges.borrow().is_empty() {
            let slice: Vec<_> = changes.by_ref().take(CHANGES_PER_SLICE).collect();
            self.rows.borrow_mut().invalidate(slice.iter().copied());
            if !ctx.config.is_injected(InjectedBug::RangeCacheIgnoresPoolWrites) {
                self.ranges.borrow_mut().invalidate(slice.iter().copied());
            }
            if slice.len() < CHANGES_PER_SLICE {
                return;
            }
            executor::yield_now().await;
        }
    }
}
