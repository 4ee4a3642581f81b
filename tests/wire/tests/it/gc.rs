//! MVCC GC on three nodes. After the safe point advances, each replica removes old versions on its own, and reads at or
//! above the safe point are unaffected.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::common::clients::Clients;
use crate::common::txn::{client, optimistic, pairs};
use crate::common::{block_on, bytes};
use basalt_wire::cluster::{Cluster, ClusterOptions};
use basalt_wire::process::wait_for;
use proto::kvrpcpb as kv;
use serde_json::json;
use tikv_client::{Timestamp, TimestampExt as _, TransactionClient};

const CONFIG: &str = "[basalt]\ngc-poll-interval = \"500ms\"\n\
                      [raftstore]\npd-heartbeat-tick-interval = \"1s\"\npd-store-heartbeat-tick-interval = \"1s\"\n";
const KEYS: u64 = 60;
/// Keys from this number on are deleted before the safe point and never rewritten.
const REMOVED_FROM: u64 = 50;
const ROUNDS: u64 = 12;
/// One node is down from this round on.
const DOWN_FROM: u64 = 5;
/// The safe point comes after this round.
const SAFE_ROUND: u64 = 8;
const TIMEOUT: Duration = Duration::from_secs(60);

/// Committed values by key and commit timestamp. `None` is a delete.
type History = BTreeMap<Vec<u8>, BTreeMap<u64, Option<Vec<u8>>>>;

fn key(number: u64) -> Vec<u8> {
    format!("key-{number:03}").into_bytes()
}

fn value(number: u64, round: u64) -> Vec<u8> {
    // Every third value is too long to be a short value in the write CF.
    format!("{number}/{round} ").repeat(if number.is_multiple_of(3) { 100 } else { 1 }).into_bytes()
}

/// Writes all keys once, in several transactions.
async fn write_round(client: &TransactionClient, round: u64, history: &mut History) {
    for first in (0..KEYS).step_by(20) {
        let mut written = Vec::new();
        let options = [optimistic(), optimistic().use_async_commit(), optimistic().try_one_pc()];
        let mut txn = client.begin_with_options(options[(first / 20) as usize].clone()).await.expect("a transaction");
        for number in first..first + 20 {
            let is_removed = number >= REMOVED_FROM && round >= SAFE_ROUND - 1;
            if is_removed && round >= SAFE_ROUND {
                continue;
            }
            let new_value = (!is_removed).then(|| value(number, round));
            match &new_value {
                Some(value) => txn.put(key(number), value.clone()).await.expect("buffered"),
                None => txn.delete(key(number)).await.expect("buffered"),
            }
            written.push((key(number), new_value));
        }
        let commit_ts = txn.commit().await.expect("no conflict").expect("a commit timestamp").version();
        for (key, new_value) in written {
            history.entry(key).or_default().insert(commit_ts, new_value);
        }
    }
}

/// Checks forward scans, reverse scans and gets at `ts` against the history.
async fn check_reads(client: &TransactionClient, history: &History, ts: &Timestamp) {
    let at = |versions: &BTreeMap<u64, Option<Vec<u8>>>| {
        versions.range(..=ts.version()).next_back().and_then(|(_, value)| value.clone())
    };
    let expected: Vec<_> = history.iter().filter_map(|(key, versions)| Some((key.clone(), at(versions)?))).collect();
    let mut snapshot = client.snapshot(ts.clone(), optimistic().read_only());
    let found = pairs(snapshot.scan(key(0)..key(KEYS), 1000).await.expect("a scan"));
    assert_eq!(found, expected, "at {}", ts.version());
    let mut backwards = pairs(snapshot.scan_reverse(key(0)..key(KEYS), 1000).await.expect("a scan"));
    backwards.reverse();
    assert_eq!(backwards, expected, "at {}, backwards", ts.version());
    for number in (0..KEYS).step_by(7) {
        let found = snapshot.get(key(number)).await.expect("a read");
        assert_eq!(found, history.get(&key(number)).and_then(at), "key {number} at {}", ts.version());
    }
}

/// Transfers the leadership of a key's region to `store` and returns that replica's MVCC info for the key.
async fn mvcc_info_at(cluster: &Cluster, clients: &Clients, store: u64, user_key: &[u8]) -> kv::MvccInfo {
    let encoded = base::codec::memcomparable(user_key);
    let limit = Instant::now() + TIMEOUT;
    loop {
        let route = clients.route(&encoded).await;
        if route.leader.store_id != store {
            let order = json!({ "name": "transfer-leader", "region_id": route.region.id, "to_store_id": store });
            // A transfer may already be in progress.
            let _ = cluster.add_operator(&order);
        }
        if let Some(peer) = route.region.peers.iter().find(|peer| peer.store_id == store) {
            let context = kv::Context { replica_read: false, ..route.context(*peer) };
            let request = kv::MvccGetByKeyRequest { context: Some(context), key: bytes(user_key) };
            let response: kv::MvccGetByKeyResponse = clients.store(*peer).tikv("MvccGetByKey", &request).await;
            assert_eq!(response.error, "");
            if response.region_error.is_none() {
                return response.info.unwrap_or_default();
            }
        }
        assert!(Instant::now() < limit, "store {store} did not become the leader for {}", user_key.escape_ascii());
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Returns the commit timestamps of a key that survive GC at `safe_point`, newest first.
fn kept(versions: &BTreeMap<u64, Option<Vec<u8>>>, safe_point: u64) -> Vec<u64> {
    let newest = versions.range(..=safe_point).next_back().filter(|(_, value)| value.is_some()).map(|(ts, _)| *ts);
    let above = versions.range(safe_point + 1..).map(|(ts, _)| *ts);
    newest.into_iter().chain(above).rev().collect()
}

/// Waits until a node has removed at least `records` write records.
fn wait_until_collected(cluster: &Cluster, number: usize, records: u64) {
    let limit = Instant::now() + TIMEOUT;
    loop {
        let removed = cluster.metric(number, "basalt_shard_gc_deleted_total")
            + cluster.metric(number, "basalt_shard_gc_filtered_total");
        if removed >= records {
            return;
        }
        assert!(Instant::now() < limit, "node {number} has removed {removed} of {records} records");
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// Checks that `store` keeps only the surviving versions and their values.
async fn check_stored(cluster: &Cluster, clients: &Clients, history: &History, store: u64, safe_point: u64) {
    for number in (0..KEYS).step_by(7).chain([REMOVED_FROM]) {
        let expected = kept(&history[&key(number)], safe_point);
        let limit = Instant::now() + TIMEOUT;
        loop {
            let info = mvcc_info_at(cluster, clients, store, &key(number)).await;
            let found: Vec<u64> = info.writes.iter().map(|write| write.commit_ts).collect();
            let values = if number.is_multiple_of(3) { expected.len() } else { 0 };
            if found == expected && info.values.len() == values {
                break;
            }
            let values = info.values.len();
            assert!(
                Instant::now() < limit,
                "store {store}, key {number}: {found:?}, not {expected:?}; {values} values"
            );
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
}

#[test]
fn replicas_collect_garbage_and_stay_equal() {
    let mut cluster = Cluster::replicated(3, 2, CONFIG);
    block_on(async {
        let mut history = History::new();
        let client = client(&cluster.pd).await;
        let mut safe_point = None;
        let mut read_timestamps = Vec::new();
        // The killed node is not the one with the most leaders, so that writes do not wait for an election.
        let mut down = 2;
        for round in 0..ROUNDS {
            if round == DOWN_FROM {
                down = (cluster.with_most_leaders() + 1) % 3;
                cluster.kill(down);
            }
            write_round(&client, round, &mut history).await;
            let now = client.current_timestamp().await.expect("a timestamp");
            if round > SAFE_ROUND {
                read_timestamps.push(now);
            } else if round == SAFE_ROUND {
                safe_point = Some(now);
            }
        }
        let safe_point = safe_point.expect("a safe point");
        read_timestamps.push(safe_point.clone());
        let others = [(down + 1) % 3, (down + 2) % 3];
        assert_eq!(
            cluster.metric(others[0], "basalt_shard_gc_deleted_total"),
            0,
            "GC must not run without a safe point"
        );
        assert!(client.gc(safe_point.clone()).await.expect("PD accepts the safe point"));
        let all: usize = history.values().map(BTreeMap::len).sum();
        let surviving: usize = history.values().map(|versions| kept(versions, safe_point.version()).len()).sum();
        println!("{} of {all} records are garbage", all - surviving);
        for number in others {
            wait_until_collected(&cluster, number, (all - surviving) as u64);
        }
        for ts in &read_timestamps {
            check_reads(&client, &history, ts).await;
        }
        cluster.launch(down);
        cluster.wait_for_replicas(3);
        let clients = Clients::connect(&cluster).await;
        for store in cluster.nodes.iter().map(|node| node.store_id) {
            check_stored(&cluster, &clients, &history, store, safe_point.version()).await;
            for ts in &read_timestamps {
                check_reads(&client, &history, ts).await;
            }
        }
        tokio::task::block_in_place(|| cluster.check_consistency());
    });
}

/// Replicas at different stages of GC must pass the consistency check.
#[test]
fn replicas_are_consistent_during_gc() {
    let config = format!("{CONFIG}[gc]\nenable-compaction-filter = false\n");
    let mut cluster = Cluster::replicated(3, 1, &config);
    block_on(async {
        let mut history = History::new();
        let client = client(&cluster.pd).await;
        // A safe point with no data below it, to show which nodes have polled PD.
        let initial = client.current_timestamp().await.expect("a timestamp");
        for round in 0..4 {
            write_round(&client, round, &mut history).await;
        }
        assert!(client.gc(initial.clone()).await.expect("PD accepts the safe point"));
        cluster.wait_for_replicas(3);
        // Node 2 restarts with all versions and polls the safe point only once.
        cluster.kill(2);
        cluster.nodes[2].environment.push(("BASALT_BASALT__GC_POLL_INTERVAL".into(), "1h".into()));
        cluster.launch(2);
        cluster.wait_for_replicas(3);
        wait_for("the safe point of node 2", || cluster.metric(2, "basalt_shard_gc_safe_point") > 0);
        let now = client.current_timestamp().await.expect("a timestamp");
        assert!(client.gc(now.clone()).await.expect("PD accepts the safe point"));
        let garbage = (history.values().map(BTreeMap::len).sum::<usize>() as u64) - KEYS;
        for number in [0, 1] {
            wait_until_collected(&cluster, number, garbage);
        }
        let of_all_shards = initial.version() * basalt_wire::cluster::default_cores() as u64;
        assert_eq!(cluster.metric(2, "basalt_shard_gc_safe_point"), of_all_shards, "node 2 must not poll again");
        tokio::task::block_in_place(|| cluster.check_consistency());
        check_reads(&client, &history, &now).await;
        assert_eq!(cluster.metric(2, "basalt_shard_gc_deleted_total"), 0);
    });
}

/// Prewrites `keys` and abandons the transaction, after committing only the primary if `commits` is set.
async fn abandon_txn(clients: &Clients, keys: &[&[u8]], commits: bool) {
    let start_version = clients.timestamp().await;
    let route = clients.route(&base::codec::memcomparable(keys[0])).await;
    let (context, store) = (Some(route.context(route.leader)), clients.store(route.leader));
    let put = |key: &&[u8]| kv::Mutation { key: bytes(key), value: bytes(b"last"), ..Default::default() };
    let request = kv::PrewriteRequest {
        context: context.clone(),
        mutations: keys.iter().map(put).collect(),
        primary_lock: bytes(keys[0]),
        start_version,
        // A long TTL, so that only GC resolves the locks.
        lock_ttl: 600_000,
        txn_size: keys.len() as u64,
        ..Default::default()
    };
    let response: kv::PrewriteResponse = store.tikv("KvPrewrite", &request).await;
    assert!(response.region_error.is_none() && response.errors.is_empty(), "{response:?}");
    if commits {
        let commit_version = clients.timestamp().await;
        let keys = vec![bytes(keys[0])];
        let request = kv::CommitRequest { context, start_version, keys, commit_version, ..Default::default() };
        let response: kv::CommitResponse = store.tikv("KvCommit", &request).await;
        assert!(response.region_error.is_none() && response.error.is_none(), "{response:?}");
    }
}

#[test]
fn keyspace_level_gc_does_not_block_the_cluster_safe_point() {
    let config = "[storage]\napi-version = 2\n[basalt]\ngc-life-time = \"3s\"\ngc-poll-interval = \"200ms\"\n";
    let cluster = Cluster::start(ClusterOptions { nodes: 1, config: config.into(), ..ClusterOptions::default() });
    let keyspace = json!({ "name": "apart", "config": { "gc_management_type": "keyspace_level" } });
    cluster.post("/pd/api/v2/keyspaces", &keyspace);
    let safe_point = || cluster.metric(0, "basalt_shard_gc_safe_point");
    wait_for("the safe point", || safe_point() > 0);
    // By now the node has stored the safe point under TiDB's keys in PD. It must not take that as a sign that a TiDB
    // runs GC, which would stop its own GC worker.
    let first = safe_point();
    wait_for("the safe point to advance again", || safe_point() > first);
}

/// No client advances the safe point or resolves the abandoned locks.
#[test]
fn nodes_advance_the_safe_point_without_tidb() {
    let cluster = Cluster::replicated(3, 1, &CONFIG.replace("[basalt]", "[basalt]\ngc-life-time = \"3s\""));
    block_on(async {
        let mut history = History::new();
        let client = client(&cluster.pd).await;
        for round in 0..4 {
            write_round(&client, round, &mut history).await;
        }
        let clients = Clients::connect(&cluster).await;
        abandon_txn(&clients, &[b"dead-1", b"dead-2"], true).await;
        abandon_txn(&clients, &[b"dead-3", b"dead-4"], false).await;
        let garbage = (history.values().map(BTreeMap::len).sum::<usize>() as u64) - KEYS;
        for number in 0..3 {
            wait_until_collected(&cluster, number, garbage);
        }
        for (key, exists) in [(b"dead-1", true), (b"dead-2", true), (b"dead-3", false), (b"dead-4", false)] {
            let limit = Instant::now() + TIMEOUT;
            let info = loop {
                let info = mvcc_info_at(&cluster, &clients, cluster.nodes[0].store_id, key).await;
                if info.lock.is_none() {
                    break info;
                }
                assert!(Instant::now() < limit, "{}: {info:?}", key.escape_ascii());
                tokio::time::sleep(Duration::from_millis(100)).await;
            };
            assert_eq!(info.writes.iter().any(|write| write.r#type() == kv::Op::Put), exists, "{info:?}");
        }
        let now = client.current_timestamp().await.expect("a timestamp");
        check_reads(&client, &history, &now).await;
        tokio::task::block_in_place(|| cluster.check_consistency());
    });
}
