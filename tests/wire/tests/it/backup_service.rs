//! The backup service: what it copies from leaders and followers, its limits, and the requests that it refuses.

use std::path::Path;
use std::time::Duration;

use basalt_wire::cluster::Cluster;
use basalt_wire::process::wait_for;
use bytes::Bytes;
use prost::Message as _;
use proto::backup::error::Detail;
use proto::backup::{self as pb, BackupRequest, BackupResponse, storage_backend};
use proto::kvrpcpb::{self as kv, ApiVersion, Context};
use proto::{metapb, pdpb};

use crate::common::clients::Clients;
use crate::common::rpc::Rpc;
use crate::common::{FAST_HEARTBEATS, STEADY_LEADERS, block_on, bytes, context, with_node};

const METHOD: &str = "/backup.Backup/backup";

/// The checksum, pairs and bytes of (a, 1) and (b, 2).
const TWO_PAIRS: (u64, u64, u64) = (0xBA91_F05F_4E96_EC23, 2, 4);

fn to_dir(dir: &Path, end_version: u64) -> BackupRequest {
    let backend = Some(storage_backend::Backend::Local(pb::Local { path: dir.display().to_string() }));
    BackupRequest { storage_backend: Some(pb::StorageBackend { backend }), end_version, ..Default::default() }
}

fn range(start: &str, end: &str) -> kv::KeyRange {
    kv::KeyRange { start_key: bytes(start), end_key: bytes(end) }
}

/// Returns the responses in key order. Like a client, asks again after a region error.
async fn back_up(rpc: &Rpc, request: &BackupRequest) -> Vec<BackupResponse> {
    for _ in 0..300 {
        let (mut call, mut responses) = (rpc.open(METHOD, &[]).await, Vec::new());
        call.send(&request.encode_to_vec(), true);
        while let Some(response) = call.next().await {
            responses.push(BackupResponse::decode(response).expect("a response"));
        }
        assert_eq!(call.finish().await.code, 0);
        if !details(&responses).iter().any(|detail| matches!(detail, Detail::RegionError(_))) {
            responses.sort_by(|a, b| a.start_key.cmp(&b.start_key));
            return responses;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    panic!("every attempt met a region error");
}

/// Backs up until the responses cover all keys: a region has no leader for a moment after a split.
async fn back_up_all(rpc: &Rpc, request: &BackupRequest) -> Vec<BackupResponse> {
    for _ in 0..300 {
        let responses = back_up(rpc, request).await;
        let starts = responses.iter().map(|response| &response.start_key).chain([&request.end_key]);
        let ends = [&request.start_key].into_iter().chain(responses.iter().map(|response| &response.end_key));
        if !responses.is_empty() && starts.eq(ends) {
            return responses;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    panic!("the responses never covered the range");
}

fn details(responses: &[BackupResponse]) -> Vec<Detail> {
    responses.iter().filter_map(|response| response.error.clone()?.detail).collect()
}

fn sums(responses: &[BackupResponse]) -> (u64, u64, u64) {
    assert_eq!(responses.iter().find_map(|response| response.error.as_ref()), None);
    let files = responses.iter().flat_map(|response| &response.files);
    files.fold((0, 0, 0), |sum, file| (sum.0 ^ file.crc64xor, sum.1 + file.total_kvs, sum.2 + file.total_bytes))
}

fn put(key: &str, value: impl Into<Bytes>) -> kv::Mutation {
    kv::Mutation { key: bytes(key), value: value.into(), ..Default::default() }
}

/// Commits with 1PC and returns the commit timestamp, or only prewrites.
async fn prewrite(rpc: &Rpc, context: &Context, ts: u64, try_one_pc: bool, mutations: Vec<kv::Mutation>) -> u64 {
    let (context, primary_lock) = (Some(context.clone()), mutations[0].key.clone());
    let request =
        kv::PrewriteRequest { context, mutations, primary_lock, start_version: ts, try_one_pc, ..Default::default() };
    let response: kv::PrewriteResponse = rpc.tikv("KvPrewrite", &request).await;
    assert_eq!((response.region_error, response.errors), (None, vec![]));
    response.one_pc_commit_ts
}

#[test]
fn leaders_and_followers_back_up_one_timestamp() {
    let config = format!("{STEADY_LEADERS}gc-poll-interval = \"200ms\"\n[raftstore]\n{FAST_HEARTBEATS}");
    let (cluster, dir) = (Cluster::replicated(3, 2, &config), tempfile::tempdir().expect("a directory"));
    block_on(async {
        let clients = Clients::connect(&cluster).await;
        let route = clients.route(b"").await;
        let (leader, context) = (clients.store(route.leader), route.context(route.leader));
        let follower = clients.store(route.followers().next().expect("three replicas"));
        let commit = async |ts, mutations| prewrite(leader, &context, ts, true, mutations).await;
        commit(clients.timestamp().await, vec![put("a", "1"), put("b", "2")]).await;

        let (late_start, first) = (clients.timestamp().await, clients.timestamp().await);
        let full = to_dir(dir.path(), first);
        assert_eq!(back_up(follower, &full).await, []);
        assert_eq!(sums(&back_up(follower, &BackupRequest { replica_read: true, ..full.clone() }).await), TWO_PAIRS);
        let delete = kv::Mutation { op: kv::Op::Del as i32, ..put("a", "") };
        assert!(commit(late_start, vec![delete, put("c", vec![7; 300])]).await > first, "a backup raises max_ts");
        assert_eq!(sums(&back_up(leader, &full).await), TWO_PAIRS);

        let locked_at = clients.timestamp().await;
        prewrite(leader, &context, locked_at, false, vec![put("x", "1"), put("y", "1")]).await;
        let second = clients.timestamp().await;
        let mut changes = BackupRequest { start_version: first, ..to_dir(dir.path(), second) };
        let locked_key = |detail| if let Detail::KvError(error) = detail { Some(error.locked?.key) } else { None };
        let locked: Vec<_> = details(&back_up(leader, &changes).await).into_iter().filter_map(locked_key).collect();
        assert_eq!(locked, ["x", "y"]);
        changes.context = Some(Context { resolved_locks: vec![locked_at], ..Default::default() });
        let responses = back_up(leader, &changes).await;
        let files: Vec<_> = responses[0].files.iter().map(|file| (&file.cf[..], file.total_bytes)).collect();
        assert_eq!(files, [("default", 301), ("write", 1)]);

        let pd = Rpc::connect(cluster.pd.parse().expect("an address")).await;
        let members: pdpb::GetMembersResponse = pd.pd("GetMembers", &pdpb::GetMembersRequest::default()).await;
        let cluster_id = members.header.expect("a header").cluster_id;
        let header = Some(pdpb::RequestHeader { cluster_id, ..Default::default() });
        let advance = pdpb::UpdateGcSafePointRequest { header, safe_point: locked_at - 1 };
        let _: pdpb::UpdateGcSafePointResponse = pd.pd("UpdateGCSafePoint", &advance).await;
        for request in [full, changes] {
            assert!(first_error(leader, &request).await.contains("GC has passed"));
        }
    });
}

/// Repeats the request until it fails.
async fn first_error(rpc: &Rpc, request: &BackupRequest) -> String {
    for _ in 0..300 {
        if let Some(error) = back_up(rpc, request).await.into_iter().find_map(|response| response.error) {
            return error.msg;
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    panic!("the request never failed");
}

async fn put_raw(rpc: &Rpc, context: &Context, pairs: impl IntoIterator<Item = (String, Vec<u8>)>) {
    let pair =
        |(key, value): (String, Vec<u8>)| kv::KvPair { key: key.into(), value: value.into(), ..Default::default() };
    let (context, pairs) = (Some(context.clone()), pairs.into_iter().map(pair).collect());
    let response: kv::RawBatchPutResponse =
        rpc.tikv("RawBatchPut", &kv::RawBatchPutRequest { context, pairs, ..Default::default() }).await;
    assert_eq!((response.region_error, &response.error[..]), (None, ""));
}

/// Returns incompressible pairs.
fn random_pairs(prefix: &str, count: u64) -> impl Iterator<Item = (String, Vec<u8>)> {
    (0..count).map(move |number| {
        let mut value = vec![0; 1000];
        base::Prng::new(number).fill(&mut value);
        (format!("{prefix}{number:04}"), value)
    })
}

#[test]
fn raw_backups_of_every_api_version_match_the_stores_checksum() {
    for (storage, own) in [
        ("", ApiVersion::V1),
        ("enable-ttl = true", ApiVersion::V1ttl),
        ("enable-ttl = true\napi-version = 2", ApiVersion::V2),
    ] {
        let config = format!("[backup]\nsst-max-size = \"64KiB\"\nnum-threads = 2\n[storage]\n{storage}");
        with_node(2, &config, async |node| {
            let (dir, is_v2) = (tempfile::tempdir().expect("a directory"), own == ApiVersion::V2);
            let region: metapb::Region = node.region(&base::codec::memcomparable(b"r\0\0\0k")).await;
            let api_version = if is_v2 { own } else { ApiVersion::V1 } as i32;
            let (context, all) = (Context { api_version, ..context(&region) }, range("r\0\0\0k", "r\0\0\0l"));
            put_raw(&node.tikv, &context, random_pairs("r\0\0\0k", 500)).await;
            let (ranges, at) = (vec![all.clone()], Some(context.clone()));
            let request = kv::RawChecksumRequest { context: at, ranges, ..Default::default() };
            let stored: kv::RawChecksumResponse = node.tikv.tikv("RawChecksum", &request).await;
            node.split(&context, &[b"r\0\0\0k0100", b"r\0\0\0k0300", b"r\0\0\0k9"]).await;

            let (start_key, end_key, dst_api_version) = (all.start_key, all.end_key, own as i32);
            let request =
                BackupRequest { is_raw_kv: true, start_key, end_key, dst_api_version, ..to_dir(dir.path(), 0) };
            let responses = back_up_all(&node.tikv, &request).await;
            assert_eq!(sums(&responses), (stored.checksum, 500, stored.total_bytes), "{own:?}");
            assert!(responses.len() > 7 && responses.last().is_some_and(|empty| empty.files.is_empty()));
            for (response, file) in responses.iter().filter_map(|response| Some((response, response.files.first()?))) {
                assert_eq!((&file.start_key, &file.end_key), (&response.start_key, &response.end_key));
                assert_eq!(std::fs::metadata(dir.path().join(&file.name)).expect("a file").len(), file.size);
                assert!(file.name.starts_with(&format!("{}/", node.cluster.store_id)), "{}", file.name);
            }

            let sub_ranges = vec![range("r\0\0\0k0099", "r\0\0\0k0101"), range("r\0\0\0k0400", "r\0\0\0k0401")];
            let request = BackupRequest { sub_ranges, dst_api_version: ApiVersion::V2 as i32, ..request };
            let mut responses = Vec::new();
            // A backup leaves out a region that is migrating to the other core after the split.
            for _ in 0..300 {
                responses = back_up(&node.tikv, &request).await;
                if responses.len() >= 3 {
                    break;
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            let prefix: &[u8] = if is_v2 { b"" } else { b"r\0\0\0" };
            assert_eq!((responses.len(), sums(&responses).2), (3, 3 * (prefix.len() as u64 + 1009)));
            assert_eq!(responses[0].files[0].start_key, [prefix, &responses[0].start_key].concat());
            assert_eq!(responses[0].api_version, ApiVersion::V2 as i32);

            // Groups replace both other ways to name ranges.
            let groups = [request.sub_ranges.clone(), vec![range("r\0\0\0k0010", "r\0\0\0k0020")]];
            let sorted_sub_ranges_groups = groups.map(|sub_ranges| pb::SortedSubRanges { sub_ranges }).into();
            let sub_ranges = vec![range("r\0\0\0k0200", "r\0\0\0k0300")];
            let request = BackupRequest { sorted_sub_ranges_groups, sub_ranges, ..request };
            assert_eq!(sums(&back_up(&node.tikv, &request).await).1, 13);
        });
    }
}

#[test]
fn cancelled_backup_frees_its_worker_and_leaves_no_file() {
    with_node(1, "", async |node| {
        let dir = tempfile::tempdir().expect("a directory");
        put_raw(&node.tikv, &node.context(b"k").await, random_pairs("k", 4000)).await;
        let request = BackupRequest { is_raw_kv: true, ..to_dir(dir.path(), 0) };
        let mut call = node.tikv.open(METHOD, &[]).await;
        call.send(&BackupRequest { rate_limit: 300 << 10, ..request.clone() }.encode_to_vec(), true);
        wait_for("the first bytes", || node.cluster.metric("basalt_backup_written_bytes_total") > 0);
        drop(call);
        let files = || dir.path().join(node.cluster.store_id.to_string()).read_dir().expect("a directory").count();
        wait_for("the end of the backup", || node.cluster.metric("basalt_backup_running_ranges") == 0 && files() == 0);
        assert!(node.cluster.metric("basalt_backup_throttled_total") > 0);
        assert_eq!((sums(&back_up_all(&node.tikv, &request).await).1, files()), (4000, 1));
    });
}

#[test]
fn invalid_requests_are_refused() {
    with_node(1, "", async |node| {
        let dir = tempfile::tempdir().expect("a directory");
        let txn = || to_dir(dir.path(), 5);
        let raw = || BackupRequest { is_raw_kv: true, ..txn() };
        let grouped =
            |sub_ranges| BackupRequest { sorted_sub_ranges_groups: vec![pb::SortedSubRanges { sub_ranges }], ..txn() };
        let short_key = Some(pb::CipherInfo { cipher_type: 2, cipher_key: bytes("short") });
        for (request, text) in [
            (BackupRequest { cluster_id: node.cluster_id + 1, ..txn() }, "belongs to cluster"),
            (BackupRequest { storage_backend: None, ..txn() }, "names no storage"),
            (BackupRequest { sub_ranges: vec![range("b", "a")], ..txn() }, "ends before it starts"),
            (grouped(vec![range("b", "a")]), "ends before it starts"),
            (grouped(vec![range("a", "c"), range("b", "d")]), "ascend and do not overlap"),
            (grouped(vec![range("a", ""), range("b", "d")]), "ascend and do not overlap"),
            (grouped(Vec::new()), "must have ranges"),
            (BackupRequest { end_version: 0, ..txn() }, "a timestamp from PD"),
            (BackupRequest { start_version: 6, ..txn() }, "not below start_version"),
            (BackupRequest { end_version: 1 << 62, ..txn() }, "in the future"),
            (BackupRequest { compression_type: 9, ..txn() }, "unknown compression"),
            (BackupRequest { mode: pb::BackupMode::File as i32, ..txn() }, "SCAN"),
            (BackupRequest { cipher_info: short_key, ..txn() }, "key has 5 bytes"),
            (BackupRequest { start_version: 1, ..raw() }, "no incremental"),
            (BackupRequest { cf: "raft".into(), ..raw() }, "column family"),
            (BackupRequest { dst_api_version: ApiVersion::V1ttl as i32, ..raw() }, "dst_api_version"),
        ] {
            let responses = back_up(&node.tikv, &request).await;
            let error = responses[0].error.as_ref().expect("an error");
            assert!(error.msg.contains(text) && responses.iter().all(|response| response.error.is_some()), "{error:?}");
        }
    });
}
