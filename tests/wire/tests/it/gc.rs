//! Three nodes (real processes) collect the garbage of transactions by themselves, once a client (`tikv-client`) has
//! advanced the safe point: on each replica old versions go, and what is read at or above the safe point stays.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::common::clients::Clients;
use crate::common::txn::{client, optimistic, pairs};
use crate::common::{bytes, on_a_runtime};
use basalt_wire::cluster::{Cluster, Plan};
use basalt_wire::process::wait_for;
use proto::kvrpcpb as kv;
use serde_json::json;
use tikv_client::{Timestamp, TimestampExt as _, TransactionClient};

const CONFIG: &str = "[basalt]\ngc-poll-interval = \"500ms\"\n\
                      [raftstore]\npd-heartbeat-tick-interval = \"1s\"\npd-store-heartbeat-tick-interval = \"1s\"\n";
const KEYS: u64 = 60;
/// Keys from here on are removed for good before the safe point.
const REMOVED_FROM: u64 = 50;
const ROUNDS: u64 = 12;
/// The node that is killed is away from this round on.
const AWAY_FROM: u64 = 5;
/// The safe point comes after this round.
const SAFE_ROUND: u64 = 8;
const PATIENCE: Duration = Duration::from_secs(60);

/// What was committed, by key and commit timestamp; `None` is a removal.
type History = BTreeMap<Vec<u8>, BTreeMap<u64, Option<Vec<u8>>>>;

fn key(number: u64) -> Vec<u8> {
    format!("key-{number:03}").into_bytes()
}

fn value(number: u64, round: u64) -> Vec<u8> {
    // Every third one is too long for a record.
    format!("{number}/{round} ").repeat(if number.is_multiple_of(3) { 100 } else { 1 }).into_bytes()
}

/// Writes all keys once, a part of them in each transaction.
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
            let held = (!is_removed).then(|| value(number, round));
            match &held {
                Some(value) => txn.put(key(number), value.clone()).await.expect("buffered"),
                None => txn.delete(key(number)).await.expect("buffered"),
            }
            written.push((key(number), held));
        }
        let commit_ts = txn.commit().await.expect("nobody else writes").expect("it has written").version();
        for (key, held) in written {
            history.entry(key).or_default().insert(commit_ts, held);
        }
    }
}

/// Everything as it was at `ts`, read by scans in both directions.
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

/// All that a replica has of a key, which is made the leader for it.
async fn stored_at(nodes: &Cluster, clients: &Clients, store: u64, user_key: &[u8]) -> kv::MvccInfo {
    let encoded = base::codec::memcomparable(user_key);
    let limit = Instant::now() + PATIENCE;
    loop {
        let place = clients.place(&encoded).await;
        if place.leader.store_id != store {
            let order = json!({ "name": "transfer-leader", "region_id": place.region.id, "to_store_id": store });
            // It may be on its way already.
            let _ = nodes.order(&order);
        }
        if let Some(peer) = place.region.peers.iter().find(|peer| peer.store_id == store) {
            let context = kv::Context { replica_read: false, ..place.context(*peer) };
            let request = kv::MvccGetByKeyRequest { context: Some(context), key: bytes(user_key) };
            let answer: kv::MvccGetByKeyResponse = clients.store(*peer).tikv("MvccGetByKey", &request).await;
            assert_eq!(answer.error, "");
            if answer.region_error.is_none() {
                return answer.info.unwrap_or_default();
            }
        }
        assert!(Instant::now() < limit, "store {store} does not lead for {}", user_key.escape_ascii());
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// The commits that are left of a key once all below the safe point was collected.
fn kept(versions: &BTreeMap<u64, Option<Vec<u8>>>, safe_point: u64) -> Vec<u64> {
    let newest = versions.range(..=safe_point).next_back().filter(|(_, value)| value.is_some()).map(|(ts, _)| *ts);
    let above = versions.range(safe_point + 1..).map(|(ts, _)| *ts);
    newest.into_iter().chain(above).rev().collect()
}

/// Waits until a node has removed at least so many records.
fn wait_until_collected(nodes: &Cluster, number: usize, records: u64) {
    let limit = Instant::now() + PATIENCE;
    loop {
        let removed = nodes.metric(number, "basalt_shard_gc_deleted_total")
            + nodes.metric(number, "basalt_shard_gc_filtered_total");
        if removed >= records {
            return;
        }
        assert!(Instant::now() < limit, "node {number} has removed {removed} of {records} records");
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// On a store nothing is left of a key but what is to stay, with the values of that alone.
async fn check_stored(nodes: &Cluster, clients: &Clients, history: &History, store: u64, safe_point: u64) {
    for number in (0..KEYS).step_by(7).chain([REMOVED_FROM]) {
        let expected = kept(&history[&key(number)], safe_point);
        let limit = Instant::now() + PATIENCE;
        loop {
            let info = stored_at(nodes, clients, store, &key(number)).await;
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
    let mut nodes = Cluster::replicated(3, 2, CONFIG);
    on_a_runtime(async {
        let mut history = History::new();
        let client = client(&nodes.pd).await;
        let mut safe_point = None;
        let mut looks = Vec::new();
        // Nobody waits for another leader when it is killed.
        let mut away = 2;
        for round in 0..ROUNDS {
            if round == AWAY_FROM {
                away = (nodes.with_most_leaders() + 1) % 3;
                nodes.kill(away);
            }
            write_round(&client, round, &mut history).await;
            let now = client.current_timestamp().await.expect("a timestamp");
            if round > SAFE_ROUND {
                looks.push(now);
            } else if round == SAFE_ROUND {
                safe_point = Some(now);
            }
        }
        let safe_point = safe_point.expect("the round came");
        looks.push(safe_point.clone());
        let others = [(away + 1) % 3, (away + 2) % 3];
        assert_eq!(nodes.metric(others[0], "basalt_shard_gc_deleted_total"), 0, "without a safe point nothing goes");
        assert!(client.gc(safe_point.clone()).await.expect("the placement driver takes it"));
        let all: usize = history.values().map(BTreeMap::len).sum();
        let stay: usize = history.values().map(|versions| kept(versions, safe_point.version()).len()).sum();
        println!("{} of {all} records are garbage", all - stay);
        for number in others {
            wait_until_collected(&nodes, number, (all - stay) as u64);
        }
        for ts in &looks {
            check_reads(&client, &history, ts).await;
        }
        nodes.launch(away);
        nodes.wait_for_replicas(3);
        let clients = Clients::connect(&nodes).await;
        for store in nodes.members.iter().map(|member| member.store_id) {
            check_stored(&nodes, &clients, &history, store, safe_point.version()).await;
            for ts in &looks {
                check_reads(&client, &history, ts).await;
            }
        }
        tokio::task::block_in_place(|| nodes.compare());
    });
}

/// While two replicas have collected and a third has just begun to, they count as equal.
#[test]
fn replicas_count_as_equal_while_they_collect() {
    let config = format!("{CONFIG}[gc]\nenable-compaction-filter = false\n");
    let mut nodes = Cluster::replicated(3, 1, &config);
    on_a_runtime(async {
        let mut history = History::new();
        let client = client(&nodes.pd).await;
        // A safe point with nothing below it shows who has asked.
        let beginning = client.current_timestamp().await.expect("a timestamp");
        for round in 0..4 {
            write_round(&client, round, &mut history).await;
        }
        assert!(client.gc(beginning.clone()).await.expect("the placement driver takes it"));
        nodes.wait_for_replicas(3);
        // This one starts again with all of it, and asks for the safe point once.
        nodes.kill(2);
        nodes.members[2].environment.push(("BASALT_BASALT__GC_POLL_INTERVAL".into(), "1h".into()));
        nodes.launch(2);
        nodes.wait_for_replicas(3);
        wait_for("the safe point of node 2", || nodes.metric(2, "basalt_shard_gc_safe_point") > 0);
        let now = client.current_timestamp().await.expect("a timestamp");
        assert!(client.gc(now.clone()).await.expect("the placement driver takes it"));
        let garbage = (history.values().map(BTreeMap::len).sum::<usize>() as u64) - KEYS;
        for number in [0, 1] {
            wait_until_collected(&nodes, number, garbage);
        }
        assert_eq!(nodes.metric(2, "basalt_shard_gc_safe_point"), beginning.version(), "it has not asked since");
        tokio::task::block_in_place(|| nodes.compare());
        check_reads(&client, &history, &now).await;
        assert_eq!(nodes.metric(2, "basalt_shard_gc_deleted_total"), 0);
    });
}

/// Writes `keys` as a transaction that dies before it commits, or after it has committed the first one.
async fn die(clients: &Clients, keys: &[&[u8]], commits: bool) {
    let start_version = clients.timestamp().await;
    let place = clients.place(&base::codec::memcomparable(keys[0])).await;
    let (context, store) = (Some(place.context(place.leader)), clients.store(place.leader));
    let put = |key: &&[u8]| kv::Mutation { key: bytes(key), value: bytes(b"last"), ..Default::default() };
    let request = kv::PrewriteRequest {
        context: context.clone(),
        mutations: keys.iter().map(put).collect(),
        primary_lock: bytes(keys[0]),
        start_version,
        // Nobody else would settle it for long.
        lock_ttl: 600_000,
        txn_size: keys.len() as u64,
        ..Default::default()
    };
    let answer: kv::PrewriteResponse = store.tikv("KvPrewrite", &request).await;
    assert!(answer.region_error.is_none() && answer.errors.is_empty(), "{answer:?}");
    if commits {
        let commit_version = clients.timestamp().await;
        let keys = vec![bytes(keys[0])];
        let request = kv::CommitRequest { context, start_version, keys, commit_version, ..Default::default() };
        let answer: kv::CommitResponse = store.tikv("KvCommit", &request).await;
        assert!(answer.region_error.is_none() && answer.error.is_none(), "{answer:?}");
    }
}

#[test]
fn keyspaces_with_a_safe_point_of_their_own_hold_nothing_back_for_ever() {
    let config = "[storage]\napi-version = 2\n[basalt]\ngc-life-time = \"3s\"\ngc-poll-interval = \"200ms\"\n";
    let nodes = Cluster::start(Plan { nodes: 1, config: config.into(), ..Plan::default() });
    let keyspace = json!({ "name": "apart", "config": { "gc_management_type": "keyspace_level" } });
    nodes.post("/pd/api/v2/keyspaces", &keyspace);
    let safe_point = || nodes.metric(0, "basalt_shard_gc_safe_point");
    wait_for("the safe point", || safe_point() > 0);
    // Since then it stands where TiDB would have its keys.
    let first = safe_point();
    wait_for("it to rise again", || safe_point() > first);
}

/// No client asks for it, and none meets what others have left locked.
#[test]
fn without_tidb_the_nodes_raise_the_safe_point() {
    let nodes = Cluster::replicated(3, 1, &CONFIG.replace("[basalt]", "[basalt]\ngc-life-time = \"3s\""));
    on_a_runtime(async {
        let mut history = History::new();
        let client = client(&nodes.pd).await;
        for round in 0..4 {
            write_round(&client, round, &mut history).await;
        }
        let clients = Clients::connect(&nodes).await;
        die(&clients, &[b"dead-1", b"dead-2"], true).await;
        die(&clients, &[b"dead-3", b"dead-4"], false).await;
        let garbage = (history.values().map(BTreeMap::len).sum::<usize>() as u64) - KEYS;
        for number in 0..3 {
            wait_until_collected(&nodes, number, garbage);
        }
        for (key, is_there) in [(b"dead-1", true), (b"dead-2", true), (b"dead-3", false), (b"dead-4", false)] {
            let limit = Instant::now() + PATIENCE;
            let info = loop {
                let info = stored_at(&nodes, &clients, nodes.members[0].store_id, key).await;
                if info.lock.is_none() {
                    break info;
                }
                assert!(Instant::now() < limit, "{}: {info:?}", key.escape_ascii());
                tokio::time::sleep(Duration::from_millis(100)).await;
            };
            assert_eq!(info.writes.iter().any(|write| write.r#type() == kv::Op::Put), is_there, "{info:?}");
        }
        let now = client.current_timestamp().await.expect("a timestamp");
        check_reads(&client, &history, &now).await;
        tokio::task::block_in_place(|| nodes.compare());
    });
}
