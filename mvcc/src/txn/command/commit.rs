//! `KvCommit`.

use bytes::Bytes;
use proto::kvrpcpb as kv;

use crate::ReadView;
use crate::txn::{Lock, Plan, Planned, Reader, TimeStamp, TxnError, TxnRecord, WriteRecord, key};

/// Commits the keys of a transaction atomically.
///
/// Cost: one point read per key. A key without a lock needs a scan of its write records down to `start_ts`.
///
/// # Errors
/// [`TxnError::InvalidTxnTso`], [`TxnError::CommitTsExpired`], [`TxnError::TxnLockNotFound`], [`TxnError::Read`].
pub fn commit<V: ReadView>(
    reader: &Reader<'_, V>,
    request: &kv::CommitRequest,
) -> Result<Planned<kv::CommitResponse>, TxnError> {
    commit_each(reader, request, |_| Ok(()))
}

/// Like [`commit`], but fails if the region shows that the transaction has another outcome, or has none yet and this
/// request does not decide it. `is_local` tells whether an encoded key is in the region.
///
/// Cost: one more seek if the primary is in the region, and not in the request.
///
/// # Errors
/// Also [`TxnError::Committed`] and [`TxnError::Invalid`].
pub fn commit_checked<V: ReadView>(
    reader: &Reader<'_, V>,
    request: &kv::CommitRequest,
    is_local: impl Fn(&[u8]) -> bool,
) -> Result<Planned<kv::CommitResponse>, TxnError> {
    let (start_ts, mut is_first) = (TimeStamp(request.start_version), true);
    let agrees = |commit_ts: TimeStamp| match commit_ts.0 == request.commit_version {
        true => Ok(()),
        false => Err(TxnError::Committed { start_ts, commit_ts }),
    };
    commit_each(reader, request, |found| match found {
        Found::CommittedAt(commit_ts) => agrees(commit_ts),
        Found::Lock(lock) if std::mem::take(&mut is_first) && !request.keys.contains(&lock.primary) => {
            let primary = key::encode(&lock.primary);
            match is_local(&primary).then(|| reader.txn_record(&primary, start_ts)).transpose()? {
                Some(TxnRecord::Committed { commit_ts }) => agrees(commit_ts),
                // The keys of an async commit are committed in any order.
                Some(TxnRecord::None { .. }) if lock.use_async_commit => Ok(()),
                Some(_) => Err(TxnError::Invalid(format!(
                    "the primary key of transaction {start_ts} is not committed; commit it before the other keys"
                ))),
                None => Ok(()),
            }
        }
        Found::Lock(_) => Ok(()),
    })
}

/// What a key had of the transaction before its commit.
enum Found<'a> {
    Lock(&'a Lock),
    CommittedAt(TimeStamp),
}

fn commit_each<V: ReadView>(
    reader: &Reader<'_, V>,
    request: &kv::CommitRequest,
    mut check: impl FnMut(Found<'_>) -> Result<(), TxnError>,
) -> Result<Planned<kv::CommitResponse>, TxnError> {
    let (start_ts, commit_ts) = (TimeStamp(request.start_version), TimeStamp(request.commit_version));
    let mut plan = Plan::default();
    check_order(start_ts, commit_ts)?;
    for key in &request.keys {
        commit_key_if(reader, &mut plan, key, (start_ts, commit_ts), &mut check)?;
    }
    let response = kv::CommitResponse { commit_version: commit_ts.0, ..Default::default() };
    Ok(Planned { plan, response })
}

pub(super) fn check_order(start_ts: TimeStamp, commit_ts: TimeStamp) -> Result<(), TxnError> {
    if commit_ts <= start_ts {
        return Err(TxnError::InvalidTxnTso { start_ts, commit_ts });
    }
    Ok(())
}

pub(super) fn commit_key<V: ReadView>(
    reader: &Reader<'_, V>,
    plan: &mut Plan,
    user_key: &Bytes,
    start_ts: TimeStamp,
    commit_ts: TimeStamp,
) -> Result<(), TxnError> {
    commit_key_if(reader, plan, user_key, (start_ts, commit_ts), |_| Ok(()))
}

fn commit_key_if<V: ReadView>(
    reader: &Reader<'_, V>,
    plan: &mut Plan,
    user_key: &Bytes,
    (start_ts, commit_ts): (TimeStamp, TimeStamp),
    check: impl FnOnce(Found<'_>) -> Result<(), TxnError>,
) -> Result<(), TxnError> {
    let encoded = key::encode(user_key);
    let Some(lock) = reader.lock_for(&encoded, start_ts)?.filter(|lock| lock.start_ts == start_ts) else {
        return match reader.txn_record(&encoded, start_ts)? {
            TxnRecord::Committed { commit_ts } => check(Found::CommittedAt(commit_ts)),
            TxnRecord::RolledBack | TxnRecord::None { .. } => {
                Err(TxnError::TxnLockNotFound { start_ts, commit_ts, key: user_key.clone() })
            }
        };
    };
    // Up to `for_update_ts` the keys may have other commits, which would hide this one or be replaced by it.
    let decides = !lock.for_update_ts.is_zero() && !lock.is_pessimistic() && lock.primary == *user_key;
    let min_commit_ts = if decides { lock.min_commit_ts.max(lock.for_update_ts.next()) } else { lock.min_commit_ts };
    if commit_ts < min_commit_ts {
        return Err(TxnError::CommitTsExpired { start_ts, commit_ts, key: user_key.clone(), min_commit_ts });
    }
    check(Found::Lock(&lock))?;
    if let Some(kind) = lock.kind.committed() {
        let mut record = WriteRecord::new(kind, start_ts, lock.short_value.clone());
        record.txn_source = lock.txn_source;
        if !kind.is_data() {
            record.last_change = lock.last_change;
        }
        // Another transaction with `start_ts` equal to this `commit_ts` was rolled back, and this record takes the
        // place of its rollback record. The locked key has no newer version, so the record needs no GC fence.
        if lock.rollback_ts.contains(&commit_ts) {
            record.has_overlapped_rollback = true;
        }
        plan.put_record(&encoded, commit_ts, &record);
    }
    Ok(plan.release(reader, &encoded, &lock, commit_ts)?)
}
