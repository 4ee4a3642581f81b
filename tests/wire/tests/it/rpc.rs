//! RPC behaviour that `tikv-client` does not exercise, tested with a plain HTTP/2 client.

use crate::common;
use std::time::Duration;

use crate::common::rpc::{Status, code};
use crate::common::{Node, bytes, context, split_request, with_node};
use bytes::Bytes;
use proto::kvrpcpb::{self as kv, Context};
use proto::{errorpb, health, metapb, pdpb};

fn status(code: u32, message: &str) -> Status {
    Status { code, message: message.into() }
}

/// Returns a region error with only a message.
fn with_message(message: &str) -> errorpb::Error {
    errorpb::Error { message: message.into(), ..Default::default() }
}

async fn get_error(node: &Node, context: Context, key: &[u8]) -> errorpb::Error {
    let request = kv::RawGetRequest { context: Some(context), key: bytes(key), ..Default::default() };
    let response: kv::RawGetResponse = node.tikv.tikv("RawGet", &request).await;
    let error = response.region_error.clone().expect("a region error");
    let only = kv::RawGetResponse { region_error: response.region_error.clone(), ..Default::default() };
    assert_eq!(response, only, "a region error must be the only field");
    error
}

async fn raw_put(node: &Node, context: Context, key: &[u8], value: Vec<u8>) -> kv::RawPutResponse {
    let request =
        kv::RawPutRequest { context: Some(context), key: bytes(key), value: value.into(), ..Default::default() };
    node.tikv.tikv("RawPut", &request).await
}

#[test]
fn region_errors_have_their_fields() {
    for cores in [1, 4] {
        with_node(cores, "[raftstore]\nraft-entry-max-size = \"1MiB\"\n", async |node| {
            let whole = node.region(b"").await;
            let before = context(&whole);
            wrong_context_errors(node, &whole).await;
            let regions = node.split(&before, &[b"m", b"t"]).await;
            errors_after_split(node, &before, &regions).await;
            size_and_deadline_errors(node, context(&regions[0])).await;
            assert_eq!(node.get(b"a").await, None, "a rejected write must not be applied");
        });
    }
}

async fn wrong_context_errors(node: &Node, region: &metapb::Region) {
    let good = context(region);
    let peer = good.peer.expect("a peer");
    let store = node.cluster.store_id;
    // A request for another store, as after address reuse, fails whether or not the region exists.
    for region_id in [region.id, 987_654] {
        let other = Some(metapb::Peer { store_id: store + 70, ..peer });
        let error = get_error(node, Context { region_id, peer: other, ..good.clone() }, b"k").await;
        let not_match = errorpb::StoreNotMatch { request_store_id: store + 70, actual_store_id: store };
        assert_eq!(error.store_not_match, Some(not_match));
        assert!(!error.message.is_empty());
    }
    let error = get_error(node, Context { region_id: 987_654, ..good.clone() }, b"k").await;
    let expected = errorpb::Error {
        region_not_found: Some(errorpb::RegionNotFound { region_id: 987_654 }),
        ..with_message("region 987654 is not found")
    };
    assert_eq!(error, expected);
    let other = Some(metapb::Peer { id: peer.id + 500, ..peer });
    let error = get_error(node, Context { peer: other, ..good.clone() }, b"k").await;
    let mismatch = errorpb::MismatchPeerId { request_peer_id: peer.id + 500, store_peer_id: peer.id };
    assert_eq!(error.mismatch_peer_id, Some(mismatch));
    let error = get_error(node, Context { term: 1, ..good.clone() }, b"k").await;
    assert_eq!(
        error,
        errorpb::Error { stale_command: Some(errorpb::StaleCommand {}), ..with_message("stale command") }
    );
    // A missing epoch counts as version 0.
    let error = get_error(node, Context { region_epoch: None, ..good.clone() }, b"k").await;
    assert_eq!(error.epoch_not_match, Some(errorpb::EpochNotMatch { current_regions: vec![region.clone()] }));
    // Reads and writes ignore `conf_ver`.
    let epoch = good.region_epoch.map(|epoch| metapb::RegionEpoch { conf_ver: 77, ..epoch });
    let response = raw_put(node, Context { region_epoch: epoch, ..good }, b"conf-ver", b"v".to_vec()).await;
    assert_eq!(response, kv::RawPutResponse::default());
}

async fn errors_after_split(node: &Node, before: &Context, regions: &[metapb::Region]) {
    let bounds: Vec<(&[u8], &[u8])> =
        regions.iter().map(|region| (&region.start_key[..], &region.end_key[..])).collect();
    assert_eq!(bounds, [(&b""[..], &b"m"[..]), (b"m", b"t"), (b"t", b"")]);
    let old = before.region_epoch.expect("an epoch").version;
    for region in regions {
        assert_eq!(region.region_epoch.expect("an epoch").version, old + 2);
        assert_eq!(region.peers.len(), 1);
    }
    // A request with the old epoch gets all regions of the split, the requested one first.
    let error = get_error(node, before.clone(), b"k").await;
    let current = error.epoch_not_match.expect("EpochNotMatch").current_regions;
    assert_eq!(current[0].id, before.region_id);
    let mut reported: Vec<&metapb::Region> = current.iter().collect();
    reported.sort_by(|a, b| a.start_key.cmp(&b.start_key));
    // The list may omit regions that have migrated to another core.
    assert!(reported.iter().all(|region| regions.contains(*region)));
    assert!(current.len() == 3 || node.cluster.metric("basalt_shard_moves_in_total") > 0, "{current:?}");
    let error = raw_put(node, before.clone(), b"k", b"v".to_vec()).await.region_error.expect("an error");
    assert!(error.epoch_not_match.is_some_and(|error| !error.current_regions.is_empty()));
    // The epoch is current, but the key is outside the region.
    let first = context(&regions[0]);
    let expected = errorpb::KeyNotInRegion {
        key: bytes("z"),
        region_id: regions[0].id,
        start_key: Bytes::new(),
        end_key: bytes("m"),
    };
    let error = get_error(node, first.clone(), b"z").await;
    assert_eq!(error.key_not_in_region, Some(expected.clone()));
    let error = raw_put(node, first.clone(), b"z", b"v".to_vec()).await.region_error.expect("an error");
    assert_eq!(error.key_not_in_region, Some(expected));
    // The end key is exclusive.
    let error = raw_put(node, first.clone(), b"m", b"v".to_vec()).await.region_error.expect("an error");
    assert!(error.key_not_in_region.is_some());
    // No split key is inside the region: one is its start key, and the other is past its end.
    let response: kv::SplitRegionResponse = node.tikv.tikv("SplitRegion", &split_request(&first, &[b"", b"z"])).await;
    let error = response.region_error.expect("an error");
    assert_eq!(error, with_message(&error.message), "only a message");
    assert!(response.regions.is_empty());
}

async fn size_and_deadline_errors(node: &Node, first: Context) {
    let response = raw_put(node, first.clone(), b"a", vec![7; 2 << 20]).await;
    let error = response.region_error.expect("an error");
    let too_large = error.raft_entry_too_large.expect("RaftEntryTooLarge");
    assert_eq!(too_large.region_id, first.region_id);
    assert!((2 << 20..(2 << 20) + 200).contains(&too_large.entry_size), "{too_large:?}");
    // One oversized pair rejects the whole batch.
    let pairs = [vec![1; 10], vec![2; 2 << 20]];
    let pair = |(i, value): (usize, Vec<u8>)| kv::KvPair {
        key: bytes(format!("a{i}")),
        value: value.into(),
        ..Default::default()
    };
    let request = kv::RawBatchPutRequest {
        context: Some(first.clone()),
        pairs: pairs.into_iter().enumerate().map(pair).collect(),
        ..Default::default()
    };
    let response: kv::RawBatchPutResponse = node.tikv.tikv("RawBatchPut", &request).await;
    assert!(response.region_error.is_some_and(|error| error.raft_entry_too_large.is_some()));
    assert_eq!(node.get(b"a0").await, None);
    // CAS requests on one key wait for the first one's durable write, so some must miss a 1 ms deadline. Repeat in case
    // the client is slower than the disk.
    let mut late = 0;
    for round in 0..100 {
        late += late_swaps(node, &first, round).await;
        if late > 0 {
            return;
        }
    }
    panic!("no CAS missed its 1 ms deadline in 100 rounds of 400");
}

/// Sends many concurrent CAS requests for one key. Returns how many missed their deadline.
async fn late_swaps(node: &Node, first: &Context, round: u32) -> u32 {
    let mut swaps = Vec::new();
    for i in 0..400 {
        let request = kv::RawCasRequest {
            context: Some(Context { max_execution_duration_ms: 1, ..first.clone() }),
            key: bytes(format!("key-swapped-{round}")),
            value: bytes(format!("{i}")),
            previous_not_exist: true,
            ..Default::default()
        };
        let tikv = node.tikv.clone();
        swaps.push(tokio::spawn(async move { tikv.tikv::<kv::RawCasResponse>("RawCompareAndSwap", &request).await }));
    }
    let mut late = 0;
    for swap in swaps {
        if let Some(error) = swap.await.expect("no panic").region_error {
            let busy = errorpb::ServerIsBusy { reason: "deadline is exceeded".into(), ..Default::default() };
            let expected = errorpb::Error { server_is_busy: Some(busy), ..with_message("Deadline is exceeded") };
            assert_eq!(error, expected);
            late += 1;
        }
    }
    late
}

#[test]
fn api_v2_writes_get_server_is_busy_while_pd_is_paused() {
    with_node(1, "[storage]\napi-version = 2\n", async |node| {
        let mut context = node.context(b"r\0\0\0k").await;
        context.api_version = kv::ApiVersion::V2 as i32;
        node.cluster.signal("STOP", node.cluster.pd_pid);
        // The core first uses up its cached timestamps.
        let mut refused = None;
        for i in 0..600 {
            let response = raw_put(node, context.clone(), b"r\0\0\0k", format!("{i}").into_bytes()).await;
            refused = response.region_error;
            if refused.is_some() {
                break;
            }
        }
        node.cluster.signal("CONT", node.cluster.pd_pid);
        let busy = refused.expect("timestamps run out").server_is_busy.expect("ServerIsBusy");
        assert!(busy.reason.starts_with("timestamps: "), "{busy:?}");
        assert!(busy.backoff_ms > 0, "ServerIsBusy must suggest a backoff");
        loop {
            let response = raw_put(node, context.clone(), b"r\0\0\0k", b"back".to_vec()).await;
            match response.region_error {
                None => break,
                Some(error) => assert!(error.server_is_busy.is_some(), "{error:?}"),
            }
        }
    });
}

#[test]
fn grpc_status_codes() {
    with_node(2, "", async |node| {
        let context = node.context(b"k").await;
        let get = kv::RawGetRequest { context: Some(context.clone()), key: bytes("k"), ..Default::default() };
        for path in ["/tikvpb.Tikv/KvGC", "/tikvpb.Tikv/KvImport", "/tikvpb.Tikv/NoSuch", "/no.Such/Method", "/nothing"]
        {
            let failed = node.tikv.call::<kv::RawGetResponse>(path, &get).await.expect_err("unknown");
            assert_eq!(failed.code, code::UNIMPLEMENTED, "{path}: {failed:?}");
        }
        let malformed = node.tikv.bytes("/tikvpb.Tikv/RawGet", b"\xff\xff\xff\xff\xff\xff", &[]).await;
        assert_eq!(malformed.expect_err("a malformed message").code, code::INTERNAL);
        // The region id is readable, but the rest of the message is not.
        let mut half = prost::Message::encode_to_vec(&get);
        half.extend([0x12, 0x7f]);
        assert_eq!(
            node.tikv.bytes("/tikvpb.Tikv/RawGet", &half, &[]).await.expect_err("a truncated message").code,
            code::INTERNAL
        );
        let other = kv::RawGetRequest {
            context: Some(Context { cluster_id: node.cluster_id + 1, ..context.clone() }),
            ..get.clone()
        };
        let text = "the cluster id of the request does not match the TiKV cluster";
        let failed = node.tikv.call::<kv::RawGetResponse>("/tikvpb.Tikv/RawGet", &other).await;
        assert_eq!(failed, Err(status(code::INVALID_ARGUMENT, text)));
        let same =
            kv::RawGetRequest { context: Some(Context { cluster_id: node.cluster_id, ..context }), ..get.clone() };
        let response: kv::RawGetResponse = node.tikv.tikv("RawGet", &same).await;
        assert!(response.not_found);
        // Requests from other stores get the same check. Those without a cluster id, such as TiKV's, are accepted.
        let (ours, others) = (node.cluster_id.to_string(), (node.cluster_id + 1).to_string());
        let refused = status(code::INVALID_ARGUMENT, text);
        let accepted = status(0, "");
        let cases: [(&[(&str, &str)], &Status); 3] = [
            (&[("basalt-cluster-id", &others)], &refused),
            (&[("basalt-cluster-id", &ours)], &accepted),
            (&[], &accepted),
        ];
        for (headers, expected) in cases {
            let mut call = node.tikv.open("/tikvpb.Tikv/BatchRaft", headers).await;
            call.close();
            assert_eq!(call.finish().await, *expected, "{headers:?}");
        }
        assert_eq!(node.tikv.bytes("/tikvpb.Tikv/CheckLeader", &[], cases[0].0).await, Err(refused));
        // A deadline that expires before the request arrives.
        let body = prost::Message::encode_to_vec(&get);
        match node.tikv.bytes("/tikvpb.Tikv/RawGet", &body, &[("grpc-timeout", "1n")]).await {
            Err(late) => assert_eq!(late.code, code::DEADLINE_EXCEEDED),
            // The request reached the region before the gRPC timer fired, and the region reports the deadline.
            Ok(response) => {
                let response: kv::RawGetResponse = prost::Message::decode(response).expect("a response");
                assert_eq!(response.region_error.expect("an error").message, "Deadline is exceeded");
            }
        }
        health_checks(node).await;
        informational_calls(node).await;
    });
}

async fn health_checks(node: &Node) {
    use health::health_check_response::ServingStatus;
    let check = |service: &str| health::HealthCheckRequest { service: service.into() };
    for server in [&node.tikv, &node.pd] {
        let path = "/grpc.health.v1.Health/Check";
        let response: health::HealthCheckResponse = server.call(path, &check("")).await.expect("a response");
        assert_eq!(response.status(), ServingStatus::Serving);
        let failed = server.call::<health::HealthCheckResponse>(path, &check("no.Such")).await;
        assert_eq!(failed.expect_err("unknown").code, code::NOT_FOUND);
    }
}

async fn informational_calls(node: &Node) {
    let request = kv::GetHealthFeedbackRequest::default();
    let response: kv::GetHealthFeedbackResponse = node.tikv.tikv("GetHealthFeedback", &request).await;
    let feedback = response.health_feedback.expect("feedback");
    assert_eq!((feedback.store_id, feedback.slow_score), (node.cluster.store_id, 1));
    let response: kv::StoreSafeTsResponse = node.tikv.tikv("GetStoreSafeTS", &kv::StoreSafeTsRequest::default()).await;
    let now = std::time::UNIX_EPOCH.elapsed().expect("after 1970").as_millis() as u64;
    assert!(response.safe_ts >> 18 <= now, "the safe ts must not be in the future: {}", response.safe_ts);
    let context = Some(node.context(b"k").await);
    let request = kv::ReadIndexRequest { context: context.clone(), ..Default::default() };
    let response: kv::ReadIndexResponse = node.tikv.tikv("ReadIndex", &request).await;
    assert!(response.region_error.is_none() && response.read_index > 0);
    let request = kv::RawCoprocessorRequest { context, copr_name: "none".into(), ..Default::default() };
    let response: kv::RawCoprocessorResponse = node.tikv.tikv("RawCoprocessor", &request).await;
    assert!(response.error.contains("not found"), "{response:?}");
}

/// When a lock changes holder, the deadlock detector must point the lock's waiters at the new holder. It must report no
/// deadlock through the old holder, and must detect one through the new holder.
#[test]
fn deadlock_detection_follows_the_current_lock_holder() {
    const FIRST: u64 = 100;
    const SECOND: u64 = 200;
    const THIRD: u64 = 300;
    with_node(2, "", async |node| {
        let region = node.region(b"k").await;
        let lock = async |txn: u64, key: &'static str, wait_timeout: i64| -> Option<kv::KeyError> {
            let request = kv::PessimisticLockRequest {
                context: Some(context(&region)),
                mutations: vec![kv::Mutation {
                    op: kv::Op::PessimisticLock as i32,
                    key: key.into(),
                    ..Default::default()
                }],
                primary_lock: "k".into(),
                start_version: txn,
                for_update_ts: txn,
                lock_ttl: 20_000,
                wait_timeout,
                ..Default::default()
            };
            let response: kv::PessimisticLockResponse = node.tikv.tikv("KvPessimisticLock", &request).await;
            assert_eq!(response.region_error, None);
            response.errors.into_iter().next()
        };
        // Waits until the (waiter, holder) pairs are exactly `expected`.
        let waits = async |expected: &[(u64, u64)]| {
            loop {
                let request = kv::GetLockWaitInfoRequest::default();
                let response: kv::GetLockWaitInfoResponse = node.tikv.tikv("GetLockWaitInfo", &request).await;
                let mut found: Vec<_> = response.entries.iter().map(|entry| (entry.txn, entry.wait_for_txn)).collect();
                found.sort_unstable();
                if found == expected {
                    break;
                }
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        assert_eq!((lock(FIRST, "k", -1).await, lock(THIRD, "m", -1).await), (None, None));
        let second = async { while lock(SECOND, "k", 1000).await.is_some() {} };
        let done = std::cell::Cell::new(false);
        let third = async {
            while !done.get() {
                let error = lock(THIRD, "k", 1000).await.expect("the key is locked");
                assert_eq!(error.deadlock, None);
            }
        };
        let watch = async {
            waits(&[(SECOND, FIRST), (THIRD, FIRST)]).await;
            let rollback = kv::PessimisticRollbackRequest {
                context: Some(context(&region)),
                start_version: FIRST,
                for_update_ts: FIRST,
                keys: vec!["k".into()],
            };
            let response: kv::PessimisticRollbackResponse = node.tikv.tikv("KVPessimisticRollback", &rollback).await;
            assert!(response.errors.is_empty() && response.region_error.is_none(), "{response:?}");
            // THIRD waits for SECOND from here on, whether or not the detector knows that yet.
            let error = lock(FIRST, "m", 200).await.expect("THIRD holds the lock");
            assert!(error.deadlock.is_none() && error.locked.is_some(), "{error:?}");
            waits(&[(THIRD, SECOND)]).await;
            let deadlock = loop {
                let error = lock(SECOND, "m", 1000).await.expect("THIRD holds the lock");
                if let Some(deadlock) = error.deadlock {
                    break deadlock;
                }
            };
            let chain: Vec<_> = deadlock.wait_chain.iter().map(|wait| (wait.txn, wait.wait_for_txn)).collect();
            assert_eq!(chain, [(THIRD, SECOND), (SECOND, THIRD)]);
            done.set(true);
        };
        tokio::join!(second, third, watch);
    });
}

/// TiDB shows this list in `DATA_LOCK_WAITS`.
#[test]
fn lock_waiters_are_listed() {
    with_node(2, "", async |node| {
        let region = node.region(b"k").await;
        let lock = |start: u64, wait_timeout: i64| kv::PessimisticLockRequest {
            context: Some(Context { resource_group_tag: "tag".into(), ..context(&region) }),
            mutations: vec![kv::Mutation { op: kv::Op::PessimisticLock as i32, key: "k".into(), ..Default::default() }],
            primary_lock: "k".into(),
            start_version: start,
            for_update_ts: start,
            lock_ttl: 20_000,
            wait_timeout,
            ..Default::default()
        };
        let list = async || -> kv::GetLockWaitInfoResponse {
            node.tikv.tikv("GetLockWaitInfo", &kv::GetLockWaitInfoRequest::default()).await
        };
        let first: kv::PessimisticLockResponse = node.tikv.tikv("KvPessimisticLock", &lock(100, -1)).await;
        assert!(first.errors.is_empty() && first.region_error.is_none(), "{first:?}");
        assert_eq!(list().await, kv::GetLockWaitInfoResponse::default(), "there must be no waiters");
        let watch = async {
            let entry = loop {
                if let Some(entry) = list().await.entries.pop() {
                    break entry;
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
            };
            assert_eq!((entry.txn, entry.wait_for_txn), (200, 100));
            assert_eq!((&entry.key[..], &entry.resource_group_tag[..]), (&b"k"[..], &b"tag"[..]));
            assert!(entry.wait_time < 10_000, "{entry:?}");
            let rollback = kv::PessimisticRollbackRequest {
                context: Some(context(&region)),
                start_version: 100,
                for_update_ts: 100,
                keys: vec!["k".into()],
            };
            let response: kv::PessimisticRollbackResponse = node.tikv.tikv("KVPessimisticRollback", &rollback).await;
            assert!(response.errors.is_empty() && response.region_error.is_none(), "{response:?}");
        };
        let waiter = async {
            let response: kv::PessimisticLockResponse = node.tikv.tikv("KvPessimisticLock", &lock(200, 10_000)).await;
            response
        };
        let (second, ()) = tokio::join!(waiter, watch);
        // The woken waiter gets a write conflict, which makes it retry with a later timestamp.
        let conflict = second.errors.first().and_then(|error| error.conflict.clone()).expect("a conflict");
        assert_eq!((conflict.start_ts, conflict.conflict_ts), (200, 100), "{second:?}");
        assert_eq!(list().await.entries, []);
    });
}

/// A bitwise reference implementation of CRC-64/XZ.
fn crc64(bytes: &[u8]) -> u64 {
    let mut sum = u64::MAX;
    for byte in bytes {
        sum ^= u64::from(*byte);
        for _ in 0..8 {
            sum = if sum & 1 == 1 { (sum >> 1) ^ 0xc96c_5795_d787_0f42 } else { sum >> 1 };
        }
    }
    !sum
}

#[test]
fn checksums_ttls_scans_and_swaps_of_api_v1() {
    assert_eq!(crc64(b"123456789"), 0x995d_c9bb_df19_39fa, "the check value of CRC-64/XZ");
    with_node(2, "", async |node| {
        for (key, value) in [("a", "1"), ("b", "22"), ("c", ""), ("d", "4444")] {
            node.put(key.as_bytes(), value.as_bytes()).await;
        }
        checksums(node, &[("a", "1"), ("b", "22"), ("c", ""), ("d", "4444")], Context::default(), "").await;
        let context = node.context(b"a").await;
        let request = kv::RawGetKeyTtlRequest { context: Some(context.clone()), key: bytes("a"), ..Default::default() };
        let response: kv::RawGetKeyTtlResponse = node.tikv.tikv("RawGetKeyTTL", &request).await;
        assert!(response.error.starts_with("ttl is not enabled"), "{response:?}");
        let request =
            kv::RawPutRequest { context: Some(context.clone()), key: bytes("t"), ttl: 5, ..Default::default() };
        let response: kv::RawPutResponse = node.tikv.tikv("RawPut", &request).await;
        assert_eq!(response.error, "ttl is not enabled, but get put request with ttl");
        assert_eq!(node.get(b"c").await, Some(Bytes::new()), "an empty value is a value");
        column_families(node, &context).await;
        batch_scans(node, &context).await;
        scans(node, &context).await;
        swaps(node, &context, "swap", 0).await;
    });
}

/// Checks RawChecksum. `pairs` must be all the data from "a" to "z" under `prefix`.
async fn checksums(node: &Node, pairs: &[(&str, &str)], template: Context, prefix: &str) {
    let key = |key: &str| format!("{prefix}{key}").into_bytes();
    let mut context = node.context(&pd_key(&template, &key("a"))).await;
    context.api_version = template.api_version;
    let range = |start: &str, end: &str| kv::KeyRange { start_key: key(start).into(), end_key: key(end).into() };
    type Case<'a> = (Vec<kv::KeyRange>, &'a [(&'a str, &'a str)]);
    let cases: [Case<'_>; 4] = [
        (vec![range("a", "z")], pairs),
        (vec![range("a", "b"), range("b", "z")], pairs),
        (vec![range("b", "c")], &pairs[1..2]),
        (vec![range("x", "y")], &[]),
    ];
    for (ranges, expected) in cases {
        let request = kv::RawChecksumRequest { context: Some(context.clone()), ranges, ..Default::default() };
        let response: kv::RawChecksumResponse = node.tikv.tikv("RawChecksum", &request).await;
        let one = |(name, value): &(&str, &str)| [key(name), value.as_bytes().to_vec()].concat();
        let expected = kv::RawChecksumResponse {
            checksum: expected.iter().fold(0, |sum, pair| sum ^ crc64(&one(pair))),
            total_kvs: expected.len() as u64,
            total_bytes: expected.iter().map(|pair| one(pair).len() as u64).sum(),
            ..Default::default()
        };
        assert_eq!(response, expected);
    }
    let request = kv::RawChecksumRequest { context: Some(context), algorithm: 9, ..Default::default() };
    let response: kv::RawChecksumResponse = node.tikv.tikv("RawChecksum", &request).await;
    assert!(response.error.contains("algorithm 9"), "{response:?}");
}

/// Encodes a raw key as PD stores it under the API version of `template`.
fn pd_key(template: &Context, key: &[u8]) -> Vec<u8> {
    if template.api_version == kv::ApiVersion::V2 as i32 { base::codec::memcomparable(key) } else { key.to_vec() }
}

async fn column_families(node: &Node, context: &Context) {
    let put = |cf: &str| kv::RawPutRequest {
        context: Some(context.clone()),
        key: bytes("family"),
        value: bytes(cf),
        cf: cf.into(),
        ..Default::default()
    };
    for cf in ["", "lock", "write"] {
        let response: kv::RawPutResponse = node.tikv.tikv("RawPut", &put(cf)).await;
        assert_eq!(response, kv::RawPutResponse::default());
    }
    for (cf, value) in [("default", ""), ("lock", "lock"), ("write", "write")] {
        let request = kv::RawGetRequest { key: bytes("family"), cf: cf.into(), context: Some(context.clone()) };
        let response: kv::RawGetResponse = node.tikv.tikv("RawGet", &request).await;
        assert_eq!(response.value, value, "{cf}");
    }
    for cf in ["raft", "DEFAULT", "nonsense"] {
        let response: kv::RawPutResponse = node.tikv.tikv("RawPut", &put(cf)).await;
        assert_eq!(response.error, format!("invalid cf name: {cf}"));
    }
}

fn names(pairs: &[kv::KvPair]) -> Vec<String> {
    assert!(pairs.iter().all(|pair| pair.error.is_none()), "{pairs:?}");
    pairs.iter().map(|pair| String::from_utf8_lossy(&pair.key).into_owned()).collect()
}

async fn batch_scans(node: &Node, context: &Context) {
    let request = |ranges: &[(&str, &str)], reverse: bool, each_limit: u32| kv::RawBatchScanRequest {
        context: Some(context.clone()),
        ranges: ranges
            .iter()
            .map(|(start, end)| kv::KeyRange { start_key: bytes(start), end_key: bytes(end) })
            .collect(),
        each_limit,
        reverse,
        ..Default::default()
    };
    type Case = (&'static [(&'static str, &'static str)], bool, u32, &'static [&'static str]);
    let cases: [Case; 6] = [
        (&[("a", "c"), ("c", "e")], false, 9, &["a", "b", "c", "d"]),
        (&[("a", "c"), ("c", "e")], false, 1, &["a", "c"]),
        // An empty end key stands for the start of the next range.
        (&[("a", ""), ("c", "d")], false, 9, &["a", "b", "c"]),
        (&[("d", "b"), ("b", "a")], true, 9, &["c", "b", "a"]),
        (&[("a", "c")], false, 0, &[]),
        (&[], false, 9, &[]),
    ];
    for (ranges, reverse, limit, expected) in cases {
        let response: kv::RawBatchScanResponse = node.tikv.tikv("RawBatchScan", &request(ranges, reverse, limit)).await;
        assert_eq!(names(&response.kvs), expected, "{ranges:?} {reverse} {limit}");
    }
    let wrong: [(&[(&str, &str)], bool); 4] =
        [(&[("c", "a")], false), (&[("a", "a")], false), (&[("a", "c")], true), (&[("c", ""), ("a", "b")], false)];
    for (ranges, reverse) in wrong {
        let response: kv::RawBatchScanResponse = node.tikv.tikv("RawBatchScan", &request(ranges, reverse, 9)).await;
        let error = kv::KeyError { abort: "Invalid KeyRanges".into(), ..Default::default() };
        let expected = vec![kv::KvPair { error: Some(Box::new(error)), ..Default::default() }];
        assert_eq!(response, kv::RawBatchScanResponse { kvs: expected, ..Default::default() }, "{ranges:?} {reverse}");
    }
    let keys_only = kv::RawBatchScanRequest { key_only: true, ..request(&[("a", "z")], false, 2) };
    let response: kv::RawBatchScanResponse = node.tikv.tikv("RawBatchScan", &keys_only).await;
    assert!(response.kvs.len() == 2 && response.kvs.iter().all(|pair| pair.value.is_empty()));
}

async fn scans(node: &Node, context: &Context) {
    let request = |start: &str, end: &str, limit: u32, reverse: bool| kv::RawScanRequest {
        context: Some(context.clone()),
        start_key: bytes(start),
        end_key: bytes(end),
        limit,
        reverse,
        ..Default::default()
    };
    let cases = [
        (request("b", "d", 9, false), vec!["b", "c"]),
        (request("", "d", 2, false), vec!["a", "b"]),
        (request("b", "b", 9, false), vec![]),
        (request("d", "b", 9, false), vec![]),
        (request("", "", 0, false), vec![]),
        // In reverse, the start is exclusive and the end inclusive.
        (request("d", "b", 9, true), vec!["c", "b"]),
        (request("d", "", 2, true), vec!["c", "b"]),
        (request("b", "d", 9, true), vec![]),
    ];
    for (request, expected) in cases {
        let response: kv::RawScanResponse = node.tikv.tikv("RawScan", &request).await;
        assert_eq!(names(&response.kvs), expected, "{request:?}");
    }
    // An unbounded reverse scan starts at the last key.
    let response: kv::RawScanResponse = node.tikv.tikv("RawScan", &request("", "", 1, true)).await;
    assert_eq!(names(&response.kvs), ["family"]);
}

/// Checks compare-and-swap on `key`, which must not exist yet.
async fn swaps(node: &Node, context: &Context, key: &str, ttl: u64) {
    let swap = async |expected: Option<&str>, value: &str| {
        let request = kv::RawCasRequest {
            context: Some(context.clone()),
            key: bytes(key),
            value: bytes(value),
            previous_not_exist: expected.is_none(),
            previous_value: bytes(expected.unwrap_or_default()),
            ttl,
            ..Default::default()
        };
        let response: kv::RawCasResponse = node.tikv.tikv("RawCompareAndSwap", &request).await;
        assert_eq!((response.region_error, response.error), (None, String::new()));
        assert!(!response.previous_not_exist || response.previous_value.is_empty());
        let found =
            (!response.previous_not_exist).then(|| String::from_utf8_lossy(&response.previous_value).into_owned());
        (response.succeed, found)
    };
    assert_eq!(swap(Some(""), "x").await, (false, None), "absent is not empty");
    assert_eq!(swap(Some("x"), "x").await, (false, None));
    assert_eq!(swap(None, "").await, (true, None));
    assert_eq!(swap(None, "x").await, (false, Some(String::new())), "empty is not absent");
    assert_eq!(swap(Some(""), "one").await, (true, Some(String::new())));
    assert_eq!(swap(Some("on"), "two").await, (false, Some("one".into())));
    assert_eq!(swap(Some("one"), "one").await, (true, Some("one".into())), "a swap for the same value");
    // Concurrent increments: the final value must equal the number of successes.
    let counter = format!("{key}-counter");
    let mut tasks = Vec::new();
    for _ in 0..8 {
        let (tikv, context, counter) = (node.tikv.clone(), context.clone(), counter.clone());
        tasks.push(tokio::spawn(async move {
            let (mut seen, mut done): (Option<u64>, _) = (None, 0);
            while done < 20 {
                let request = kv::RawCasRequest {
                    context: Some(context.clone()),
                    key: bytes(&counter),
                    value: bytes((seen.unwrap_or(0) + 1).to_string()),
                    previous_not_exist: seen.is_none(),
                    previous_value: bytes(seen.map(|seen| seen.to_string()).unwrap_or_default()),
                    ..Default::default()
                };
                let response: kv::RawCasResponse = tikv.tikv("RawCompareAndSwap", &request).await;
                assert_eq!((&response.region_error, response.error.as_str()), (&None, ""));
                if response.succeed {
                    done += 1;
                    seen = Some(seen.unwrap_or(0) + 1);
                } else {
                    let text = std::str::from_utf8(&response.previous_value).expect("a number");
                    seen = (!response.previous_not_exist).then(|| text.parse().expect("a number"));
                }
            }
        }));
    }
    for task in tasks {
        task.await.expect("no panic");
    }
    let request = kv::RawGetRequest { context: Some(context.clone()), key: bytes(&counter), ..Default::default() };
    let response: kv::RawGetResponse = node.tikv.tikv("RawGet", &request).await;
    assert_eq!(response.value, "160");
}

#[test]
fn values_of_api_v1ttl_expire_in_every_read() {
    with_node(2, "[storage]\nenable-ttl = true\n", async |node| {
        let context = node.context(b"a").await;
        let pairs = ["a", "b", "c"].map(|key| kv::KvPair { key: bytes(key), value: bytes("v"), ..Default::default() });
        let batch = |ttls: &[u64]| kv::RawBatchPutRequest {
            context: Some(context.clone()),
            pairs: pairs.to_vec(),
            ttls: ttls.to_vec(),
            ..Default::default()
        };
        let response: kv::RawBatchPutResponse = node.tikv.tikv("RawBatchPut", &batch(&[1, 2])).await;
        assert_eq!(response.error, "The length of ttls does not equal to the length of pairs");
        for ttls in [&[][..], &[500], &[0, 1000, 1]] {
            let response: kv::RawBatchPutResponse = node.tikv.tikv("RawBatchPut", &batch(ttls)).await;
            assert_eq!(response, kv::RawBatchPutResponse::default());
        }
        let ttl = async |key: &str| {
            let request =
                kv::RawGetKeyTtlRequest { context: Some(context.clone()), key: bytes(key), ..Default::default() };
            let response: kv::RawGetKeyTtlResponse = node.tikv.tikv("RawGetKeyTTL", &request).await;
            assert_eq!((response.region_error, response.error), (None, String::new()));
            (!response.not_found).then_some(response.ttl)
        };
        assert_eq!(ttl("a").await, Some(0), "no TTL");
        assert!(ttl("b").await.is_some_and(|left| (900..=1000).contains(&left)));
        assert_eq!(ttl("absent").await, None);
        while node.get(b"c").await.is_some() {
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        }
        assert_eq!(ttl("c").await, None);
        let scan = kv::RawScanRequest { context: Some(context.clone()), limit: 9, ..Default::default() };
        let response: kv::RawScanResponse = node.tikv.tikv("RawScan", &scan).await;
        assert_eq!(names(&response.kvs), ["a", "b"]);
        let request = kv::RawBatchGetRequest {
            context: Some(context.clone()),
            keys: ["a", "b", "c"].iter().map(bytes).collect(),
            ..Default::default()
        };
        let response: kv::RawBatchGetResponse = node.tikv.tikv("RawBatchGet", &request).await;
        assert_eq!(names(&response.pairs), ["a", "b"]);
        checksums(node, &[("a", "v"), ("b", "v")], Context::default(), "").await;
        // CAS treats an expired value as absent.
        swaps(node, &context, "c", 1000).await;
        assert!(ttl("c").await.is_some_and(|left| (900..=1000).contains(&left)));
    });
}

#[test]
fn api_versions_do_not_mix() {
    let refused = |storage: &str, requested: &str| {
        format!(
            "api version does not match, command: raw, storage_api_version: {storage}, req_api_version: {requested}"
        )
    };
    for (config, storage) in
        [("", "V1"), ("[storage]\nenable-ttl = true\n", "V1ttl"), ("[storage]\napi-version = 2\n", "V2")]
    {
        with_node(1, config, async |node| {
            let good = if storage == "V2" { kv::ApiVersion::V2 } else { kv::ApiVersion::V1 };
            let context = Context { api_version: good as i32, ..node.context(b"r\0\0\x07").await };
            let put = |version: i32, key: &str| kv::RawPutRequest {
                context: Some(Context { api_version: version, ..context.clone() }),
                key: bytes(key),
                value: bytes("v"),
                ..Default::default()
            };
            let put_error = async |request: kv::RawPutRequest| {
                let response: kv::RawPutResponse = node.tikv.tikv("RawPut", &request).await;
                assert_eq!(response.region_error, None);
                response.error
            };
            for (version, name) in [(0, "V1"), (1, "V1TTL"), (2, "V2"), (3, "unknown")] {
                let error = put_error(put(version, "r\0\0\x01k")).await;
                let expected = if version == good as i32 { String::new() } else { refused(storage, name) };
                assert_eq!(error, expected, "{storage} {version}");
            }
            if storage == "V2" {
                api_v2_checks(node, context.clone(), &put_error).await;
            } else {
                assert_eq!(put_error(put(0, "any key")).await, "");
            }
            let response: kv::RawScanResponse =
                node.tikv.tikv("RawScan", &kv::RawScanRequest { limit: 1, ..Default::default() }).await;
            assert!(response.region_error.is_some() || response.kvs[0].error.is_some());
        });
    }
}

async fn api_v2_checks(node: &Node, context: Context, put_error: &impl AsyncFn(kv::RawPutRequest) -> String) {
    let put = |key: &str, cf: &str| kv::RawPutRequest {
        context: Some(context.clone()),
        key: bytes(key),
        value: bytes("1"),
        cf: cf.into(),
        ..Default::default()
    };
    assert_eq!(
        put_error(put("x\0\0\0k", "")).await,
        "invalid key mode, command: raw, storage_api_version: V2, key: 780000006B"
    );
    assert_eq!(put_error(put("r\0\0\0k", "default")).await, "cf is deprecated in API V2, cf name: default");
    for (name, value) in [("a", "1"), ("b", "22"), ("c", ""), ("d", "4444")] {
        let request = kv::RawPutRequest { value: bytes(value), ..put(&format!("r\0\0\x07{name}"), "") };
        assert_eq!(put_error(request).await, "");
    }
    checksums(node, &[("a", "1"), ("b", "22"), ("c", ""), ("d", "4444")], context.clone(), "r\0\0\x07").await;
    let scan = |start: &str, end: &str| kv::RawScanRequest {
        context: Some(context.clone()),
        start_key: bytes(start),
        end_key: bytes(end),
        limit: 9,
        ..Default::default()
    };
    for (start, end) in [("", ""), ("r", ""), ("", "s"), ("r\0\0\0", "x"), ("x", "y")] {
        let response: kv::RawScanResponse = node.tikv.tikv("RawScan", &scan(start, end)).await;
        let error = response.kvs[0].error.clone().expect("an error");
        assert!(error.abort.starts_with("invalid key range mode, command: raw, storage_api_version: V2"), "{error:?}");
    }
    let response: kv::RawScanResponse = node.tikv.tikv("RawScan", &scan("r\0\0\x07", "s")).await;
    assert_eq!(names(&response.kvs), ["r\0\0\x07a", "r\0\0\x07b", "r\0\0\x07c", "r\0\0\x07d"]);
    swaps(node, &context, "r\0\0\x07swap", 0).await;
    // Split keys are encoded, and both halves serve reads.
    let response: kv::SplitRegionResponse =
        node.tikv.tikv("SplitRegion", &split_request(&context, &[b"r\0\0\x07b"])).await;
    assert_eq!(response.region_error, None);
    assert_eq!(response.regions[1].start_key, base::codec::memcomparable(b"r\0\0\x07b"));
    for (region, key, value) in [(0, "a", "1"), (1, "b", "22"), (1, "d", "4444")] {
        let own = Context { api_version: context.api_version, ..common::context(&response.regions[region]) };
        let request =
            kv::RawGetRequest { context: Some(own), key: bytes(format!("r\0\0\x07{key}")), ..Default::default() };
        let response: kv::RawGetResponse = node.tikv.tikv("RawGet", &request).await;
        assert_eq!(response.value, value, "{key}: {response:?}");
    }
}

#[test]
fn pd_rejects_invalid_requests() {
    with_node(1, "", async |node| {
        let foreign = Some(pdpb::RequestHeader { cluster_id: node.cluster_id + 1, ..Default::default() });
        let request = pdpb::GetRegionRequest { header: foreign, ..Default::default() };
        let failed = node.pd.call::<pdpb::GetRegionResponse>("/pdpb.PD/GetRegion", &request).await;
        let (ours, theirs) = (node.cluster_id, node.cluster_id + 1);
        let text = format!("mismatch cluster id, need {ours} but got {theirs}");
        assert_eq!(failed, Err(status(code::FAILED_PRECONDITION, &text)));
        let request = pdpb::GetStoreRequest { header: node.header(), store_id: 424_242 };
        let response: pdpb::GetStoreResponse = node.pd.pd("GetStore", &request).await;
        let error = response.header.and_then(|header| header.error).expect("an error");
        assert!(error.message.contains("invalid store ID 424242, not found"), "{error:?}");
        let unknown = node.pd.call::<pdpb::GetStoreResponse>("/pdpb.PD/NoSuch", &request).await;
        assert_eq!(unknown.expect_err("unknown").code, code::UNIMPLEMENTED);
        // TSO rejects a count of zero and a wrong cluster id.
        for (header, count, expected) in [(node.header(), 0, 2), (foreign, 1, code::FAILED_PRECONDITION)] {
            let mut stream = node.pd.open("/pdpb.PD/Tso", &[]).await;
            let request = pdpb::TsoRequest { header, count, ..Default::default() };
            stream.send(&prost::Message::encode_to_vec(&request), false);
            assert_eq!(stream.finish().await.code, expected);
        }
    });
}

#[test]
fn flush_size_grows_with_the_data() {
    with_node(1, "[basalt]\nflush-min-size = \"1MiB\"\n", async |node| {
        // Random values do not compress, so the SSTs are as large as the data.
        let mut noise = (0u64..).map(|number| std::hash::BuildHasher::hash_one(&std::hash::RandomState::new(), number));
        for number in 0..1024u32 {
            let value: Vec<u8> = noise.by_ref().take(8 << 10).flat_map(u64::to_le_bytes).collect();
            node.put(&number.to_be_bytes(), &value).await;
            assert!(number != 64 || node.cluster.metric("basalt_shard_flushes_total") > 0, "no flush after 4 MiB");
        }
        // A shard flushes when its memtables reach `flush-min-size` and a quarter of its SST size. For 64 MiB, that
        // makes four flushes of 1 MiB, then 13 that each grow the SSTs by a quarter. A slow disk causes fewer.
        let flushes = node.cluster.metric("basalt_shard_flushes_total");
        assert!(flushes <= 20, "{flushes}");
    });
}

#[test]
fn transactional_writes_are_not_flushed_early() {
    with_node(1, "[basalt]\nflush-min-size = \"1MiB\"\n", async |node| {
        let (region, before) = (node.region(b"k").await, node.cluster.metric("basalt_shard_flushes_total"));
        for txn in 1..=32 {
            let put = |number| kv::Mutation {
                key: format!("k{txn}-{number}").into(),
                value: vec![7; 200].into(),
                ..Default::default()
            };
            let request = kv::PrewriteRequest {
                context: Some(context(&region)),
                mutations: (0..512).map(put).collect(),
                primary_lock: put(0).key,
                start_version: txn,
                lock_ttl: 20_000,
                ..Default::default()
            };
            let response: kv::PrewriteResponse = node.tikv.tikv("KvPrewrite", &request).await;
            assert_eq!((response.region_error, response.errors), (None, Vec::new()));
        }
        assert!(node.cluster.metric("basalt_shard_memtable_bytes") > 3 << 20);
        assert_eq!(node.cluster.metric("basalt_shard_flushes_total"), before);
    });
}
