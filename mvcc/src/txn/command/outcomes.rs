//! Checks that a command commits or rolls back locks as their transactions have ended, whatever its client claims.
//!
//! A command decides a transaction itself only if it writes the record of a primary that is no async commit. Otherwise the
//! primary's record decides, if it is in the region. For the rest, the caller must ask the primary and run the command again.
//! An outcome never changes, so it may be older than the command's view.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use proto::kvrpcpb as kv;

use crate::txn::{Lock, Plan, Reader, Released, TimeStamp, TxnError, TxnRecord, key};
use crate::{Cf, Modify, ReadError, ReadView};

/// The `commit_ts` by `start_ts` and primary key; 0 means rollback.
pub type Outcomes = BTreeMap<(TimeStamp, Bytes), TimeStamp>;

/// Checks the prewritten locks that `plan` releases. Returns one lock of each transaction whose outcome is unknown. The
/// cursors of the view must end with the region.
///
/// Cost: one point read per released lock.
///
/// # Errors
/// [`TxnError::Committed`] or [`TxnError::Invalid`] if the plan contradicts an outcome, [`TxnError::Read`].
pub fn check_outcomes<V: ReadView>(
    reader: &Reader<'_, V>,
    plan: &Plan,
    known: &Outcomes,
) -> Result<Vec<kv::LockInfo>, TxnError> {
    let (mut checked, mut unknown) = (BTreeSet::new(), Vec::new());
    for &Released { key: ref encoded, start_ts, commit_ts } in &plan.released {
        let Some(lock) = reader.lock(encoded)?.filter(|lock| !lock.is_pessimistic()) else { continue };
        let txn = (start_ts, lock.primary.clone());
        if !checked.insert(txn.clone()) {
            continue;
        }
        let outcome = match known.get(&txn) {
            Some(outcome) => Some(*outcome),
            None => outcome_in_region(reader, plan, &lock, commit_ts)?,
        };
        match outcome {
            None => unknown.push(lock.info(&key::decode(encoded)?)),
            Some(outcome) if outcome == commit_ts => {}
            Some(outcome) if outcome.is_zero() => {
                return Err(TxnError::Invalid(format!(
                    "transaction {start_ts} is rolled back, and cannot commit at {commit_ts}; ask its primary key"
                )));
            }
            Some(commit_ts) => return Err(TxnError::Committed { start_ts, commit_ts }),
        }
    }
    Ok(unknown)
}

/// Returns the outcome that the region has after `plan`, which releases `lock` at `commit_ts`.
fn outcome_in_region<V: ReadView>(
    reader: &Reader<'_, V>,
    plan: &Plan,
    lock: &Lock,
    commit_ts: TimeStamp,
) -> Result<Option<TimeStamp>, ReadError> {
    let primary = key::encode(&lock.primary);
    let record = key::versioned(&primary, commit_ts.max(lock.start_ts));
    let is_record = |change: &Modify| matches!(change, Modify::Put { cf: Cf::Write, key, .. } if *key == record);
    if plan.changes.iter().any(is_record) {
        let is_async =
            reader.lock(&primary)?.is_some_and(|held| held.start_ts == lock.start_ts && held.use_async_commit);
        return Ok((!is_async).then_some(commit_ts));
    }
    Ok(match reader.txn_record(&primary, lock.start_ts)? {
        TxnRecord::Committed { commit_ts } => Some(commit_ts),
        TxnRecord::RolledBack => Some(TimeStamp::ZERO),
        TxnRecord::None { .. } => None,
    })
}

/// Checks that a status check does not name a prewritten secondary. Its lock says nothing about the transaction, and a
/// push of its `min_commit_ts` would hide a commit.
///
/// # Errors
/// [`TxnError::PrimaryMismatch`], [`TxnError::Read`].
pub fn check_is_primary<V: ReadView>(
    reader: &Reader<'_, V>,
    request: &kv::CheckTxnStatusRequest,
) -> Result<(), TxnError> {
    let user_key = &request.primary_key;
    match reader.lock(&key::encode(user_key))? {
        Some(lock) if lock.start_ts.0 == request.lock_ts && !lock.is_pessimistic() && lock.primary != *user_key => {
            Err(TxnError::PrimaryMismatch(Box::new(lock.info(user_key))))
        }
        _ => Ok(()),
    }
}
