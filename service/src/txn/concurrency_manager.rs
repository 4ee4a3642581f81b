//! What this core remembers of transactional reads and of locks on their way, and from when on that is all there is.
//!
//! A region may have been read at higher timestamps than this core knows: by its leader on another node, by another core, or by
//! the leader of a region that was merged into it. So when a region begins to be served here
//! ([`CoreHost::invalidate_timestamps`]), the core raises `max_ts` to a fresh timestamp of PD, which is above all reads that were
//! answered before. Until then async commit and 1PC wait in that region, and in no other. The child of a split is elected, so it
//! waits for a timestamp of its own.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use base::{CoreId, Instant, RegionId};
use bytes::Bytes;
use mvcc::txn::{Lock, MemoryLocks, ReadOptions, TimeStamp, TxnError};

use crate::TikvService;
use shard::{Control, CoreHost, PlantedFault, RegionError, Shard, reply};

/// How long a transaction waits for the placement driver. One that restarts, or hands over, is back by then; and some
/// clients tell their user where the server says that it is busy.
const WAIT: Duration = Duration::from_secs(3);

/// How long a stale read waits for PD. Its client has a quick alternative: an ordinary read at the leader.
const STALE_WAIT: Duration = Duration::from_secs(1);

/// Pause after a failed attempt to sync `max_ts` in the background.
const SYNC_PAUSE: Duration = Duration::from_millis(200);

/// How far ahead of the placement driver's clock a client's timestamp may be (`max-ts.max-drift`).
const DRIFT_MS_MAX: u64 = 60_000;

/// One core's memory.
#[derive(Default)]
pub(crate) struct TxnMemory {
    locks: RefCell<MemoryLocks>,
    /// The [`CoreHost::ts_generation`] that `max_ts` covers.
    synced_in: Cell<Option<u64>>,
    /// The newest timestamp that came from the placement driver, and when.
    newest: Cell<Option<(TimeStamp, Instant)>>,
}

/// Locks in memory, there until this is dropped.
pub(crate) struct InMemory<'a> {
    memory: &'a TxnMemory,
    keys: Vec<Bytes>,
}

impl Drop for InMemory<'_> {
    fn drop(&mut self) {
        self.memory.locks.borrow_mut().remove(&self.keys);
    }
}

impl TxnMemory {
    /// Somebody is about to read at `ts`: `max_ts` rises. In the same moment, without an await in between, the reader
    /// looks at the locks and takes its snapshot.
    pub(crate) fn read_at(&self, ts: TimeStamp) {
        self.locks.borrow_mut().read_at(ts);
    }

    /// Whether a read of a key may go on.
    pub(crate) fn check(&self, key: &Bytes, options: &ReadOptions) -> Result<(), TxnError> {
        self.locks.borrow().check(key, options)
    }

    /// Whether a read of the encoded keys `[start, end)` may go on.
    pub(crate) fn check_range(&self, start: &[u8], end: &[u8], options: &ReadOptions) -> Result<(), TxnError> {
        self.locks.borrow().check_range(start, end, options)
    }

    /// Whether a search for locks would miss one that is on its way.
    pub(crate) fn check_scan_lock(&self, start: &[u8], end: &[u8], max: TimeStamp) -> Result<(), TxnError> {
        self.locks.borrow().check_scan_lock(start, end, max)
    }

    /// When the oldest transaction began whose locks are on their way to the encoded keys `[start, end)`.
    pub(crate) fn oldest(&self, start: &[u8], end: &[u8]) -> Option<TimeStamp> {
        self.locks.borrow().oldest(start, end)
    }

    /// The highest timestamp that anybody read at.
    pub(crate) fn max_ts(&self) -> TimeStamp {
        self.locks.borrow().max_ts()
    }

    /// How many locks there are.
    pub(crate) fn len(&self) -> usize {
        self.locks.borrow().len()
    }

    /// From now on readers meet these locks.
    pub(crate) fn hold(&self, locks: &[(Bytes, Lock)]) -> InMemory<'_> {
        self.locks.borrow_mut().insert(locks);
        InMemory { memory: self, keys: locks.iter().map(|(key, _)| key.clone()).collect() }
    }

    /// Whether `max_ts` covers all reads that `region` has served elsewhere.
    pub(crate) fn is_synced(&self, host: &CoreHost, region: RegionId) -> bool {
        self.synced_in.get().is_some_and(|generation| host.is_ts_valid(generation, region))
    }

    /// Waits until [`is_synced`](Self::is_synced), or until the region is not led here: the caller then answers NotLeader, which
    /// needs no PD. The caller checks `is_synced` before it uses `max_ts`.
    ///
    /// # Errors
    /// [`RegionError::MaxTimestampNotSynced`] if the placement driver does not answer in time.
    pub(crate) async fn sync(&self, host: &CoreHost, region: RegionId) -> Result<(), RegionError> {
        let started = executor::now();
        let leads = |shard: Rc<Shard>| shard.is_leader(region);
        while !self.is_synced(host, region) && host.local(region).is_ok_and(leads) {
            let left = WAIT.saturating_sub(executor::now().since(started));
            self.sync_once(host, left).await.map_err(|_| RegionError::MaxTimestampNotSynced(region))?;
        }
        Ok(())
    }

    /// Raises `max_ts` to a fresh timestamp, which covers every invalidation before this call.
    async fn sync_once(&self, host: &CoreHost, wait: Duration) -> Result<(), String> {
        let generation = host.ts_generation();
        self.read_at(self.fetch(host, wait).await?);
        self.synced_in.set(self.synced_in.get().max(Some(generation)));
        Ok(())
    }

    /// The newest timestamp that PD is known to have allocated. PD is asked if that is below `wanted`. `max_ts` stays as it is.
    ///
    /// # Errors
    /// Why PD gave no timestamp.
    pub(crate) async fn allocated(&self, host: &CoreHost, wanted: TimeStamp) -> Result<TimeStamp, String> {
        match self.newest.get() {
            Some((newest, _)) if newest >= wanted => Ok(newest),
            _ => self.fetch(host, STALE_WAIT).await,
        }
    }

    /// Records a timestamp that has just come from PD.
    pub(crate) fn note_allocated(&self, ts: TimeStamp) {
        if self.newest.get().is_none_or(|(newest, _)| newest < ts) {
            self.newest.set(Some((ts, executor::now())));
        }
    }

    /// Whether a client's timestamp may be from the placement driver: one far in the future would force all commits
    /// behind it.
    ///
    /// # Errors
    /// [`RegionError::InvalidMaxTs`], [`RegionError::ServerIsBusy`] if the placement driver does not answer.
    pub(crate) async fn allow(&self, host: &CoreHost, ts: TimeStamp) -> Result<(), RegionError> {
        // What raises nothing needs no placement driver.
        if ts.is_max() || ts <= self.max_ts() || self.is_plausible(ts) {
            return Ok(());
        }
        self.fetch(host, WAIT).await.map_err(busy)?;
        if self.is_plausible(ts) { Ok(()) } else { Err(RegionError::InvalidMaxTs(ts.0)) }
    }

    /// Waits until the placement driver has given out `ts` or a later timestamp, so that nobody is given this one any more. What
    /// somebody has read at was given out.
    ///
    /// # Errors
    /// [`RegionError::ServerIsBusy`] if that takes too long.
    pub(crate) async fn give_out(&self, host: &CoreHost, ts: TimeStamp) -> Result<(), RegionError> {
        let started = executor::now();
        while self.max_ts() < ts {
            let left = WAIT.saturating_sub(executor::now().since(started));
            let given = self.fetch(host, left).await.map_err(busy)?;
            self.read_at(given);
            // Most often it was the very next one.
            let ahead = Duration::from_millis(ts.millis().saturating_sub(given.millis()));
            executor::sleep(ahead.min(left)).await;
        }
        Ok(())
    }

    /// A timestamp of the placement driver.
    ///
    /// # Errors
    /// Why there is none.
    pub(crate) async fn timestamp(&self, host: &CoreHost) -> Result<TimeStamp, String> {
        self.fetch(host, WAIT).await
    }

    /// Whether `ts` is at most the allowed drift ahead of PD's clock, as estimated from its last timestamp.
    pub(crate) fn is_plausible(&self, ts: TimeStamp) -> bool {
        self.newest.get().is_some_and(|(newest, at)| {
            let since = executor::now().since(at).as_millis() as u64;
            ts.millis() <= newest.millis().saturating_add(since).saturating_add(DRIFT_MS_MAX)
        })
    }

    async fn fetch(&self, host: &CoreHost, wait: Duration) -> Result<TimeStamp, String> {
        let (place, answer) = reply();
        host.control(CoreId(0), Control::Timestamps { count: 1, reply: place });
        let answer = executor::timeout(wait, answer.wait()).await;
        let answer = answer.map_err(|_| "the placement driver does not answer".to_owned())?;
        let ts = TimeStamp(answer.ok_or_else(|| "the node is closing".to_owned())??);
        self.note_allocated(ts);
        Ok(ts)
    }
}

impl TikvService {
    /// Syncs `max_ts` right after each invalidation, so that a region's first async commit does not depend on PD at that time.
    pub async fn keep_max_ts_synced(self: Rc<Self>) {
        let (memory, host) = (&self.memory, &self.host);
        if host.shards().iter().any(|shard| shard.config.is_planted(PlantedFault::MaxTsNotSynced)) {
            return;
        }
        loop {
            if memory.synced_in.get() == Some(host.ts_generation()) {
                host.ts_invalidated.notified().await;
            } else if memory.sync_once(host, WAIT).await.is_err() {
                executor::sleep(SYNC_PAUSE).await;
            }
        }
    }
}

pub(crate) fn busy(why: String) -> RegionError {
    RegionError::ServerIsBusy { reason: format!("timestamps: {why}"), backoff_ms: 100 }
}
