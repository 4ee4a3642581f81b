//! `KvResolveLock`: commits or rolls back the locks of a transaction whose outcome is known from its primary.
//!
//! A request with keys is one command. Otherwise the caller finds the region's locks in batches with a
//! [`LockScan`](crate::txn::LockScan), and calls [`resolve_scanned`] for each batch under its latches.

use std::collections::BTreeMap;

use bytes::Bytes;
use proto::kvrpcpb as kv;

use super::commit::{check_order, commit_key};
use super::rollback::rollback_key;
use crate::ReadView;
use crate::txn::{Plan, Planned, Reader, TimeStamp, TxnError, key};

/// The `commit_ts` by `start_ts`; 0 means rollback.
pub type Decisions = BTreeMap<TimeStamp, TimeStamp>;

/// Returns the decisions in a request.
///
/// # Errors
/// [`TxnError::InvalidTxnTso`] if a `commit_ts` is not above its `start_ts`.
pub fn decisions(request: &kv::ResolveLockRequest) -> Result<Decisions, TxnError> {
    let mut out = Decisions::new();
    if request.txn_infos.is_empty() {
        out.insert(TimeStamp(request.start_version), TimeStamp(request.commit_version));
    }
    out.extend(request.txn_infos.iter().map(|info| (TimeStamp(info.txn), TimeStamp(info.status))));
    for (start_ts, commit_ts) in &out {
        if !commit_ts.is_zero() {
            check_order(*start_ts, *commit_ts)?;
        }
    }
    Ok(out)
}

/// Resolves the keys that the request names.
///
/// # Errors
/// The errors of a commit or a rollback, including [`TxnError::TxnLockNotFound`].
pub fn resolve_keys<V: ReadView>(
    reader: &Reader<'_, V>,
    request: &kv::ResolveLockRequest,
) -> Result<Planned<kv::ResolveLockResponse>, TxnError> {
    let (start_ts, commit_ts) = (TimeStamp(request.start_version), TimeStamp(request.commit_version));
    if !commit_ts.is_zero() {
        check_order(start_ts, commit_ts)?;
    }
    let mut plan = Plan::default();
    for user_key in &request.keys {
        match commit_ts.is_zero() {
            true => rollback_key(reader, &mut plan, user_key, start_ts, TimeStamp::ZERO, false)?,
            false => commit_key(reader, &mut plan, user_key, start_ts, commit_ts)?,
        }
    }
    Ok(Planned { plan, response: kv::ResolveLockResponse::default() })
}

/// Resolves the keys that a lock scan has found. Skips locks that have been removed since.
///
/// # Errors
/// The errors of a commit or a rollback.
pub fn resolve_scanned<V: ReadView>(
    reader: &Reader<'_, V>,
    decisions: &Decisions,
    keys: &[Bytes],
) -> Result<Plan, TxnError> {
    let mut plan = Plan::default();
    for user_key in keys {
        let Some(locks) = reader.locks(&key::encode(user_key))? else { continue };
        for start_ts in locks.holders() {
            match decisions.get(&start_ts) {
                None => {}
                Some(commit_ts) if commit_ts.is_zero() => {
                    rollback_key(reader, &mut plan, user_key, start_ts, TimeStamp::ZERO, false)?;
                }
                Some(commit_ts) => commit_key(reader, &mut plan, user_key, start_ts, *commit_ts)?,
            }
        }
    }
    Ok(plan)
}
