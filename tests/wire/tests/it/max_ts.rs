//! What raises and what invalidates `max_ts`, on three nodes of one core each: stale reads ahead of PD, and elections while
//! PD is down.

use std::time::Duration;

use basalt_wire::cluster::{Cluster, Plan};
use basalt_wire::pd_cluster::Members;
use proto::kvrpcpb::{self as kv, Context};
use proto::metapb;
use serde_json::json;

use crate::common::clients::{Clients, Place};
use crate::common::{bytes, on_a_runtime};

/// Half a minute, in the units of a timestamp: within the drift that ordinary reads are allowed.
const AHEAD: u64 = 30_000 << 18;

/// Repeats `attempt` until it gives a result.
async fn until<T>(what: &str, attempt: impl AsyncFn() -> Option<T>) -> T {
    for _ in 0..1000 {
        if let Some(result) = attempt().await {
            return result;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    panic!("{what} does not happen");
}

async fn place_of(clients: &Clients, key: &str) -> Place {
    clients.place(&base::codec::memcomparable(key.as_bytes())).await
}

/// Prewrites `key` at `peer`, in one phase.
async fn one_pc(clients: &Clients, place: &Place, peer: metapb::Peer, key: &str, ts: u64) -> kv::PrewriteResponse {
    let request = kv::PrewriteRequest {
        context: Some(Context { replica_read: false, ..place.context(peer) }),
        mutations: vec![kv::Mutation { key: bytes(key), value: bytes("value"), ..Default::default() }],
        primary_lock: bytes(key),
        start_version: ts,
        lock_ttl: 3000,
        try_one_pc: true,
        ..Default::default()
    };
    clients.store(peer).tikv("KvPrewrite", &request).await
}

/// The region errors of a stale get, batch get and scan.
async fn stale_reads(
    clients: &Clients,
    place: &Place,
    peer: metapb::Peer,
    version: u64,
) -> [Option<proto::errorpb::Error>; 3] {
    let context = Some(Context { replica_read: false, stale_read: true, ..place.context(peer) });
    let get = kv::GetRequest { context: context.clone(), key: bytes("k"), version, ..Default::default() };
    let batch = kv::BatchGetRequest { context: context.clone(), keys: vec![bytes("k")], version, ..Default::default() };
    let scan = kv::ScanRequest { context, limit: 1, version, ..Default::default() };
    let store = clients.store(peer);
    [
        store.tikv::<kv::GetResponse>("KvGet", &get).await.region_error,
        store.tikv::<kv::BatchGetResponse>("KvBatchGet", &batch).await.region_error,
        store.tikv::<kv::ScanResponse>("KvScan", &scan).await.region_error,
    ]
}

#[test]
fn a_stale_read_ahead_of_pd_is_refused_and_hides_no_commit() {
    let cluster = Cluster::replicated(3, 1, "");
    on_a_runtime(async {
        let clients = Clients::connect(&cluster).await;
        let place = place_of(&clients, "k").await;
        for peer in place.region.peers.iter().copied() {
            for ahead in [AHEAD, 1000 * AHEAD] {
                until("DataIsNotReady", async || {
                    let errors = stale_reads(&clients, &place, peer, clients.timestamp().await + ahead).await;
                    let errors = errors.map(|error| error.expect("a read ahead of PD is not served"));
                    errors.iter().all(|error| error.data_is_not_ready.is_some()).then_some(())
                })
                .await;
            }
            until("a stale read at a fresh timestamp", async || {
                let errors = stale_reads(&clients, &place, peer, clients.timestamp().await).await;
                errors.iter().all(Option::is_none).then_some(())
            })
            .await;
        }
        let commit_ts = until("a commit", async || {
            let place = place_of(&clients, "k").await;
            let answer = one_pc(&clients, &place, place.leader, "k", clients.timestamp().await).await;
            answer.region_error.is_none().then_some(answer.one_pc_commit_ts)
        })
        .await;
        assert!((1..=clients.timestamp().await).contains(&commit_ts), "the next transaction misses {commit_ts}");
    });
}

/// Has the region of `key` led on `store`.
async fn lead(cluster: &Cluster, clients: &Clients, key: &str, store: u64) -> Place {
    until("a transfer of leadership", async || {
        let place = place_of(clients, key).await;
        if place.leader.store_id == store {
            return Some(place);
        }
        cluster.order(&json!({ "name": "transfer-leader", "region_id": place.region.id, "to_store_id": store }));
        None
    })
    .await
}

#[test]
fn without_pd_an_election_stops_one_phase_commits_in_its_own_region_only() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut pd = Members::new(dir.path(), 1);
    pd.begin(0, &[]);
    let cluster = Cluster::start(Plan { under: Some(pd.addresses[0].clone()), ..Plan::default() });
    cluster.replicate(3);
    cluster.ctl(&["scheduler", "pause", "all", "600"]);
    on_a_runtime(async {
        let clients = Clients::connect(&cluster).await;
        until("a split", async || {
            let place = place_of(&clients, "m").await;
            let request = kv::SplitRegionRequest {
                context: Some(place.context(place.leader)),
                split_keys: vec![bytes("h"), bytes("p")],
                ..Default::default()
            };
            let answer: kv::SplitRegionResponse = clients.store(place.leader).tikv("SplitRegion", &request).await;
            answer.region_error.is_none().then_some(())
        })
        .await;
        until("PD's report of three regions", async || (cluster.regions().len() == 3).then_some(())).await;
        cluster.wait_for_replicas(3);
        // Each node leads one region. Whichever node wins the election below has another one on the same core.
        let mut led = Vec::new();
        for (key, member) in ["a", "m", "z"].into_iter().zip(&cluster.members) {
            let place = lead(&cluster, &clients, key, member.store_id).await;
            let ts = clients.timestamp().await;
            let commit = async || one_pc(&clients, &place, place.leader, key, ts).await.region_error.is_none();
            until("a commit", async || commit().await.then_some(())).await;
            led.push((format!("{key}-later"), place));
        }
        let ts = clients.timestamp().await;
        pd.running[0] = None;
        cluster.signal("STOP", 2);
        let (key, elected) = led.pop().expect("three regions");
        until("an election", async || {
            for peer in elected.followers() {
                let error = one_pc(&clients, &elected, peer, &key, ts).await.region_error;
                if error.expect("a new leader needs PD for 1PC").max_timestamp_not_synced.is_some() {
                    return Some(());
                }
            }
            None
        })
        .await;
        for (key, place) in &led {
            let answer = one_pc(&clients, place, place.leader, key, ts).await;
            // A busy machine may cause an election here, too. That region must then wait.
            if answer.region_error.as_ref().is_none_or(|error| error.not_leader.is_none()) {
                assert!(answer.one_pc_commit_ts > ts, "{answer:?}");
            }
        }
        cluster.signal("CONT", 2);
    });
}
