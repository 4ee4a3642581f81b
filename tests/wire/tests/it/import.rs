//! The import service: staging and ingesting files on replicas that crash or lose them, and the requests it refuses.

use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};

use basalt_wire::cluster::Cluster;
use basalt_wire::process::wait_for;
use bytes::Bytes;
use prost::Message as _;
use proto::import_sstpb::{self as pb, SstMeta, raw_write_request, upload_request, write_request};
use proto::kvrpcpb::{self as kv, Context};
use proto::{errorpb, metapb};

use crate::common::clients::{Clients, Route};
use crate::common::rpc::{Rpc, Status, code};
use crate::common::{FAST_HEARTBEATS, STEADY_LEADERS, block_on, bytes, context, with_node};

const UNKNOWN: u32 = 2;
/// With these many keys, an import is too large to be replicated as an ordinary write.
const LARGE: u32 = 3000;

pub(crate) fn path(method: &str) -> String {
    format!("/import_sstpb.ImportSST/{method}")
}

fn key(number: u32) -> Bytes {
    format!("t{number:06}").into()
}

/// Every other value is too long for a write record.
pub(crate) fn value(number: u32, commit_ts: u64) -> Bytes {
    format!("{number}@{commit_ts}{}", " ".repeat(number as usize % 2 * 1000)).into()
}

pub(crate) fn meta(region: &metapb::Region, uuid: u8) -> SstMeta {
    SstMeta {
        uuid: vec![uuid; 16].into(),
        region_id: region.id,
        region_epoch: region.region_epoch,
        ..Default::default()
    }
}

pub(crate) fn batch(numbers: impl IntoIterator<Item = u32>, commit_ts: u64) -> pb::WriteBatch {
    let pair = |number| pb::Pair { key: key(number), value: value(number, commit_ts), op: 0 };
    pb::WriteBatch { commit_ts, pairs: numbers.into_iter().map(pair).collect() }
}

/// Makes a client-streaming call.
async fn stream(rpc: &Rpc, method: &str, messages: impl IntoIterator<Item = Vec<u8>>) -> Result<Bytes, Status> {
    let mut call = rpc.open(&path(method), &[]).await;
    messages.into_iter().for_each(|message| call.send(&message, false));
    call.close();
    let response = call.next().await;
    let status = call.finish().await;
    response.ok_or(status)
}

pub(crate) async fn write(rpc: &Rpc, meta: &SstMeta, batch: pb::WriteBatch) -> Result<Vec<SstMeta>, Status> {
    let chunks = [write_request::Chunk::Meta(meta.clone()), write_request::Chunk::Batch(batch)];
    let messages = chunks.map(|chunk| pb::WriteRequest { chunk: Some(chunk), context: None }.encode_to_vec());
    Ok(pb::WriteResponse::decode(stream(rpc, "Write", messages).await?).expect("a response").metas)
}

async fn upload(rpc: &Rpc, meta: &SstMeta, file: &[u8]) -> Result<(), Status> {
    let data = file.chunks(1000).map(|chunk| upload_request::Chunk::Data(bytes(chunk)));
    let chunks = std::iter::once(upload_request::Chunk::Meta(meta.clone())).chain(data);
    stream(rpc, "Upload", chunks.map(|chunk| pb::UploadRequest { chunk: Some(chunk) }.encode_to_vec())).await.map(drop)
}

pub(crate) async fn ingest(rpc: &Rpc, context: &Context, ssts: &[SstMeta]) -> Option<errorpb::Error> {
    let request = pb::MultiIngestRequest { context: Some(context.clone()), ssts: ssts.to_vec() };
    rpc.call::<pb::IngestResponse>(&path("MultiIngest"), &request).await.expect("a response").error
}

async fn import(rpc: &Rpc, region: &metapb::Region, uuid: u8, batch: pb::WriteBatch) {
    let ssts = write(rpc, &meta(region, uuid), batch).await.expect("staged files");
    assert_eq!(ingest(rpc, &context(region), &ssts).await, None);
}

pub(crate) async fn get(rpc: &Rpc, context: &Context, number: u32) -> Option<Bytes> {
    let request =
        kv::GetRequest { context: Some(context.clone()), key: key(number), version: 1000, ..Default::default() };
    let response: kv::GetResponse = rpc.tikv("KvGet", &request).await;
    assert_eq!((response.region_error, response.error), (None, None));
    (!response.not_found).then_some(response.value)
}

pub(crate) fn staged_files(data_dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(data_dir.join("import")).expect("the staging directory");
    entries.map(|entry| entry.expect("an entry").path()).collect()
}

fn three_replicas(config: &str) -> Cluster {
    Cluster::replicated(3, 2, &format!("{config}[raftstore]\n{FAST_HEARTBEATS}"))
}

async fn stage_on(clients: &Clients, route: &Route, peers: &[metapb::Peer], numbers: Range<u32>) -> Vec<SstMeta> {
    let (meta, mut ssts) = (meta(&route.region, numbers.start as u8), Vec::new());
    for peer in peers {
        ssts = write(clients.store(*peer), &meta, batch(numbers.clone(), 10)).await.expect("staged files");
    }
    ssts
}

/// Ingests at the current leader, and retries while the cluster elects one or reconnects.
async fn ingest_at_leader(clients: &Clients, ssts: &[SstMeta]) -> Option<errorpb::Error> {
    for _ in 0..300 {
        let route = clients.route(b"").await;
        match ingest(clients.store(route.leader), &route.context(route.leader), ssts).await {
            Some(error) if error.not_leader.is_some() || error.server_is_busy.is_some() => {}
            outcome => return outcome,
        }
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    }
    panic!("no leader accepted the ingest");
}

#[test]
fn staged_files_survive_a_crash_and_reach_every_replica() {
    let mut cluster = three_replicas("");
    let (large, small) = block_on(async {
        let clients = Clients::connect(&cluster).await;
        let route = clients.route(b"").await;
        let large = stage_on(&clients, &route, &route.region.peers, 0..LARGE).await;
        (large, stage_on(&clients, &route, &route.region.peers, LARGE..LARGE + 10).await)
    });
    assert_eq!(large.iter().map(|sst| &sst.cf_name).collect::<Vec<_>>(), ["default", "write"]);
    (0..3).for_each(|number| cluster.kill(number));
    (0..3).for_each(|number| cluster.launch(number));
    block_on(async {
        let clients = Clients::connect(&cluster).await;
        assert_eq!(ingest_at_leader(&clients, &large).await, None);
        assert_eq!(ingest_at_leader(&clients, &small).await, None);
        let again = ingest_at_leader(&clients, &large).await.expect("the files are gone");
        assert!(again.stale_command.is_some(), "{again:?}");
    });
    let sum = |cluster: &Cluster, name| (0..3).map(|number| cluster.metric(number, name)).sum::<u64>();
    wait_for("every replica to ingest", || sum(&cluster, "basalt_shard_imports_total") == 3);
    assert_eq!(sum(&cluster, "basalt_shard_imports_inline_total"), 1);
    (0..3).for_each(|number| cluster.kill(number));
    (0..3).for_each(|number| cluster.launch(number));
    block_on(async {
        let clients = Clients::connect(&cluster).await;
        let route = clients.put(b"raw", b"").await;
        for number in [0, 1, LARGE - 1, LARGE, LARGE + 9] {
            let found = get(clients.store(route.leader), &route.context(route.leader), number).await;
            assert_eq!(found, Some(value(number, 10)));
        }
    });
    cluster.check_consistency();
}

#[test]
fn an_ingest_needs_intact_files_on_a_quorum() {
    let cluster = three_replicas(STEADY_LEADERS);
    let snapshots = || (0..3).map(|number| cluster.metric(number, "basalt_shard_ingests_total")).sum::<u64>();
    let snapshots_before = snapshots();
    block_on(async {
        let clients = Clients::connect(&cluster).await;
        let route = clients.route(b"").await;
        let last = route.followers().last().expect("a follower");
        let assert_refused = async |ssts: &[SstMeta]| {
            let error = ingest_at_leader(&clients, ssts).await.expect("an error");
            assert!(error.stale_command.is_some() && error.message.contains("lacks a file"), "{error:?}");
        };
        let ssts = stage_on(&clients, &route, &[route.leader], 0..LARGE).await;
        assert_refused(&ssts).await;

        write(clients.store(last), &meta(&route.region, 0), batch(0..LARGE, 11)).await.expect("other pairs");
        assert_refused(&ssts).await;

        stage_on(&clients, &route, &[last], 0..LARGE).await;
        let node = cluster.nodes.iter().find(|node| node.store_id == last.store_id).expect("its node");
        let files = staged_files(&node.data_dir);
        let is_sst = |file: &&PathBuf| file.extension().is_some_and(|extension| extension == "sst");
        files.iter().filter(is_sst).for_each(|file| fs::write(file, "corrupt").expect("a write"));
        assert_refused(&ssts).await;

        stage_on(&clients, &route, &[last], 0..LARGE).await;
        assert_eq!(ingest_at_leader(&clients, &ssts).await, None);
    });
    wait_for("the third replica to get a snapshot", || snapshots() > snapshots_before);
    cluster.check_consistency();
    for node in cluster.nodes.iter().filter(|node| node.data_dir.join("import").exists()) {
        wait_for("the files to be deleted", || staged_files(&node.data_dir).is_empty());
    }
}

#[test]
fn imported_versions_are_read_and_their_duplicates_found() {
    with_node(2, "", async |node| {
        let (rpc, region) = (&node.tikv, node.region(b"").await);
        let context = context(&region);
        import(rpc, &region, 1, batch(0..4, 10)).await;
        let deletion = pb::Pair { key: key(2), value: Bytes::new(), op: pb::pair::Op::Delete as i32 };
        import(rpc, &region, 2, pb::WriteBatch { commit_ts: 15, pairs: vec![deletion] }).await;
        import(rpc, &region, 3, batch([1, 3], 20)).await;
        // The reads cache their rows, which the ingestion must invalidate.
        assert_eq!(get(rpc, &context, 1).await, Some(value(1, 20)));
        assert_eq!(get(rpc, &context, 2).await, None);
        import(rpc, &region, 4, batch(1..LARGE, 30)).await;
        assert_eq!(get(rpc, &context, 1).await, Some(value(1, 30)));

        let detect = async |end: u32, min_commit_ts, key_only| {
            let (context, start_key, end_key) = (Some(context.clone()), key(0), key(end));
            let request = pb::DuplicateDetectRequest { context, start_key, end_key, key_only, min_commit_ts };
            let mut call = rpc.open(&path("DuplicateDetect"), &[]).await;
            call.send(&request.encode_to_vec(), true);
            call.next().await.map(|response| pb::DuplicateDetectResponse::decode(response).expect("a response").pairs)
        };
        let pair = |(number, commit_ts)| pb::KvPair { key: key(number), value: value(number, commit_ts), commit_ts };
        assert_eq!(detect(LARGE, 25, false).await, Some([(1, 30), (1, 20), (3, 30), (3, 20)].map(pair).into()));
        assert_eq!(detect(3, 0, false).await, Some([(1, 30), (1, 20), (1, 10)].map(pair).into()));
        let without_value = pb::KvPair { value: Bytes::new(), ..pair((1, 20)) };
        assert_eq!(detect(3, 25, true).await, Some(vec![without_value]));
        assert_eq!(detect(LARGE, 30, false).await, None);
    });
}

#[test]
fn an_uploaded_sst_is_checked_and_ingested() {
    let cluster = Cluster::replicated(1, 1, "");
    block_on(async {
        let clients = Clients::connect(&cluster).await;
        let Route { region, leader } = clients.route(b"").await;
        let rpc = clients.store(leader);
        // The node itself builds the SST, for files that are never ingested.
        write(rpc, &meta(&region, 1), batch((0..400).step_by(2), 10)).await.expect("staged files");
        let file = fs::read(cluster.nodes[0].data_dir.join("import/1.sst")).expect("the staged SST");
        let mut crc = flate2::Crc::new();
        crc.update(&file);
        let valid =
            SstMeta { cf_name: "write".into(), crc32: crc.sum(), length: file.len() as u64, ..meta(&region, 2) };
        let unchecked = SstMeta { crc32: 0, length: 0, ..valid.clone() };
        let cases = [
            (SstMeta { crc32: 1, ..valid.clone() }, &file[..], code::DATA_LOSS),
            (valid.clone(), &file[1..], code::DATA_LOSS),
            (unchecked.clone(), &file[1..], code::INVALID_ARGUMENT),
            (unchecked, &[], code::INVALID_ARGUMENT),
            (SstMeta { cf_name: "../write".into(), ..valid.clone() }, &file, code::INVALID_ARGUMENT),
            (SstMeta { cf_name: "lock".into(), ..valid.clone() }, &file, code::INVALID_ARGUMENT),
        ];
        for (meta, file, expected) in cases {
            let status = upload(rpc, &meta, file).await.expect_err("a refusal");
            assert_eq!(status.code, expected, "{meta:?}: {status:?}");
        }
        upload(rpc, &valid, &file).await.expect("a staged file");
        let request = pb::IngestRequest { context: Some(context(&region)), sst: Some(valid) };
        assert_eq!(rpc.call(&path("Ingest"), &request).await, Ok(pb::IngestResponse::default()));
        assert_eq!(get(rpc, &context(&region), 398).await, Some(value(398, 10)));
    });
}

#[test]
fn raw_pairs_get_a_ttl_only_if_it_is_enabled() {
    for (config, has_ttl) in [("storage.enable-ttl = true", true), ("", false)] {
        with_node(1, config, async |node| {
            let (rpc, region) = (&node.tikv, node.region(b"").await);
            let batch = pb::RawWriteBatch { ttl: 100_000, pairs: batch(0..LARGE, 1).pairs, ts: 0 };
            let chunks = [raw_write_request::Chunk::Meta(meta(&region, 1)), raw_write_request::Chunk::Batch(batch)];
            let messages =
                chunks.map(|chunk| pb::RawWriteRequest { chunk: Some(chunk), context: None }.encode_to_vec());
            let response = match stream(rpc, "RawWrite", messages).await {
                Ok(response) if has_ttl => pb::RawWriteResponse::decode(response).expect("a response"),
                other => return assert!(!has_ttl && other.is_err_and(|status| status.message.contains("TTL"))),
            };
            assert_eq!(node.get(&key(7)).await, None);
            assert_eq!(ingest(rpc, &context(&region), &response.metas).await, None);
            assert_eq!(node.get(&key(7)).await, Some(value(7, 1)));
            let request =
                kv::RawGetKeyTtlRequest { context: Some(context(&region)), key: key(7), ..Default::default() };
            let response: kv::RawGetKeyTtlResponse = rpc.tikv("RawGetKeyTTL", &request).await;
            assert!((90_000..=100_000).contains(&response.ttl), "{response:?}");
        });
    }
}

#[test]
fn invalid_and_stale_writes_are_refused() {
    with_node(1, "", async |node| {
        let (rpc, whole) = (&node.tikv, node.region(b"").await);
        let staged = write(rpc, &meta(&whole, 1), batch(0..2, 10)).await.expect("staged files");
        let region = node.split(&context(&whole), &[b"t000100"]).await.swap_remove(0);
        let error = ingest(rpc, &context(&region), &staged).await.expect("an error");
        assert!(error.epoch_not_match.is_some() || error.message.contains("must name files of region"), "{error:?}");

        let valid = meta(&region, 2);
        let ahead = region.region_epoch.map(|epoch| metapb::RegionEpoch { version: epoch.version + 1, ..epoch });
        let invalid = code::INVALID_ARGUMENT;
        let cases = [
            (valid.clone(), batch([2, 1], 10), invalid, "out of order"),
            (valid.clone(), batch([1, 1], 10), invalid, "out of order"),
            (valid.clone(), batch([1, 200], 10), invalid, "is not in region"),
            (valid.clone(), batch([1], 0), invalid, "no commit timestamp"),
            (SstMeta { uuid: "../../x".into(), ..valid.clone() }, batch([1], 10), invalid, "uuid"),
            (SstMeta { region_epoch: None, ..valid.clone() }, batch([1], 10), invalid, "no region epoch"),
            (SstMeta { api_version: kv::ApiVersion::V1ttl as i32, ..valid.clone() }, batch([1], 10), invalid, "TTL"),
            (meta(&whole, 2), batch([1], 10), UNKNOWN, "RequestTooOld"),
            (SstMeta { region_epoch: ahead, ..valid.clone() }, batch([1], 10), UNKNOWN, "RequestTooNew"),
        ];
        for (meta, batch, code, text) in cases {
            let status = write(rpc, &meta, batch).await.expect_err(text);
            assert!(status.code == code && status.message.contains(text), "{text}: {status:?}");
        }
        assert_eq!(stream(rpc, "Write", []).await.map_err(|status| status.code), Err(invalid));
        assert_eq!(get(rpc, &context(&region), 1).await, None);
    });
}

#[test]
fn switches_and_compactions_are_honoured_or_refused() {
    with_node(2, "", async |node| {
        let rpc = &node.tikv;
        for mode in [pb::SwitchMode::Import as i32, pb::SwitchMode::Normal as i32] {
            let request = pb::SwitchModeRequest { mode, ranges: Vec::new() };
            assert_eq!(rpc.call(&path("SwitchMode"), &request).await, Ok(()));
            assert_eq!(rpc.call(&path("GetMode"), &()).await, Ok(pb::GetModeResponse { mode }));
        }
        for suspends in [true, false] {
            let request = pb::SuspendImportRpcRequest {
                should_suspend_imports: suspends,
                duration_in_secs: 600,
                caller: "test".into(),
            };
            let response = pb::SuspendImportRpcResponse { already_suspended: !suspends };
            assert_eq!(rpc.call(&path("SuspendImportRPC"), &request).await, Ok(response));
            let error = ingest(rpc, &Context::default(), &[]).await;
            assert_eq!(error.map(|error| error.server_is_busy.is_some()), suspends.then_some(true));
        }
        let code_of = |result: Result<(), Status>| result.err().map(|status| status.code);
        for (output_level, expected) in [(-1, None), (1, Some(code::INVALID_ARGUMENT))] {
            let request = pb::CompactRequest { output_level, ..Default::default() };
            assert_eq!(code_of(rpc.call(&path("Compact"), &request).await), expected);
        }
    });
}
