//! `KvPessimisticLock`. The caller implements lock waiting.

use bytes::Bytes;
use proto::kvrpcpb as kv;
use proto::kvrpcpb::write_conflict::Reason;

use super::enums::known;
use crate::ReadView;
use crate::txn::error::Conflict;
use crate::txn::reader::last_change_after;
use crate::txn::{
    KeyLocks, Lock, LockKind, Plan, Planned, Reader, SharedLocks, TimeStamp, TxnError, TxnRecord, WriteKind,
    WriteRecord, key,
};

/// Returns the timestamp that the request raises `max_ts` to.
pub fn pessimistic_lock_read_ts(request: &kv::PessimisticLockRequest) -> TimeStamp {
    let checks_absence = request.mutations.iter().any(|mutation| mutation.assertion() == kv::Assertion::NotExist);
    let is_read = request.return_values || request.check_existence || checks_absence;
    if is_read { TimeStamp(request.for_update_ts) } else { TimeStamp::ZERO }
}

/// Acquires pessimistic locks on all keys, or on none.
///
/// The first exclusive request that meets shared locks makes them shrink-only: no further transaction may join them.
/// That request does not wait: its plan stores the flag, and its response reports the locks.
///
/// # Errors
/// [`TxnError::KeyIsLocked`] for the first key that another transaction holds; the caller may then wait.
/// [`TxnError::WriteConflict`], [`TxnError::PessimisticLockRolledBack`], [`TxnError::LockTypeNotMatch`],
/// [`TxnError::AlreadyExist`], [`TxnError::Invalid`], [`TxnError::Read`].
pub fn pessimistic_lock<V: ReadView>(
    reader: &Reader<'_, V>,
    request: &kv::PessimisticLockRequest,
) -> Result<Planned<kv::PessimisticLockResponse>, TxnError> {
    let mode: kv::PessimisticLockWakeUpMode = known(request.wake_up_mode, "wake-up mode")?;
    #[allow(deprecated, reason = "its client would take the empty response for the key's value")]
    if request.force {
        return Err(TxnError::Invalid("force is not supported; use wake_up_mode".into()));
    }
    let acquirer = Acquirer {
        reader,
        request,
        start_ts: TimeStamp(request.start_version),
        for_update_ts: TimeStamp(request.for_update_ts),
        allows_conflict: mode == kv::PessimisticLockWakeUpMode::WakeUpModeForceLock,
    };
    if acquirer.allows_conflict && request.mutations.len() > 1 {
        return Err(TxnError::Invalid("a lock with conflict supports only one key".into()));
    }
    if request.lock_only_if_exists && !request.return_values {
        return Err(TxnError::Invalid("LockIfExistsFailed: lock_only_if_exists needs return_values".into()));
    }
    let mut plan = Plan::default();
    let mut response = kv::PessimisticLockResponse::default();
    for mutation in &request.mutations {
        known::<kv::Assertion>(mutation.assertion, "assertion")?;
        let is_shared = match known(mutation.op, "mutation kind")? {
            kv::Op::PessimisticLock => false,
            kv::Op::SharedPessimisticLock if mutation.key == request.primary_lock => {
                return Err(TxnError::shared_primary());
            }
            kv::Op::SharedPessimisticLock => true,
            op => return Err(TxnError::Invalid(format!("{} is not a pessimistic lock", op.as_str_name()))),
        };
        let encoded = key::encode(&mutation.key);
        let (granted, lock, shared) = match reader.locks(&encoded)? {
            None => {
                let (granted, lock) = acquirer.acquire(mutation, &encoded)?;
                (granted, lock, is_shared.then(SharedLocks::default))
            }
            // An exclusive lock also satisfies a shared request.
            Some(KeyLocks::Exclusive(lock)) if lock.start_ts == acquirer.start_ts => {
                let (granted, lock) = acquirer.reacquire(mutation, &encoded, lock)?;
                (granted, lock, None)
            }
            Some(KeyLocks::Exclusive(lock)) => return Err(TxnError::KeyIsLocked(Box::new(lock.info(&mutation.key)))),
            Some(KeyLocks::Shared(shared)) => {
                let (granted, lock) = match shared.get(acquirer.start_ts) {
                    Some(own) if is_shared => acquirer.reacquire(mutation, &encoded, own.clone())?,
                    Some(_) => return Err(TxnError::lock_upgrade(acquirer.start_ts)),
                    None if shared.is_shrink_only => {
                        return Err(TxnError::KeyIsLocked(Box::new(shared.info(&mutation.key))));
                    }
                    None if is_shared => acquirer.acquire(mutation, &encoded)?,
                    None => return Ok(acquirer.shrink(&mutation.key, &encoded, shared)),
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
        acquirer.add_result(granted, &mut response);
    }
    Ok(Planned { plan, response })
}

struct Acquirer<'r, 'v, V> {
    reader: &'r Reader<'v, V>,
    request: &'r kv::PessimisticLockRequest,
    start_ts: TimeStamp,
    for_update_ts: TimeStamp,
    /// Force-lock mode: the lock is granted even if the key has a commit above `for_update_ts`.
    allows_conflict: bool,
}

/// The result for a key that is locked or needs no lock.
struct Granted {
    value: Option<Bytes>,
    /// The newest `commit_ts` if it is above `for_update_ts`, else 0.
    conflict_ts: TimeStamp,
}

impl<V: ReadView> Acquirer<'_, '_, V> {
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
        let mut response = kv::PessimisticLockResponse { errors: vec![error], ..Default::default() };
        if self.allows_conflict {
            let kind = kv::PessimisticLockKeyResultType::LockResultFailed;
            response.results.push(kv::PessimisticLockKeyResult { r#type: kind as i32, ..Default::default() });
        }
        Planned { plan, response }
    }

    /// Handles a key that the transaction has already locked. Also returns the lock if it has changed.
    fn reacquire(
        &self,
        mutation: &kv::Mutation,
        encoded: &Bytes,
        mut lock: Lock,
    ) -> Result<(Granted, Option<Lock>), TxnError> {
        if !lock.is_pessimistic() {
            let key = mutation.key.clone();
            return Err(TxnError::LockTypeNotMatch { start_ts: self.start_ts, key, is_pessimistic: false });
        }
        let held_for_update_ts = lock.for_update_ts;
        let has_conflict = self.allows_conflict && self.for_update_ts < held_for_update_ts;
        let conflict_ts = if has_conflict { held_for_update_ts } else { TimeStamp::ZERO };
        let ts = self.for_update_ts.max(conflict_ts);
        if let Some((commit_ts, record)) = self.violating_put(mutation, encoded, ts)? {
            return Err(match commit_ts > self.for_update_ts {
                true => self.conflict(&mutation.key, commit_ts, &record),
                false => TxnError::AlreadyExist { key: mutation.key.clone() },
            });
        }
        let is_newer = self.for_update_ts > held_for_update_ts;
        if is_newer {
            // A retried statement may have chosen another primary, and the old one may be unlocked already.
            lock.primary = self.request.primary_lock.clone();
            lock.for_update_ts = self.for_update_ts;
            lock.ttl_ms = lock.ttl_ms.max(self.request.lock_ttl);
            lock.min_commit_ts = lock.min_commit_ts.max(TimeStamp(self.request.min_commit_ts));
        }
        Ok((Granted { value: self.value_at(encoded, ts, has_conflict)?, conflict_ts }, is_newer.then_some(lock)))
    }

    /// Handles a key that the transaction has not locked yet. Also returns the lock to write, if any.
    fn acquire(&self, mutation: &kv::Mutation, encoded: &Bytes) -> Result<(Granted, Option<Lock>), TxnError> {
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
            self.check_not_finished(user_key, encoded, *commit_ts, record)?;
        }
        if self.violating_put(mutation, encoded, TimeStamp::MAX)?.is_some() {
            return Err(conflict.unwrap_or_else(|| TxnError::AlreadyExist { key: user_key.clone() }));
        }
        let value = self.value_at(encoded, TimeStamp::MAX, conflict.is_some())?;
        if self.request.lock_only_if_exists && value.is_none() {
            // The key is absent and gets no lock. If the client has not seen the commit that made it absent, nothing
            // keeps that state valid, so the transaction must retry.
            return conflict.map_or(Ok((Granted { value, conflict_ts }, None)), Err);
        }
        let mut lock =
            Lock::new(LockKind::Pessimistic, self.request.primary_lock.clone(), self.start_ts, self.request.lock_ttl);
        lock.for_update_ts = self.for_update_ts.max(conflict_ts);
        lock.min_commit_ts = TimeStamp(self.request.min_commit_ts);
        lock.last_change = last_change_after(newest.as_ref());
        lock.is_locked_with_conflict = conflict.is_some();
        self.reader.record_overwritten_commit(conflict_ts);
        Ok((Granted { value, conflict_ts }, Some(lock)))
    }

    /// Returns the Put that violates a `NotExist` assertion at `ts`, if any.
    fn violating_put(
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

    /// Fails if the transaction has finished on this key. `record` is the key's newest; if it is older than the
    /// transaction, no search is needed.
    ///
    /// Without this check, a late force-lock request would get a lock although its transaction has committed the key,
    /// and a late prewrite would then commit the key again.
    fn check_not_finished(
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

    /// Returns the newest value at or before `ts` if the client requested it or the lock has a conflict.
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

    fn add_result(&self, granted: Granted, response: &mut kv::PessimisticLockResponse) {
        let Granted { value, conflict_ts } = granted;
        let existence = value.is_some();
        let value = value.filter(|value| self.reader.add_to_response(value.len())).unwrap_or_default();
        if self.allows_conflict {
            let kind = match conflict_ts.is_zero() {
                true => kv::PessimisticLockKeyResultType::LockResultNormal,
                false => kv::PessimisticLockKeyResultType::LockResultLockedWithConflict,
            };
            response.results.push(kv::PessimisticLockKeyResult {
                r#type: kind as i32,
                value,
                existence,
                locked_with_conflict_ts: conflict_ts.0,
                ..Default::default()
            });
            return;
        }
        if self.request.return_values {
            response.values.push(value);
        }
        if self.request.return_values || self.request.check_existence {
            response.not_founds.push(!existence);
        }
    }
}
