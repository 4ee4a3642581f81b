//! Raft transport between real nodes: over slow links, and while PD is down.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use crate::common::clients::{Clients, Route};
use crate::common::{block_on, bytes, split_request};
use basalt_wire::certificates::{Certificates, shared};
use basalt_wire::cluster::{Cluster, ClusterOptions};
use basalt_wire::pd_cluster::PdCluster;
use proto::kvrpcpb as kv;
use proto::metapb;
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, sleep, sleep_until};

const MIB: usize = 1 << 20;
/// 25 Mbit/s.
const BYTES_PER_SECOND: f64 = (3 * MIB) as f64;

/// State shared by the proxies of all nodes.
#[derive(Default)]
struct Throttle {
    is_on: AtomicBool,
    /// Bytes forwarded while throttling was on.
    bytes: AtomicU64,
}

/// Forwards connections to `node` and throttles the traffic towards it.
async fn proxy(listener: TcpListener, node: String, throttle: Arc<Throttle>) {
    while let Ok((near, _)) = listener.accept().await {
        let Ok(far) = TcpStream::connect(&node).await else { continue };
        // This fails if the connection is already closed.
        let _ = (near.set_nodelay(true), far.set_nodelay(true));
        let ((mut from_near, mut to_near), (mut from_far, mut to_far)) = (near.into_split(), far.into_split());
        tokio::spawn(async move { tokio::io::copy(&mut from_far, &mut to_near).await });
        let throttle = throttle.clone();
        tokio::spawn(async move {
            let (mut buffer, mut due) = (vec![0; 64 << 10], Instant::now());
            while let Ok(read @ 1..) = from_near.read(&mut buffer).await {
                if throttle.is_on.load(Ordering::Relaxed) {
                    throttle.bytes.fetch_add(read as u64, Ordering::Relaxed);
                    due = due.max(Instant::now()) + Duration::from_secs_f64(read as f64 / BYTES_PER_SECOND);
                    sleep_until(due).await;
                }
                if to_far.write_all(&buffer[..read]).await.is_err() {
                    break;
                }
            }
        });
    }
}

/// Starts three nodes that reach each other through proxies. `ClusterNode::address` bypasses them.
async fn proxied_cluster(throttle: &Arc<Throttle>) -> Cluster {
    let mut cluster = Cluster::start(ClusterOptions::default());
    for number in 0..cluster.nodes.len() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        cluster.stop(number);
        let node = &mut cluster.nodes[number];
        node.flags = vec!["--advertise-addr".into(), listener.local_addr().expect("bound").to_string()];
        let address = node.address.clone();
        tokio::spawn(proxy(listener, address.clone(), throttle.clone()));
        cluster.launch(number);
        cluster.nodes[number].address = address;
    }
    // A node that started before another had its proxy still reaches that one directly.
    for number in 0..cluster.nodes.len() - 1 {
        let address = cluster.nodes[number].address.clone();
        cluster.stop(number);
        cluster.launch(number);
        cluster.nodes[number].address = address;
    }
    cluster.replicate(3);
    cluster
}

/// Returns whether `peer` accepts a put.
async fn accepts_put(clients: &Clients, route: &Route, peer: metapb::Peer, key: &str, value: &[u8]) -> bool {
    let context = Some(kv::Context { replica_read: false, ..route.context(peer) });
    let request = kv::RawPutRequest { context, key: bytes(key), value: bytes(value), ..Default::default() };
    let response: kv::RawPutResponse = clients.store(peer).tikv("RawPut", &request).await;
    response.region_error.is_none() && response.error.is_empty()
}

/// Returns the highest term of each region, by id.
fn terms(cluster: &Cluster) -> std::collections::BTreeMap<u64, u64> {
    let mut terms = std::collections::BTreeMap::new();
    for number in 0..cluster.nodes.len() {
        let status = cluster.status(number, "/status").expect("a status");
        let shards = status["shards"].as_array().expect("shards");
        for region in shards.iter().flat_map(|shard| shard["regions"].as_array().expect("regions")) {
            let term = terms.entry(region["id"].as_u64().expect("an id")).or_insert(0);
            *term = region["term"].as_u64().expect("a term").max(*term);
        }
    }
    terms
}

#[test]
fn large_put_over_slow_links_causes_no_election() {
    block_on(async {
        let throttle = Arc::new(Throttle::default());
        let cluster = proxied_cluster(&throttle).await;
        cluster.post("/pd/api/v1/schedulers/all", &json!({ "delay": 3600 }));
        let clients = Clients::connect(&cluster).await;
        let route = clients.put(b"a", b"v").await;
        let request = split_request(&route.context(route.leader), &[b"m"]);
        let split: kv::SplitRegionResponse = clients.store(route.leader).tikv("SplitRegion", &request).await;
        assert_eq!(split.region_error, None);
        // A busy machine may cause an occasional election. Heartbeats queued behind the entry would cause one in every
        // round.
        for _ in 0..3 {
            clients.put(b"z", b"v").await;
            let route = clients.put(b"a", b"v").await;
            let before = terms(&cluster);
            assert_eq!(before.len(), 2);
            throttle.bytes.store(0, Ordering::Relaxed);
            throttle.is_on.store(true, Ordering::Relaxed);
            let is_stored = accepts_put(&clients, &route, route.leader, "a", &vec![7; 6 * MIB]).await;
            throttle.is_on.store(false, Ordering::Relaxed);
            if is_stored && terms(&cluster) == before {
                assert!(throttle.bytes.load(Ordering::Relaxed) >= 6 * MIB as u64, "the entry must cross a slow link");
                return;
            }
        }
        panic!("each of three rounds had a failed put or an election");
    });
}

#[test]
fn followers_that_never_communicated_elect_a_leader_without_pd() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut pd = PdCluster::new(dir.path(), 1);
    let flags: Vec<String> = shared().into_iter().flat_map(Certificates::flags).collect();
    pd.start_member(0, &flags.iter().map(String::as_str).collect::<Vec<_>>());
    // The second node starts before the third exists, so it cannot learn the third's address at startup. The long
    // interval keeps the periodic address refresh from supplying that address during the test.
    let config = "[raftstore]\npd-store-heartbeat-tick-interval = \"15s\"\n".into();
    let mut cluster = Cluster::start(ClusterOptions {
        config,
        external_pd: Some(pd.addresses[0].clone()),
        ..ClusterOptions::default()
    });
    cluster.post("/pd/api/v1/schedulers/balance-leader-scheduler", &json!({ "delay": 3600 }));
    cluster.post("/pd/api/v1/schedulers/balance-hot-region-scheduler", &json!({ "delay": 3600 }));
    cluster.replicate(3);
    block_on(async {
        let clients = Clients::connect(&cluster).await;
        let route = clients.put(b"key", b"old").await;
        for peer in route.followers() {
            assert_eq!(clients.get(&route.context(peer), b"key").await.0, Some(bytes("old")));
        }
        // Let the followers resolve each other's addresses.
        sleep(Duration::from_secs(1)).await;
        pd.running[0] = None;
        cluster.kill(cluster.nodes.iter().position(|node| node.store_id == route.leader.store_id).expect("a node"));
        for _ in 0..200 {
            for peer in route.followers() {
                if accepts_put(&clients, &route, peer, "key", b"new").await {
                    return;
                }
            }
            sleep(Duration::from_millis(100)).await;
        }
        panic!("no follower was elected");
    });
}
