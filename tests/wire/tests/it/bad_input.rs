//! Bad input against a real node. Each case must get its exact error. Afterwards the node must still serve, keep its
//! data, and stay within the memory budgets of `net::ServerConfig`.

use std::os::unix::process::CommandExt as _;
use std::time::Duration;

use crate::common::rpc::{Rpc, Status, code, framed};
use crate::common::{Node, block_on, bytes, context, with_node};
use basalt_wire::process::{DevCluster, DevOptions, wait_for};
use base::Prng;
use bytes::Bytes;
use prost::Message;
use proto::kvrpcpb::{self as kv, Context};
use proto::tikvpb::batch_commands_request::{Request, request::Cmd};
use proto::tikvpb::{BatchCommandsEmptyRequest, BatchCommandsRequest};
use proto::{errorpb, metapb};
use test_support::raw::{self, DATA, END_HEADERS, END_STREAM, HEADERS, Raw, WINDOW_UPDATE, call, frame, message};

const MIB: u64 = 1 << 20;
/// Maximum key length.
const KEY_MAX: usize = 8 << 10;

/// Number of keys that must survive every test.
const CANARIES: u32 = 20;

async fn put_canaries(node: &Node) {
    for i in 0..CANARIES {
        node.put(format!("canary-{i}").as_bytes(), format!("value {i}").as_bytes()).await;
    }
}

async fn check_canaries(node: &Node) {
    for i in 0..CANARIES {
        let found = node.get(format!("canary-{i}").as_bytes()).await;
        assert_eq!(found.as_deref(), Some(format!("value {i}").as_bytes()), "canary {i}");
    }
}

/// The expected result of a case.
enum Expected {
    /// Exactly this encoded response.
    Response(Vec<u8>),
    /// This status code, with a message that contains this text.
    Status(u32, &'static str),
}

struct Case {
    name: String,
    method: &'static str,
    body: Vec<u8>,
    expected: Expected,
}

fn case(name: &str, method: &'static str, request: &impl Message, response: &impl Message) -> Case {
    let expected = Expected::Response(response.encode_to_vec());
    Case { name: name.into(), method, body: request.encode_to_vec(), expected }
}

fn abort(text: &str) -> Vec<kv::KvPair> {
    let error = kv::KeyError { abort: text.into(), ..Default::default() };
    vec![kv::KvPair { error: Some(Box::new(error)), ..Default::default() }]
}

fn pair(key: &Bytes) -> kv::KvPair {
    kv::KvPair { key: key.clone(), value: bytes("v"), ..Default::default() }
}

/// An oversized key in every request type.
fn keys_too_long(context: &Context) -> Vec<Case> {
    let key = bytes(vec![b'k'; KEY_MAX + 1]);
    let context = Some(context.clone());
    let error = format!("max key size exceeded, size: {}, limit: {KEY_MAX}", KEY_MAX + 1);
    let name = "key too long";
    vec![
        case(
            name,
            "RawGet",
            &kv::RawGetRequest { context: context.clone(), key: key.clone(), ..Default::default() },
            &kv::RawGetResponse { not_found: true, ..Default::default() },
        ),
        case(
            name,
            "RawBatchGet",
            &kv::RawBatchGetRequest {
                context: context.clone(),
                keys: vec![bytes("absent"), key.clone()],
                ..Default::default()
            },
            &kv::RawBatchGetResponse::default(),
        ),
        case(
            name,
            "RawPut",
            &kv::RawPutRequest { context: context.clone(), key: key.clone(), ..Default::default() },
            &kv::RawPutResponse { error: error.clone(), ..Default::default() },
        ),
        case(
            name,
            "RawBatchPut",
            &kv::RawBatchPutRequest {
                context: context.clone(),
                pairs: vec![pair(&bytes("not-put")), pair(&key)],
                ..Default::default()
            },
            &kv::RawBatchPutResponse { error: error.clone(), ..Default::default() },
        ),
        case(
            name,
            "RawDelete",
            &kv::RawDeleteRequest { context: context.clone(), key: key.clone(), ..Default::default() },
            &kv::RawDeleteResponse { error: error.clone(), ..Default::default() },
        ),
        case(
            name,
            "RawBatchDelete",
            &kv::RawBatchDeleteRequest {
                context: context.clone(),
                keys: vec![bytes("canary-1"), key.clone()],
                ..Default::default()
            },
            &kv::RawBatchDeleteResponse { error: error.clone(), ..Default::default() },
        ),
        case(
            name,
            "RawDeleteRange",
            &kv::RawDeleteRangeRequest { context: context.clone(), end_key: key.clone(), ..Default::default() },
            &kv::RawDeleteRangeResponse { error: error.clone(), ..Default::default() },
        ),
        case(
            name,
            "RawGetKeyTTL",
            &kv::RawGetKeyTtlRequest { context: context.clone(), key: key.clone(), ..Default::default() },
            &kv::RawGetKeyTtlResponse { error: "ttl is not enabled, but get ttl request".into(), ..Default::default() },
        ),
        case(
            name,
            "RawCompareAndSwap",
            &kv::RawCasRequest { context, key, previous_not_exist: true, ..Default::default() },
            &kv::RawCasResponse { error, ..Default::default() },
        ),
    ]
}

/// Values, ranges and numbers that are out of bounds.
fn out_of_bounds(context: &Context) -> Vec<Case> {
    let context = Some(context.clone());
    let region_id = context.as_ref().map_or(0, |context| context.region_id);
    let key = bytes("k");
    let range = |start: &str, end: &str| kv::KeyRange { start_key: bytes(start), end_key: bytes(end) };
    let value = bytes(vec![1; 9 << 20]);
    let entry_size = (value.len() + key.len() + 32) as u64;
    let too_large = Some(errorpb::Error {
        message: format!("raft entry of {entry_size} bytes is too large"),
        raft_entry_too_large: Some(errorpb::RaftEntryTooLarge { region_id, entry_size }),
        ..Default::default()
    });
    vec![
        case(
            "value too large",
            "RawPut",
            &kv::RawPutRequest { context: context.clone(), key: key.clone(), value, ..Default::default() },
            &kv::RawPutResponse { region_error: too_large, ..Default::default() },
        ),
        case(
            "inverted range",
            "RawScan",
            &kv::RawScanRequest {
                context: context.clone(),
                start_key: bytes("z"),
                end_key: bytes("a"),
                limit: 10,
                ..Default::default()
            },
            &kv::RawScanResponse::default(),
        ),
        case(
            "inverted range",
            "RawBatchScan",
            &kv::RawBatchScanRequest {
                context: context.clone(),
                ranges: vec![range("z", "a")],
                each_limit: 10,
                ..Default::default()
            },
            &kv::RawBatchScanResponse { kvs: abort("Invalid KeyRanges"), ..Default::default() },
        ),
        case(
            "inverted range",
            "RawDeleteRange",
            &kv::RawDeleteRangeRequest {
                context: context.clone(),
                start_key: bytes("z"),
                end_key: bytes("a"),
                ..Default::default()
            },
            &kv::RawDeleteRangeResponse::default(),
        ),
        case(
            "inverted range",
            "RawChecksum",
            &kv::RawChecksumRequest { context: context.clone(), ranges: vec![range("z", "a")], ..Default::default() },
            &kv::RawChecksumResponse::default(),
        ),
        case(
            "largest ttl",
            "RawPut",
            &kv::RawPutRequest { context: context.clone(), key: key.clone(), ttl: u64::MAX, ..Default::default() },
            &kv::RawPutResponse {
                error: "ttl is not enabled, but get put request with ttl".into(),
                ..Default::default()
            },
        ),
        case(
            "largest limit",
            "RawScan",
            &kv::RawScanRequest {
                context: context.clone(),
                start_key: bytes("x"),
                limit: u32::MAX,
                ..Default::default()
            },
            &kv::RawScanResponse::default(),
        ),
        case(
            "largest duration",
            "RawGet",
            &kv::RawGetRequest {
                context: context.clone().map(|context| Context { max_execution_duration_ms: u64::MAX, ..context }),
                key: key.clone(),
                ..Default::default()
            },
            &kv::RawGetResponse { not_found: true, ..Default::default() },
        ),
        case(
            "unknown CF",
            "RawGet",
            &kv::RawGetRequest { context: context.clone(), key: key.clone(), cf: "x".repeat(5000) },
            &kv::RawGetResponse { error: format!("invalid cf name: {}", "x".repeat(5000)), ..Default::default() },
        ),
        case(
            "no pairs",
            "RawBatchPut",
            &kv::RawBatchPutRequest { context, ..Default::default() },
            &kv::RawBatchPutResponse::default(),
        ),
    ]
}

/// Requests with the wrong store, epoch, region, API version or cluster.
fn wrong_context(node: &Node, region: &metapb::Region) -> Vec<Case> {
    let good = context(region);
    let peer = good.peer.expect("a peer");
    let get = |context: Context| kv::RawGetRequest { context: Some(context), key: bytes("k"), ..Default::default() };
    let rejected = |error: errorpb::Error| kv::RawGetResponse { region_error: Some(error), ..Default::default() };
    let (store, other) = (node.cluster.store_id, node.cluster.store_id + 1);
    let store_not_match = errorpb::Error {
        message: format!("request is for store {other}, this is store {store}"),
        store_not_match: Some(errorpb::StoreNotMatch { request_store_id: other, actual_store_id: store }),
        ..Default::default()
    };
    let epoch = region.region_epoch.expect("an epoch");
    let epoch_not_match = errorpb::Error {
        message: format!(
            "epoch of region {} is {}:{}, the request has another",
            region.id, epoch.version, epoch.conf_ver
        ),
        epoch_not_match: Some(errorpb::EpochNotMatch { current_regions: vec![region.clone()] }),
        ..Default::default()
    };
    let unknown = errorpb::Error {
        message: format!("region {} is not found", u64::MAX),
        region_not_found: Some(errorpb::RegionNotFound { region_id: u64::MAX }),
        ..Default::default()
    };
    let future = metapb::RegionEpoch { version: u64::MAX, conf_ver: u64::MAX };
    let version = "api version does not match, command: raw, storage_api_version: V1, req_api_version: unknown";
    vec![
        case(
            "wrong store",
            "RawGet",
            &get(Context { peer: Some(metapb::Peer { store_id: other, ..peer }), ..good.clone() }),
            &rejected(store_not_match),
        ),
        case(
            "no epoch",
            "RawGet",
            &get(Context { region_epoch: None, ..good.clone() }),
            &rejected(epoch_not_match.clone()),
        ),
        case(
            "future epoch",
            "RawGet",
            &get(Context { region_epoch: Some(future), ..good.clone() }),
            &rejected(epoch_not_match),
        ),
        case("no such region", "RawGet", &get(Context { region_id: u64::MAX, ..good.clone() }), &rejected(unknown)),
        case(
            "largest term",
            "RawGet",
            &get(Context { term: u64::MAX, ..good.clone() }),
            &kv::RawGetResponse { not_found: true, ..Default::default() },
        ),
        case(
            "unknown API version",
            "RawGet",
            &get(Context { api_version: 77, ..good.clone() }),
            &kv::RawGetResponse { error: version.into(), ..Default::default() },
        ),
        Case {
            name: "wrong cluster".into(),
            method: "RawGet",
            body: get(Context { cluster_id: 1, ..good }).encode_to_vec(),
            expected: Expected::Status(
                code::INVALID_ARGUMENT,
                "the cluster id of the request does not match the TiKV cluster",
            ),
        },
    ]
}

const METHODS: [&str; 15] = [
    "RawGet",
    "RawBatchGet",
    "RawPut",
    "RawBatchPut",
    "RawDelete",
    "RawBatchDelete",
    "RawScan",
    "RawBatchScan",
    "RawDeleteRange",
    "RawGetKeyTTL",
    "RawCompareAndSwap",
    "RawChecksum",
    "RawCoprocessor",
    "SplitRegion",
    "ReadIndex",
];

/// Malformed protobuf messages for every method, and unknown methods.
fn malformed(context: &Context) -> Vec<Case> {
    let truncated = {
        let mut body = kv::RawGetRequest { context: Some(context.clone()), ..Default::default() }.encode_to_vec();
        body.extend([0x12, 0x7f]);
        body
    };
    let kinds = [
        ("endless varint", vec![0xff; 20]),
        ("field beyond the end", vec![0x0a, 0x7f]),
        ("context of another type", vec![0x08, 0x01]),
        ("unterminated groups", vec![0x0b; 5000]),
        ("field zero", vec![0x02, 0x00]),
        ("second field beyond the end", truncated),
    ];
    let mut cases = Vec::new();
    for method in METHODS {
        for (name, body) in &kinds {
            let expected = Expected::Status(code::INTERNAL, "");
            cases.push(Case { name: (*name).into(), method, body: body.clone(), expected });
        }
    }
    for method in ["KvGC", "KvImport", "GetLockWaitHistory", "Nonsense", "rawget"] {
        let expected = Expected::Status(code::UNIMPLEMENTED, "");
        cases.push(Case { name: "unknown method".into(), method, body: Vec::new(), expected });
    }
    cases
}

#[test]
fn each_bad_request_gets_its_exact_error() {
    with_node(2, "", async |node| {
        put_canaries(node).await;
        let region = node.region(b"k").await;
        let good = context(&region);
        let cases = [keys_too_long(&good), out_of_bounds(&good), wrong_context(node, &region), malformed(&good)];
        for Case { name, method, body, expected } in cases.into_iter().flatten() {
            let response = node.tikv.bytes(&format!("/tikvpb.Tikv/{method}"), &body, &[]).await;
            match expected {
                Expected::Response(expected) => assert_eq!(response, Ok(Bytes::from(expected)), "{name}, {method}"),
                Expected::Status(code, text) => {
                    let status = response.expect_err(&name);
                    assert_eq!(status.code, code, "{name}, {method}: {status:?}");
                    assert!(status.message.contains(text), "{name}, {method}: {status:?}");
                }
            }
            assert!(node.get(b"canary-0").await.is_some(), "after {name}, {method}");
        }
        assert_eq!(node.get(b"not-put").await, None, "a rejected batch must write nothing");
        check_canaries(node).await;
        limits_are_inclusive(node).await;
        invalid_headers(node, &good).await;
    });
}

async fn limits_are_inclusive(node: &Node) {
    let longest = vec![b'k'; KEY_MAX];
    node.put(&longest, b"v").await;
    assert_eq!(node.get(&longest).await.as_deref(), Some(&b"v"[..]));
    let large = vec![3; (8 << 20) - 1024];
    node.put(b"large", &large).await;
    assert!(node.get(b"large").await.is_some_and(|found| found == large));
}

async fn invalid_headers(node: &Node, good: &Context) {
    let get = kv::RawGetRequest { context: Some(good.clone()), key: bytes("canary-0"), ..Default::default() };
    let get = get.encode_to_vec();
    for timeout in ["99999999H", "99999999S"] {
        let response = node.tikv.bytes("/tikvpb.Tikv/RawGet", &get, &[("grpc-timeout", timeout)]).await;
        assert!(response.is_ok(), "{timeout}: {response:?}");
    }
    // An invalid header is rejected or ignored, and the connection stays usable.
    for (name, value) in
        [("grpc-timeout", "soon"), ("grpc-timeout", "999999999999S"), ("grpc-encoding", "snappy"), ("x-bin", "%%%")]
    {
        let response = node.tikv.bytes("/tikvpb.Tikv/RawGet", &get, &[(name, value)]).await;
        // 17 is above every gRPC status code. The test client reports HTTP/2 errors as higher codes.
        assert!(response.as_ref().map_or_else(|status| status.code < 17, |_| true), "{name}: {response:?}");
    }
    let mut late = node.tikv.open("/tikvpb.Tikv/BatchCommands", &[]).await;
    let empty = |delay_time| Request { cmd: Some(Cmd::Empty(BatchCommandsEmptyRequest { test_id: 1, delay_time })) };
    let batch = BatchCommandsRequest { requests: vec![empty(u64::MAX), empty(0)], request_ids: vec![1, 2] };
    late.send(&batch.encode_to_vec(), false);
    assert!(late.next().await.is_some(), "the request without a delay must complete");
    drop(late);
    check_canaries(node).await;
}

/// Valid requests with a few mutated bytes must get some response, and must not damage existing data.
#[test]
fn mutated_requests_get_responses_and_damage_no_data() {
    const SEED: u64 = 20_260_722;
    with_node(2, "", async |node| {
        let regions = node.split(&node.context(b"").await, &[b"m"]).await;
        put_canaries(node).await;
        // Target the region without the canaries.
        let context = Some(context(&regions[1]));
        let key = bytes("z");
        let range = kv::KeyRange { start_key: bytes("y"), end_key: key.clone() };
        let requests: Vec<(&str, Vec<u8>)> = vec![
            (
                "RawGet",
                kv::RawGetRequest { context: context.clone(), key: key.clone(), cf: "lock".into() }.encode_to_vec(),
            ),
            (
                "RawBatchGet",
                kv::RawBatchGetRequest { context: context.clone(), keys: vec![key.clone(); 3], ..Default::default() }
                    .encode_to_vec(),
            ),
            (
                "RawPut",
                kv::RawPutRequest {
                    context: context.clone(),
                    key: key.clone(),
                    value: bytes("v"),
                    ..Default::default()
                }
                .encode_to_vec(),
            ),
            (
                "RawBatchPut",
                kv::RawBatchPutRequest { context: context.clone(), pairs: vec![pair(&key); 3], ..Default::default() }
                    .encode_to_vec(),
            ),
            (
                "RawScan",
                kv::RawScanRequest { context: context.clone(), start_key: key.clone(), limit: 5, ..Default::default() }
                    .encode_to_vec(),
            ),
            (
                "RawBatchScan",
                kv::RawBatchScanRequest {
                    context: context.clone(),
                    ranges: vec![range.clone(); 2],
                    each_limit: 3,
                    ..Default::default()
                }
                .encode_to_vec(),
            ),
            (
                "RawCompareAndSwap",
                kv::RawCasRequest {
                    context: context.clone(),
                    key: key.clone(),
                    value: bytes("w"),
                    ..Default::default()
                }
                .encode_to_vec(),
            ),
            (
                "RawChecksum",
                kv::RawChecksumRequest { context: context.clone(), ranges: vec![range], ..Default::default() }
                    .encode_to_vec(),
            ),
            ("ReadIndex", kv::ReadIndexRequest { context: context.clone(), ..Default::default() }.encode_to_vec()),
        ];
        let mut prng = Prng::new(SEED);
        let path = |method: &str| format!("/tikvpb.Tikv/{method}");
        for round in 0..300 {
            for (method, body) in &requests {
                let body = mutated(body.clone(), &mut prng);
                let response = node.tikv.bytes(&path(method), &body, &[]).await;
                assert!(
                    response.as_ref().map_or_else(|status| status.code < 17, |_| true),
                    "round {round}, {method}, {body:02x?}: {response:?}"
                );
            }
            let get = kv::RawGetRequest { context: context.clone(), key: key.clone(), ..Default::default() };
            let batch = BatchCommandsRequest {
                requests: vec![Request { cmd: Some(Cmd::RawGet(get)) }; 3],
                request_ids: vec![1, 2, 3],
            };
            let mut stream = node.tikv.open(&path("BatchCommands"), &[]).await;
            stream.send(&mutated(batch.encode_to_vec(), &mut prng), true);
            let Status { code, message } = stream.finish().await;
            assert!(code < 17, "round {round}: {code} {message}");
        }
        check_canaries(node).await;
    });
}

fn mutated(mut body: Vec<u8>, prng: &mut Prng) -> Vec<u8> {
    for _ in 0..=prng.below(3) {
        let at = prng.below(body.len().max(1) as u64) as usize;
        match prng.below(4) {
            0 => body.insert(at, prng.next_u64() as u8),
            1 if !body.is_empty() => body.truncate(at),
            2 if !body.is_empty() => body[at] ^= 1 << prng.below(8),
            _ if !body.is_empty() => body[at] = prng.next_u64() as u8,
            _ => {}
        }
    }
    body
}

/// Asserts that the node's resident memory has grown by at most `limit`.
fn assert_growth_within(cluster: &DevCluster, before: u64, limit: u64, what: &str) {
    let grown = cluster.resident_bytes().saturating_sub(before);
    println!("{what}: {} MiB", grown / MIB);
    assert!(grown <= limit, "{what}: {} MiB, limit {} MiB", grown / MIB, limit / MIB);
}

/// Retries a put until it succeeds. A node that is out of memory quota rejects requests for a while.
async fn put_with_retries(node: &Node, rpc: &Rpc, key: &str) {
    let context = Some(node.context(key.as_bytes()).await);
    let request = kv::RawPutRequest { context, key: bytes(key), value: bytes("v"), ..Default::default() };
    let mut rejections = 0;
    loop {
        match rpc.call::<kv::RawPutResponse>("/tikvpb.Tikv/RawPut", &request).await {
            Ok(response) => return assert_eq!(response, kv::RawPutResponse::default()),
            Err(status) => assert_eq!(status.code, code::RESOURCE_EXHAUSTED, "{status:?}"),
        }
        rejections += 1;
        assert!(rejections < 60, "the put is still rejected");
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

/// Open file limit of the flooded node.
const FILES: u64 = 512;

fn limit_open_files() -> std::io::Result<()> {
    let limit = libc::rlimit { rlim_cur: FILES, rlim_max: FILES };
    // SAFETY: `limit` is a valid `rlimit`.
    match unsafe { libc::setrlimit(libc::RLIMIT_NOFILE, &raw const limit) } {
        0 => Ok(()),
        _ => Err(std::io::Error::last_os_error()),
    }
}

#[test]
fn connection_flood_leaves_file_descriptors_for_the_engine() {
    const CONNECTIONS: usize = 1500;
    executor::raise_open_files_limit();
    let dir = tempfile::tempdir().expect("a directory");
    let start = DevOptions { data_dir: dir.path().join("data"), cores: 1, io: "auto".into(), ..Default::default() };
    let mut command = start.command();
    // SAFETY: the hook makes only one system call between fork and exec.
    unsafe { command.pre_exec(limit_open_files) };
    let cluster = DevCluster::launch(command);
    block_on(async {
        let node = Node::connect(cluster, dir).await;
        put_canaries(&node).await;
        let before = node.cluster.resident_bytes();
        let address = node.cluster.address;
        let mut flood = Vec::new();
        for i in 0..CONNECTIONS {
            let mut raw = Raw::connect(address);
            // Send nothing, half of the preface, or only the preface and settings.
            match i % 3 {
                0 => {}
                1 => {
                    raw.send(&raw::PREFACE[..10]);
                }
                _ => {
                    raw.send(&[raw::PREFACE, &frame(raw::SETTINGS, 0, 0, &[])].concat());
                }
            }
            flood.push(raw);
        }
        for i in 0..200 {
            node.put(format!("during-{i}").as_bytes(), &[1; 1000]).await;
        }
        wait_for("refused connections", || node.cluster.metric("basalt_net_connections_refused_total") > 0);
        assert!(node.cluster.metric("basalt_net_connections") <= FILES / 2);
        assert_growth_within(&node.cluster, before, 100 * MIB, "a flood of connections");
        drop(flood);
        wait_for("the connections to close", || node.cluster.metric("basalt_net_connections") < 20);
        let another = Rpc::connect(address).await;
        put_with_retries(&node, &another, "after").await;
        check_canaries(&node).await;
        let Node { cluster, .. } = node;
        cluster.stop();
    });
}

#[test]
fn stream_flood_uses_bounded_memory() {
    with_node(1, "", async |node| {
        put_canaries(node).await;
        let before = node.cluster.resident_bytes();
        let tasks = node.cluster.metric("basalt_core_tasks");
        let mut flood = Vec::new();
        for _ in 0..20 {
            let mut raw = Raw::handshake(node.cluster.address, &[]);
            for i in 0..1200 {
                // Open calls that never send a message.
                let path = ["/tikvpb.Tikv/RawGet", "/tikvpb.Tikv/BatchCommands"][i % 2];
                raw.send(&frame(HEADERS, END_HEADERS, 2 * i as u32 + 1, &call(path)));
            }
            flood.push(raw);
        }
        let streams = 20 * 1024;
        wait_for("open streams", || node.cluster.metric("basalt_net_streams") >= streams);
        assert!(node.cluster.metric("basalt_net_streams") <= streams + 10, "streams exceed the per-connection limit");
        put_with_retries(node, &node.tikv, "during").await;
        assert_growth_within(&node.cluster, before, 300 * MIB, "a flood of streams");
        drop(flood);
        wait_for("the streams to close", || node.cluster.metric("basalt_net_streams") == 0);
        indefinitely_delayed_responses(node).await;
        wait_for("the tasks to finish", || node.cluster.metric("basalt_core_tasks") <= tasks + 20);
        check_canaries(node).await;
    });
}

async fn indefinitely_delayed_responses(node: &Node) {
    let before = node.cluster.resident_bytes();
    let empty = Request { cmd: Some(Cmd::Empty(BatchCommandsEmptyRequest { test_id: 1, delay_time: u64::MAX })) };
    let batch = BatchCommandsRequest { requests: vec![empty; 100], request_ids: (0..100).collect() };
    let batch = batch.encode_to_vec();
    let client = Rpc::connect(node.cluster.address).await;
    let mut calls = Vec::new();
    for _ in 0..200 {
        let mut call = client.open("/tikvpb.Tikv/BatchCommands", &[]).await;
        call.send(&batch, false);
        calls.push(call);
    }
    wait_for("delayed responses", || node.cluster.metric("basalt_core_tasks") >= 20_000);
    put_with_retries(node, &node.tikv, "during-delays").await;
    assert_growth_within(&node.cluster, before, 200 * MIB, "delayed responses");
}

/// 64 connections each try to send 64 MiB of incomplete messages.
#[test]
fn half_sent_messages_stay_within_the_budget() {
    const CONNECTIONS: usize = 64;
    const STREAMS: usize = 8;
    with_node(1, "", async |node| {
        put_canaries(node).await;
        let before = node.cluster.resident_bytes();
        let body = Bytes::from(vec![0; 8 << 20]);
        let mut head = framed(&[]).to_vec();
        head[1..].copy_from_slice(&(200u32 << 20).to_be_bytes());
        let head = Bytes::from(head);
        let mut flood = Vec::new();
        for _ in 0..CONNECTIONS {
            let client = Rpc::connect(node.cluster.address).await;
            for _ in 0..STREAMS {
                let mut call = client.open("/tikvpb.Tikv/RawPut", &[]).await;
                call.send_raw(head.clone());
                call.send_raw(body.clone());
                flood.push((client.clone(), call));
            }
        }
        let mut peak = 0;
        let mut resident = 0;
        for i in 0..20 {
            peak = peak.max(node.cluster.metric("basalt_net_inbound_bytes"));
            resident = resident.max(node.cluster.resident_bytes().saturating_sub(before));
            put_with_retries(node, &node.tikv, &format!("during-{i}")).await;
        }
        println!("half-sent messages: {} MiB counted, {} MiB resident", peak / MIB, resident / MIB);
        assert!(peak >= 64 * MIB, "the flood reached only {} MiB", peak / MIB);
        // The bound is `core_inbound_bytes` (768 MiB), plus the message with the overdraft.
        assert!(peak <= 1040 * MIB, "{} MiB of messages", peak / MIB);
        assert_growth_within(&node.cluster, before, 1536 * MIB, "half-sent messages");
        drop(flood);
        wait_for("the messages to be freed", || node.cluster.metric("basalt_net_inbound_bytes") == 0);
        let another = Rpc::connect(node.cluster.address).await;
        put_with_retries(node, &another, "after").await;
        check_canaries(node).await;
    });
}

/// 24 connections each request 256 MiB, and 8 request over 1 GiB in batches. None of them reads a response.
#[test]
fn slow_readers_stay_within_the_budget() {
    const CONNECTIONS: usize = 24;
    const GETS: u32 = 256;
    with_node(1, "", async |node| {
        put_canaries(node).await;
        node.put(b"large", &vec![5; 1 << 20]).await;
        let context = Some(node.context(b"large").await);
        let get = kv::RawGetRequest { context: context.clone(), key: bytes("large"), ..Default::default() };
        let scan = kv::RawScanRequest { context, start_key: bytes("large"), limit: 1, ..Default::default() };
        let batch = BatchCommandsRequest {
            requests: vec![Request { cmd: Some(Cmd::RawGet(get.clone())) }; 128],
            request_ids: (0..128).collect(),
        };
        let bodies = [("/tikvpb.Tikv/RawGet", get.encode_to_vec()), ("/tikvpb.Tikv/RawScan", scan.encode_to_vec())];
        let before = node.cluster.resident_bytes();
        let mut flood = Vec::new();
        let connect_with_large_windows = || {
            // Setting 4 is the initial stream window. With 2 GiB windows, only the socket applies backpressure.
            let mut raw = Raw::handshake(node.cluster.address, &[(4, 0x7fff_ffff)]);
            raw.send(&frame(WINDOW_UPDATE, 0, 0, &0x7fff_0000u32.to_be_bytes()));
            raw
        };
        for _ in 0..8 {
            let mut raw = connect_with_large_windows();
            raw.send(&frame(HEADERS, END_HEADERS, 1, &call("/tikvpb.Tikv/BatchCommands")));
            for _ in 0..10 {
                raw.send(&frame(DATA, 0, 1, &message(&batch.encode_to_vec())));
            }
            flood.push(raw);
        }
        for _ in 0..CONNECTIONS {
            let mut raw = connect_with_large_windows();
            for i in 0..GETS {
                let (path, body) = &bodies[i as usize % 2];
                raw.send(&frame(HEADERS, END_HEADERS, 2 * i + 1, &call(path)));
                raw.send(&frame(DATA, END_STREAM, 2 * i + 1, &message(body)));
            }
            flood.push(raw);
        }
        let (mut peak, mut response_bytes, mut resident) = (0, 0, 0);
        for i in 0..20 {
            response_bytes = response_bytes.max(node.cluster.metric("basalt_service_answer_bytes"));
            peak = peak.max(node.cluster.metric("basalt_net_outbound_bytes"));
            resident = resident.max(node.cluster.resident_bytes().saturating_sub(before));
            put_with_retries(node, &node.tikv, &format!("during-{i}")).await;
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        println!(
            "slow readers: {} and {} MiB counted, {} MiB resident",
            peak / MIB,
            response_bytes / MIB,
            resident / MIB
        );
        assert!(
            peak.max(response_bytes) >= 64 * MIB,
            "too few responses queued: {} and {} MiB",
            peak / MIB,
            response_bytes / MIB
        );
        // The quotas are 512 and 256 MiB, and the reads in flight may exceed them.
        assert!(response_bytes <= 556 * MIB, "{} MiB of responses in the service", response_bytes / MIB);
        assert!(peak <= 300 * MIB, "{} MiB of outbound responses", peak / MIB);
        assert!(resident <= 900 * MIB, "{} MiB resident", resident / MIB);
        drop(flood);
        wait_for("the outbound buffers to be freed", || node.cluster.metric("basalt_net_outbound_bytes") == 0);
        wait_for("the responses to be freed", || node.cluster.metric("basalt_service_answer_bytes") == 0);
        check_canaries(node).await;
    });
}

#[test]
fn oversized_messages_and_gzip_bombs_are_rejected() {
    with_node(1, "", async |node| {
        put_canaries(node).await;
        let before = node.cluster.resident_bytes();
        for claimed in [(256 << 20) + 1, u32::MAX] {
            let mut head = framed(b"some bytes of it").to_vec();
            head[1..5].copy_from_slice(&claimed.to_be_bytes());
            let mut call = node.tikv.open("/tikvpb.Tikv/RawPut", &[]).await;
            call.send_raw(head.into());
            let status = call.finish().await;
            assert_eq!(status.code, code::RESOURCE_EXHAUSTED, "{claimed}: {status:?}");
        }
        // 300 MiB of zeros, about 300 KiB on the wire.
        let mut packed = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        for _ in 0..300 {
            std::io::Write::write_all(&mut packed, &[0; 1 << 20]).expect("memory");
        }
        let mut bomb = framed(&packed.finish().expect("memory")).to_vec();
        bomb[0] = 1;
        for encoding in [&[("grpc-encoding", "gzip")][..], &[]] {
            let mut call = node.tikv.open("/tikvpb.Tikv/RawPut", encoding).await;
            call.send_raw(bomb.clone().into());
            call.close();
            let status = call.finish().await;
            // Without `grpc-encoding`, the server cannot attempt decompression.
            let expected = if encoding.is_empty() { code::INTERNAL } else { code::RESOURCE_EXHAUSTED };
            assert_eq!(status.code, expected, "{status:?}");
        }
        assert_growth_within(&node.cluster, before, 400 * MIB, "compressed messages");
        check_canaries(node).await;
    });
}
