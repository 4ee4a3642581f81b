//! Updates and invalidation of `max_ts` on three single-core nodes: stale reads ahead of PD, and elections while PD is
//! down.

use std::time::Duration;

use basalt_wire::cluster::{Cluster, ClusterOptions};
use basalt_wire::pd_cluster::PdCluster;
use proto::kvrpcpb::{self as kv, Context};
use proto::metapb;
use serde_json::json;

use crate::common::clients::{Clients, Route};
use crate::common::{block_on, bytes};

/// 30 seconds in timestamp units, which is within the drift allowed for ordinary reads.
const AHEAD: u64 = 30_000 << 18;

/// Repeats `attempt` until it returns a result.
async fn until<T>(what: &str, attempt: impl AsyncFn() -> Option<T>) -> T {
    for _ in 0..1000 {
        if let Some(result) = attempt().await {
            return result;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    panic!("timed out waiting for {what}");
}

async fn route_of(clients: &Clients, key: &str) -> Route {
    clients.route(&base::codec::memcomparable(key.as_bytes())).await
}

/// Prewrites `key` at `peer` with 1PC.
async fn one_pc(clients: &Clients, route: &Route, peer: metapb::Peer, key: &str, ts: u64) -> kv::PrewriteResponse {
    let request = kv::PrewriteRequest {
        context: Some(Context { replica_read: false, ..route.context(peer) }),
        mutations: vec![kv::Mutation { key: bytes(key), value: bytes("value"), ..Default::default() }],
        primary_lock: bytes(key),
        start_version: ts,
        lock_ttl: 3000,
        try_one_pc: true,
        ..Default::default()
    };
    clients.store(peer).tikv("KvPrewrite", &request).await
}

/// Returns the region errors of a stale get, batch get and scan.
async fn stale_reads(
    clients: &Clients,
    route: &Route,
    peer: metapb::Peer,
    version: u64,
) -> [Option<proto::errorpb::Error>; 3] {
    let context = Some(Context { replica_read: false, stale_read: true, ..route.context(peer) });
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
fn stale_read_ahead_of_pd_is_rejected_and_hides_no_commit() {
    let cluster = Cluster::replicated(3, 1, "");
    block_on(async {
        let clients = Clients::connect(&cluster).await;
        let route = route_of(&clients, "k").await;
        for peer in route.region.peers.iter().copied() {
            for ahead in [AHEAD, 1000 * AHEAD] {
                until("DataIsNotReady", async || {
                    let errors = stale_reads(&clients, &route, peer, clients.timestamp().await + ahead).await;
                    let errors = errors.map(|error| error.expect("a read ahead of PD is not served"));
                    errors.iter().all(|error| error.data_is_not_ready.is_some()).then_some(())
                })
                .await;
            }
            until("a stale read at a fresh timestamp", async || {
                let errors = stale_reads(&clients, &route, peer, clients.timestamp().await).await;
                errors.iter().all(Option::is_none).then_some(())
            })
            .await;
        }
        let commit_ts = until("a commit", async || {
            let route = route_of(&clients, "k").await;
            let response = one_pc(&clients, &route, route.leader, "k", clients.timestamp().await).await;
            response.region_error.is_none().then_some(response.one_pc_commit_ts)
        })
        .await;
        assert!((1..=clients.timestamp().await).contains(&commit_ts), "the next transaction misses {commit_ts}");
    });
}

/// Transfers the leadership of `key`'s region to `store`.
async fn transfer_leader(cluster: &Cluster, clients: &Clients, key: &str, store: u64) -> Route {
    until("a transfer of leadership", async || {
        let route = route_of(clients, key).await;
        if route.leader.store_id == store {
            return Some(route);
        }
        cluster.add_operator(&json!({ "name": "transfer-leader", "region_id": route.region.id, "to_store_id": store }));
        None
    })
    .await
}

#[test]
fn election_without_pd_blocks_1pc_only_in_its_own_region() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut pd = PdCluster::new(dir.path(), 1);
    pd.start_member(0, &[]);
    // With more cores, migrations would separate the regions and move their leaders.
    let external_pd = Some(pd.addresses[0].clone());
    let cluster = Cluster::start(ClusterOptions { external_pd, cores: 1, ..ClusterOptions::default() });
    cluster.replicate(3);
    cluster.ctl(&["scheduler", "pause", "all", "600"]);
    block_on(async {
        let clients = Clients::connect(&cluster).await;
        until("a split", async || {
            let route = route_of(&clients, "m").await;
            let request = kv::SplitRegionRequest {
                context: Some(route.context(route.leader)),
                split_keys: vec![bytes("h"), bytes("p")],
                ..Default::default()
            };
            let response: kv::SplitRegionResponse = clients.store(route.leader).tikv("SplitRegion", &request).await;
            response.region_error.is_none().then_some(())
        })
        .await;
        until("PD's report of three regions", async || (cluster.regions().len() == 3).then_some(())).await;
        cluster.wait_for_replicas(3);
        // Each node leads one region, so the winner of the election below has another region on the same core.
        let mut routes = Vec::new();
        for (key, node) in ["a", "m", "z"].into_iter().zip(&cluster.nodes) {
            let route = transfer_leader(&cluster, &clients, key, node.store_id).await;
            let ts = clients.timestamp().await;
            let commit = async || one_pc(&clients, &route, route.leader, key, ts).await.region_error.is_none();
            until("a commit", async || commit().await.then_some(())).await;
            routes.push((format!("{key}-later"), route));
        }
        let ts = clients.timestamp().await;
        pd.running[0] = None;
        cluster.signal("STOP", 2);
        let (key, elected) = routes.pop().expect("three regions");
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
        for (node, (key, route)) in routes.iter().enumerate() {
            let response = one_pc(&clients, route, route.leader, key, ts).await;
            // A busy machine may cause an election in this region too. A leader that steps down because of its disk
            // can win that election, and then needs PD like any new leader.
            let stepped_down = cluster.node_log(node).contains("Raft log disk is stalled");
            let had_election = response.region_error.as_ref().is_some_and(|error| {
                error.not_leader.is_some() || (stepped_down && error.max_timestamp_not_synced.is_some())
            });
            if !had_election {
                assert!(response.one_pc_commit_ts > ts, "{response:?}");
            }
        }
        cluster.signal("CONT", 2);
    });
}
