//! `KvCheckSecondaryLocks`: checks whether an async-commit transaction has all its locks. A missing lock gets a
//! rollback record, so that a late prewrite fails.

use proto::kvrpcpb as kv;

use crate::ReadView;
use crate::txn::rollback::{MissingLockStatus, Rollback};
use crate::txn::{Plan, Planned, Reader, TimeStamp, TxnError, TxnRecord, key};

/// Checks the secondaries in order, and stops at the first one that is committed or rolled back.
pub fn check_secondary_locks<V: ReadView>(
    reader: &Reader<'_, V>,
    request: &kv::CheckSecondaryLocksRequest,
) -> Result<Planned<kv::CheckSecondaryLocksResponse>, TxnError> {
    let start_ts = TimeStamp(request.start_version);
    let mut plan = Plan::default();
    let mut locks = Vec::with_capacity(request.keys.len());
    for user_key in &request.keys {
        let encoded = key::encode(user_key);
        let rollback = Rollback { start_ts, user_key, encoded: &encoded, protect: true };
        let status = match reader.lock_for(&encoded, start_ts)? {
            Some(lock) if lock.start_ts == start_ts && !lock.is_pessimistic() => {
                locks.push(lock.info(user_key));
                continue;
            }
            Some(lock) if lock.start_ts == start_ts => match reader.txn_record(&encoded, start_ts)? {
                TxnRecord::Committed { commit_ts } => {
                    plan.release(reader, &encoded, &lock, commit_ts)?;
                    MissingLockStatus::Committed(commit_ts)
                }
                TxnRecord::RolledBack | TxnRecord::None { .. } => {
                    rollback.with_lock(reader, &mut plan, &lock)?;
                    MissingLockStatus::RolledBack
                }
            },
            other => rollback.without_lock(reader, &mut plan, other.as_ref())?,
        };
        let commit_ts = match status {
            MissingLockStatus::Committed(commit_ts) => commit_ts.0,
            MissingLockStatus::RolledBack | MissingLockStatus::NoRecord => 0,
        };
        let response = kv::CheckSecondaryLocksResponse { commit_ts, ..Default::default() };
        return Ok(Planned { plan, response });
    }
    Ok(Planned { plan, response: kv::CheckSecondaryLocksResponse { locks, ..Default::default() } })
}
