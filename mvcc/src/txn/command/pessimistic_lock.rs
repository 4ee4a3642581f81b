//! `KvPessimisticLock` without its waiting (`compat/6-transactions.md`, 6.10).

use bytes::Bytes;
use proto::kvrpcpb as kv;
use proto::kvrpcpb::write_conflict::Reason;

use crate::ReadView;
use crate::txn::error::Conflict;
use crate::txn::reader::last_change_after;
use crate::txn::{
    KeyLocks, Lock, LockKind, Plan, Planned, Reader, SharedLocks, TimeStamp, TxnError, TxnRecord, WriteKind,
    WriteRecord, key,
};

/// The highest timestamp that the request reads at, for `max_ts`.
pub fn pessimistic_lock_reads_at(request: &kv::PessimisticLockRequest) -> TimeStamp {
    let claims = request.mutations.iter().any(|mutation| mutation.assertion() == kv::Assertion::NotExist);
    if request.return_values || request.check_existence || claims {
        TimeStamp(request.for_update_ts)
    } else {
        TimeStamp::ZERO
    }
}

/// Locks keys before the transaction knows what it will write: all of them or none.
///
/// The first exclusive request that meets shared locks makes them shrink-only. It does not wait: its plan stores that, and its
/// answer reports them.
///
/// # Errors
/// [`TxnError::KeyIsLocked`] for the first key that another transaction holds: whoever may wait does.
/// [`TxnError::WriteConflict`], [`TxnError::PessimisticLockRolledBack`], [`TxnError::LockTypeNotMatch`],
/// [`TxnError::AlreadyExist`], [`TxnError::Invalid`], [`TxnError::Read`].
pub fn pessimistic_lock<V: ReadView>(
    reader: &Reader<'_, V>,
    request: &kv::PessimisticLockRequest,
) -> Result<Planned<kv::PessimisticLockResponse>, TxnError> {
    let locking = Locking {
        reader,
        request,
        start_ts: TimeStamp(request.start_version),
        for_update_ts: TimeStamp(request.for_update_ts),
        allows_conflict: request.wake_up_mode() == kv::PessimisticLockWakeUpMode::WakeUpModeForceLock,
    };
    if locking.allows_conflict && request.mutations.len() > 1 {
        return Err(TxnError::Invalid("a lock with conflict is for one key only".into()));
    }
    if request.lock_only_if_exists && !request.return_values {
        return Err(TxnError::Invalid("LockIfExistsFailed: lock_only_if_exists needs return_values".into()));
    }
    let mut plan = Plan::default();
    let mut answer = kv::PessimisticLockResponse::default();
    for mutation in &request.mutations {
        let is_shared = match mutation.op() {
            kv::Op::PessimisticLock => false,
            kv::Op::SharedPessimisticLock if mutation.key == request.primary_lock => {
                return Err(TxnError::shared_primary());
            }
            kv::Op::SharedPessimisticLock => true,
            op => return Err(TxnError::Invalid(format!("{} is no pessimistic lock", op.as_str_name()))),
        };
        let encoded = key::encode(&mutation.key);
        let (granted, lock, shared) = match reader.locks(&encoded)? {
            None => {
                let (granted, lock) = locking.first(mutation, &encoded)?;
                (granted, lock, is_shared.then(SharedLocks::default))
            }
            // It also satisfies a shared request.
            Some(KeyLocks::Exclusive(lock)) if lock.start_ts == locking.start_ts => {
                let (granted, lock) = locking.again(mutation, &encoded, lock)?;
                (granted, lock, None)
            }
            Some(KeyLocks::Exclusive(lock)) => return Err(TxnError::KeyIsLocked(Box::new(lock.info(&mutation.key)))),
            Some(KeyLocks::Shared(shared)) => {
                let (granted, lock) = match shared.get(locking.start_ts) {
                    Some(own) if is_shared => locking.again(mutation, &encoded, own.clone())?,
                    Some(_) => return Err(TxnError::lock_upgrade(locking.start_ts)),
                    None if shared.is_shrink_only => {
                        return Err(TxnError::KeyIsLocked(Box::new(shared.info(&mutation.key))));
                    }
                    None if is_shared => locking.first(mutation, &encoded)?,
                    None => return Ok(locking.shrink(&mutation.key, &encoded, shared)),
                };
                (granted, lock, Some(shared))
            }
        };
        match (lock, shared) {
            (Some(lock), Some(mut shared)) => {
                shared.put(lock);
                plan.put_shared(&encoded, &shared);
            }
            (Some(lock), None) => plan.put_lock(&encoded, &lock),
            (None, _) => {}
        }
        locking.tell(granted, &mut answer);
    }
    Ok(Planned { plan, answer })
}

struct Locking<'r, 'v, V> {
    reader: &'r Reader<'v, V>,
    request: &'r kv::PessimisticLockRequest,
    start_ts: TimeStamp,
    for_update_ts: TimeStamp,
    allows_conflict: bool,
}

/// A key that is locked, or need not be.
struct Granted {
    value: Option<Bytes>,
    /// The newest commit, if it is above what the transaction had seen.
    conflict_ts: TimeStamp,
}

impl<V: ReadView> Locking<'_, '_, V> {
    /// Makes shared locks shrink-only, and fails the request without locking anything.
    fn shrink(
        &self,
        user_key: &Bytes,
        encoded: &Bytes,
        mut shared: SharedLocks,
    ) -> Planned<kv::PessimisticLockResponse> {
        shared.is_shrink_only = true;
        let mut plan = Plan::default();
        plan.put_shared(encoded, &shared);
        let error = TxnError::KeyIsLocked(Box::new(shared.info(user_key))).key_error();
        let mut answer = kv::PessimisticLockResponse { errors: vec![error], ..Default::default() };
        if self.allows_conflict {
            let kind = kv::PessimisticLockKeyResultType::LockResultFailed;
            answer.results.push(kv::PessimisticLockKeyResult { r#type: kind as i32, ..Default::default() });
        }
        Planned { plan, answer }
    }

    /// The transaction's lock is there. Returns it too, if it has changed.
    fn again(
        &self,
        mutation: &kv::Mutation,
        encoded: &Bytes,
        mut lock: Lock,
    ) -> Result<(Granted, Option<Lock>), TxnError> {
        if !lock.is_pessimistic() {
            return Err(TxnError::LockTypeNotMatch {
                start_ts: self.start_ts,
                key: mutation.key.clone(),
                is_pessimistic: false,
            });
        }
        let held = lock.for_update_ts;
        let has_conflict = self.allows_conflict && self.for_update_ts < held;
        let conflict_ts = if has_conflict { held } else { TimeStamp::ZERO };
        let ts = self.for_update_ts.max(conflict_ts);
        if let Some((commit_ts, record)) = self.unexpected(mutation, encoded, ts)? {
            return Err(match commit_ts > self.for_update_ts {
                true => self.conflict(&mutation.key, commit_ts, &record),
                false => TxnError::AlreadyExist { key: mutation.key.clone() },
            });
        }
        let is_newer = self.for_update_ts > held;
        if is_newer {
            // A statement that is tried again may have chosen another primary; the old one may be unlocked already.
            lock.primary = self.request.primary_lock.clone();
            lock.for_update_ts = self.for_update_ts;
            lock.ttl_ms = lock.ttl_ms.max(self.request.lock_ttl);
            lock.min_commit_ts = lock.min_commit_ts.max(TimeStamp(self.request.min_commit_ts));
        }
        Ok((Granted { value: self.value_at(encoded, ts, has_conflict)?, conflict_ts }, is_newer.then_some(lock)))
    }

    /// The transaction has no lock on the key. Returns the one to write, if any.
    fn first(&self, mutation: &kv::Mutation, encoded: &Bytes) -> Result<(Granted, Option<Lock>), TxnError> {
        let user_key = &mutation.key;
        let newest = self.reader.newest(encoded, TimeStamp::MAX)?;
        let newer = newest.as_ref().filter(|(commit_ts, _)| *commit_ts > self.for_update_ts);
        let conflict = newer.map(|(commit_ts, record)| self.conflict(user_key, *commit_ts, record));
        let conflict_ts = newer.map_or(TimeStamp::ZERO, |(commit_ts, _)| *commit_ts);
        if !self.allows_conflict
            && let Some(conflict) = conflict
        {
            return Err(conflict);
        }
        if let Some((commit_ts, record)) = &newest {
            self.check_ended(user_key, encoded, *commit_ts, record)?;
        }
        if self.unexpected(mutation, encoded, TimeStamp::MAX)?.is_some() {
            return Err(conflict.unwrap_or_else(|| TxnError::AlreadyExist { key: user_key.clone() }));
        }
        let value = self.value_at(encoded, TimeStamp::MAX, conflict.is_some())?;
        if self.request.lock_only_if_exists && value.is_none() {
            // Without a lock nothing holds the transaction to what it is told here: it is to look again.
            return conflict.map_or(Ok((Granted { value, conflict_ts }, None)), Err);
        }
        let mut lock =
            Lock::new(LockKind::Pessimistic, self.request.primary_lock.clone(), self.start_ts, self.request.lock_ttl);
        lock.for_update_ts = self.for_update_ts.max(conflict_ts);
        lock.min_commit_ts = TimeStamp(self.request.min_commit_ts);
        lock.last_change = last_change_after(newest.as_ref());
        lock.is_locked_with_conflict = conflict.is_some();
        self.reader.note_unseen(conflict_ts);
        Ok((Granted { value, conflict_ts }, Some(lock)))
    }

    /// The value at `ts` of a key that is claimed to have none.
    fn unexpected(
        &self,
        mutation: &kv::Mutation,
        encoded: &[u8],
        ts: TimeStamp,
    ) -> Result<Option<(TimeStamp, WriteRecord)>, TxnError> {
        if mutation.assertion() != kv::Assertion::NotExist {
            return Ok(None);
        }
        Ok(self.reader.data(encoded, ts)?.filter(|(_, record)| record.kind == WriteKind::Put))
    }

    /// A transaction that has ended locks nothing any more. Its record cannot be below a newest one that is older than it.
    ///
    /// With conflicts allowed, a late request of a committed one would be granted over its own commit, and a late prewrite
    /// after it would commit the key once more.
    fn check_ended(
        &self,
        user_key: &Bytes,
        encoded: &[u8],
        commit_ts: TimeStamp,
        record: &WriteRecord,
    ) -> Result<(), TxnError> {
        let rolled_back = || TxnError::PessimisticLockRolledBack { start_ts: self.start_ts, key: user_key.clone() };
        if record.rolls_back(commit_ts, self.start_ts) {
            return Err(rolled_back());
        }
        if commit_ts <= self.start_ts {
            return Ok(());
        }
        match self.reader.txn_record(encoded, self.start_ts)? {
            TxnRecord::RolledBack => Err(rolled_back()),
            TxnRecord::Committed { .. } => Err(self.conflict(user_key, commit_ts, record)),
            TxnRecord::None { .. } => Ok(()),
        }
    }

    fn conflict(&self, user_key: &Bytes, commit_ts: TimeStamp, record: &WriteRecord) -> TxnError {
        TxnError::WriteConflict(Box::new(Conflict {
            start_ts: self.start_ts,
            conflict_ts: record.start_ts,
            conflict_commit_ts: commit_ts,
            key: user_key.clone(),
            primary: self.request.primary_lock.clone(),
            reason: Reason::PessimisticRetry,
        }))
    }

    /// The newest value at or before `ts`, as far as the client asked for it. With a conflict it is told in any case.
    fn value_at(&self, encoded: &[u8], ts: TimeStamp, has_conflict: bool) -> Result<Option<Bytes>, TxnError> {
        if !(self.request.return_values || self.request.check_existence || has_conflict) {
            return Ok(None);
        }
        match self.reader.data(encoded, ts)? {
            Some((_, record)) if record.kind == WriteKind::Put => {
                if !self.request.return_values && !has_conflict {
                    return Ok(Some(Bytes::new()));
                }
                Ok(Some(self.reader.value(encoded, record.short_value.as_ref(), record.start_ts)?))
            }
            _ => Ok(None),
        }
    }

    fn tell(&self, granted: Granted, answer: &mut kv::PessimisticLockResponse) {
        let Granted { value, conflict_ts } = granted;
        let existence = value.is_some();
        let value = value.unwrap_or_default();
        if self.allows_conflict {
            let kind = match conflict_ts.is_zero() {
                true => kv::PessimisticLockKeyResultType::LockResultNormal,
                false => kv::PessimisticLockKeyResultType::LockResultLockedWithConflict,
            };
            answer.results.push(kv::PessimisticLockKeyResult {
                r#type: kind as i32,
                value,
                existence,
                locked_with_conflict_ts: conflict_ts.0,
                ..Default::default()
            });
            return;
        }
        if self.request.return_values {
            answer.values.push(value);
        }
        if self.request.return_values || self.request.check_existence {
            answer.not_founds.push(!existence);
        }
    }
}
