//! Reads at a timestamp: lock checks and point gets.

use std::sync::Arc;

use bytes::Bytes;
use proto::kvrpcpb as kv;
use proto::kvrpcpb::write_conflict::Reason;

use super::error::Conflict;
use super::{Lock, LockKind, Reader, TimeStamp, TxnError, TxnState, TxnStatusCache, WriteKind, key};
use crate::ReadView;

/// The isolation level of a read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Isolation {
    /// Reads the versions committed at or before the timestamp, and fails on locks that may still commit there.
    #[default]
    Snapshot,
    /// Reads committed versions and ignores locks.
    ReadCommitted,
    /// Like `ReadCommitted`, but fails if a newer version or a lock that changes data exists.
    ReadCommittedCheckTs,
}

/// The options of a transactional read.
#[derive(Clone, Debug, Default)]
pub struct ReadOptions {
    /// The read timestamp. [`TimeStamp::MAX`] reads the latest version.
    pub ts: TimeStamp,
    /// The isolation level.
    pub isolation: Isolation,
    /// Transactions that will not commit at or before `ts`. The read bypasses their locks.
    pub resolved_locks: Vec<u64>,
    /// Transactions that have committed at or before `ts`. The read takes the values from their locks.
    pub committed_locks: Vec<u64>,
    /// Whether a follower or learner may serve the read.
    pub is_replica_read: bool,
    /// The transaction status cache.
    pub status_cache: Option<Arc<TxnStatusCache>>,
}

/// How a read treats a lock that does not block it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LockAction {
    /// Ignores the lock.
    Bypass,
    /// Uses the lock as the newest version.
    ReadThrough,
}

impl ReadOptions {
    /// Returns the options of a request with this context.
    pub fn from_context(context: &kv::Context, ts: u64) -> ReadOptions {
        ReadOptions {
            ts: TimeStamp(ts),
            isolation: match context.isolation_level() {
                kv::IsolationLevel::Si => Isolation::Snapshot,
                kv::IsolationLevel::Rc => Isolation::ReadCommitted,
                kv::IsolationLevel::RcCheckTs => Isolation::ReadCommittedCheckTs,
            },
            resolved_locks: context.resolved_locks.clone(),
            committed_locks: context.committed_locks.clone(),
            is_replica_read: context.replica_read,
            status_cache: None,
        }
    }

    /// Adapts the options for a read that reports commit timestamps. A lock has none, so the read does not take values
    /// from the locks of committed transactions. It reports those locks, and the client resolves them.
    #[must_use]
    pub fn needing_commit_ts(self) -> ReadOptions {
        ReadOptions { committed_locks: Vec::new(), status_cache: None, ..self }
    }

    /// Checks `lock` on `user_key` against this read.
    ///
    /// # Errors
    /// [`TxnError::KeyIsLocked`], or with [`Isolation::ReadCommittedCheckTs`] [`TxnError::WriteConflict`].
    pub(super) fn check_lock(&self, lock: &Lock, user_key: &Bytes) -> Result<LockAction, TxnError> {
        let start_ts = lock.start_ts.0;
        match self.isolation {
            Isolation::ReadCommitted => return Ok(LockAction::Bypass),
            Isolation::ReadCommittedCheckTs => {
                let changes_data = matches!(lock.kind, LockKind::Put | LockKind::Delete);
                if !changes_data || self.resolved_locks.contains(&start_ts) {
                    return Ok(LockAction::Bypass);
                }
                return Err(self.rc_check_conflict(user_key, lock.start_ts, TimeStamp::ZERO));
            }
            Isolation::Snapshot => {}
        }
        if matches!(lock.kind, LockKind::Lock | LockKind::Pessimistic)
            || lock.start_ts > self.ts
            || lock.min_commit_ts > self.ts
            || self.resolved_locks.contains(&start_ts)
        {
            return Ok(LockAction::Bypass);
        }
        if self.committed_locks.contains(&start_ts) {
            return Ok(LockAction::ReadThrough);
        }
        match self.status_cache.as_ref().and_then(|cache| cache.get(lock.start_ts)) {
            Some(TxnState::RolledBack) => return Ok(LockAction::Bypass),
            Some(TxnState::Ongoing(ts) | TxnState::Committed(ts)) if ts > self.ts => return Ok(LockAction::Bypass),
            Some(TxnState::Committed(_)) => return Ok(LockAction::ReadThrough),
            Some(TxnState::Ongoing(_)) | None => {}
        }
        // A read of the latest version may bypass a 2PC primary lock: no client has been told of the commit yet. Async
        // commit and 1PC may have committed already. As in TiKV, replica reads never bypass the lock.
        if self.ts.is_max()
            && !self.is_replica_read
            && lock.primary == *user_key
            && !lock.use_async_commit
            && !lock.is_one_pc
        {
            return Ok(LockAction::Bypass);
        }
        Err(TxnError::KeyIsLocked(Box::new(lock.info(user_key))))
    }

    /// Checks a lock of an async-commit or 1PC write in flight (see `MemoryLocks`) against this read.
    ///
    /// # Errors
    /// The errors of a read that meets a stored lock.
    pub fn check_memory(&self, lock: &Lock, user_key: &Bytes) -> Result<(), TxnError> {
        match self.check_lock(lock, user_key)? {
            LockAction::Bypass => Ok(()),
            // The transaction is committed, but its value is not in the engine yet.
            LockAction::ReadThrough => Err(TxnError::KeyIsLocked(Box::new(lock.info(user_key)))),
        }
    }

    /// Returns whether a version newer than the read timestamp fails the read.
    pub(super) fn checks_newer(&self) -> bool {
        self.isolation == Isolation::ReadCommittedCheckTs
    }

    pub(super) fn rc_check_conflict(
        &self,
        user_key: &Bytes,
        conflict_ts: TimeStamp,
        conflict_commit_ts: TimeStamp,
    ) -> TxnError {
        TxnError::WriteConflict(Box::new(Conflict {
            start_ts: self.ts,
            conflict_ts,
            conflict_commit_ts,
            key: user_key.clone(),
            primary: Bytes::new(),
            reason: Reason::RcCheckTs,
        }))
    }
}

/// The result of a point get.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Found {
    /// The value, or `None`.
    pub value: Option<Bytes>,
    /// The value's `commit_ts`; 0 without a value, or if the value came from a lock.
    pub commit_ts: TimeStamp,
    /// If known, reads at or after this timestamp return this value until the key's locks or records change.
    pub valid_from: Option<TimeStamp>,
    /// The timestamp of the key's newest write record of any kind, if `valid_from` is known.
    pub newest_ts: TimeStamp,
}

/// Reads a key, and returns its value with metadata.
///
/// Cost: a point read of the lock CF, a seek of the write CF, a second seek if the newest record is above the read, and
/// a point read for a long value.
///
/// # Errors
/// [`TxnError::KeyIsLocked`], [`TxnError::WriteConflict`] with [`Isolation::ReadCommittedCheckTs`], [`TxnError::Read`].
pub fn find<V: ReadView>(reader: &Reader<'_, V>, user_key: &Bytes, options: &ReadOptions) -> Result<Found, TxnError> {
    let encoded = key::encode(user_key);
    let checks_locks = options.isolation != Isolation::ReadCommitted;
    let lock = if checks_locks { reader.lock(&encoded)? } else { None };
    if let Some(lock) = &lock
        && options.check_lock(lock, user_key)? == LockAction::ReadThrough
    {
        let value = match lock.kind {
            LockKind::Put => Some(reader.value(&encoded, lock.short_value.as_ref(), lock.start_ts)?),
            _ => None,
        };
        return Ok(Found { value, ..Found::default() });
    }
    let found = read_committed_value(reader, user_key, &encoded, options)?;
    let is_unlocked = checks_locks && lock.is_none();
    Ok(Found { valid_from: found.valid_from.filter(|_| is_unlocked), ..found })
}

/// Like [`find`], but returns only the value.
pub fn get<V: ReadView>(
    reader: &Reader<'_, V>,
    user_key: &Bytes,
    options: &ReadOptions,
) -> Result<Option<Bytes>, TxnError> {
    find(reader, user_key, options).map(|found| found.value)
}

/// Reads the committed value of a key. The caller has checked its lock.
pub(super) fn read_committed_value<V: ReadView>(
    reader: &Reader<'_, V>,
    user_key: &Bytes,
    encoded: &[u8],
    options: &ReadOptions,
) -> Result<Found, TxnError> {
    let mut versions = reader.versions(encoded)?;
    if options.checks_newer() && !options.ts.is_max() {
        versions.seek(TimeStamp::MAX)?;
        while let Some((commit_ts, record)) = versions.next()? {
            if commit_ts <= options.ts {
                break;
            }
            if record.kind != WriteKind::Rollback {
                return Err(options.rc_check_conflict(user_key, record.start_ts, commit_ts));
            }
        }
    }
    let (found, newest_ts) = versions.newest_data(options.ts)?;
    let Some((commit_ts, record)) = found.filter(|(_, record)| record.kind == WriteKind::Put) else {
        return Ok(Found::default());
    };
    let value = reader.value(encoded, record.short_value.as_ref(), record.start_ts)?;
    let is_unfenced = record.passes_fence(TimeStamp::MAX);
    let valid_from = (newest_ts <= options.ts && is_unfenced).then_some(commit_ts);
    Ok(Found { value: Some(value), commit_ts, valid_from, newest_ts })
}
