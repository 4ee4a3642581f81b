//! `KVPessimisticRollback`.

use proto::kvrpcpb as kv;

use crate::ReadView;
use crate::txn::{Plan, Planned, Reader, TimeStamp, TxnError, key};

/// Removes a transaction's pessimistic locks that were taken at or before `for_update_ts`. If the request has no keys,
/// the caller scans for them with a [`LockScan`](crate::txn::LockScan) and calls this for each batch.
///
/// # Errors
/// [`TxnError::Read`]. A missing lock is not an error.
pub fn pessimistic_rollback<V: ReadView>(
    reader: &Reader<'_, V>,
    request: &kv::PessimisticRollbackRequest,
) -> Result<Planned<kv::PessimisticRollbackResponse>, TxnError> {
    let (start_ts, for_update_ts) = (TimeStamp(request.start_version), TimeStamp(request.for_update_ts));
    let mut plan = Plan::default();
    for user_key in &request.keys {
        let encoded = key::encode(user_key);
        if let Some(lock) = reader.lock_for(&encoded, start_ts)?
            && lock.start_ts == start_ts
            && lock.is_pessimistic()
            && lock.for_update_ts <= for_update_ts
        {
            plan.release(reader, &encoded, &lock, TimeStamp::ZERO)?;
        }
    }
    Ok(Planned { plan, response: kv::PessimisticRollbackResponse::default() })
}
