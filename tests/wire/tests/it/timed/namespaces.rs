//! Three nodes in separate network namespaces: one-way partitions, flapping and slow links, and the loss of a whole
//! machine. Meanwhile all keys are written, and read by clients with outdated routes.

use std::time::{Duration, Instant};

use crate::common::block_on;
use basalt_wire::cluster::{Cluster, ClusterOptions};
use basalt_wire::leader_kills::CONFIG;
use basalt_wire::netns::TestNetwork;
use basalt_wire::pd_cluster::PdCluster;
use basalt_wire::probe::{Probes, client};
use basalt_wire::process::wait_for;
use basalt_wire::steal_time::StealTime;
use serde_json::Value;

const PROBES: u64 = 24;
/// A partitioned leader is replaced as fast as a dead one: in about a second, tripled for busy machines.
const OUTAGE_MAX: Duration = Duration::from_secs(3);
/// Minimum successful reads per key during a five-second partition, of which three may be without a leader.
const READS_MIN: u64 = 10;
/// Client timeout when a machine is lost. A client can hit it twice: once for the node and once for PD.
const CLIENT_TIMEOUT: Duration = Duration::from_millis(300);
/// client-rust's default. A put in the log of a partitioned leader waits until shortly before this deadline.
const PUT_TIMEOUT: Duration = Duration::from_secs(2);

fn cluster(network: &TestNetwork, under: Option<String>) -> Cluster {
    let options = ClusterOptions {
        nodes: 0,
        config: CONFIG.into(),
        host: network.host(),
        external_pd: under,
        ..ClusterOptions::default()
    };
    let mut cluster = Cluster::start(options);
    for node in 0..3 {
        let data_dir = cluster.dir().join(format!("node-{node}"));
        cluster.add_with_prefix(network.prefix(node), data_dir, &format!("{}:0", network.address(node)));
    }
    cluster.replicate(3);
    cluster
}

/// Writes enough keys to cause splits. Every tenth key is probed.
async fn fill(cluster: &Cluster) {
    let loader = client(&cluster.pd).await;
    for i in 0..PROBES * 10 {
        loader.put(format!("probe-{i:05}").into_bytes(), b"0".to_vec()).await.expect("a put");
    }
    tokio::task::block_in_place(|| cluster.wait_for_replicas(3));
}

fn probed() -> impl Iterator<Item = Vec<u8>> {
    (0..PROBES).map(|i| format!("probe-{:05}", i * 10).into_bytes())
}

/// Returns the time from now until all keys are writable, excluding steal time.
async fn longest_outage(probes: &Probes, what: &str) -> Duration {
    let steal = StealTime::now();
    let gaps = probes.outages(Instant::now()).await;
    let longest = gaps[gaps.len() - 1].saturating_sub(steal.since());
    println!("{what}: all keys writable after {longest:?}");
    longest
}

#[test]
fn bad_links_cause_no_lost_write_and_no_stale_read() {
    let Some(network) = TestNetwork::create(3) else { return };
    let cluster = cluster(&network, None);
    block_on(async {
        fill(&cluster).await;
        let probes = Probes::start_with_own_clients(&cluster.pd, PUT_TIMEOUT, probed()).await;
        let leader = || tokio::task::block_in_place(|| cluster.with_most_leaders());
        let settle = async || {
            tokio::task::block_in_place(|| cluster.wait_for_replicas(3));
            probes.check().await;
        };
        let check_reads = |what: &str, (all, fewest): (u64, u64)| {
            println!("{what}: {all} reads, at least {fewest} per key, none stale");
            assert!(fewest >= READS_MIN, "{what}: {fewest} reads");
        };
        // Cuts the links that `links` returns for the leader's node, for five seconds.
        let cut = async |what: &str, links: fn(usize) -> Vec<(usize, usize)>| {
            let readers = probes.stale_route_readers().await;
            let links = links(leader());
            links.iter().for_each(|(from, to)| network.cut(*from, *to));
            let (gap, reads) = tokio::join!(longest_outage(&probes, what), readers.read());
            links.iter().for_each(|(from, to)| network.heal(*from, *to));
            assert!(gap < OUTAGE_MAX, "{what}: {gap:?}");
            check_reads(what, reads);
            settle().await;
        };
        // The leader still receives from its peers, and clients and PD can reach it.
        cut("leader cannot send", |node| vec![(node, (node + 1) % 3), (node, (node + 2) % 3)]).await;
        cut("leader cannot receive", |node| vec![((node + 1) % 3, node), ((node + 2) % 3, node)]).await;
        // The leader and one follower are still a quorum.
        cut("leader cannot send to one follower", |node| vec![(node, (node + 1) % 3)]).await;

        let readers = probes.stale_route_readers().await;
        let node = leader();
        let flap = async {
            for _ in 0..10 {
                network.cut(node, (node + 1) % 3);
                network.cut((node + 2) % 3, node);
                tokio::time::sleep(Duration::from_millis(300)).await;
                network.heal(node, (node + 1) % 3);
                network.heal((node + 2) % 3, node);
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
        };
        let ((), reads) = tokio::join!(flap, readers.read());
        check_reads("flapping links", reads);
        longest_outage(&probes, "after flapping links").await;
        settle().await;

        let readers = probes.stale_route_readers().await;
        let node = leader();
        network.throttle(node, "512kbit");
        let (reads, _) = readers.read().await;
        assert!(reads >= READS_MIN, "{reads} reads behind a slow link");
        longest_outage(&probes, "a leader behind a slow link").await;
        network.unthrottle(node);
        settle().await;

        println!("{} acknowledged writes", probes.acknowledged());
        probes.finish().await;
    });
    cluster.check_consistency();
}

/// Moves PD's leader to the machine with the most region leaders and returns that machine. Points the harness at
/// another PD member.
fn colocate_leaders(cluster: &mut Cluster, members: &PdCluster) -> usize {
    let node = cluster.with_most_leaders();
    wait_for("the PD leader transfer", || {
        let has_moved = members.leader() == node;
        if !has_moved {
            // Retry if PD rejects the request.
            drop(cluster.send("POST", &format!("/pd/api/v1/leader/transfer/m{node}"), &Value::Null));
        }
        has_moved
    });
    cluster.pd = members.addresses[(node + 1) % 3].clone();
    node
}

#[test]
fn cluster_survives_the_loss_and_return_of_a_machine() {
    let Some(network) = TestNetwork::create(3) else { return };
    let dir = tempfile::tempdir().expect("a directory");
    let member = |node| (network.prefix(node), format!("{}:2379", network.address(node)));
    let mut members = PdCluster::with_prefixes(dir.path(), (0..3).map(member));
    members.start_initial_members();
    members.leader();
    let mut cluster = cluster(&network, Some(members.addresses[0].clone()));
    block_on(async {
        fill(&cluster).await;
        for _ in 0..2 {
            let at = tokio::task::block_in_place(|| colocate_leaders(&mut cluster, &members));
            let probes = Probes::start_with_own_clients(&cluster.pd, CLIENT_TIMEOUT, probed()).await;
            tokio::time::sleep(Duration::from_secs(2)).await;
            // Simulate a power loss: no connection is reset, and packets in flight are dropped.
            network.unplug(at);
            let gap = longest_outage(&probes, "machine lost").await;
            tokio::task::block_in_place(|| cluster.kill(at));
            members.running[at] = None;
            assert!(gap < OUTAGE_MAX, "{gap:?}");
            tokio::time::sleep(Duration::from_secs(2)).await;
            network.plug_in(at);
            tokio::task::block_in_place(|| {
                members.start_initial_member(at);
                cluster.launch(at);
                members.wait_for_healthy_voters((at + 1) % 3, 3);
                cluster.wait_for_replicas(3);
            });
            println!("{} acknowledged writes", probes.acknowledged());
            probes.finish().await;
        }
    });
    cluster.check_consistency();
}
