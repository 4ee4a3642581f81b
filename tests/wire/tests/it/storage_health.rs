//! Region sizes stay accurate, and the space of dead data is reclaimed without further writes. GC avoids useless scans,
//! and requests below the GC horizon are rejected.

use std::ops::Range;
use std::time::Duration;

use crate::common::clients::Clients;
use crate::common::storage::{
    Api, KEYS_PER_MIB, MIB, RequestError, VALUE_BYTES, check_values, config, fill, key, restart, send, sst_files,
    try_fill, try_fill_with, value, wait_for_scrub,
};
use crate::common::{block_on, bytes, txn};
use basalt_wire::cluster::{Cluster, ClusterOptions};
use basalt_wire::process::wait_for;
use bytes::Bytes;
use proto::kvrpcpb as kv;
use serde_json::json;

/// The raw keys of most tests: 8 MiB.
const KEYS: u32 = 8 * KEYS_PER_MIB;
/// Counts the bytes that scans have read to measure region sizes.
const MEASURED: &str = "basalt_shard_measured_bytes_total";
const GC_SCANNED: &str = "basalt_shard_gc_scanned_total";
const GC_DELETED: &str = "basalt_shard_gc_deleted_total";
const V2: &str = "storage.api-version = 2\nstorage.enable-ttl = true\n";
/// Only the test raises the safe point, and only sweeps (GC passes over a region) remove versions.
const MANUAL_GC: &str = "basalt.gc-life-time = '0s'\ngc.enable-compaction-filter = false";

fn one_node(more: &str) -> Cluster {
    Cluster::start(ClusterOptions { nodes: 1, config: config(more), ..ClusterOptions::default() })
}

/// Returns a node's size estimate of the only region, or 0 while it has no replica.
fn region_bytes(cluster: &Cluster, number: usize) -> u64 {
    let region = cluster.status(number, &format!("/region?region={}", cluster.regions()[0]["id"]));
    region.map_or(0, |region| region["approximate_bytes"].as_u64().expect("a size"))
}

/// Returns whether `bytes` is within 1/16 of the size of `keys` pairs.
fn is_size_of(bytes: u64, keys: u32) -> bool {
    let expected = u64::from(keys) * (key(0).len() + VALUE_BYTES) as u64;
    bytes.abs_diff(expected) <= expected / 16
}

/// Waits until both the node and PD report the size of `keys` pairs.
fn wait_for_size(cluster: &Cluster, what: &str, keys: u32) {
    wait_for(&format!("the size {what}"), || is_size_of(region_bytes(cluster, 0), keys));
    wait_for(&format!("PD's size {what}"), || cluster.regions()[0]["approximate_size"] == keys / KEYS_PER_MIB);
}

fn sst_bytes(cluster: &Cluster, number: usize) -> u64 {
    // A compaction may remove a file meanwhile.
    sst_files(cluster, number).iter().filter_map(|path| path.metadata().ok()).map(|file| file.len()).sum()
}

/// Waits until most of [`KEYS`] is flushed.
fn wait_for_ssts(cluster: &Cluster, number: usize) {
    wait_for("6 MiB of SSTs", || sst_bytes(cluster, number) >= 6 * MIB);
}

fn delete(cluster: &Cluster, numbers: Range<u32>) {
    let response: kv::RawBatchDeleteResponse =
        send(cluster, Api::Raw, &key(numbers.start), "RawBatchDelete", |context| kv::RawBatchDeleteRequest {
            context,
            keys: numbers.clone().map(key).collect(),
            ..Default::default()
        });
    assert_eq!(response.error, "");
}

fn delete_range(cluster: &Cluster, numbers: Range<u32>) {
    let (start, end) = (key(numbers.start), key(numbers.end));
    let response: kv::RawDeleteRangeResponse = send(cluster, Api::Raw, &start, "RawDeleteRange", |context| {
        kv::RawDeleteRangeRequest { context, start_key: start.clone(), end_key: end.clone(), ..Default::default() }
    });
    assert_eq!(response.error, "");
}

#[test]
fn a_restart_keeps_the_size_without_a_scan() {
    let mut cluster = one_node("");
    fill(&cluster, 0..KEYS);
    wait_for("the scans to end", || {
        let before = cluster.metric(0, MEASURED);
        wait_for_scrub(&cluster, 0);
        before > 0 && cluster.metric(0, MEASURED) == before
    });
    let size = region_bytes(&cluster, 0);
    assert!(is_size_of(size, KEYS), "{size}");
    restart(&mut cluster, 0);
    assert_eq!(region_bytes(&cluster, 0), size);
    wait_for_scrub(&cluster, 0);
    assert_eq!((region_bytes(&cluster, 0), cluster.metric(0, MEASURED)), (size, 0));
    wait_for_size(&cluster, "after the restart", KEYS);
}

#[test]
fn the_size_follows_overwrites_deletes_and_range_deletes() {
    let cluster = one_node("");
    fill(&cluster, 0..KEYS);
    wait_for_size(&cluster, "after puts", KEYS);
    fill(&cluster, 0..KEYS);
    wait_for_size(&cluster, "after overwrites", KEYS);
    delete(&cluster, KEYS / 2..KEYS);
    wait_for_size(&cluster, "after deletes", KEYS / 2);
    delete_range(&cluster, KEYS / 4..KEYS);
    wait_for_size(&cluster, "after a range delete", KEYS / 4);
}

#[test]
fn a_replica_from_a_snapshot_knows_its_size() {
    let mut cluster = one_node("");
    fill(&cluster, 0..KEYS / 2);
    for name in ["node-1", "node-2"] {
        cluster.add(cluster.dir().join(name), "127.0.0.1:0");
    }
    cluster.replicate(3);
    wait_for("the size of the new replica", || is_size_of(region_bytes(&cluster, 1), KEYS / 2));
    restart(&mut cluster, 1);
    let size = region_bytes(&cluster, 1);
    assert!(is_size_of(size, KEYS / 2), "{size}");
}

#[test]
fn region_max_keys_counts_write_records_and_not_raw_keys() {
    let cluster = one_node("coprocessor.region-max-keys = 20\ncoprocessor.region-split-keys = 10");
    fill(&cluster, 0..KEYS_PER_MIB);
    wait_for("a scan of the raw keys", || cluster.metric(0, MEASURED) >= MIB);
    wait_for_scrub(&cluster, 0);
    assert_eq!(cluster.regions().len(), 1);
    commit(&cluster, (0..50).map(|number| put(&format!("t{number:02}"), "value")).collect());
    wait_for("regions of ten write records", || cluster.regions().len() >= 4);
}

#[test]
fn space_is_reclaimed_after_deletes() {
    for remove in [delete, delete_range] {
        let cluster = one_node("");
        fill(&cluster, 0..KEYS);
        wait_for_ssts(&cluster, 0);
        remove(&cluster, 10..KEYS);
        wait_for("the SSTs to shrink", || sst_bytes(&cluster, 0) < 2 * MIB);
        check_values(&cluster, Api::Raw, 0..10);
    }
}

fn check_space_reclaimed_after_expiry(api: Api, more: &str) {
    let cluster = one_node(&format!("{more}storage.ttl-check-poll-interval = '1s'"));
    try_fill(&cluster, api, 0..10, 0).expect("puts");
    // The values must outlive their flush, which drops expired values.
    try_fill(&cluster, api, 10..KEYS, 8).expect("puts");
    wait_for("SSTs", || sst_bytes(&cluster, 0) >= 3 * MIB);
    wait_for("the SSTs to shrink", || sst_bytes(&cluster, 0) < 2 * MIB);
    check_values(&cluster, api, 0..10);
}

#[test]
fn space_is_reclaimed_after_expiry_under_api_v1() {
    check_space_reclaimed_after_expiry(Api::Raw, "storage.enable-ttl = true\n");
}

#[test]
fn space_is_reclaimed_after_expiry_under_api_v2() {
    check_space_reclaimed_after_expiry(Api::RawV2, &format!("{V2}basalt.gc-life-time = '3s'\n"));
}

#[test]
fn space_is_reclaimed_after_overwrites_under_api_v2() {
    let mut cluster = one_node(&format!("{V2}basalt.gc-life-time = '0s'"));
    // The versions of a key differ, so that a compaction cannot compress them.
    for round in (0..16).rev() {
        try_fill_with(&cluster, Api::RawV2, 0..KEYS / 16, 0, |number| value(number + round * KEYS)).expect("puts");
    }
    wait_for_ssts(&cluster, 0);
    cluster.ctl(&["facts", "set", "gc-life-time", "3s"]);
    cluster.nodes[0].environment.push(("BASALT_BASALT__GC_LIFE_TIME".into(), "3s".into()));
    restart(&mut cluster, 0);
    wait_for("the SSTs to shrink", || sst_bytes(&cluster, 0) < 2 * MIB);
    check_values(&cluster, Api::RawV2, 0..KEYS / 16);
}

#[test]
fn space_is_reclaimed_after_a_peer_is_removed() {
    let cluster = Cluster::replicated(3, 1, &config(""));
    fill(&cluster, 0..KEYS);
    (0..3).for_each(|number| wait_for_ssts(&cluster, number));
    cluster.post("/pd/api/v1/config", &json!({ "max-replicas": 2 }));
    cluster.wait_for_replicas(2);
    wait_for("the SSTs of one node to shrink", || (0..3).any(|number| sst_bytes(&cluster, number) < 2 * MIB));
    check_values(&cluster, Api::Raw, 0..KEYS);
}

/// Puts these keys. Returns false if the store is full.
fn fits(cluster: &Cluster, numbers: Range<u32>) -> bool {
    match try_fill(cluster, Api::Raw, numbers, 0) {
        Ok(()) => true,
        Err(RequestError::Region(error)) if error.disk_full.is_some() => false,
        Err(other) => panic!("{other:?}"),
    }
}

const SMALL_LOG: &str =
    "basalt.replay-cap = '4MiB'\nbasalt.log-segment-size = '1MiB'\nstorage.reserve-space = '8MiB'\n";

/// Deletes the first `keys`, and writes [`KEYS`] others.
fn empty_and_refill(cluster: &Cluster, keys: u32) {
    delete_range(cluster, 0..keys);
    wait_for("the SSTs to shrink", || sst_bytes(cluster, 0) < 2 * MIB);
    for first in (keys..keys + KEYS).step_by(KEYS_PER_MIB as usize) {
        wait_for("a write to the emptied store", || fits(cluster, first..first + KEYS_PER_MIB));
    }
    check_values(cluster, Api::Raw, keys..keys + KEYS);
}

#[test]
fn store_at_capacity_accepts_writes_after_it_is_emptied() {
    let cluster = one_node(&format!("{SMALL_LOG}raftstore.capacity = '32MiB'"));
    let is_refused = |first: &u32| {
        // The node checks its disk usage twice a second.
        std::thread::sleep(Duration::from_millis(100));
        !fits(&cluster, *first..first + KEYS_PER_MIB)
    };
    let keys = (0..64).map(|mib| mib * KEYS_PER_MIB).find(is_refused).expect("the store gets full");
    assert!(keys > KEYS, "full after {keys} keys");
    empty_and_refill(&cluster, keys);
}

#[test]
fn store_above_capacity_accepts_writes_after_it_is_emptied() {
    let mut cluster = one_node(SMALL_LOG);
    fill(&cluster, 0..4 * KEYS);
    cluster.nodes[0].environment.push(("BASALT_RAFTSTORE__CAPACITY".into(), "30MiB".into()));
    restart(&mut cluster, 0);
    wait_for("a full store", || !fits(&cluster, 0..1));
    empty_and_refill(&cluster, 4 * KEYS);
}

fn timestamp(cluster: &Cluster) -> u64 {
    block_on(async { Clients::connect(cluster).await.timestamp().await })
}

fn put(key: &str, value: impl AsRef<[u8]>) -> kv::Mutation {
    kv::Mutation { key: bytes(key), value: bytes(value), ..Default::default() }
}

fn prewrite(cluster: &Cluster, start_version: u64, mutations: &[kv::Mutation]) -> kv::PrewriteResponse {
    send(cluster, Api::Txn, &mutations[0].key, "KvPrewrite", |context| kv::PrewriteRequest {
        context,
        mutations: mutations.to_vec(),
        primary_lock: mutations[0].key.clone(),
        start_version,
        lock_ttl: 60_000,
        ..Default::default()
    })
}

/// Commits mutations within one region.
fn commit(cluster: &Cluster, mutations: Vec<kv::Mutation>) {
    let start_version = timestamp(cluster);
    assert_eq!(prewrite(cluster, start_version, &mutations).errors, []);
    let keys: Vec<Bytes> = mutations.into_iter().map(|mutation| mutation.key).collect();
    let commit_version = timestamp(cluster);
    let response: kv::CommitResponse = send(cluster, Api::Txn, &keys[0], "KvCommit", |context| kv::CommitRequest {
        context,
        start_version,
        keys: keys.clone(),
        commit_version,
        ..Default::default()
    });
    assert_eq!(response.error, None);
}

/// Starts a node with two regions, split at "m".
fn two_regions() -> Cluster {
    let cluster = one_node(MANUAL_GC);
    let response: kv::SplitRegionResponse = send(&cluster, Api::Txn, b"m", "SplitRegion", |context| {
        kv::SplitRegionRequest { context, split_keys: vec![bytes("m")], ..Default::default() }
    });
    assert_eq!(response.regions.len(), 2);
    wait_for("two regions", || cluster.regions().len() == 2);
    cluster
}

fn raise_safe_point(cluster: &Cluster) {
    block_on(async {
        let client = txn::client(&cluster.pd).await;
        let now = client.current_timestamp().await.expect("a timestamp");
        assert!(client.gc(now).await.expect("PD accepts the safe point"));
    });
}

#[test]
fn one_update_among_many_rows_causes_no_sweep() {
    const ROWS: u32 = 500;
    let cluster = two_regions();
    commit(&cluster, (0..ROWS).map(|number| put(&format!("a{number:03}"), value(number))).collect());
    commit(&cluster, vec![put("z", "first")]);
    raise_safe_point(&cluster);
    wait_for("the first sweep", || cluster.metric(0, GC_SCANNED) > u64::from(ROWS));
    let scanned = cluster.metric(0, GC_SCANNED);
    commit(&cluster, vec![put("a007", value(0))]);
    // Any garbage triggers a sweep of the small region, which shows that the GC worker has completed a round.
    for round in 1..=2 {
        commit(&cluster, vec![put("z", "next")]);
        raise_safe_point(&cluster);
        wait_for("a sweep of the small region", || cluster.metric(0, GC_DELETED) >= round);
    }
    let more = cluster.metric(0, GC_SCANNED) - scanned;
    assert!(more < 10, "{more} records were scanned");
}

#[test]
fn old_timestamps_are_refused_only_where_versions_were_removed() {
    let mut cluster = two_regions();
    commit(&cluster, vec![put("a", "old"), put("b", "old")]);
    commit(&cluster, vec![put("x", "old")]);
    let old = timestamp(&cluster);
    commit(&cluster, vec![put("a", "new"), kv::Mutation { op: kv::Op::Del.into(), ..put("b", "") }]);
    raise_safe_point(&cluster);
    wait_for("the removal of three records", || cluster.metric(0, GC_DELETED) >= 3);

    let get = |cluster: &Cluster, key: &str, version| -> kv::GetResponse {
        let request = |context| kv::GetRequest { context, key: bytes(key), version, ..Default::default() };
        send(cluster, Api::Txn, key.as_bytes(), "KvGet", request)
    };
    let scan = |cluster: &Cluster, start: &str, end: &str| -> kv::ScanResponse {
        send(cluster, Api::Txn, start.as_bytes(), "KvScan", |context| kv::ScanRequest {
            context,
            start_key: bytes(start),
            end_key: bytes(end),
            version: old,
            limit: 10,
            ..Default::default()
        })
    };
    let check_refused = |what: &str, error: Option<kv::KeyError>| {
        assert!(error.as_ref().is_some_and(|error| error.abort.contains("GC life time")), "{what}: {error:?}");
    };
    for untouched in ["y", "z"] {
        check_refused("a get", get(&cluster, "a", old).error);
        check_refused("a scan", scan(&cluster, "a", "c").error);
        check_refused("a prewrite", prewrite(&cluster, old, &[put("b", "late")]).errors.pop());
        assert_eq!(get(&cluster, "a", timestamp(&cluster)).value, "new");

        assert_eq!(get(&cluster, "x", old).value, "old");
        let values: Vec<Bytes> = scan(&cluster, "x", "y").pairs.into_iter().map(|pair| pair.value).collect();
        assert_eq!(values, ["old"]);
        assert_eq!(prewrite(&cluster, old, &[put(untouched, "late")]).errors, []);
        restart(&mut cluster, 0);
    }
}
