//! One core's `max_ts` and the memory locks of async commit and 1PC prewrites in flight. As in TiKV's concurrency
//! manager, a memory lock shows a prewrite to readers until it is applied. It is not an in-memory pessimistic lock.
//!
//! A region may have been read above this core's `max_ts`: on another node, on another core, or in a region that was
//! merged into it. When the core starts to serve a region, it therefore *invalidates* `max_ts` for that region
//! ([`CoreHost::invalidate_timestamps`]). It then *syncs* `max_ts`: it raises it to a fresh PD timestamp, which is
//! above all completed reads. Until then, async commit and 1PC wait in that region only. The child of a split holds an
//! election, so it also waits for a timestamp.

use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use base::RegionId;
use bytes::Bytes;
use executor::PoolDrop;
use futures_util::future::select;
use mvcc::txn::{Lock, LocksByKey, MemoryLocks, ReadOptions, TimeStamp, TxnError};

use crate::TikvService;
use crate::state::pd_clock::{PD_TIMEOUT, PdClock, busy};
use shard::{CoreHost, InjectedBug, RegionError};

/// Pause after a failed attempt to sync `max_ts` in the background.
const SYNC_PAUSE: Duration = Duration::from_millis(200);

/// A core that cannot sync `max_ts` for this long gives away the leaders that wait for it. PD elects a leader sooner.
const EVICTION_DELAY: Duration = Duration::from_secs(1);
/// The most leaders that a shard gives away per [`SYNC_PAUSE`].
const EVICTIONS_MAX: usize = 64;

#[derive(Default)]
pub(crate) struct ConcurrencyManager {
    locks: RefCell<MemoryLocks>,
    /// The [`CoreHost::ts_generation`], which counts the invalidations, at the start of the last successful sync.
    synced_generation: Cell<Option<u64>>,
    pub(crate) clock: Rc<PdClock>,
}

/// Removes its memory locks on drop.
pub(crate) struct MemoryLockGuard<'a> {
    manager: &'a ConcurrencyManager,
    keys: Vec<Bytes>,
    batch: Option<PoolDrop<Arc<LocksByKey>>>,
}

impl Drop for MemoryLockGuard<'_> {
    fn drop(&mut self) {
        let mut locks = self.manager.locks.borrow_mut();
        locks.remove(&self.keys);
        if let Some(batch) = &self.batch {
            locks.remove_batch(batch);
        }
    }
}

impl ConcurrencyManager {
    /// Raises `max_ts` for a read at `ts`. The reader must check the memory locks and take its snapshot with no await
    /// in between.
    pub(crate) fn update_max_ts(&self, ts: TimeStamp) {
        self.locks.borrow_mut().update_max_ts(ts);
    }

    pub(crate) fn with_locks<T>(&self, read: impl FnOnce(&MemoryLocks) -> T) -> T {
        read(&self.locks.borrow())
    }

    /// Fails if a memory lock blocks a read of `key`.
    pub(crate) fn check(&self, key: &Bytes, options: &ReadOptions) -> Result<(), TxnError> {
        self.locks.borrow().check(key, options)
    }

    /// Checks each key against the present memory locks, even if the results are taken later. For many keys, it is
    /// faster to copy the locks than to check all keys now.
    pub(crate) fn check_each<'a>(
        &self,
        keys: &'a [Bytes],
        options: &'a ReadOptions,
    ) -> Box<dyn Iterator<Item = Result<(), TxnError>> + 'a> {
        let locks = self.locks.borrow();
        if locks.unbatched_len() >= keys.len() / 2 {
            return Box::new(keys.iter().map(|key| locks.check(key, options)).collect::<Vec<_>>().into_iter());
        }
        let locks = locks.clone();
        Box::new(keys.iter().map(move |key| locks.check(key, options)))
    }

    /// Fails if a memory lock blocks a read of the encoded range `[start, end)`.
    pub(crate) fn check_range(&self, start: &[u8], end: &[u8], options: &ReadOptions) -> Result<(), TxnError> {
        self.locks.borrow().check_range(start, end, options)
    }

    /// Fails if a lock scan would miss a lock that is still being written.
    pub(crate) fn check_scan_lock(&self, start: &[u8], end: &[u8], max: TimeStamp) -> Result<(), TxnError> {
        self.locks.borrow().check_scan_lock(start, end, max)
    }

    /// Returns the lowest `start_ts` of the memory locks in the encoded range `[start, end)`.
    pub(crate) fn min_lock_ts(&self, start: &[u8], end: &[u8]) -> Option<TimeStamp> {
        self.locks.borrow().min_start_ts(start, end)
    }

    /// Returns the highest timestamp of any read.
    pub(crate) fn max_ts(&self) -> TimeStamp {
        self.locks.borrow().max_ts()
    }

    /// Returns the number of memory locks.
    pub(crate) fn len(&self) -> usize {
        self.locks.borrow().len()
    }

    /// Makes `locks` visible to readers until the guard is dropped.
    pub(crate) fn insert_locks(&self, locks: &[(Bytes, Lock)]) -> MemoryLockGuard<'_> {
        self.locks.borrow_mut().insert(locks);
        MemoryLockGuard { manager: self, keys: locks.iter().map(|(key, _)| key.clone()).collect(), batch: None }
    }

    /// Like [`insert_locks`](Self::insert_locks), in constant time.
    pub(crate) fn insert_batch(&self, batch: LocksByKey) -> MemoryLockGuard<'_> {
        let batch = PoolDrop::new(!batch.is_empty(), Arc::new(batch));
        self.locks.borrow_mut().insert_batch(Arc::clone(&batch));
        MemoryLockGuard { manager: self, keys: Vec::new(), batch: Some(batch) }
    }

    /// Returns whether `max_ts` covers all reads that `region` has served elsewhere.
    pub(crate) fn is_synced(&self, host: &CoreHost, region: RegionId) -> bool {
        self.synced_generation.get().is_some_and(|generation| host.is_ts_valid(generation, region))
    }

    /// Waits until [`is_synced`](Self::is_synced), or until the local peer is not the leader: `NotLeader` needs no PD.
    /// The caller must check `is_synced` before it uses `max_ts`. Fails if PD does not respond in time.
    pub(crate) async fn sync(&self, host: &CoreHost, region: RegionId) -> Result<(), RegionError> {
        let started = executor::now();
        let must_wait =
            || !self.is_synced(host, region) && host.local(region).is_ok_and(|shard| shard.is_leader(region));
        while must_wait() {
            let left = PD_TIMEOUT.saturating_sub(executor::now().since(started));
            if let Some(Err(_)) = run_while(must_wait, self.sync_once(host, left)).await {
                return Err(RegionError::MaxTimestampNotSynced(region));
            }
        }
        Ok(())
    }

    /// After [`EVICTION_DELAY`], keeps moving the leaders that wait for a sync to other stores. Never returns.
    async fn evict_waiting_leaders(&self, host: &CoreHost) {
        executor::sleep(EVICTION_DELAY).await;
        tracing::warn!(core = host.core.0, "PD sends no timestamp, evicting the leaders that wait for one");
        let _outage = host.node.resources.report_pd_outage();
        loop {
            for shard in host.shards() {
                shard::raft::evict_leaders_for_pd(&shard, EVICTIONS_MAX, |region| !self.is_synced(host, region));
            }
            executor::sleep(SYNC_PAUSE).await;
        }
    }

    /// Raises `max_ts` to a fresh timestamp, which covers every invalidation before this call.
    async fn sync_once(&self, host: &CoreHost, wait: Duration) -> Result<(), String> {
        let generation = host.ts_generation();
        self.update_max_ts(self.clock.fetch(host, wait).await?);
        self.synced_generation.set(self.synced_generation.get().max(Some(generation)));
        Ok(())
    }

    /// Checks that a client's timestamp is plausible. One far in the future would force all commits above it.
    pub(crate) async fn validate_ts(&self, host: &Rc<CoreHost>, ts: TimeStamp) -> Result<(), RegionError> {
        if self.is_known_valid(ts) {
            return Ok(());
        }
        self.clock.confirm(host, ts, PD_TIMEOUT).await.map_err(busy)?;
        if self.clock.is_plausible(ts) { Ok(()) } else { Err(RegionError::InvalidMaxTs(ts.0)) }
    }

    /// Returns whether `ts` needs no check against PD. One that does not raise `max_ts` never does.
    pub(crate) fn is_known_valid(&self, ts: TimeStamp) -> bool {
        ts.is_max() || ts <= self.max_ts() || self.clock.is_plausible(ts)
    }

    /// Waits until PD has allocated `ts` or a later timestamp, so that no other transaction can get `ts`. Timestamps up
    /// to `max_ts` count as allocated, unless a read has raised that ahead of PD. Fails with `ServerIsBusy` after [`PD_TIMEOUT`].
    pub(crate) async fn wait_until_allocated(&self, host: &CoreHost, ts: TimeStamp) -> Result<(), RegionError> {
        let started = executor::now();
        let is_doubtful = || !self.clock.seems_reached(self.max_ts()) && self.clock.seems_reached(ts);
        while self.max_ts() < ts || (self.clock.newest() < ts && is_doubtful()) {
            let left = PD_TIMEOUT.saturating_sub(executor::now().since(started));
            let allocated = self.clock.fetch(host, left).await.map_err(busy)?;
            self.update_max_ts(allocated);
            // Usually `ts` was PD's next timestamp, and the sleep is zero.
            let ahead = Duration::from_millis(ts.millis().saturating_sub(allocated.millis()));
            executor::sleep(ahead.min(left)).await;
        }
        Ok(())
    }
}

impl TikvService {
    /// Returns a timestamp above all that this core has stored, without asking PD.
    pub fn ts_above_stored(&self) -> u64 {
        self.concurrency.clock.above_stored().0
    }

    /// Makes this core give the leadership of `region` away, unless PD sends a timestamp soon.
    pub fn require_pd(&self, region: RegionId) {
        let is_leader = self.host.local(region).is_ok_and(|shard| shard.is_leader(region));
        if is_leader && self.concurrency.is_synced(&self.host, region) {
            self.host.invalidate_timestamps(region);
        }
    }

    /// Syncs `max_ts` after each invalidation, so that a region's first async commit need not wait for PD.
    pub async fn keep_max_ts_synced(self: Rc<Self>) {
        let (concurrency, host) = (&self.concurrency, &self.host);
        if host.shards().iter().any(|shard| shard.ctx.config.is_injected(InjectedBug::MaxTsNotSynced)) {
            return;
        }
        loop {
            if concurrency.synced_generation.get() == Some(host.ts_generation()) {
                host.ts_invalidated.notified().await;
                continue;
            }
            let sync = async {
                while concurrency.sync_once(host, PD_TIMEOUT).await.is_err() {
                    executor::sleep(SYNC_PAUSE).await;
                }
            };
            select(pin!(sync), pin!(concurrency.evict_waiting_leaders(host))).await;
        }
    }
}

/// Returns the result of `future`, or `None` if `is_needed` fails at one of its periodic checks.
pub(super) async fn run_while<T>(is_needed: impl Fn() -> bool, future: impl Future<Output = T>) -> Option<T> {
    // Boxed, because every command's future would otherwise have room for this rare wait.
    let mut future = Box::pin(future);
    loop {
        match executor::timeout(SYNC_PAUSE, &mut future).await {
            Err(_) if is_needed() => {}
            result => return result.ok(),
        }
    }
}
