//! Rare fields and unknown enum values, which must not pass as if they were absent. `proto/fields.txt` lists all fields.

use std::assert_matches;

use prost::Message as _;
use proto::{deadlock, import_sstpb as sst, kvrpcpb as kv};

use crate::common::rpc::code;
use crate::common::{Node, bytes, with_node};

const UNKNOWN: i32 = 99;

fn assert_aborts(errors: &[kv::KeyError], text: &str) {
    assert_matches!(errors, [error] if error.abort.contains(text), "{text}: {errors:?}");
}

async fn assert_has_no_locks(node: &Node) {
    let context = Some(node.context(b"").await);
    let request = kv::ScanLockRequest { context, max_version: 100, ..Default::default() };
    let response: kv::ScanLockResponse = node.tikv.tikv("KvScanLock", &request).await;
    assert_eq!((response.region_error, response.error, response.locks), (None, None, Vec::new()));
}

#[test]
fn the_unimplemented_calls_of_the_list_are_unimplemented() {
    let list = std::fs::read_to_string("../../proto/fields.txt").expect("the list");
    let lines: Vec<_> = list.lines().filter_map(|line| line.split_once(" unimplemented ")).collect();
    assert!(lines.len() >= 2, "{lines:?}");
    with_node(1, "", async |node| {
        for (service, methods) in lines.iter().filter(|(service, _)| !service.starts_with('#')) {
            let server = if service.starts_with("pdpb.") { &node.pd } else { &node.tikv };
            for path in methods.split(' ').map(|method| format!("/{service}/{method}")) {
                let mut call = server.open(&path, &[]).await;
                call.send(&[], true);
                assert_eq!(call.finish().await.code, code::UNIMPLEMENTED, "{path}");
            }
        }
    });
}

#[test]
fn a_prewrite_with_an_unknown_check_or_a_file_locks_nothing() {
    with_node(1, "", async |node| {
        let mutation = |assertion| vec![kv::Mutation { key: bytes("k"), assertion, ..Default::default() }];
        let valid = || kv::PrewriteRequest {
            mutations: mutation(0),
            primary_lock: bytes("k"),
            start_version: 10,
            ..Default::default()
        };
        for (request, text) in [
            (kv::PrewriteRequest { mutations: mutation(UNKNOWN), ..valid() }, "unknown assertion 99"),
            (kv::PrewriteRequest { assertion_level: UNKNOWN, ..valid() }, "unknown assertion level 99"),
            (
                kv::PrewriteRequest { for_update_ts: 10, pessimistic_actions: vec![UNKNOWN], ..valid() },
                "unknown pessimistic action 99",
            ),
            (kv::PrewriteRequest { mutations: Vec::new(), txn_file_chunks: vec![1], ..valid() }, "txn_file_chunks"),
        ] {
            let request = kv::PrewriteRequest { context: Some(node.context(b"").await), ..request };
            let response: kv::PrewriteResponse = node.tikv.tikv("KvPrewrite", &request).await;
            assert_aborts(&response.errors, text);
        }
        assert_has_no_locks(node).await;
    });
}

#[test]
#[allow(deprecated, reason = "`force` is a field of old clients")]
fn a_lock_request_in_an_unknown_or_removed_mode_locks_nothing() {
    with_node(1, "", async |node| {
        let lock = kv::Op::PessimisticLock as i32;
        let mutation = |op, assertion| vec![kv::Mutation { key: bytes("k"), op, assertion, ..Default::default() }];
        let valid = || kv::PessimisticLockRequest {
            mutations: mutation(lock, 0),
            primary_lock: bytes("k"),
            start_version: 10,
            for_update_ts: 10,
            ..Default::default()
        };
        for (request, text) in [
            (kv::PessimisticLockRequest { mutations: mutation(UNKNOWN, 0), ..valid() }, "unknown mutation kind 99"),
            (kv::PessimisticLockRequest { mutations: mutation(lock, UNKNOWN), ..valid() }, "unknown assertion 99"),
            (kv::PessimisticLockRequest { wake_up_mode: UNKNOWN, ..valid() }, "unknown wake-up mode 99"),
            (kv::PessimisticLockRequest { force: true, ..valid() }, "force is not supported"),
        ] {
            let request = kv::PessimisticLockRequest { context: Some(node.context(b"").await), ..request };
            let response: kv::PessimisticLockResponse = node.tikv.tikv("KvPessimisticLock", &request).await;
            assert_aborts(&response.errors, text);
        }
        assert_has_no_locks(node).await;
    });
}

#[test]
fn a_read_with_an_unknown_isolation_level_or_api_version_fails() {
    with_node(1, "", async |node| {
        let valid = node.context(b"").await;
        for (context, text) in [
            (kv::Context { isolation_level: UNKNOWN, ..valid.clone() }, "unknown isolation level 99"),
            (kv::Context { api_version: 3, ..valid }, "ApiVersionNotMatched"),
        ] {
            let request = kv::GetRequest { context: Some(context), key: bytes("k"), version: 10, ..Default::default() };
            let response: kv::GetResponse = node.tikv.tikv("KvGet", &request).await;
            assert_aborts(response.error.as_slice(), text);
        }
    });
}

#[test]
#[allow(deprecated, reason = "`ttl` is a field of old clients")]
fn the_single_ttl_of_a_batch_put_applies_unless_it_has_a_list() {
    with_node(1, "[storage]\nenable-ttl = true\n", async |node| {
        let (context, keys) = (Some(node.context(b"").await), ["a", "b"].map(bytes));
        for (ttl, ttls, expected) in [(5000, vec![], [5000; 2]), (5000, vec![9000, 0], [9000, 0]), (0, vec![], [0; 2])]
        {
            let pairs = keys.clone().map(|key| kv::KvPair { key, value: bytes("v"), ..Default::default() }).into();
            let request = kv::RawBatchPutRequest { context: context.clone(), pairs, ttl, ttls, ..Default::default() };
            let response: kv::RawBatchPutResponse = node.tikv.tikv("RawBatchPut", &request).await;
            assert_eq!((response.region_error, response.error.as_str()), (None, ""));
            for (key, expected) in keys.clone().into_iter().zip(expected) {
                let request = kv::RawGetKeyTtlRequest { context: context.clone(), key, ..Default::default() };
                let found: kv::RawGetKeyTtlResponse = node.tikv.tikv("RawGetKeyTTL", &request).await;
                assert_eq!((found.not_found, found.ttl.next_multiple_of(1000)), (false, expected));
            }
        }
    });
}

#[test]
fn an_unknown_deadlock_request_is_not_taken_for_a_wait() {
    with_node(1, "", async |node| {
        let entry = Some(deadlock::WaitForEntry { txn: 1, wait_for_txn: 2, ..Default::default() });
        let mut call = node.tikv.open("/deadlock.Deadlock/Detect", &[]).await;
        call.send(&deadlock::DeadlockRequest { tp: UNKNOWN, entry, ..Default::default() }.encode_to_vec(), true);
        assert_eq!(call.finish().await.code, code::INVALID_ARGUMENT);
    });
}

#[test]
fn a_log_is_not_applied_with_the_timestamps_of_a_download() {
    with_node(1, "", async |node| {
        let rewrite_rule = Some(sst::RewriteRule { new_timestamp: 7, ..Default::default() });
        let request = sst::ApplyRequest { meta: Some(sst::KvMeta::default()), rewrite_rule, ..Default::default() };
        let response: sst::ApplyResponse =
            node.tikv.call("/import_sstpb.ImportSST/Apply", &request).await.expect("a response");
        assert!(response.error.as_ref().is_some_and(|error| error.message.contains("new_timestamp")), "{response:?}");
    });
}
