//! Gets past the locks of other transactions, as any client does.
//!
//! The lock of a finished transaction is committed or rolled back, and an expired transaction is rolled back first. A
//! running transaction is never aborted: a reader makes it commit after the snapshot if it can, and otherwise waits.

use std::time::Duration;

use anyhow::{Result, anyhow, bail, ensure};
use base::Instant;
use proto::kvrpcpb::{
    Action, CheckSecondaryLocksRequest, CheckTxnStatusRequest, Context, KeyError, LockInfo, Op,
    PessimisticRollbackRequest, ResolveLockRequest,
};

use super::client::Client;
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

    /// Adds the locks that a read may ignore to its context.
    pub(super) fn context(&self, context: Option<Context>) -> Option<Context> {
        context.map(|context| Context { resolved_locks: self.later.clone(), ..context })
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

/// The state of a lock's transaction.
enum Status {
    Running,
    /// Running, but it can only commit after the caller's snapshot.
    Later,
    /// Committed at this timestamp, or rolled back if it is 0.
    Finished(u64),
}

/// Describes an error that no retry resolves.
pub(super) fn failure(error: &KeyError) -> anyhow::Error {
    match [&error.abort, &error.retryable].into_iter().find(|text| !text.is_empty()) {
        Some(text) => anyhow!(text.clone()),
        None => anyhow!("the store rejected the request: {error:?}"),
    }
}

/// Returns the lock that `error` reports. Any other error is a failure.
pub(super) fn lock_of(mut error: KeyError) -> Result<LockInfo> {
    error.locked.take().ok_or_else(|| failure(&error))
}

fn check(error: Option<&KeyError>) -> Result<()> {
    error.map_or(Ok(()), |error| Err(failure(error)))
}

fn is_pessimistic(lock: &LockInfo) -> bool {
    matches!(lock.lock_type(), Op::PessimisticLock | Op::SharedPessimisticLock)
}

fn has_expired(lock: &LockInfo, now_ts: u64) -> bool {
    (lock.lock_version >> base::LOGICAL_BITS).saturating_add(lock.lock_ttl) < now_ts >> base::LOGICAL_BITS
}

impl Client<'_> {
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
        let read_ts = reader.as_ref().map_or(0, |snapshot| snapshot.ts);
        match (self.status(lock, read_ts).await?, reader) {
            (Status::Finished(commit_ts), _) => {
                self.release(lock, commit_ts).await?;
                // A lock that returns after its release must not cause an endless loop.
                if wait.released.replace(lock.lock_version) != Some(lock.lock_version) {
                    return Ok(());
                }
            }
            (Status::Later, Some(snapshot)) if !snapshot.later.contains(&lock.lock_version) => {
                snapshot.later.push(lock.lock_version);
                return Ok(());
            }
            (Status::Running | Status::Later, _) => {}
        }
        let (start_ts, primary) = (lock.lock_version, escape::key(&lock.primary_lock));
        wait.pause(&format!("the key is locked by transaction {start_ts}, whose primary key is {primary}")).await
    }

    /// Asks the primary key for the state of the lock's transaction.
    async fn status(&self, lock: &LockInfo, read_ts: u64) -> Result<Status> {
        let now_ts = self.cluster.timestamp().await?;
        for force_sync_commit in [false, true] {
            let request = CheckTxnStatusRequest {
                primary_key: lock.primary_lock.clone(),
                lock_ts: lock.lock_version,
                caller_start_ts: read_ts,
                current_ts: now_ts,
                // Until then, the primary's prewrite may still be on its way.
                rollback_if_not_exist: has_expired(lock, now_ts),
                force_sync_commit,
                resolving_pessimistic_lock: is_pessimistic(lock),
                verify_is_primary: true,
                ..Default::default()
            };
            let response = self.send(&lock.primary_lock, request).await?;
            match &response.error {
                Some(error) if error.txn_not_found.is_some() => return Ok(Status::Running),
                // The transaction has chosen another primary since it took this lock, which is therefore stale.
                Some(error) if error.primary_mismatch.is_some() && is_pessimistic(lock) => {
                    return Ok(Status::Finished(0));
                }
                error => check(error.as_ref())?,
            }
            let Some(primary) = &response.lock_info else { return Ok(Status::Finished(response.commit_version)) };
            if response.action() == Action::MinCommitTsPushed {
                return Ok(Status::Later);
            }
            if !primary.use_async_commit || force_sync_commit || !has_expired(primary, now_ts) {
                return Ok(Status::Running);
            }
            if let Some(commit_ts) = self.async_commit_ts(primary).await? {
                return Ok(Status::Finished(commit_ts));
            }
        }
        bail!("failed to determine the state of transaction {}", lock.lock_version)
    }

    /// Derives the outcome of an expired async commit from its secondaries. Returns `None` if one of them shows that
    /// the transaction fell back to two-phase commit.
    async fn async_commit_ts(&self, primary: &LockInfo) -> Result<Option<u64>> {
        let (start_version, mut commit_ts) = (primary.lock_version, primary.min_commit_ts);
        for key in &primary.secondaries {
            let request = CheckSecondaryLocksRequest { keys: vec![key.clone()], start_version, context: None };
            let response = self.send(key, request).await?;
            check(response.error.as_ref())?;
            match response.locks.first() {
                None => return Ok(Some(response.commit_ts)),
                Some(lock) if lock.use_async_commit => commit_ts = commit_ts.max(lock.min_commit_ts),
                Some(_) => return Ok(None),
            }
        }
        Ok(Some(commit_ts))
    }

    /// Commits a lock, or rolls it back if `commit_ts` is 0. A pessimistic lock has nothing to commit.
    async fn release(&self, lock: &LockInfo, commit_ts: u64) -> Result<()> {
        let (start_version, keys) = (lock.lock_version, vec![lock.key.clone()]);
        if is_pessimistic(lock) {
            let for_update_ts = lock.lock_for_update_ts;
            let request = PessimisticRollbackRequest { start_version, for_update_ts, keys, context: None };
            return check(self.send(&lock.key, request).await?.errors.first());
        }
        let request = ResolveLockRequest { start_version, commit_version: commit_ts, keys, ..Default::default() };
        check(self.send(&lock.key, request).await?.error.as_ref())
    }
}
