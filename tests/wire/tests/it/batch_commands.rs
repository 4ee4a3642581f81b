//! `BatchCommands` through a plain HTTP/2 client: every request id gets exactly one response, and responses are
//! batched.

use std::assert_matches;
use std::collections::BTreeMap;

use crate::common::clients::Clients;
use crate::common::rpc::{Call, code};
use crate::common::{Node, block_on, bytes, context, with_node};
use basalt_wire::cluster::Cluster;
use prost::Message as _;
use proto::kvrpcpb::{self as kv, Context};
use proto::tikvpb::batch_commands_request::{Request, request::Cmd};
use proto::tikvpb::batch_commands_response::{Response, response::Cmd as ResponseCmd};
use proto::tikvpb::{BatchCommandsEmptyRequest, BatchCommandsRequest, BatchCommandsResponse};

const PATH: &str = "/tikvpb.Tikv/BatchCommands";

fn message(commands: Vec<(u64, Option<Cmd>)>) -> Vec<u8> {
    let (request_ids, requests) = commands.into_iter().map(|(id, cmd)| (id, Request { cmd })).unzip();
    BatchCommandsRequest { requests, request_ids }.encode_to_vec()
}

/// Receives `count` responses and checks for duplicates. Returns them by id, and the number of messages.
async fn receive(call: &mut Call, count: usize) -> (BTreeMap<u64, Response>, usize) {
    let (mut found, mut messages) = (BTreeMap::new(), 0);
    while found.len() < count {
        let Some(message) = call.next().await else {
            panic!("the stream ended after {} of {count} responses: {:?}", found.len(), call.finish().await);
        };
        let message = BatchCommandsResponse::decode(message).expect("a batch");
        assert_eq!(message.responses.len(), message.request_ids.len());
        assert!((1..=128).contains(&message.responses.len()), "{} responses", message.responses.len());
        messages += 1;
        for (id, response) in message.request_ids.into_iter().zip(message.responses) {
            assert!(found.insert(id, response).is_none(), "duplicate response for {id}");
        }
    }
    assert_eq!(found.len(), count, "too many responses");
    (found, messages)
}

/// Closes the stream and expects status OK with no further response.
async fn close_cleanly(mut call: Call) {
    call.close();
    assert_eq!(call.next().await, None, "unexpected response");
    assert_eq!(call.finish().await.code, 0);
}

fn put(context: &Context, key: &str, value: &str) -> Option<Cmd> {
    let (key, value) = (bytes(key), bytes(value));
    Some(Cmd::RawPut(kv::RawPutRequest { context: Some(context.clone()), key, value, ..Default::default() }))
}

fn get(context: &Context, key: &str) -> Option<Cmd> {
    let key = bytes(key);
    Some(Cmd::RawGet(kv::RawGetRequest { context: Some(context.clone()), key, ..Default::default() }))
}

/// Splits at `keys` and returns the contexts of the resulting regions, in order.
async fn split(node: &Node, keys: &[&str]) -> Vec<Context> {
    let keys: Vec<&[u8]> = keys.iter().map(|key| key.as_bytes()).collect();
    let regions = node.split(&node.context(keys[0]).await, &keys).await;
    regions.iter().map(context).collect()
}

#[test]
fn each_command_gets_a_response_of_its_type() {
    with_node(4, "", async |node| {
        let parts = split(node, &["g", "p"]).await;
        let pair = |key: &str, value: &str| kv::KvPair { key: bytes(key), value: bytes(value), ..Default::default() };
        let mut call = node.tikv.open(PATH, &[]).await;
        let at = |part: usize| Some(parts[part].clone());
        let pairs = vec![pair("h1", "1"), pair("h2", "2"), pair("h3", "3")];
        let batch_put = kv::RawBatchPutRequest { context: at(1), pairs: pairs.clone(), ..Default::default() };
        call.send(&message(vec![(1, put(&parts[0], "a", "1")), (2, Some(Cmd::RawBatchPut(batch_put)))]), false);
        let (found, _) = receive(&mut call, 2).await;
        assert_eq!(found[&1].cmd, Some(ResponseCmd::RawPut(kv::RawPutResponse::default())));
        assert_eq!(found[&2].cmd, Some(ResponseCmd::RawBatchPut(kv::RawBatchPutResponse::default())));

        let keys: Vec<_> = ["h1", "h3", "h9"].iter().map(bytes).collect();
        let range = kv::KeyRange { start_key: bytes("h1"), end_key: bytes("h3") };
        let scan = kv::RawScanRequest { context: at(1), start_key: bytes("h"), limit: 2, ..Default::default() };
        let batch_scan =
            kv::RawBatchScanRequest { context: at(1), ranges: vec![range], each_limit: 9, ..Default::default() };
        let coprocessor = kv::RawCoprocessorRequest { context: at(1), ..Default::default() };
        let empty = |delay_time| Some(Cmd::Empty(BatchCommandsEmptyRequest { test_id: 77, delay_time }));
        let commands = vec![
            (u64::MAX, get(&parts[0], "a")),
            (0, get(&parts[0], "absent")),
            (4, Some(Cmd::RawBatchGet(kv::RawBatchGetRequest { context: at(1), keys, ..Default::default() }))),
            (5, Some(Cmd::RawScan(scan))),
            (6, Some(Cmd::RawBatchScan(batch_scan))),
            (7, empty(0)),
            (8, empty(50)),
            (9, Some(Cmd::RawCoprocessor(coprocessor))),
            // An unsupported command and an unknown one.
            (10, Some(Cmd::Gc(kv::GcRequest::default()))),
            (11, None),
            // A region error does not affect the other commands.
            (12, get(&Context { region_id: 999, ..parts[0].clone() }, "a")),
        ];
        call.send(&message(commands), false);
        let (found, _) = receive(&mut call, 11).await;
        let value = kv::RawGetResponse { value: bytes("1"), ..Default::default() };
        assert_eq!(found[&u64::MAX].cmd, Some(ResponseCmd::RawGet(value)));
        assert_eq!(
            found[&0].cmd,
            Some(ResponseCmd::RawGet(kv::RawGetResponse { not_found: true, ..Default::default() }))
        );
        let some = |picked: &[usize]| picked.iter().map(|i| pairs[*i].clone()).collect::<Vec<_>>();
        let expected = kv::RawBatchGetResponse { pairs: some(&[0, 2]), ..Default::default() };
        assert_eq!(found[&4].cmd, Some(ResponseCmd::RawBatchGet(expected)));
        assert_eq!(
            found[&5].cmd,
            Some(ResponseCmd::RawScan(kv::RawScanResponse { kvs: some(&[0, 1]), ..Default::default() }))
        );
        let expected = kv::RawBatchScanResponse { kvs: some(&[0, 1]), ..Default::default() };
        assert_eq!(found[&6].cmd, Some(ResponseCmd::RawBatchScan(expected)));
        for id in [7, 8] {
            let Some(ResponseCmd::Empty(empty)) = &found[&id].cmd else { panic!("{:?}", found[&id]) };
            assert_eq!(empty.test_id, 77);
        }
        let Some(ResponseCmd::RawCoprocessor(refused)) = &found[&9].cmd else { panic!("{:?}", found[&9]) };
        assert!(refused.error.contains("not found"));
        assert_eq!((&found[&10].cmd, &found[&11].cmd), (&None, &None));
        let Some(ResponseCmd::RawGet(refused)) = &found[&12].cmd else { panic!("{:?}", found[&12]) };
        let error = refused.region_error.clone().and_then(|error| error.region_not_found).expect("RegionNotFound");
        assert_eq!(error.region_id, 999);

        let delete = kv::RawDeleteRequest { context: at(0), key: bytes("a"), ..Default::default() };
        let batch_delete = kv::RawBatchDeleteRequest { context: at(1), keys: vec![bytes("h1")], ..Default::default() };
        let (start_key, end_key) = (bytes("h3"), bytes("h4"));
        let delete_range = kv::RawDeleteRangeRequest { context: at(1), start_key, end_key, ..Default::default() };
        let commands = vec![
            (1, Some(Cmd::RawDelete(delete))),
            (2, Some(Cmd::RawBatchDelete(batch_delete))),
            (3, Some(Cmd::RawDeleteRange(delete_range))),
        ];
        call.send(&message(commands), false);
        let (found, _) = receive(&mut call, 3).await;
        assert_eq!(found[&1].cmd, Some(ResponseCmd::RawDelete(kv::RawDeleteResponse::default())));
        assert_eq!(found[&2].cmd, Some(ResponseCmd::RawBatchDelete(kv::RawBatchDeleteResponse::default())));
        assert_eq!(found[&3].cmd, Some(ResponseCmd::RawDeleteRange(kv::RawDeleteRangeResponse::default())));
        let keys = [("a", false), ("h1", false), ("h2", true), ("h3", false)];
        for (key, exists) in keys {
            assert_eq!(node.get(key.as_bytes()).await.is_some(), exists, "{key}");
        }
        close_cleanly(call).await;
    });
}

fn key_of(number: u64) -> String {
    format!("key-{}", number % 10_000 * 7 % 10_000)
}

/// Returns true for NotLeader or ServerIsBusy. Any other response must be correct.
fn needs_retry(key: &str, response: &Response, is_put: bool) -> bool {
    let (error, is_correct) = match &response.cmd {
        Some(ResponseCmd::RawPut(response)) if is_put => {
            (&response.region_error, *response == kv::RawPutResponse::default())
        }
        Some(ResponseCmd::RawGet(response)) if !is_put => {
            (&response.region_error, response.value == format!("value of {key}"))
        }
        other => panic!("{key}: {other:?}"),
    };
    let is_retryable = error.as_ref().is_some_and(|error| error.not_leader.is_some() || error.server_is_busy.is_some());
    assert!(is_retryable || is_correct, "{key}: {response:?}");
    is_retryable
}

#[test]
fn many_commands_get_one_response_each_in_batches() {
    const MESSAGES: u64 = 100;
    const COMMANDS: u64 = 128;
    with_node(4, "", async |node| {
        let parts = split(node, &["key-2", "key-4", "key-6", "key-8"]).await;
        let part = |key: &str| &parts[usize::from(key.as_bytes()[4] - b'0') / 2];
        let mut call = node.tikv.open(PATH, &[]).await;
        for (base, is_put) in [(0, true), (1 << 40, false)] {
            let mut numbers: Vec<u64> = (0..MESSAGES * COMMANDS).collect();
            for pass in 0..60 {
                for numbers in numbers.chunks(COMMANDS as usize) {
                    let command = |number: &u64| {
                        let key = key_of(*number);
                        let cmd = match is_put {
                            true => put(part(&key), &key, &format!("value of {key}")),
                            false => get(part(&key), &key),
                        };
                        (base + number, cmd)
                    };
                    call.send(&message(numbers.iter().map(command).collect()), false);
                }
                let (found, messages) = receive(&mut call, numbers.len()).await;
                assert!(numbers.iter().all(|number| found.contains_key(&(base + number))));
                assert!(
                    pass > 0 || messages * 4 <= numbers.len(),
                    "{} responses in {messages} messages",
                    numbers.len()
                );
                // A migration that takes over a second causes region errors, so retry those commands.
                numbers.retain(|number| needs_retry(&key_of(*number), &found[&(base + number)], is_put));
                if numbers.is_empty() {
                    break;
                }
            }
            assert!(numbers.is_empty(), "{} commands are still rejected", numbers.len());
        }
        close_cleanly(call).await;
    });
}

#[test]
fn batched_gets_match_unary_gets() {
    let v2 = "[storage]\napi-version = 2\nenable-ttl = true\n";
    for (config, api) in [("[storage]\nenable-ttl = true\n", kv::ApiVersion::V1), (v2, kv::ApiVersion::V2)] {
        with_node(2, config, async |node| {
            let stale = node.context(b"r\0\0\0m").await;
            let mut contexts = split(node, &["r\0\0\0m"]).await;
            contexts.push(stale);
            contexts.iter_mut().for_each(|context| context.set_api_version(api));
            let key = |name: &str| bytes(format!("r\0\0\0{name}"));
            let put = async |part: usize, name, value: &[u8], ttl| {
                let (context, key, value) = (Some(contexts[part].clone()), key(name), bytes(value));
                let request = kv::RawPutRequest { context, key, value, ttl, ..Default::default() };
                let response: kv::RawPutResponse = node.tikv.tikv("RawPut", &request).await;
                assert_eq!(response, kv::RawPutResponse::default());
            };
            put(0, "a", b"first", 0).await;
            put(0, "empty", b"", 0).await;
            put(0, "large", &[7; 50_000], 0).await;
            put(1, "z", b"last", 0).await;
            // This key is in the row cache when it expires.
            put(0, "expired", b"gone", 2).await;
            let unary =
                async |request: &kv::RawGetRequest| -> kv::RawGetResponse { node.tikv.tikv("RawGet", request).await };
            let request = |context: &Context, key, cf: &str| kv::RawGetRequest {
                context: Some(context.clone()),
                key,
                cf: cf.into(),
            };
            unary(&request(&contexts[0], key("expired"), "")).await;
            tokio::time::sleep(std::time::Duration::from_millis(2100)).await;

            let names = ["a", "empty", "large", "expired", "absent", "z", &"long".repeat(3000)];
            let mut requests = Vec::new();
            for context in &contexts {
                requests.extend(names.map(|name| request(context, key(name), "")));
                requests.extend(["lock", "no family"].map(|cf| request(context, key("a"), cf)));
                requests.push(request(context, bytes("of another mode"), ""));
            }
            let mut call = node.tikv.open(PATH, &[]).await;
            // The first pass reads from the engine. The second reads from the row cache, after one key is overwritten.
            for value in ["first", "second"] {
                put(0, "a", value.as_bytes(), 0).await;
                call.send(
                    &message((0..).zip(requests.iter().map(|get| Some(Cmd::RawGet(get.clone())))).collect()),
                    false,
                );
                let (found, _) = receive(&mut call, requests.len()).await;
                assert_matches!(&found[&0].cmd, Some(ResponseCmd::RawGet(response)) if response.value == value);
                for (request, batched) in requests.iter().zip(found.into_values()) {
                    let (Some(ResponseCmd::RawGet(mut batched)), mut unary) = (batched.cmd, unary(request).await)
                    else {
                        panic!("a get")
                    };
                    // The neighbouring regions in an error depend on their current shards, so compare only the
                    // messages.
                    let errors = [&mut batched, &mut unary]
                        .map(|response| response.region_error.take().map(|error| error.message));
                    assert_eq!((batched, &errors[0]), (unary, &errors[1]), "{request:?}");
                }
            }
            close_cleanly(call).await;
            assert!(node.cluster.metric("basalt_service_shared_reads_total") > 0);
        });
    }
}

#[test]
fn gets_of_large_values_leave_their_group() {
    with_node(1, "", async |node| {
        let (context, value) = (node.context(b"a").await, "v".repeat(300 << 10));
        let mut call = node.tikv.open(PATH, &[]).await;
        call.send(&message(vec![(0, put(&context, "a", &value))]), false);
        receive(&mut call, 1).await;
        call.send(&message((0..40).map(|id| (id, get(&context, "a"))).collect()), false);
        for response in receive(&mut call, 40).await.0.into_values() {
            assert_matches!(response.cmd, Some(ResponseCmd::RawGet(got)) if got.value == value);
        }
        assert!(node.cluster.metric("basalt_service_shared_reads_total") <= 2, "three values fit in 1 MiB");
    });
}

#[test]
fn large_messages_are_served_to_the_end_of_their_stream() {
    with_node(1, "", async |node| {
        let context = node.context(b"a").await;
        let gets = |ids: std::ops::Range<u64>, context| message(ids.map(|id| (id, get(context, "a"))).collect());
        let mut call = node.tikv.open(PATH, &[]).await;
        for ids in [0..20_000, 20_000..20_001, 20_001..40_000] {
            call.send(&gets(ids, &context), false);
        }
        call.close();
        assert!(receive(&mut call, 40_000).await.0.into_keys().eq(0..40_000));
        assert_eq!((call.next().await, call.finish().await.code), (None, 0));

        let (mut call, foreign) = (node.tikv.open(PATH, &[]).await, Context { cluster_id: 1, ..context.clone() });
        call.send(&gets(0..20_000, &foreign), false);
        assert_eq!((call.next().await, call.finish().await.code), (None, code::INVALID_ARGUMENT));
    });
}

#[test]
fn stream_reports_health_feedback_once_a_second() {
    with_node(1, "", async |node| {
        let mut call = node.tikv.open(PATH, &[]).await;
        let mut feedback = Vec::new();
        let started = std::time::Instant::now();
        for id in 0.. {
            call.send(&message(vec![(id, Some(Cmd::Empty(BatchCommandsEmptyRequest::default())))]), false);
            let response = BatchCommandsResponse::decode(call.next().await.expect("a response")).expect("a batch");
            assert_eq!(response.request_ids, [id]);
            feedback.extend(response.health_feedback);
            if feedback.len() >= 3 {
                break;
            }
            tokio::time::sleep(std::time::Duration::from_millis(5)).await;
        }
        assert!(started.elapsed().as_millis() >= 1900, "three within {} ms", started.elapsed().as_millis());
        assert!(feedback.iter().all(|item| item.store_id == node.cluster.store_id && item.slow_score == 1));
        assert!(feedback.is_sorted_by(|a, b| a.feedback_seq_no < b.feedback_seq_no), "{feedback:?}");
        close_cleanly(call).await;
    });
}

#[test]
fn invalid_message_ends_only_its_own_stream() {
    with_node(4, "", async |node| {
        let parts = split(node, &["m"]).await;
        let mut healthy = node.tikv.open(PATH, &[]).await;
        let wrong_cluster = Context { cluster_id: node.cluster_id + 1, ..parts[0].clone() };
        // The delayed command precedes the wrong cluster id, so its response arrives before the stream ends.
        let delayed = Some(Cmd::Empty(BatchCommandsEmptyRequest { test_id: 1, delay_time: 100 }));
        let mut call = node.tikv.open(PATH, &[]).await;
        call.send(&message(vec![(1, delayed)]), false);
        call.send(&message(vec![(2, put(&parts[0], "k", "not done")), (3, get(&wrong_cluster, "k"))]), false);
        let (found, _) = receive(&mut call, 1).await;
        assert!(found.contains_key(&1));
        let end = call.finish().await;
        assert_eq!(end.code, code::INVALID_ARGUMENT, "{end:?}");
        assert_eq!(end.message, "the cluster id of the request does not match the TiKV cluster");
        assert_eq!(node.get(b"k").await, None, "no command of the invalid message may run");

        let uneven =
            BatchCommandsRequest { requests: vec![Request { cmd: get(&parts[0], "k") }], request_ids: vec![1, 2] };
        for malformed in [uneven.encode_to_vec(), b"\x0a\x05\x01".to_vec(), vec![0xff; 100]] {
            let mut call = node.tikv.open(PATH, &[]).await;
            call.send(&malformed, false);
            let end = call.finish().await;
            assert_eq!(end.code, code::INTERNAL, "{end:?}");
        }
        // A command that fails to decode gets an error response under its id.
        let body = kv::RawGetRequest { context: Some(parts[1].clone()), ..Default::default() }.encode_to_vec();
        let mut part = vec![];
        let tag = proto::shallow::tag::RAW_GET;
        prost::encoding::encode_key(tag, prost::encoding::WireType::LengthDelimited, &mut part);
        prost::encoding::encode_varint(body.len() as u64 + 2, &mut part);
        part.extend(&body);
        part.extend([0x12, 0x7f]);
        let mut whole = vec![0x0a, part.len() as u8];
        whole.extend(&part);
        whole.extend([0x12, 0x01, 0x09]);
        healthy.send(&whole, false);
        let (found, _) = receive(&mut healthy, 1).await;
        let Some(ResponseCmd::RawGet(refused)) = &found[&9].cmd else { panic!("{found:?}") };
        assert!(refused.region_error.as_ref().is_some_and(|error| !error.message.is_empty()), "{refused:?}");

        // A deadline ends the stream and its in-flight commands.
        let mut late = node.tikv.open(PATH, &[("grpc-timeout", "300m")]).await;
        let slow = Some(Cmd::Empty(BatchCommandsEmptyRequest { test_id: 1, delay_time: 3_600_000 }));
        late.send(&message(vec![(1, slow)]), false);
        assert_eq!(late.finish().await.code, code::DEADLINE_EXCEEDED);

        healthy.send(&message(vec![(5, get(&parts[1], "z"))]), false);
        assert_eq!(receive(&mut healthy, 1).await.0.len(), 1);
        close_cleanly(healthy).await;
    });
}

/// A paused leader misses its ticks and still considers itself the leader. Only the expired lease prevents stale reads.
#[test]
fn batched_gets_require_a_lease() {
    let mut cluster = Cluster::replicated(3, 1, "[raftstore]\npd-heartbeat-tick-interval = \"1s\"\n");
    block_on(async {
        let clients = Clients::connect(&cluster).await;
        let route = clients.put(b"k", b"old").await;
        let leader = cluster.nodes.iter().position(|node| node.store_id == route.leader.store_id).expect("a node");
        let mut call = clients.store(route.leader).open(PATH, &[]).await;
        cluster.signal("STOP", leader);
        (0..3).filter(|other| *other != leader).for_each(|other| cluster.kill(other));
        call.send(&message((0..8).map(|id| (id, get(&route.context(route.leader), "k"))).collect()), false);
        tokio::time::sleep(std::time::Duration::from_secs(1)).await;
        cluster.signal("CONT", leader);
        for response in receive(&mut call, 8).await.0.into_values() {
            assert_matches!(&response.cmd, Some(ResponseCmd::RawGet(get)) if get.region_error.is_some(),
                "{response:?}");
        }
        cluster.kill(leader);
    });
}
