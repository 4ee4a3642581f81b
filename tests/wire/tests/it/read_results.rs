//! Read results other than values: errors in the fields that clients check, commit timestamps, and health feedback.

use prost::Message as _;
use proto::kvrpcpb as kv;
use proto::tikvpb::batch_commands_request::{Request, request::Cmd};
use proto::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;
use proto::tikvpb::{BatchCommandsRequest, BatchCommandsResponse};

use crate::common::{bytes, with_node};

#[test]
fn oversized_raw_batch_get_is_a_non_retryable_region_error() {
    with_node(1, "", async |node| {
        node.put(b"k", &vec![7; 1 << 20]).await;
        let context = Some(node.context(b"k").await);
        let request = kv::RawBatchGetRequest { context, keys: vec![bytes("k"); 300], ..Default::default() };
        let response: kv::RawBatchGetResponse = node.tikv.tikv("RawBatchGet", &request).await;
        let error = response.region_error.expect("a region error");
        assert!(error.raft_entry_too_large.is_some() && error.message.contains("larger than 256 MiB"), "{error:?}");
    });
}

#[test]
fn oversized_key_does_not_affect_other_keys_of_a_raw_batch_get() {
    with_node(1, "", async |node| {
        node.put(b"k", b"v").await;
        let (context, keys) = (Some(node.context(b"k").await), vec![bytes([b'k'; 9000]), bytes("k")]);
        let request = kv::RawBatchGetRequest { context, keys, ..Default::default() };
        let response: kv::RawBatchGetResponse = node.tikv.tikv("RawBatchGet", &request).await;
        assert_eq!(response.pairs, [kv::KvPair { key: bytes("k"), value: bytes("v"), ..Default::default() }]);
    });
}

#[test]
fn gets_report_the_commit_timestamp_on_request() {
    with_node(1, "", async |node| {
        let (context, key) = (node.context(b"").await, bytes("k"));
        let prewrite = kv::PrewriteRequest {
            context: Some(context.clone()),
            mutations: vec![kv::Mutation { key: key.clone(), value: bytes("v"), ..Default::default() }],
            primary_lock: key.clone(),
            start_version: 10,
            ..Default::default()
        };
        let response: kv::PrewriteResponse = node.tikv.tikv("KvPrewrite", &prewrite).await;
        assert_eq!(response.errors, []);
        let context = Some(kv::Context { committed_locks: vec![10], ..context });
        let get =
            |need_commit_ts| kv::GetRequest { context: context.clone(), key: key.clone(), version: 30, need_commit_ts };
        let response: kv::GetResponse = node.tikv.tikv("KvGet", &get(true)).await;
        assert!(response.error.is_some_and(|error| error.locked.is_some()), "a lock has no commit timestamp");

        let keys = vec![key.clone()];
        let commit = kv::CommitRequest {
            context: context.clone(),
            keys: keys.clone(),
            start_version: 10,
            commit_version: 20,
            ..Default::default()
        };
        let response: kv::CommitResponse = node.tikv.tikv("KvCommit", &commit).await;
        assert_eq!(response.error, None);
        // Repeated reads come from the row cache.
        for (need_commit_ts, expected) in [(true, 20), (false, 0), (true, 20)] {
            let response: kv::GetResponse = node.tikv.tikv("KvGet", &get(need_commit_ts)).await;
            assert_eq!((response.value, response.commit_ts), (bytes("v"), expected));
            let request =
                kv::BatchGetRequest { context: context.clone(), keys: keys.clone(), version: 30, need_commit_ts };
            let response: kv::BatchGetResponse = node.tikv.tikv("KvBatchGet", &request).await;
            assert_eq!(response.pairs[0].commit_ts, expected);
        }
    });
}

#[test]
fn health_feedback_is_in_both_the_response_and_the_batch() {
    with_node(1, "", async |node| {
        let mut call = node.tikv.open("/tikvpb.Tikv/BatchCommands", &[]).await;
        for id in 1..=3 {
            let requests = vec![Request { cmd: Some(Cmd::GetHealthFeedback(Default::default())) }];
            call.send(&BatchCommandsRequest { requests, request_ids: vec![id] }.encode_to_vec(), false);
            let message = BatchCommandsResponse::decode(call.next().await.expect("a message")).expect("a batch");
            let Some(ResponseCmd::GetHealthFeedback(response)) = &message.responses[0].cmd else {
                panic!("{message:?}")
            };
            for feedback in [&response.health_feedback, &message.health_feedback] {
                assert_eq!(feedback.as_ref().map(|feedback| feedback.store_id), Some(node.cluster.store_id));
            }
        }
    });
}
