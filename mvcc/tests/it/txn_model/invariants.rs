//! Invariants of responses and stored data, implemented naively and independently of the commands.

use bytes::Bytes;
use mvcc::txn::{Lock, LockKind, Plan, ReadOptions, Reader, TimeStamp, TxnRecord, command, key};
use mvcc::{Cf, Modify};
use proto::kvrpcpb as kv;

use crate::txn_support::Region;

fn lock_of(region: &Region, user_key: &Bytes) -> Option<Lock> {
    let view = region.view();
    Reader::new(&view).lock(&key::encode(user_key)).expect("readable")
}

/// Returns whether a read of `user_key` may return a result despite the stored lock.
pub(crate) fn may_read(region: &Region, user_key: &Bytes, options: &ReadOptions) -> bool {
    let Some(lock) = lock_of(region, user_key) else { return true };
    let writes_data = lock.kind == LockKind::Put || lock.kind == LockKind::Delete;
    let commits_later = lock.start_ts > options.ts || lock.min_commit_ts > options.ts;
    let is_known =
        [&options.resolved_locks, &options.committed_locks].iter().any(|txns| txns.contains(&lock.start_ts.0));
    let is_two_pc_primary = lock.primary == *user_key && !lock.use_async_commit && !lock.is_one_pc;
    !writes_data || commits_later || is_known || (options.ts.is_max() && is_two_pc_primary)
}

/// Checks that the commit timestamp in a prewrite response is valid for every key of the request.
///
/// # Panics
/// With `context`, if it is not.
pub(crate) fn check_prewrite_response(
    region: &Region,
    request: &kv::PrewriteRequest,
    plan: &Plan,
    response: &kv::PrewriteResponse,
    context: &str,
) {
    let commit_ts = response.min_commit_ts.max(response.one_pc_commit_ts);
    if commit_ts == 0 {
        for change in &plan.changes {
            if let Modify::Put { cf: Cf::Lock, value, .. } = change {
                let lock = Lock::decode(value).expect("a lock");
                assert!(!lock.use_async_commit && !lock.is_one_pc, "{context}: the fallback to 2PC missed {lock:?}");
            }
        }
        return;
    }
    let bound = request.max_commit_ts;
    assert!(bound == 0 || commit_ts <= bound, "{context}: commit_ts {commit_ts} exceeds max_commit_ts {bound}");
    for mutation in &request.mutations {
        let lock = lock_of(region, &mutation.key).filter(|lock| lock.start_ts.0 == request.start_version);
        let Some(lock) = lock else { continue };
        assert_eq!(response.one_pc_commit_ts, 0, "{context}: 1PC left {lock:?}");
        assert!(lock.use_async_commit, "{context}: async commit left the 2PC lock {lock:?}");
        assert!(
            lock.min_commit_ts.0 <= commit_ts,
            "{context}: commit_ts {commit_ts} is below min_commit_ts of {lock:?}"
        );
    }
}

/// Returns whether the primary key records the transaction's rollback.
pub(crate) fn is_rolled_back(region: &Region, primary: &Bytes, start_ts: u64) -> bool {
    let view = region.view();
    let record = Reader::new(&view).txn_record(&key::encode(primary), TimeStamp(start_ts));
    record.expect("readable") == TxnRecord::RolledBack
}

/// Returns the transactions whose long value on `user_key` has neither a lock nor a commit, so GC never removes it.
pub(crate) fn orphan_values(region: &Region, user_key: &Bytes) -> Vec<u64> {
    let view = region.view();
    let info = command::mvcc_by_key(&Reader::new(&view), user_key).expect("readable");
    let has_owner = |start_ts: u64| {
        let lock = info.lock.as_ref();
        lock.is_some_and(|lock| {
            lock.r#type() == kv::Op::Put && lock.start_ts == start_ts && lock.short_value.is_empty()
        }) || info
            .writes
            .iter()
            .any(|write| write.r#type() == kv::Op::Put && write.start_ts == start_ts && write.short_value.is_empty())
    };
    info.values.iter().map(|value| value.start_ts).filter(|start_ts| !has_owner(*start_ts)).collect()
}
