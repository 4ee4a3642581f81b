//! Shared locks over the wire: waiting, waking, deadlocks, scans and resolution.

use std::time::Duration;

use proto::kvrpcpb::{self as kv, Op};

use crate::common::{Node, bytes, with_node};

const SHARED: Op = Op::SharedPessimisticLock;
const EXCLUSIVE: Op = Op::PessimisticLock;
const NO_WAIT: i64 = -1;
const WAIT: i64 = 1000;

async fn lock(node: &Node, op: Op, key: &str, start_version: u64, wait_timeout: i64) -> Option<kv::KeyError> {
    let request = kv::PessimisticLockRequest {
        context: Some(node.context(b"").await),
        mutations: vec![kv::Mutation { op: op as i32, key: bytes(key), ..Default::default() }],
        primary_lock: bytes("primary"),
        start_version,
        for_update_ts: start_version,
        wait_timeout,
        ..Default::default()
    };
    let mut response: kv::PessimisticLockResponse = node.tikv.tikv("KvPessimisticLock", &request).await;
    assert_eq!(response.region_error, None);
    response.errors.pop()
}

/// Repeats the request while it times out.
async fn wait(node: &Node, op: Op, key: &str, start_version: u64) -> Option<kv::KeyError> {
    for _ in 0..30 {
        let error = lock(node, op, key, start_version, WAIT).await;
        if error.as_ref().is_none_or(|error| error.locked.is_none()) {
            return error;
        }
    }
    panic!("transaction {start_version} was never woken");
}

/// Removes all pessimistic locks of a transaction.
async fn unlock(node: &Node, start_version: u64) {
    let context = Some(node.context(b"").await);
    let request = kv::PessimisticRollbackRequest { context, start_version, for_update_ts: u64::MAX, keys: Vec::new() };
    let response: kv::PessimisticRollbackResponse = node.tikv.tikv("KVPessimisticRollback", &request).await;
    assert_eq!((response.region_error, response.errors), (None, vec![]));
}

/// Waits until the (waiter, holder) pairs are exactly `expected`.
async fn until_waiting(node: &Node, expected: &[(u64, u64)]) {
    for _ in 0..3000 {
        let request = kv::GetLockWaitInfoRequest::default();
        let response: kv::GetLockWaitInfoResponse = node.tikv.tikv("GetLockWaitInfo", &request).await;
        let mut waits: Vec<_> = response.entries.iter().map(|entry| (entry.txn, entry.wait_for_txn)).collect();
        waits.sort_unstable();
        if waits == expected {
            return;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    panic!("the waits never became {expected:?}");
}

fn holders(info: &kv::LockInfo) -> Vec<u64> {
    assert_eq!(info.lock_type(), Op::SharedLock);
    info.shared_lock_infos.iter().map(|holder| holder.lock_version).collect()
}

/// Makes transactions 10 and 11 share the key `k`. An exclusive request of transaction 20 then fails and makes the lock
/// shrink-only, so that it admits no new holders.
async fn share(node: &Node) {
    for ts in [10, 11] {
        assert_eq!(lock(node, SHARED, "k", ts, NO_WAIT).await, None);
    }
    for op in [EXCLUSIVE, SHARED] {
        let locked = lock(node, op, "k", 20, NO_WAIT).await.and_then(|error| error.locked).expect("locked");
        assert_eq!(holders(&locked), [10, 11]);
    }
}

#[test]
fn an_exclusive_request_waits_for_every_holder() {
    with_node(1, "", async |node| {
        share(node).await;
        let release = async {
            until_waiting(node, &[(20, 10), (20, 11)]).await;
            unlock(node, 10).await;
            until_waiting(node, &[(20, 11)]).await;
            unlock(node, 11).await;
        };
        let (woken, ()) = tokio::join!(wait(node, EXCLUSIVE, "k", 20), release);
        assert!(woken.is_none_or(|error| error.conflict.is_some()));
        assert_eq!(lock(node, EXCLUSIVE, "k", 20, NO_WAIT).await, None);
        let locked = lock(node, SHARED, "k", 21, NO_WAIT).await.and_then(|error| error.locked).expect("locked");
        assert_eq!(locked.lock_version, 20);
    });
}

#[test]
fn a_deadlock_through_any_holder_is_found() {
    for holder in [10, 11] {
        with_node(1, "", async |node| {
            share(node).await;
            assert_eq!(lock(node, EXCLUSIVE, "l", 20, NO_WAIT).await, None);
            let error = tokio::select! {
                error = wait(node, EXCLUSIVE, "k", 20) => error,
                error = wait(node, EXCLUSIVE, "l", holder) => error,
            };
            let deadlock = error.and_then(|error| error.deadlock).expect("a deadlock");
            let mut cycle: Vec<u64> = deadlock.wait_chain.iter().map(|entry| entry.txn).collect();
            cycle.sort_unstable();
            assert_eq!(cycle, [holder, 20]);
        });
    }
}

#[test]
fn scans_ignore_shared_locks_and_a_resolution_removes_them() {
    with_node(1, "", async |node| {
        share(node).await;
        let context = Some(node.context(b"").await);
        let scan = kv::ScanRequest { context: context.clone(), limit: 10, version: 100, ..Default::default() };
        let response: kv::ScanResponse = node.tikv.tikv("KvScan", &scan).await;
        assert_eq!(response, kv::ScanResponse::default());
        let scan = kv::ScanLockRequest { context: context.clone(), max_version: 100, ..Default::default() };
        let response: kv::ScanLockResponse = node.tikv.tikv("KvScanLock", &scan).await;
        assert_eq!(response.locks.iter().map(holders).collect::<Vec<_>>(), [[10, 11]]);
        let txn_infos = [10, 11].map(|txn| kv::TxnInfo { txn, ..Default::default() }).to_vec();
        let resolve = kv::ResolveLockRequest { context, txn_infos, ..Default::default() };
        let response: kv::ResolveLockResponse = node.tikv.tikv("KvResolveLock", &resolve).await;
        assert_eq!((response.region_error, response.error), (None, None));
        assert_eq!(lock(node, EXCLUSIVE, "k", 20, NO_WAIT).await, None);
    });
}
