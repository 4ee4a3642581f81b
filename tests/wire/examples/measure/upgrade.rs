//! A rolling upgrade of three PD members and three nodes from another build, under the load of a stock client.
//! A first attempt turns back after the last node.

use std::path::Path;
use std::time::{Duration, Instant};

use basalt_wire::cluster::{Cluster, ClusterOptions};
use basalt_wire::pd_cluster::PdCluster;
use basalt_wire::probe::{Probes, quantiles};
use basalt_wire::process::binary;
use tokio::task::block_in_place;
use tokio::time::sleep;

use crate::common::{block_on, pessimistic_bank, txn};
use crate::sites::time_until;

const PAUSE: Duration = Duration::from_secs(2);
const PROBES: usize = 12;

/// The processes that a step restarts.
enum Part {
    Pd,
    Nodes,
}

/// Points the link that all processes start through at a build.
fn install(link: &Path, build: &Path) {
    drop(std::fs::remove_file(link));
    std::os::unix::fs::symlink(build.canonicalize().expect("the build exists"), link).expect("a link");
}

/// Restarts a node as the manual describes it.
fn restart_without_leaders(cluster: &mut Cluster, members: &[String], node: usize) {
    let store = cluster.nodes[node].store_id;
    cluster.ctl(&["scheduler", "add", "evict-leader-scheduler", &store.to_string()]);
    time_until("the leaders to move", || cluster.regions().iter().all(|region| region["leader"]["store_id"] != store));
    cluster.stop(node);
    let member = std::mem::replace(&mut cluster.pd, members.join(","));
    cluster.launch(node);
    cluster.pd = member;
    cluster.wait_for_replicas(3);
    cluster.ctl(&["scheduler", "remove", &format!("evict-leader-scheduler-{store}")]);
}

pub(crate) fn run(old: &Path) {
    let dir = tempfile::tempdir().expect("a directory");
    let link = dir.path().join("basalt");
    install(&link, old);
    // Replaces the harness's binary, which is the first argument.
    let prefix = || ["sh", "-c", r#"shift; exec "$0" "$@""#, &link.display().to_string()].map(str::to_owned).to_vec();
    let addresses = PdCluster::new(dir.path(), 3).addresses.clone();
    let mut pd = PdCluster::with_prefixes(dir.path(), addresses.iter().map(|address| (prefix(), address.clone())));
    pd.start_initial_members();
    pd.leader();
    // The nodes need all members, and the harness needs one.
    let external_pd = Some(addresses.join(","));
    let mut cluster = Cluster::start(ClusterOptions { nodes: 0, cores: 2, external_pd, ..ClusterOptions::default() });
    for number in 0..3 {
        cluster.add_with_prefix(prefix(), dir.path().join(format!("node-{number}")), "127.0.0.1:0");
    }
    cluster.pd.clone_from(&addresses[0]);
    cluster.replicate(3);
    let accounts = (1..5).map(|number| format!("account-{:04}", number * 20));
    for key in accounts.chain((0..PROBES).map(|number| format!("probe-{number:02}"))) {
        let key = hex::encode(base::codec::memcomparable(key.as_bytes()));
        let is_split =
            || cluster.regions().iter().any(|region| region["start_key"].as_str() == Some(&key.to_uppercase()));
        time_until("a split", || {
            let regions = cluster.regions();
            let last = regions.iter().find(|region| region["end_key"] == "").map(|region| &region["id"]);
            let split =
                serde_json::json!({ "name": "split-region", "region_id": last, "policy": "usekey", "keys": [key] });
            is_split() || cluster.add_operator(&split) && is_split()
        });
    }
    block_on(async {
        let bank = txn::client(&cluster.pd).await;
        txn::open_bank(&bank).await;
        // Raw keys are compared with the encoded boundaries, and must stay out of the bank's regions.
        let keys = (0..PROBES).map(|number| base::codec::memcomparable(format!("probe-{number:02}x").as_bytes()));
        let mut probes = Probes::start(&cluster.pd, keys).await;
        probes.start_reader().await;
        let report = async |what: String| {
            sleep(PAUSE).await;
            probes.outages(Instant::now()).await;
            println!("{what}: write outage per key: {}", quantiles(&probes.take_longest_gaps()));
        };
        let upgrade = async {
            report("before".into()).await;
            let new = binary();
            for (name, build, part) in [
                ("upgrade", new.as_path(), Part::Pd),
                ("upgrade", &new, Part::Nodes),
                ("rollback", old, Part::Nodes),
                ("rollback", old, Part::Pd),
                ("upgrade", &new, Part::Pd),
                ("upgrade", &new, Part::Nodes),
            ] {
                install(&link, build);
                if matches!(part, Part::Nodes) {
                    for node in 0..3 {
                        block_in_place(|| restart_without_leaders(&mut cluster, &addresses, node));
                        report(format!("{name} of node {node}")).await;
                    }
                    continue;
                }
                let leader = block_in_place(|| pd.leader());
                for member in [(leader + 1) % 3, (leader + 2) % 3, leader] {
                    block_in_place(|| {
                        pd.running[member].take().expect("the member runs").stop();
                        pd.start_initial_member(member);
                        pd.wait_for_healthy_voters(member, 3);
                    });
                    report(format!("{name} of PD member {member}")).await;
                }
            }
        };
        let stats =
            pessimistic_bank::run_transfers(bank, pessimistic_bank::FailedCommit::LeaveLocks, async |_| upgrade.await)
                .await;
        println!("no transfer is lost: {stats:?}");
        let (acknowledged, errors) = (probes.acknowledged(), probes.errors());
        probes.finish().await;
        println!("{acknowledged} acknowledged puts, none lost; client errors: {errors:?}");
    });
    cluster.check_consistency();
}
