//! Reads at a timestamp: what a lock means to them, and a single key (`compat/6-transactions.md`, 6.1).

use std::sync::Arc;

use bytes::Bytes;
use proto::kvrpcpb as kv;
use proto::kvrpcpb::write_conflict::Reason;

use super::error::Conflict;
use super::{Fate, Fates, Lock, LockKind, Reader, TimeStamp, TxnError, WriteKind, key};
use crate::ReadView;

/// What a read may see.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Isolation {
    /// A snapshot: what was committed at or before its timestamp, and no lock of anybody who may still commit there.
    #[default]
    Snapshot,
    /// What was committed, whatever locks there are.
    ReadCommitted,
    /// As before, and an error if anything newer is there.
    ReadCommittedCheckTs,
}

/// How a read is done.
#[derive(Clone, Debug, Default)]
pub struct ReadOptions {
    /// Its timestamp; [`TimeStamp::MAX`] is whatever is newest.
    pub ts: TimeStamp,
    /// What it may see.
    pub isolation: Isolation,
    /// Transactions that will not commit at or before `ts`: their locks are passed by.
    pub resolved_locks: Vec<u64>,
    /// Transactions that have committed at or before `ts`: their locks count as records.
    pub committed_locks: Vec<u64>,
    /// It may be done beside the leader.
    pub at_replica: bool,
    /// What is known of transactions besides.
    pub fates: Option<Arc<Fates>>,
}

/// What a lock means to a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Meeting {
    /// Nothing.
    PassedBy,
    /// It is the newest version.
    ReadThrough,
}

impl ReadOptions {
    /// The options of a request with this context.
    pub fn of(context: &kv::Context, ts: u64) -> ReadOptions {
        ReadOptions {
            ts: TimeStamp(ts),
            isolation: match context.isolation_level() {
                kv::IsolationLevel::Si => Isolation::Snapshot,
                kv::IsolationLevel::Rc => Isolation::ReadCommitted,
                kv::IsolationLevel::RcCheckTs => Isolation::ReadCommittedCheckTs,
            },
            resolved_locks: context.resolved_locks.clone(),
            committed_locks: context.committed_locks.clone(),
            at_replica: context.replica_read,
            fates: None,
        }
    }

    /// The same for a read that reports commit timestamps. A lock holds none, so the read does not take values from the locks of
    /// committed transactions: it reports them, and the client resolves them.
    #[must_use]
    pub fn needing_commit_ts(self) -> ReadOptions {
        ReadOptions { committed_locks: Vec::new(), fates: None, ..self }
    }

    /// What `lock` on `user_key` means to this read.
    ///
    /// # Errors
    /// [`TxnError::KeyIsLocked`], or with [`Isolation::ReadCommittedCheckTs`] [`TxnError::WriteConflict`].
    pub(super) fn meet(&self, lock: &Lock, user_key: &Bytes) -> Result<Meeting, TxnError> {
        let start_ts = lock.start_ts.0;
        match self.isolation {
            Isolation::ReadCommitted => return Ok(Meeting::PassedBy),
            Isolation::ReadCommittedCheckTs => {
                let changes = matches!(lock.kind, LockKind::Put | LockKind::Delete);
                if !changes || self.resolved_locks.contains(&start_ts) {
                    return Ok(Meeting::PassedBy);
                }
                return Err(self.newer(user_key, lock.start_ts, TimeStamp::ZERO));
            }
            Isolation::Snapshot => {}
        }
        if matches!(lock.kind, LockKind::Lock | LockKind::Pessimistic)
            || lock.start_ts > self.ts
            || lock.min_commit_ts > self.ts
            || self.resolved_locks.contains(&start_ts)
        {
            return Ok(Meeting::PassedBy);
        }
        if self.committed_locks.contains(&start_ts) {
            return Ok(Meeting::ReadThrough);
        }
        match self.fates.as_ref().and_then(|fates| fates.of(lock.start_ts)) {
            Some(Fate::RolledBack) => return Ok(Meeting::PassedBy),
            Some(Fate::Open(ts) | Fate::Committed(ts)) if ts > self.ts => return Ok(Meeting::PassedBy),
            Some(Fate::Committed(_)) => return Ok(Meeting::ReadThrough),
            Some(Fate::Open(_)) | None => {}
        }
        // The newest version is older than a primary that may still choose its commit timestamp: nobody was told that
        // it committed. With async commit or one phase the choice is made. TiKV stops reads at replicas all the same.
        if self.ts.is_max()
            && !self.at_replica
            && lock.primary == *user_key
            && !lock.use_async_commit
            && !lock.is_one_pc
        {
            return Ok(Meeting::PassedBy);
        }
        Err(TxnError::KeyIsLocked(Box::new(lock.info(user_key))))
    }

    /// Whether a lock in memory, which is about to be stored, stops this read.
    ///
    /// # Errors
    /// As those of a read that meets a stored one.
    pub fn check_memory(&self, lock: &Lock, user_key: &Bytes) -> Result<(), TxnError> {
        match self.meet(lock, user_key)? {
            Meeting::PassedBy => Ok(()),
            // It is committed for sure, and not stored here yet.
            Meeting::ReadThrough => Err(TxnError::KeyIsLocked(Box::new(lock.info(user_key)))),
        }
    }

    pub(super) fn checks_newer(&self) -> bool {
        self.isolation == Isolation::ReadCommittedCheckTs
    }

    pub(super) fn newer(&self, user_key: &Bytes, conflict_ts: TimeStamp, conflict_commit_ts: TimeStamp) -> TxnError {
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

/// What a read of one key has found.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Found {
    /// The value, or `None`.
    pub value: Option<Bytes>,
    /// When the value was committed; 0 without a value, and for the value of a lock that was read through.
    pub commit_ts: TimeStamp,
    /// Every read at or after this timestamp finds this value, until something is written to the key's locks or records.
    /// `None` if that is not known.
    pub lasts_from: Option<TimeStamp>,
}

/// The value of a key, or `None`.
///
/// Cost: a point read of the lock, a seek of the record, another one if the newest is not for this read, and a point read
/// of a long value.
///
/// # Errors
/// [`TxnError::KeyIsLocked`], [`TxnError::WriteConflict`] with [`Isolation::ReadCommittedCheckTs`], [`TxnError::Read`].
pub fn find<V: ReadView>(reader: &Reader<'_, V>, user_key: &Bytes, options: &ReadOptions) -> Result<Found, TxnError> {
    let encoded = key::encode(user_key);
    let looks_at_locks = options.isolation != Isolation::ReadCommitted;
    let lock = if looks_at_locks { reader.lock(&encoded)? } else { None };
    if let Some(lock) = &lock
        && options.meet(lock, user_key)? == Meeting::ReadThrough
    {
        let value = match lock.kind {
            LockKind::Put => Some(reader.value(&encoded, lock.short_value.as_ref(), lock.start_ts)?),
            _ => None,
        };
        return Ok(Found { value, ..Found::default() });
    }
    let found = committed(reader, user_key, &encoded, options)?;
    let is_open = looks_at_locks && lock.is_none();
    Ok(Found { lasts_from: found.lasts_from.filter(|_| is_open), ..found })
}

/// The value of a key, as [`find`] finds it.
///
/// # Errors
/// As [`find`].
pub fn get<V: ReadView>(
    reader: &Reader<'_, V>,
    user_key: &Bytes,
    options: &ReadOptions,
) -> Result<Option<Bytes>, TxnError> {
    find(reader, user_key, options).map(|found| found.value)
}

/// The committed value of a key whose lock was looked at.
pub(super) fn committed<V: ReadView>(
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
                return Err(options.newer(user_key, record.start_ts, commit_ts));
            }
        }
    }
    let (found, is_newest) = versions.newest_data(options.ts)?;
    let Some((commit_ts, record)) = found.filter(|(_, record)| record.kind == WriteKind::Put) else {
        return Ok(Found::default());
    };
    let value = reader.value(encoded, record.short_value.as_ref(), record.start_ts)?;
    let is_unfenced = record.passes_fence(TimeStamp::MAX);
    Ok(Found { value: Some(value), commit_ts, lasts_from: Some(commit_ts).filter(|_| is_newest && is_unfenced) })
}
