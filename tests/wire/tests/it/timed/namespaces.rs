//! Three nodes in network namespaces of their own: links that are cut in one direction, flap, or are slow, and a machine that
//! vanishes with all that runs there. Meanwhile each key is written, and read by clients that know the leaders of before.

use std::time::{Duration, Instant};

use crate::common::on_a_runtime;
use basalt_wire::cluster::{Cluster, Plan};
use basalt_wire::leader_kills::CONFIG;
use basalt_wire::netns::Networks;
use basalt_wire::pd_cluster::Members;
use basalt_wire::probe::{Probes, client};
use basalt_wire::process::wait_for;
use basalt_wire::steal_time::Stolen;
use serde_json::Value;

const PROBES: u64 = 24;
/// A leader that is cut off is replaced as one that is dead: in about a second, and a busy machine gets three times that.
const GAP_MAX: Duration = Duration::from_secs(3);
/// Reads of each key that must be served in the five seconds of a cut, for three of which it may have no leader.
const READS_MIN: u64 = 10;
/// How long clients wait for an answer that a machine which has vanished owes them: once for a node's, and once for the placement
/// driver's.
const CLIENT_TIMEOUT: Duration = Duration::from_millis(300);
/// client-rust's default. A put in the log of a leader that is cut off waits until shortly before this deadline.
const PUT_TIMEOUT: Duration = Duration::from_secs(2);

fn cluster(networks: &Networks, under: Option<String>) -> Cluster {
    let plan = Plan { nodes: 0, config: CONFIG.into(), host: networks.host(), under, ..Plan::default() };
    let mut cluster = Cluster::start(plan);
    for node in 0..3 {
        let folder = cluster.dir().join(format!("node-{node}"));
        cluster.add_behind(networks.prefix(node), folder, &format!("{}:0", networks.address(node)));
    }
    cluster.replicate(3);
    cluster
}

/// Makes regions; every tenth key is probed.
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

/// How long keys could not be written from now on, the longest of all.
async fn longest(probes: &Probes, what: &str) -> Duration {
    let stolen = Stolen::now();
    let gaps = probes.gaps(Instant::now()).await;
    let longest = gaps[gaps.len() - 1].saturating_sub(stolen.since());
    println!("{what}: all keys after {longest:?}");
    longest
}

#[test]
fn links_that_are_cut_flap_or_are_slow_cost_no_write_and_no_read_is_stale() {
    let Some(networks) = Networks::make(3) else { return };
    let cluster = cluster(&networks, None);
    on_a_runtime(async {
        fill(&cluster).await;
        let probes = Probes::start_apart(&cluster.pd, PUT_TIMEOUT, probed()).await;
        let leader = || tokio::task::block_in_place(|| cluster.with_most_leaders());
        let settle = async || {
            tokio::task::block_in_place(|| cluster.wait_for_replicas(3));
            probes.check().await;
        };
        let check_reads = |what: &str, (all, fewest): (u64, u64)| {
            println!("{what}: {all} reads, {fewest} of each key at least, none stale");
            assert!(fewest >= READS_MIN, "{what}: {fewest} reads");
        };
        // Cuts links of the leader, which `links` names when it hears who that is, for five seconds.
        let cut = async |what: &str, links: fn(usize) -> Vec<(usize, usize)>| {
            let believers = probes.believers().await;
            let links = links(leader());
            links.iter().for_each(|(from, to)| networks.cut(*from, *to));
            let (gap, reads) = tokio::join!(longest(&probes, what), believers.read());
            links.iter().for_each(|(from, to)| networks.heal(*from, *to));
            assert!(gap < GAP_MAX, "{what}: {gap:?}");
            check_reads(what, reads);
            settle().await;
        };
        // It hears everybody; clients and the placement driver reach it.
        cut("a leader that reaches nobody", |at| vec![(at, (at + 1) % 3), (at, (at + 2) % 3)]).await;
        cut("a leader that hears nobody", |at| vec![((at + 1) % 3, at), ((at + 2) % 3, at)]).await;
        // Two of three are always a quorum.
        cut("a leader that does not reach one", |at| vec![(at, (at + 1) % 3)]).await;

        let believers = probes.believers().await;
        let at = leader();
        let flap = async {
            for _ in 0..10 {
                networks.cut(at, (at + 1) % 3);
                networks.cut((at + 2) % 3, at);
                tokio::time::sleep(Duration::from_millis(300)).await;
                networks.heal(at, (at + 1) % 3);
                networks.heal((at + 2) % 3, at);
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
        };
        let ((), reads) = tokio::join!(flap, believers.read());
        check_reads("links that flap", reads);
        longest(&probes, "after links that flapped").await;
        settle().await;

        let believers = probes.believers().await;
        let at = leader();
        networks.slow(at, "512kbit");
        let (reads, _) = believers.read().await;
        assert!(reads >= READS_MIN, "{reads} reads behind a slow link");
        longest(&probes, "a leader behind a slow link").await;
        networks.restore(at);
        settle().await;

        println!("{} acknowledged writes", probes.acknowledged());
        probes.finish().await;
    });
    cluster.compare();
}

/// The machine whose node has most leaders, which then also leads the placement driver. The cluster goes by another one's member
/// from now on.
fn first_of_both(cluster: &mut Cluster, members: &Members) -> usize {
    let at = cluster.with_most_leaders();
    wait_for("the placement driver's leader to move", || {
        let has_moved = members.leader() == at;
        if !has_moved {
            // It may refuse, and is asked again.
            drop(cluster.send("POST", &format!("/pd/api/v1/leader/transfer/m{at}"), &Value::Null));
        }
        has_moved
    });
    cluster.pd = members.addresses[(at + 1) % 3].clone();
    at
}

#[test]
fn a_machine_that_vanishes_for_everybody_is_replaced_and_comes_back() {
    let Some(networks) = Networks::make(3) else { return };
    let dir = tempfile::tempdir().expect("a folder");
    let place = |node| (networks.prefix(node), format!("{}:2379", networks.address(node)));
    let mut members = Members::behind(dir.path(), (0..3).map(place));
    members.begin_all_three();
    members.leader();
    let mut cluster = cluster(&networks, Some(members.addresses[0].clone()));
    on_a_runtime(async {
        fill(&cluster).await;
        for _ in 0..2 {
            let at = tokio::task::block_in_place(|| first_of_both(&mut cluster, &members));
            let probes = Probes::start_apart(&cluster.pd, CLIENT_TIMEOUT, probed()).await;
            tokio::time::sleep(Duration::from_secs(2)).await;
            // Its power goes: nobody hears of that, and what was on its way to it never arrives.
            networks.unplug(at);
            let gap = longest(&probes, "a machine that has vanished").await;
            tokio::task::block_in_place(|| cluster.kill(at));
            members.running[at] = None;
            assert!(gap < GAP_MAX, "{gap:?}");
            tokio::time::sleep(Duration::from_secs(2)).await;
            networks.plug_in(at);
            tokio::task::block_in_place(|| {
                members.begin_of_three(at);
                cluster.launch(at);
                members.until_whole((at + 1) % 3, 3);
                cluster.wait_for_replicas(3);
            });
            println!("{} acknowledged writes", probes.acknowledged());
            probes.finish().await;
        }
    });
    cluster.compare();
}
