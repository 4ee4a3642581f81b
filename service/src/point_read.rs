//! Point reads of the engine: on the core while the blocks are cached, and in the blocking pool otherwise.

use std::cell::Cell;
use std::sync::Arc;

use executor::Class;
use mvcc::ReadError;

use crate::request::{Request, region_view};
use crate::response::Outcome;
use engine::{RegionView, Tier};
use shard::RegionRead;

/// The most keys of a read that shares a pool thread with others. A longer one would delay them.
const BATCHED_KEYS_MAX: usize = 4;

/// The recent share of a core's gets that missed the block cache.
///
/// A lookup that misses has searched the memtables, filters and index in vain, since the pool searches them again. So while
/// nearly all gets miss, they go straight to the pool, except for a sample that notices when the cache serves them again.
#[derive(Debug, Default)]
pub(super) struct MissRate {
    /// A moving average, in parts of [`MissRate::ALL`].
    average: Cell<u32>,
    skipped: Cell<u32>,
}

impl MissRate {
    const ALL: u32 = 1 << 16;
    /// The number of lookups that the average follows.
    const WINDOW: u32 = 32;
    const SKIP_ABOVE: u32 = MissRate::ALL / 4 * 3;
    const SAMPLE_ONE_IN: u32 = 16;

    pub(super) fn is_high(&self) -> bool {
        self.average.get() > MissRate::SKIP_ABOVE
    }

    /// Whether the next get is to be looked up on the core.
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
    /// Reads `keys` keys on the core, from memory; if that does not suffice, once more in the pool, on the same snapshot. A
    /// result that exceeds the memory quota (`bytes` tells its size) is dropped, and read again when the quota allows.
    pub(super) async fn look<T: Send + 'static>(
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

    /// [`Request::look`] for a get, which skips the lookup on the core while that nearly always misses.
    pub(super) async fn look_one<T: Send + 'static>(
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
        let mut wanted = 0;
        match cached {
            Err(ReadError::NotCached) => self.missed(),
            Ok(found) if !self.service.room.has_room(bytes(&found)) => wanted = bytes(&found),
            other => return Ok(other?),
        }
        let (work, view) = (Arc::new(work), view.at(Tier::Disk));
        loop {
            if wanted > 0 {
                self.room().await?;
                // Counted ahead: when the quota frees up, many requests wake at once.
                self.service.room.count(&mut self.share, wanted as u64);
            }
            let (again, view) = (work.clone(), view.clone());
            let job = move || again(&view);
            let found = if keys <= BATCHED_KEYS_MAX {
                executor::blocking_read(job).await?
            } else {
                executor::blocking(Class::Foreground, job).await?
            };
            // The snapshot is the same, and so is the result: the second time it is counted.
            if wanted > 0 || self.service.room.has_room(bytes(&found)) {
                return Ok(found);
            }
            wanted = bytes(&found);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How many of `gets` are looked up on the core, if `misses` says by their number which of those lookups miss.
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
