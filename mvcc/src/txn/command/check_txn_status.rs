//! `KvCheckTxnStatus`: reads a transaction's status from its primary key. It may push `min_commit_ts` above the
//! caller's timestamp, or roll the transaction back if its TTL has expired.

use bytes::Bytes;
use proto::kvrpcpb as kv;

use crate::ReadView;
use crate::txn::rollback::{MissingLockStatus, Rollback};
use crate::txn::{Lock, Plan, Planned, Reader, TimeStamp, TxnError, TxnRecord, key};

/// Returns the timestamp that the request raises `max_ts` to.
pub fn check_txn_status_read_ts(request: &kv::CheckTxnStatusRequest) -> TimeStamp {
    let all = [request.lock_ts, request.current_ts, request.caller_start_ts].map(TimeStamp);
    all.into_iter().filter(|ts| !ts.is_max()).max().unwrap_or_default()
}

/// Checks the primary key of a transaction.
///
/// # Errors
/// [`TxnError::TxnNotFound`], [`TxnError::PrimaryMismatch`], [`TxnError::Read`].
pub fn check_txn_status<V: ReadView>(
    reader: &Reader<'_, V>,
    request: &kv::CheckTxnStatusRequest,
) -> Result<Planned<kv::CheckTxnStatusResponse>, TxnError> {
    let encoded = key::encode(&request.primary_key);
    let check =
        Check { reader, request, start_ts: TimeStamp(request.lock_ts), user_key: &request.primary_key, encoded };
    let mut plan = Plan::default();
    let response = match reader.lock_for(&check.encoded, check.start_ts)? {
        // A transaction never holds its primary in shared mode.
        Some(lock) if lock.is_shared => return Err(TxnError::PrimaryMismatch(Box::new(lock.info(check.user_key)))),
        Some(lock) if lock.start_ts == check.start_ts => check.with_lock(&mut plan, lock)?,
        other => check.without_lock(&mut plan, other.as_ref())?,
    };
    Ok(Planned { plan, response })
}

struct Check<'r, 'v, V> {
    reader: &'r Reader<'v, V>,
    request: &'r kv::CheckTxnStatusRequest,
    start_ts: TimeStamp,
    user_key: &'r Bytes,
    encoded: Bytes,
}

type Response = kv::CheckTxnStatusResponse;

fn response_with(action: kv::Action) -> Response {
    Response { action: action as i32, ..Default::default() }
}

impl<V: ReadView> Check<'_, '_, V> {
    fn with_lock(&self, plan: &mut Plan, lock: Lock) -> Result<Response, TxnError> {
        if self.request.verify_is_primary && lock.primary != *self.user_key {
            if self.request.resolving_pessimistic_lock || !lock.is_pessimistic() {
                return Err(TxnError::PrimaryMismatch(Box::new(lock.info(self.user_key))));
            }
            // The caller met a prewritten lock that names this key as the primary, and a prewrite's choice of primary
            // is final. This pessimistic lock names another primary, so it is stale: it dates from before that choice.
            let response = self.without_lock(plan, None)?;
            plan.unlock(&self.encoded, self.start_ts, TimeStamp::ZERO);
            return Ok(response);
        }
        if lock.use_async_commit && !self.request.force_sync_commit {
            // The secondaries decide the outcome, even if the TTL has expired.
            return Ok(self.locked_response(&lock, false));
        }
        if lock.is_pessimistic()
            && lock.is_locked_with_conflict
            && let Some(finished) = self.finished_response()?
        {
            // The transaction has already finished. A late force-lock request took this lock afterwards.
            plan.unlock(&self.encoded, self.start_ts, TimeStamp::ZERO);
            return Ok(finished);
        }
        if lock.has_expired(TimeStamp(self.request.current_ts)) {
            return self.expire(plan, &lock);
        }
        self.push_min_commit_ts(plan, lock)
    }

    fn expire(&self, plan: &mut Plan, lock: &Lock) -> Result<Response, TxnError> {
        if lock.is_pessimistic() && self.request.resolving_pessimistic_lock {
            plan.unlock(&self.encoded, self.start_ts, TimeStamp::ZERO);
            return Ok(response_with(kv::Action::TtlExpirePessimisticRollback));
        }
        self.rollback().with_lock(self.reader, plan, lock)?;
        Ok(response_with(kv::Action::TtlExpireRollback))
    }

    /// Pushes `min_commit_ts` of a live transaction above the caller if possible, so that the caller need not wait.
    fn push_min_commit_ts(&self, plan: &mut Plan, mut lock: Lock) -> Result<Response, TxnError> {
        let caller = TimeStamp(self.request.caller_start_ts);
        if !lock.min_commit_ts.is_zero() && !caller.is_max() && caller >= lock.min_commit_ts {
            lock.min_commit_ts = caller.next().max(TimeStamp(self.request.current_ts));
            plan.put_lock(&self.encoded, &lock);
        }
        let is_pushed = caller.is_max() || (!caller.is_zero() && lock.min_commit_ts > caller);
        Ok(self.locked_response(&lock, is_pushed))
    }

    fn locked_response(&self, lock: &Lock, is_pushed: bool) -> Response {
        let action = if is_pushed { kv::Action::MinCommitTsPushed } else { kv::Action::NoAction };
        Response { lock_ttl: lock.ttl_ms, lock_info: Some(lock.info(self.user_key)), ..response_with(action) }
    }

    /// Handles a primary key that has no lock of the transaction. `other` is another transaction's lock on the key.
    fn without_lock(&self, plan: &mut Plan, other: Option<&Lock>) -> Result<Response, TxnError> {
        if let Some(finished) = self.finished_response()? {
            return Ok(finished);
        }
        if !self.request.rollback_if_not_exist {
            return Err(TxnError::TxnNotFound { start_ts: self.start_ts, key: self.user_key.clone() });
        }
        if self.request.resolving_pessimistic_lock {
            return Ok(response_with(kv::Action::LockNotExistDoNothing));
        }
        let found = self.rollback().without_lock(self.reader, plan, other)?;
        assert_eq!(found, MissingLockStatus::NoRecord, "the write records were just checked");
        Ok(response_with(kv::Action::LockNotExistRollback))
    }

    /// Returns the response if the transaction is committed or rolled back.
    fn finished_response(&self) -> Result<Option<Response>, TxnError> {
        Ok(match self.reader.txn_record(&self.encoded, self.start_ts)? {
            TxnRecord::Committed { commit_ts } => {
                Some(Response { commit_version: commit_ts.0, ..response_with(kv::Action::NoAction) })
            }
            TxnRecord::RolledBack => Some(response_with(kv::Action::NoAction)),
            TxnRecord::None { .. } => None,
        })
    }

    fn rollback(&self) -> Rollback<'_> {
        Rollback { start_ts: self.start_ts, user_key: self.user_key, encoded: &self.encoded, protect: true }
    }
}
