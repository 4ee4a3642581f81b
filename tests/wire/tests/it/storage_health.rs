//! Region sizes stay true, the space of dead data returns without further writes, and GC neither scans for nothing nor lets
//! requests miss what it has removed.

use std::ops::Range;
use std::time::Duration;

use crate::common::clients::Clients;
use crate::common::storage::{
    Api, KEYS_PER_MIB, MIB, Refused, VALUE_BYTES, ask, check_values, config, fill, key, restart, sst_files, try_fill,
    try_fill_with, value, wait_for_scrub,
};
use crate::common::{bytes, on_a_runtime, txn};
use basalt_wire::fleet::{Fleet, Plan};
use basalt_wire::process::wait_for;
use bytes::Bytes;
use proto::kvrpcpb as kv;
use serde_json::json;

/// The raw keys of most tests: 8 MiB.
const KEYS: u32 = 8 * KEYS_PER_MIB;
const MEASURED: &str = "basalt_shard_measured_bytes_total";
const GC_SCANNED: &str = "basalt_shard_gc_scanned_total";
const GC_DELETED: &str = "basalt_shard_gc_deleted_total";
const V2: &str = "storage.api-version = 2\nstorage.enable-ttl = true\n";
/// Only the test raises the safe point, and only sweeps remove versions.
const MANUAL_GC: &str = "basalt.gc-life-time = '0s'\ngc.enable-compaction-filter = false";

fn one_node(more: &str) -> Fleet {
    Fleet::start(Plan { nodes: 1, config: config(more), ..Plan::default() })
}

/// The size that a node gives for the only region; 0 while it has no replica.
fn region_bytes(fleet: &Fleet, number: usize) -> u64 {
    let region = fleet.status(number, &format!("/region?region={}", fleet.regions()[0]["id"]));
    region.map_or(0, |region| region["approximate_bytes"].as_u64().expect("a size"))
}

/// Whether `bytes` is within a sixteenth of what so many keys take.
fn is_size_of(bytes: u64, keys: u32) -> bool {
    let expected = u64::from(keys) * (key(0).len() + VALUE_BYTES) as u64;
    bytes.abs_diff(expected) <= expected / 16
}

/// Waits until the node and PD give the size of so many keys.
fn wait_for_size(fleet: &Fleet, what: &str, keys: u32) {
    wait_for(&format!("the size {what}"), || is_size_of(region_bytes(fleet, 0), keys));
    wait_for(&format!("PD's size {what}"), || fleet.regions()[0]["approximate_size"] == keys / KEYS_PER_MIB);
}

fn sst_bytes(fleet: &Fleet, number: usize) -> u64 {
    // A compaction may remove a file meanwhile.
    sst_files(fleet, number).iter().filter_map(|path| path.metadata().ok()).map(|file| file.len()).sum()
}

/// Waits until most of [`KEYS`] is flushed.
fn wait_for_ssts(fleet: &Fleet, number: usize) {
    wait_for("6 MiB of SSTs", || sst_bytes(fleet, number) >= 6 * MIB);
}

fn delete(fleet: &Fleet, numbers: Range<u32>) {
    let response: kv::RawBatchDeleteResponse = ask(fleet, Api::Raw, &key(numbers.start), "RawBatchDelete", |context| {
        kv::RawBatchDeleteRequest { context, keys: numbers.clone().map(key).collect(), ..Default::default() }
    });
    assert_eq!(response.error, "");
}

fn delete_range(fleet: &Fleet, numbers: Range<u32>) {
    let (start, end) = (key(numbers.start), key(numbers.end));
    let response: kv::RawDeleteRangeResponse = ask(fleet, Api::Raw, &start, "RawDeleteRange", |context| {
        kv::RawDeleteRangeRequest { context, start_key: start.clone(), end_key: end.clone(), ..Default::default() }
    });
    assert_eq!(response.error, "");
}

#[test]
fn a_restart_keeps_the_size_without_a_scan() {
    let mut fleet = one_node("");
    fill(&fleet, 0..KEYS);
    wait_for("the scans to end", || {
        let before = fleet.metric(0, MEASURED);
        wait_for_scrub(&fleet, 0);
        before > 0 && fleet.metric(0, MEASURED) == before
    });
    let size = region_bytes(&fleet, 0);
    assert!(is_size_of(size, KEYS), "{size}");
    restart(&mut fleet, 0);
    assert_eq!(region_bytes(&fleet, 0), size);
    wait_for_scrub(&fleet, 0);
    assert_eq!((region_bytes(&fleet, 0), fleet.metric(0, MEASURED)), (size, 0));
    wait_for_size(&fleet, "after the restart", KEYS);
}

#[test]
fn the_size_follows_overwrites_deletes_and_range_deletes() {
    let fleet = one_node("");
    fill(&fleet, 0..KEYS);
    wait_for_size(&fleet, "after puts", KEYS);
    fill(&fleet, 0..KEYS);
    wait_for_size(&fleet, "after overwrites", KEYS);
    delete(&fleet, KEYS / 2..KEYS);
    wait_for_size(&fleet, "after deletes", KEYS / 2);
    delete_range(&fleet, KEYS / 4..KEYS);
    wait_for_size(&fleet, "after a range delete", KEYS / 4);
}

#[test]
fn a_replica_from_a_snapshot_knows_its_size() {
    let mut fleet = one_node("");
    fill(&fleet, 0..KEYS / 2);
    for name in ["node-1", "node-2"] {
        fleet.add(fleet.dir().join(name), "127.0.0.1:0");
    }
    fleet.replicate(3);
    wait_for("the size of the new replica", || is_size_of(region_bytes(&fleet, 1), KEYS / 2));
    restart(&mut fleet, 1);
    let size = region_bytes(&fleet, 1);
    assert!(is_size_of(size, KEYS / 2), "{size}");
}

#[test]
fn region_max_keys_counts_write_records_and_not_raw_keys() {
    let fleet = one_node("coprocessor.region-max-keys = 20\ncoprocessor.region-split-keys = 10");
    fill(&fleet, 0..KEYS_PER_MIB);
    wait_for("a scan of the raw keys", || fleet.metric(0, MEASURED) >= MIB);
    wait_for_scrub(&fleet, 0);
    assert_eq!(fleet.regions().len(), 1);
    commit(&fleet, (0..50).map(|number| put(&format!("t{number:02}"), "value")).collect());
    wait_for("regions of ten write records", || fleet.regions().len() >= 4);
}

#[test]
fn space_returns_after_deletes() {
    for remove in [delete, delete_range] {
        let fleet = one_node("");
        fill(&fleet, 0..KEYS);
        wait_for_ssts(&fleet, 0);
        remove(&fleet, 10..KEYS);
        wait_for("the SSTs to shrink", || sst_bytes(&fleet, 0) < 2 * MIB);
        check_values(&fleet, Api::Raw, 0..10);
    }
}

fn space_returns_after_expiry(api: Api, more: &str) {
    let fleet = one_node(&format!("{more}storage.ttl-check-poll-interval = '1s'"));
    try_fill(&fleet, api, 0..10, 0).expect("puts");
    // They must outlive their flush, which drops expired values.
    try_fill(&fleet, api, 10..KEYS, 8).expect("puts");
    wait_for("SSTs", || sst_bytes(&fleet, 0) >= 3 * MIB);
    wait_for("the SSTs to shrink", || sst_bytes(&fleet, 0) < 2 * MIB);
    check_values(&fleet, api, 0..10);
}

#[test]
fn space_returns_after_expiry_under_api_v1() {
    space_returns_after_expiry(Api::Raw, "storage.enable-ttl = true\n");
}

#[test]
fn space_returns_after_expiry_under_api_v2() {
    space_returns_after_expiry(Api::RawV2, &format!("{V2}basalt.gc-life-time = '3s'\n"));
}

#[test]
fn space_returns_after_overwrites_under_api_v2() {
    let mut fleet = one_node(&format!("{V2}basalt.gc-life-time = '0s'"));
    // The versions of a key differ, so that a compaction cannot compress them.
    for round in (0..16).rev() {
        try_fill_with(&fleet, Api::RawV2, 0..KEYS / 16, 0, |number| value(number + round * KEYS)).expect("puts");
    }
    wait_for_ssts(&fleet, 0);
    fleet.members[0].environment.push(("BASALT_BASALT__GC_LIFE_TIME".into(), "3s".into()));
    restart(&mut fleet, 0);
    wait_for("the SSTs to shrink", || sst_bytes(&fleet, 0) < 2 * MIB);
    check_values(&fleet, Api::RawV2, 0..KEYS / 16);
}

#[test]
fn space_returns_after_a_region_leaves() {
    let fleet = Fleet::replicated(3, 1, &config(""));
    fill(&fleet, 0..KEYS);
    (0..3).for_each(|number| wait_for_ssts(&fleet, number));
    fleet.post("/pd/api/v1/config", &json!({ "max-replicas": 2 }));
    fleet.wait_for_replicas(2);
    wait_for("the SSTs of one node to shrink", || (0..3).any(|number| sst_bytes(&fleet, number) < 2 * MIB));
    check_values(&fleet, Api::Raw, 0..KEYS);
}

/// Puts these keys; false if the store is full.
fn fits(fleet: &Fleet, numbers: Range<u32>) -> bool {
    match try_fill(fleet, Api::Raw, numbers, 0) {
        Ok(()) => true,
        Err(Refused::Region(error)) if error.disk_full.is_some() => false,
        Err(other) => panic!("{other:?}"),
    }
}

const SMALL_LOG: &str =
    "basalt.replay-cap = '4MiB'\nbasalt.log-segment-size = '1MiB'\nstorage.reserve-space = '8MiB'\n";

/// Deletes the first `keys`, and writes [`KEYS`] others.
fn empty_and_refill(fleet: &Fleet, keys: u32) {
    delete_range(fleet, 0..keys);
    wait_for("the SSTs to shrink", || sst_bytes(fleet, 0) < 2 * MIB);
    for first in (keys..keys + KEYS).step_by(KEYS_PER_MIB as usize) {
        wait_for("a write to the emptied store", || fits(fleet, first..first + KEYS_PER_MIB));
    }
    check_values(fleet, Api::Raw, keys..keys + KEYS);
}

#[test]
fn a_store_at_its_capacity_takes_writes_once_it_is_emptied() {
    let fleet = one_node(&format!("{SMALL_LOG}raftstore.capacity = '32MiB'"));
    let is_refused = |first: &u32| {
        // The node looks at its files twice a second.
        std::thread::sleep(Duration::from_millis(100));
        !fits(&fleet, *first..first + KEYS_PER_MIB)
    };
    let keys = (0..64).map(|mib| mib * KEYS_PER_MIB).find(is_refused).expect("the store gets full");
    assert!(keys > KEYS, "full after {keys} keys");
    empty_and_refill(&fleet, keys);
}

#[test]
fn a_store_above_its_capacity_takes_writes_once_it_is_emptied() {
    let mut fleet = one_node(SMALL_LOG);
    fill(&fleet, 0..4 * KEYS);
    fleet.members[0].environment.push(("BASALT_RAFTSTORE__CAPACITY".into(), "30MiB".into()));
    restart(&mut fleet, 0);
    wait_for("a full store", || !fits(&fleet, 0..1));
    empty_and_refill(&fleet, 4 * KEYS);
}

fn timestamp(fleet: &Fleet) -> u64 {
    on_a_runtime(async { Clients::connect(fleet).await.timestamp().await })
}

fn put(key: &str, value: impl AsRef<[u8]>) -> kv::Mutation {
    kv::Mutation { key: bytes(key), value: bytes(value), ..Default::default() }
}

fn prewrite(fleet: &Fleet, start_version: u64, mutations: &[kv::Mutation]) -> kv::PrewriteResponse {
    ask(fleet, Api::Txn, &mutations[0].key, "KvPrewrite", |context| kv::PrewriteRequest {
        context,
        mutations: mutations.to_vec(),
        primary_lock: mutations[0].key.clone(),
        start_version,
        lock_ttl: 60_000,
        ..Default::default()
    })
}

/// Commits changes of one region.
fn commit(fleet: &Fleet, mutations: Vec<kv::Mutation>) {
    let start_version = timestamp(fleet);
    assert_eq!(prewrite(fleet, start_version, &mutations).errors, []);
    let keys: Vec<Bytes> = mutations.into_iter().map(|mutation| mutation.key).collect();
    let commit_version = timestamp(fleet);
    let response: kv::CommitResponse = ask(fleet, Api::Txn, &keys[0], "KvCommit", |context| kv::CommitRequest {
        context,
        start_version,
        keys: keys.clone(),
        commit_version,
        ..Default::default()
    });
    assert_eq!(response.error, None);
}

/// A node whose keys from "m" on are in a second region.
fn two_regions() -> Fleet {
    let fleet = one_node(MANUAL_GC);
    let response: kv::SplitRegionResponse = ask(&fleet, Api::Txn, b"m", "SplitRegion", |context| {
        kv::SplitRegionRequest { context, split_keys: vec![bytes("m")], ..Default::default() }
    });
    assert_eq!(response.regions.len(), 2);
    wait_for("two regions", || fleet.regions().len() == 2);
    fleet
}

fn raise_safe_point(fleet: &Fleet) {
    on_a_runtime(async {
        let client = txn::client(&fleet.pd).await;
        let now = client.current_timestamp().await.expect("a timestamp");
        assert!(client.gc(now).await.expect("PD takes the safe point"));
    });
}

#[test]
fn one_update_among_many_rows_causes_no_sweep() {
    const ROWS: u32 = 500;
    let fleet = two_regions();
    commit(&fleet, (0..ROWS).map(|number| put(&format!("a{number:03}"), value(number))).collect());
    commit(&fleet, vec![put("z", "first")]);
    raise_safe_point(&fleet);
    wait_for("the first sweep", || fleet.metric(0, GC_SCANNED) > u64::from(ROWS));
    let scanned = fleet.metric(0, GC_SCANNED);
    commit(&fleet, vec![put("a007", value(0))]);
    // The small region is swept for any garbage, which shows that the collector has been through a whole round.
    for round in 1..=2 {
        commit(&fleet, vec![put("z", "next")]);
        raise_safe_point(&fleet);
        wait_for("a sweep of the small region", || fleet.metric(0, GC_DELETED) >= round);
    }
    let more = fleet.metric(0, GC_SCANNED) - scanned;
    assert!(more < 10, "{more} records were scanned");
}

#[test]
fn old_timestamps_are_refused_only_where_versions_were_removed() {
    let mut fleet = two_regions();
    commit(&fleet, vec![put("a", "old"), put("b", "old")]);
    commit(&fleet, vec![put("x", "old")]);
    let old = timestamp(&fleet);
    commit(&fleet, vec![put("a", "new"), kv::Mutation { op: kv::Op::Del.into(), ..put("b", "") }]);
    raise_safe_point(&fleet);
    wait_for("the removal of three records", || fleet.metric(0, GC_DELETED) >= 3);

    let get = |fleet: &Fleet, key: &str, version| -> kv::GetResponse {
        let request = |context| kv::GetRequest { context, key: bytes(key), version, ..Default::default() };
        ask(fleet, Api::Txn, key.as_bytes(), "KvGet", request)
    };
    let scan = |fleet: &Fleet, start: &str, end: &str| -> kv::ScanResponse {
        ask(fleet, Api::Txn, start.as_bytes(), "KvScan", |context| kv::ScanRequest {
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
        check_refused("a get", get(&fleet, "a", old).error);
        check_refused("a scan", scan(&fleet, "a", "c").error);
        check_refused("a prewrite", prewrite(&fleet, old, &[put("b", "late")]).errors.pop());
        assert_eq!(get(&fleet, "a", timestamp(&fleet)).value, "new");

        assert_eq!(get(&fleet, "x", old).value, "old");
        let values: Vec<Bytes> = scan(&fleet, "x", "y").pairs.into_iter().map(|pair| pair.value).collect();
        assert_eq!(values, ["old"]);
        assert_eq!(prewrite(&fleet, old, &[put(untouched, "late")]).errors, []);
        restart(&mut fleet, 0);
    }
}
