//! Sizes a shard's row cache and range cache, from its claims on the node's [pools](crate::shared::cache_pool).

use std::rc::Rc;

use crate::read::cached_runs::evict_idle_runs;
use crate::shared::cache_pool::Claim;
use crate::state::Shard;

/// A round's lookups count for this fraction of the load.
const SMOOTHING: u64 = 4;
/// A cache is hungry only if more than one in this many lookups miss.
const MISS_ONE_IN: u64 = 64;

/// The lookups of one cache.
#[derive(Default)]
struct Lookups {
    /// The totals at the last round.
    hits: u64,
    misses: u64,
    load: u64,
}

impl Lookups {
    fn claim(&mut self, part: u64, (bytes, capacity): (u64, u64), is_full: bool, (hits, misses): (u64, u64)) -> Claim {
        let missed = misses - std::mem::replace(&mut self.misses, misses);
        let all = missed + hits - std::mem::replace(&mut self.hits, hits);
        self.load = (self.load * (SMOOTHING - 1) + all) / SMOOTHING;
        let need = if is_full && missed * MISS_ONE_IN > all { Claim::HUNGRY } else { 2 * bytes };
        Claim { part, capacity, need, load: self.load }
    }
}

/// A shard's claims. They are withdrawn on drop.
pub(crate) struct CacheSizes {
    shard: Rc<Shard>,
    rows: Lookups,
    ranges: Lookups,
}

impl CacheSizes {
    pub(crate) fn new(shard: Rc<Shard>) -> CacheSizes {
        CacheSizes { shard, rows: Lookups::default(), ranges: Lookups::default() }
    }

    /// Runs one round.
    pub(crate) async fn adjust(&mut self) {
        let (shard, ctx) = (&self.shard, &self.shard.ctx);
        let (settings, metrics) = (ctx.settings(), &ctx.metrics);
        let claim = {
            let cache = shard.range_cache();
            // Loads stop short of the capacity. Ranges far beyond it are seldom seen twice, so the cache fills slowly.
            let is_full = cache.bytes() + 4 * settings.range_cache.run_bytes as u64 > cache.capacity() / 2;
            let lookups = (metrics.range_cache_rows_total.get(), cache.missed_entries());
            self.ranges.claim(settings.range_cache.bytes_max, (cache.bytes(), cache.capacity()), is_full, lookups)
        };
        resize_ranges(shard, ctx.resources.range_caches.next_capacity(ctx.id, claim));
        let claim = {
            let (rows, lookups) =
                (shard.read_cache.rows(), (metrics.row_hits_total.get(), metrics.row_misses_total.get()));
            self.rows.claim(settings.row_cache_bytes, (rows.bytes(), rows.capacity()), !rows.has_space(), lookups)
        };
        resize_rows(shard, ctx.resources.row_caches.next_capacity(ctx.id, claim)).await;
    }
}

impl Drop for CacheSizes {
    fn drop(&mut self) {
        let ctx = &self.shard.ctx;
        for pool in [&ctx.resources.row_caches, &ctx.resources.range_caches] {
            pool.publish(ctx.id, Claim::default());
        }
    }
}

/// Sets the capacity of the range cache, and frees what it may no longer hold.
pub(crate) fn resize_ranges(shard: &Rc<Shard>, bytes: u64) {
    if bytes != shard.range_cache().capacity() {
        shard.range_cache().resize(bytes);
        evict_idle_runs(shard);
    }
}

/// The same for the row cache.
pub(crate) async fn resize_rows(shard: &Shard, bytes: u64) {
    if bytes != shard.read_cache.rows().capacity() {
        for table in shard.read_cache.resize_rows(&shard.ctx, bytes) {
            drop(table);
            executor::yield_now().await;
        }
    }
}
