//! Resolves or waits for the locks of other transactions.
//!
//! The lock of a finished transaction is committed or rolled back, and an expired transaction is rolled back first. A
//! running transaction is never aborted: a reader makes it commit after the snapshot if it can, and otherwise waits.

use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use base::Instant;
use client::{Extent, LockPolicy};
use proto::kvrpcpb::{Context, KeyError, LockInfo};

use super::session::Session;
use crate::ctl::escape;

const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_millis(500);

/// A read timestamp, and the transactions that are known to commit after it.
pub(super) struct Snapshot {
    pub(super) ts: u64,
    later: Vec<u64>,
}

impl Snapshot {
    pub(super) fn at(ts: u64) -> Snapshot {
        Snapshot { ts, later: Vec::new() }
    }

    /// Returns a context with the locks that a read may ignore.
    pub(super) fn context(&self) -> Option<Context> {
        Some(Context { resolved_locks: self.later.clone(), ..Context::default() })
    }
}

/// The backoff of one read or write that other transactions hold up.
pub(super) struct Wait {
    deadline: Instant,
    pause: Duration,
    /// The transaction whose lock was released last.
    released: Option<u64>,
}

impl Wait {
    pub(super) fn new(limit: Duration) -> Wait {
        Wait { deadline: executor::now() + limit, pause: PAUSE_MIN, released: None }
    }

    /// Pauses, or after the deadline fails with `reason`.
    pub(super) async fn pause(&mut self, reason: &str) -> Result<()> {
        ensure!(executor::now() < self.deadline, "{reason}; retry, or raise --lock-wait");
        executor::sleep(self.pause).await;
        self.pause = (2 * self.pause).min(PAUSE_MAX);
        Ok(())
    }
}

/// Describes an error that no retry resolves.
pub(super) fn failure(error: &KeyError) -> anyhow::Error {
    anyhow!(client::describe_key_error(error))
}

/// Returns the lock that `error` reports. Any other error is a failure.
pub(super) fn lock_of(mut error: KeyError) -> Result<LockInfo> {
    error.locked.take().ok_or_else(|| failure(&error))
}

impl Session {
    /// Removes `lock`, lets `reader` ignore it, or pauses. The caller then repeats its request.
    ///
    /// # Errors
    /// The lock's transaction still runs at the deadline of `wait`.
    pub(super) async fn pass_lock(
        &self,
        lock: &LockInfo,
        reader: Option<&mut Snapshot>,
        wait: &mut Wait,
    ) -> Result<()> {
        // A shared lock lists its holders. Each repetition deals with one.
        let lock = lock.shared_lock_infos.first().unwrap_or(lock);
        let policy = reader.as_ref().map_or(LockPolicy::Wait, |snapshot| LockPolicy::Push(snapshot.ts));
        let resolution = self.stores.resolve_locks(std::slice::from_ref(lock), policy, Extent::Keys).await?;
        // A lock that returns after its release must not cause an endless loop.
        if resolution.has_removed && wait.released.replace(lock.lock_version) != Some(lock.lock_version) {
            return Ok(());
        }
        if let Some(snapshot) = reader.filter(|reader| resolution.pushed.iter().any(|ts| !reader.later.contains(ts))) {
            snapshot.later.push(lock.lock_version);
            return Ok(());
        }
        let (start_ts, primary) = (lock.lock_version, escape::key(&lock.primary_lock));
        wait.pause(&format!("the key is locked by transaction {start_ts}, whose primary key is {primary}")).await
    }
}
