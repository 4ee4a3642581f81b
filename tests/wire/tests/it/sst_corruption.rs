//! A flipped bit in an SST is repaired from the other replicas. Without replicas, only reads of the affected block
//! fail.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;

use crate::common::storage::{
    Api, KEYS_PER_MIB, RequestError, check_values, config, fill, key, restart, sst_files, try_send, value,
    wait_for_scrub,
};
use basalt_wire::cluster::{Cluster, ClusterOptions};
use basalt_wire::process::wait_for;
use proto::kvrpcpb as kv;
use serde_json::json;

/// Few enough that one flush writes them all.
const KEYS: u32 = KEYS_PER_MIB / 2;
/// The key in whose value a bit is flipped.
const CORRUPT_KEY: u32 = KEYS / 2;
const FOUND: &str = "basalt_shard_corruptions_total";
const UNREPAIRED: &str = "basalt_shard_corrupt_ranges";

#[derive(Clone, Copy)]
enum Target {
    DataBlock,
    Footer,
    RaftCf,
}

/// Returns the newest SST of node 0 that contains `needle`, the needle's offset, and the file's length.
fn find(cluster: &Cluster, needle: &[u8]) -> (PathBuf, usize, usize) {
    let mut files = sst_files(cluster, 0);
    files.sort();
    let found = files.into_iter().rev().find_map(|path| {
        let content = fs::read(&path).ok()?;
        let at = content.windows(needle.len()).position(|window| window == needle)?;
        Some((path, at, content.len()))
    });
    found.expect("an SST with these bytes")
}

/// Flips one bit in an SST of node 0, in place, and returns the file.
fn flip(cluster: &Cluster, target: Target) -> PathBuf {
    let (path, at, length) = match target {
        Target::DataBlock | Target::Footer => find(cluster, &value(CORRUPT_KEY)[100..132]),
        // The end of the table property `rocksdb.column.family.name`, and its value.
        Target::RaftCf => find(cluster, b"nameraft"),
    };
    let offset = match target {
        Target::DataBlock => at,
        Target::Footer => length - 3,
        Target::RaftCf => 10,
    } as u64;
    let file = File::options().read(true).write(true).open(&path).expect("the SST");
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset).expect("a read");
    file.write_all_at(&[byte[0] ^ 1], offset).expect("a write");
    path
}

/// Makes node 0 the leader, so that it serves the reads.
fn lead_from_node_0(cluster: &Cluster) {
    let store = cluster.nodes[0].store_id;
    wait_for("node 0 to lead", || {
        let region = cluster.regions().swap_remove(0);
        // An earlier transfer may still be running.
        let _ = cluster
            .add_operator(&json!({ "name": "transfer-leader", "region_id": region["id"], "to_store_id": store }));
        region["leader"]["store_id"] == store
    });
}

/// Starts three replicas, with all of node 0's data in SSTs.
fn three_replicas() -> Cluster {
    let mut cluster = Cluster::replicated(3, 1, &config(""));
    fill(&cluster, 0..KEYS);
    // Every replica has applied the puts after this.
    cluster.check_consistency();
    restart(&mut cluster, 0);
    cluster
}

fn check_repaired(mut cluster: Cluster, file: &std::path::Path) {
    wait_for("the corruption to be found", || cluster.metric(0, FOUND) > 0);
    wait_for("the repair", || cluster.metric(0, UNREPAIRED) == 0 && !file.exists());
    fill(&cluster, KEYS..KEYS + 10);
    cluster.check_consistency();
    restart(&mut cluster, 0);
    wait_for_scrub(&cluster, 0);
    lead_from_node_0(&cluster);
    check_values(&cluster, Api::Raw, 0..KEYS + 10);
    cluster.check_consistency();
    for number in 0..3 {
        assert_eq!(cluster.metric(number, FOUND), 0, "node {number}");
    }
}

fn check_scrub_repairs(target: Target) {
    let cluster = three_replicas();
    lead_from_node_0(&cluster);
    let file = flip(&cluster, target);
    check_repaired(cluster, &file);
}

#[test]
fn the_scrub_repairs_a_data_block() {
    check_scrub_repairs(Target::DataBlock);
}

#[test]
fn the_scrub_repairs_a_footer() {
    check_scrub_repairs(Target::Footer);
}

#[test]
fn the_scrub_repairs_the_raft_cf() {
    check_scrub_repairs(Target::RaftCf);
}

#[test]
fn node_starts_with_a_corrupt_footer_and_repairs_it() {
    let mut cluster = three_replicas();
    cluster.stop(0);
    let file = flip(&cluster, Target::Footer);
    cluster.launch(0);
    check_repaired(cluster, &file);
}

/// Asserts that a batch get or scan failed with a region error or a gRPC status. An error inside the pairs of a raw
/// response does not count, because clients ignore it.
fn check_refused<A>(what: &str, response: Result<A, RequestError>) {
    assert!(response.is_err(), "{what} of a corrupt block must fail");
}

#[test]
fn without_another_replica_only_reads_of_the_corrupt_block_fail() {
    let mut cluster = Cluster::start(ClusterOptions { nodes: 1, config: config(""), ..ClusterOptions::default() });
    fill(&cluster, 0..KEYS);
    cluster.stop(0);
    flip(&cluster, Target::DataBlock);
    for round in 1..=2 {
        cluster.launch(0);
        wait_for("the corruption to be found", || cluster.metric(0, UNREPAIRED) == 1);
        let get: Result<kv::RawGetResponse, _> = try_send(&cluster, Api::Raw, &key(0), "RawGet", |context| {
            kv::RawGetRequest { context, key: key(CORRUPT_KEY), ..Default::default() }
        });
        assert!(!get.is_ok_and(|response| response.error.is_empty()), "a get of a corrupt block must fail");
        let batch_get = try_send::<_, kv::RawBatchGetResponse>(&cluster, Api::Raw, &key(0), "RawBatchGet", |context| {
            kv::RawBatchGetRequest { context, keys: vec![key(0), key(CORRUPT_KEY)], ..Default::default() }
        });
        check_refused("a batch get", batch_get);
        let scan = try_send::<_, kv::RawScanResponse>(&cluster, Api::Raw, &key(0), "RawScan", |context| {
            kv::RawScanRequest { context, start_key: key(0), limit: KEYS, ..Default::default() }
        });
        check_refused("a scan", scan);

        // Enough for several flushes.
        let end = KEYS + round * 4 * KEYS_PER_MIB;
        fill(&cluster, end - 4 * KEYS_PER_MIB..end);
        check_values(&cluster, Api::Raw, 0..CORRUPT_KEY - 16);
        check_values(&cluster, Api::Raw, CORRUPT_KEY + 16..end);
        cluster.stop(0);
    }
}
