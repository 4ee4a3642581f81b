//! Point reads of the engine: on the core while the blocks are cached, and in the blocking pool otherwise.

use std::cell::Cell;
use std::sync::Arc;

use executor::Class;
use mvcc::ReadError;

use crate::request::{Request, region_view};
use crate::response::Outcome;
use engine::{RegionView, Tier};
use shard::RegionRead;

/// Maximum number of keys in a read that shares a pool job with other reads. A longer read would delay them.
const BATCHED_KEYS_MAX: usize = 4;

/// The fraction of a core's recent gets that missed the block cache.
///
/// A miss wastes the search of memtables, filters and index, because the pool repeats it. While nearly all gets miss,
/// they go directly to the pool, except for a sample that detects when the cache hits again.
#[derive(Debug, Default)]
pub(super) struct MissRate {
    /// A moving average, in parts of [`MissRate::ALL`].
    average: Cell<u32>,
    /// The number of gets that went directly to the pool, for choosing the sample.
    skipped: Cell<u32>,
}

impl MissRate {
    const ALL: u32 = 1 << 16;
    /// The number of lookups that the average spans.
    const WINDOW: u32 = 32;
    const SKIP_ABOVE: u32 = MissRate::ALL / 4 * 3;
    const SAMPLE_ONE_IN: u32 = 16;

    pub(super) fn is_high(&self) -> bool {
        self.average.get() > MissRate::SKIP_ABOVE
    }

    /// Returns whether the next get should try the cache on the core.
    fn tries_cache(&self) -> bool {
        let skipped = if self.is_high() { (self.skipped.get() + 1) % MissRate::SAMPLE_ONE_IN } else { 0 };
        self.skipped.set(skipped);
        skipped == 0
    }

    pub(super) fn record<T>(&self, lookup: &Result<T, ReadError>) {
        let sample = if matches!(lookup, Err(ReadError::NotCached)) { MissRate::ALL } else { 0 };
        self.average.update(|average| (average * (MissRate::WINDOW - 1) + sample) / MissRate::WINDOW);
    }
}

impl Request {
    /// Runs a read of `keys` keys on the core. After a cache miss, repeats it in the blocking pool on the same
    /// snapshot. A result over the memory quota (`bytes` measures it) is dropped, and read again when the quota allows.
    pub(super) async fn point_read<T: Send + 'static>(
        &mut self,
        read: &RegionRead,
        keys: usize,
        bytes: fn(&T) -> usize,
        work: impl Fn(&RegionView) -> Result<T, ReadError> + Send + Sync + 'static,
    ) -> Outcome<T> {
        let view = region_view(read, Tier::Cache);
        let cached = work(&view);
        self.complete_lookup(view, cached, keys, bytes, work).await
    }

    /// Like [`Request::point_read`] for one key, but skips the attempt on the core while the miss rate is high.
    pub(super) async fn point_get<T: Send + 'static>(
        &mut self,
        read: &RegionRead,
        bytes: fn(&T) -> usize,
        work: impl Fn(&RegionView) -> Result<T, ReadError> + Send + Sync + 'static,
    ) -> Outcome<T> {
        let view = region_view(read, Tier::Cache);
        let mut cached = Err(ReadError::NotCached);
        if self.service.miss_rate.tries_cache() {
            cached = work(&view);
            self.service.miss_rate.record(&cached);
        }
        self.complete_lookup(view, cached, 1, bytes, work).await
    }

    async fn complete_lookup<T: Send + 'static>(
        &mut self,
        view: RegionView,
        cached: Result<T, ReadError>,
        keys: usize,
        bytes: fn(&T) -> usize,
        work: impl Fn(&RegionView) -> Result<T, ReadError> + Send + Sync + 'static,
    ) -> Outcome<T> {
        // The size of the result, if that is known and exceeded the quota.
        let mut needed = 0;
        match cached {
            Err(ReadError::NotCached) => self.record_cache_miss(),
            Ok(found) if !self.service.response_quota.has_space(bytes(&found)) => needed = bytes(&found),
            other => return Ok(other?),
        }
        let (work, view) = (Arc::new(work), view.with_tier(Tier::Disk));
        loop {
            if needed > 0 {
                self.wait_for_quota().await?;
                // Reserve before reading: when the quota frees up, many requests wake at once.
                self.service.response_quota.reserve(&mut self.reservation, needed as u64);
            }
            let (work_copy, view) = (work.clone(), view.clone());
            let job = move || work_copy(&view);
            let found = if keys <= BATCHED_KEYS_MAX {
                executor::blocking_read(job).await?
            } else {
                executor::blocking(Class::Foreground, job).await?
            };
            // A repeated read of the same snapshot has the same size, which is already reserved.
            if needed > 0 || self.service.response_quota.has_space(bytes(&found)) {
                return Ok(found);
            }
            needed = bytes(&found);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns how many of `gets` try the cache. `misses(n)` says whether the n-th attempt misses.
    fn lookups(rate: &MissRate, gets: u32, misses: impl Fn(u32) -> bool) -> u32 {
        let mut lookups = 0;
        for _ in 0..gets {
            if rate.tries_cache() {
                rate.record(&if misses(lookups) { Err(ReadError::NotCached) } else { Ok(()) });
                lookups += 1;
            }
        }
        lookups
    }

    #[test]
    fn gets_skip_the_cache_only_while_nearly_all_miss() {
        let rate = MissRate::default();
        assert_eq!(lookups(&rate, 1600, |lookup| lookup % 2 == 0), 1600);
        lookups(&rate, 100, |_| true);
        assert_eq!(lookups(&rate, 1600, |_| true), 100);
        lookups(&rate, 200, |_| false);
        assert_eq!(lookups(&rate, 1600, |_| false), 1600);
    }
}
