//! `KvTxnHeartBeat`.

use proto::kvrpcpb as kv;

use crate::ReadView;
use crate::txn::{Plan, Planned, Reader, TimeStamp, TxnError, key};

/// Extends the TTL of the primary lock. Never shortens it.
///
/// # Errors
/// [`TxnError::TxnNotFound`] without a lock of the transaction, [`TxnError::Read`].
pub fn heart_beat<V: ReadView>(
    reader: &Reader<'_, V>,
    request: &kv::TxnHeartBeatRequest,
) -> Result<Planned<kv::TxnHeartBeatResponse>, TxnError> {
    let start_ts = TimeStamp(request.start_version);
    let encoded = key::encode(&request.primary_lock);
    let lock = reader.lock(&encoded)?.filter(|lock| lock.start_ts == start_ts);
    let Some(mut lock) = lock else {
        return Err(TxnError::TxnNotFound { start_ts, key: request.primary_lock.clone() });
    };
    let mut plan = Plan::default();
    let ttl_ms = lock.ttl_ms.max(request.advise_lock_ttl);
    // Only a pipelined transaction, whose locks have a generation above 0, raises `min_commit_ts` by heartbeat. A
    // secondary's lock may belong to a transaction that has committed.
    let min_commit_ts = match lock.generation > 0 && lock.primary == request.primary_lock {
        false => lock.min_commit_ts,
        true => lock.min_commit_ts.max(TimeStamp(request.min_commit_ts)),
    };
    if (ttl_ms, min_commit_ts) != (lock.ttl_ms, lock.min_commit_ts) {
        (lock.ttl_ms, lock.min_commit_ts) = (ttl_ms, min_commit_ts);
        plan.put_lock(&encoded, &lock);
    }
    Ok(Planned { plan, response: kv::TxnHeartBeatResponse { lock_ttl: ttl_ms, ..Default::default() } })
}
