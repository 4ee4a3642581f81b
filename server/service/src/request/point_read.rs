//! Point reads of the engine. They run on the core, which loads missing blocks through its ring if they are few, and
//! otherwise in the blocking pool.

use std::sync::Arc;

use executor::Class;
use mvcc::ReadError;

use crate::request::{Request, region_view};
use crate::types::response::Outcome;
use crate::types::response_quota::COUNTED_MIN;
use crate::types::stage::Stage;
use engine::{RegionView, Tier};
use shard::RegionRead;

/// Maximum number of keys in a read that shares a pool job with other reads. A longer read would delay them.
const BATCHED_KEYS_MAX: usize = 4;

/// Maximum number of blocks that a read loads through the ring. It starts again after each.
const LOADS_MAX: usize = 6;

/// Keys that a batch get reads before it yields.
pub(crate) const KEYS_PER_SLICE: usize = 128;

impl Request {
    /// Lets other requests run between two slices of a read that has collected `bytes`.
    pub(crate) async fn yield_between_slices(&mut self, bytes: u64) -> Outcome<()> {
        self.reserve_quota(bytes)?;
        executor::yield_now().await;
        Ok(self.check_deadline()?)
    }

    /// Runs a read of `keys` keys, repeating it on the same snapshot after a cache miss. A result over the memory quota
    /// (`bytes` measures it) is dropped, and read again when the quota allows.
    pub(crate) async fn point_read<T: Send + 'static>(
        &mut self,
        read: &RegionRead,
        keys: usize,
        bytes: fn(&T) -> usize,
        work: impl Fn(&RegionView) -> Result<T, ReadError> + Send + Sync + 'static,
    ) -> Outcome<T> {
        let view = region_view(read, Tier::Cache);
        let mut loads_left = if keys <= BATCHED_KEYS_MAX { LOADS_MAX } else { 0 };
        // The size of the result, if that is known to be too large for the core or the quota.
        let mut needed = 0;
        let cached = loop {
            if self.are_many(keys) {
                break Err(ReadError::NotCached);
            }
            let (cached, missed) = engine::rocks::attempt(|| work(&view));
            if !matches!(cached, Err(ReadError::NotCached)) {
                break cached;
            }
            // With more keys, one value says little about the size of the result.
            needed = if keys == 1 { engine::rocks::refused_bytes() } else { 0 };
            self.record_cache_miss();
            let Some(block) = missed.filter(|_| loads_left > 0) else { break cached };
            loads_left -= 1;
            let since = executor::now();
            let is_loaded = Box::pin(block.load()).await;
            self.tracker.record_wait(Stage::CacheMiss, since);
            if !is_loaded {
                break cached;
            }
        };
        match cached {
            Err(ReadError::NotCached) => {}
            Ok(found) if !self.can_grow(bytes(&found) as u64) => needed = bytes(&found),
            other => return Ok(other?),
        }
        let (work, view) = (Arc::new(work), view.with_tier(Tier::Disk));
        loop {
            if needed > 0 {
                self.wait_for_quota(needed as u64).await?;
                self.check_deadline()?;
                // Reserve before reading: many reads may be queued for the pool.
                let total = self.tracker.bytes + needed as u64;
                self.service.response_quota.reserve(&mut self.reservation, &self.origin, total);
            }
            let (work_copy, view) = (work.clone(), view.clone());
            let (job, since) = (move || work_copy(&view), executor::now());
            let found = if keys <= BATCHED_KEYS_MAX && needed == 0 {
                self.read_in_pool(job).await?
            } else {
                self.in_pool(Class::Foreground, job).await?
            };
            if needed == 0 && !self.are_many(keys) {
                self.tracker.record_wait(Stage::CacheMiss, since);
            }
            // A repeated read of the same snapshot has the same size, which is already reserved.
            let (quota, size) = (&self.service.response_quota, bytes(&found));
            if needed > 0 || self.can_grow(size as u64) {
                // A large result waits for the pool again, to be encoded. Other reads must see it meanwhile.
                if size >= COUNTED_MIN {
                    quota.reserve(&mut self.reservation, &self.origin, self.tracker.bytes + size as u64);
                }
                return Ok(found);
            }
            needed = size;
        }
    }

    /// [`Request::point_read`] for one key.
    pub(crate) fn point_get<T: Send + 'static>(
        &mut self,
        read: &RegionRead,
        bytes: fn(&T) -> usize,
        work: impl Fn(&RegionView) -> Result<T, ReadError> + Send + Sync + 'static,
    ) -> impl Future<Output = Outcome<T>> {
        self.point_read(read, 1, bytes, work)
    }
}
