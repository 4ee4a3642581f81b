//! Operational procedures: `basalt ctl`'s pd-ctl commands, rolling restarts under load, nodes that join or return after
//! being replaced, and wiped or copied data directories.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use crate::common::{STEADY_LEADERS, block_on};
use basalt_wire::cluster::{Cluster, ClusterOptions, all_replicated};
use basalt_wire::leader_kills::CONFIG;
use basalt_wire::process::{Log, command, signal, start, wait_for};
use basalt_wire::rolling_restart::{RestartReport, restart_one_by_one};
use basalt_wire::steal_time::StealTime;
use serde_json::{Value, json};

/// Frequent PD heartbeats.
const FAST_HEARTBEATS: &str =
    "[raftstore]\npd-heartbeat-tick-interval = \"1s\"\npd-store-heartbeat-tick-interval = \"1s\"\n";
/// Number of keys, and the split keys.
const KEYS: u32 = 60;
const SPLIT_KEYS: [u32; 5] = [10, 20, 30, 40, 50];
/// Maximum write outage of a key. The target is one second, tripled for busy machines.
const OUTAGE_MAX: Duration = Duration::from_secs(3);

fn cluster(nodes: usize) -> Cluster {
    Cluster::start(ClusterOptions { nodes, config: FAST_HEARTBEATS.into(), ..ClusterOptions::default() })
}

fn key(i: u32) -> String {
    format!("key-{i:04}")
}

fn store_of(stores: &Value, id: u64) -> Option<&Value> {
    stores["stores"].as_array()?.iter().find(|store| store["store"]["id"] == id)
}

fn leader_of(cluster: &Cluster, region: u64) -> Option<u64> {
    cluster.get(&format!("/pd/api/v1/region/id/{region}"))["leader"]["store_id"].as_u64()
}

/// Runs a `ctl` command that must fail with exit code 1, and returns its error message.
fn ctl_error(cluster: &Cluster, arguments: &[&str]) -> String {
    let output = cluster.ctl_output(arguments);
    let stderr = String::from_utf8_lossy(&output.stderr).to_string();
    assert_eq!(output.status.code(), Some(1), "{arguments:?}: {stderr}");
    assert!(stderr.starts_with("basalt: ") && output.stdout.is_empty(), "{arguments:?}: {stderr}");
    stderr
}

#[test]
fn console_has_no_region_health_until_pd_has_checked_a_region() {
    let mut cluster = cluster(0);
    let finds = |cluster: &Cluster, kind: &str| {
        let state = cluster.get("/console/data/state");
        state["findings"].as_array().expect("findings").iter().any(|finding| finding["kind"] == kind)
    };
    wait_for("the first count", || cluster.pd_metrics().contains("pd_regions_under_replicated"));
    assert!(finds(&cluster, "unchecked"));

    cluster.add(cluster.dir().join("node"), "127.0.0.1:0");
    wait_for("a count of the first region", || !finds(&cluster, "unchecked"));
    assert!(finds(&cluster, "regions-under-replicated"));
}

#[test]
fn ctl_supports_pd_ctl_commands() {
    let cluster = cluster(4);
    cluster.ctl(&["config", "set", "low-space-ratio", "0.999"]);
    assert!(
        cluster
            .ctl(&["config", "show", "schedule"])
            .lines()
            .any(|line| { line.split_whitespace().collect::<Vec<_>>() == ["low-space-ratio", "0.999"] })
    );
    wait_for("three replicas", || all_replicated(&cluster.get("/pd/api/v1/regions"), 3));
    let ids: Vec<u64> = cluster.nodes.iter().map(|node| node.store_id).collect();
    let texts: Vec<String> = ids.iter().map(u64::to_string).collect();

    let list = cluster.ctl(&["store", "list"]);
    assert_eq!(list.lines().count(), 1 + 4, "{list}");
    assert!(cluster.nodes.iter().all(|node| list.contains(&node.address)), "{list}");
    cluster.ctl(&["store", &texts[0], "label", "zone=a", "host=h1"]);
    cluster.ctl(&["store", "weight", &texts[0], "1", "0.5"]);
    cluster.ctl(&["store", "limit", &texts[0], "30", "add-peer"]);
    let list = cluster.ctl(&["store"]);
    assert!(list.contains("host=h1") && list.contains("zone=a") && list.contains("0.5"), "{list}");
    assert!(cluster.ctl(&["store", &texts[0]]).contains(&cluster.nodes[0].address));
    let limits = cluster.ctl(&["store", "limit"]);
    let limit = limits.lines().find(|line| line.split_whitespace().next() == Some(&texts[0])).expect("the store's row");
    assert_eq!(limit.split_whitespace().nth(1).and_then(|rate| rate.parse().ok()), Some(30.0));
    let members = cluster.ctl(&["member"]);
    assert!(members.lines().count() == 2 && members.contains(&cluster.pd) && members.contains("leads"), "{members}");

    // Transfer a leader with an operator, then with a scheduler.
    let regions = cluster.get("/pd/api/v1/regions");
    let region = regions["regions"][0]["id"].as_u64().expect("an id");
    let leader = leader_of(&cluster, region).expect("a leader");
    let peers: Vec<u64> = regions["regions"][0]["peers"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(|peer| peer["store_id"].as_u64())
        .collect();
    let other = *peers.iter().find(|store| **store != leader).expect("a follower");
    let region = region.to_string();
    cluster.ctl(&["operator", "add", "transfer-leader", &region, &other.to_string()]);
    wait_for("the leader to move", || leader_of(&cluster, region.parse().expect("an id")) == Some(other));
    assert!(cluster.ctl(&["operator", "check", &region]).contains("transfer"));
    cluster.ctl(&["operator", "list"]);
    assert!(!cluster.ctl(&["operator", "records"]).is_empty());
    cluster.ctl(&["scheduler", "add", "evict-leader-scheduler", &other.to_string()]);
    assert!(cluster.ctl(&["scheduler"]).contains("evict-leader-scheduler"));
    wait_for("the leader to leave", || leader_of(&cluster, region.parse().expect("an id")) != Some(other));
    cluster.ctl(&["scheduler", "remove", "evict-leader-scheduler"]);
    cluster.ctl(&["scheduler", "pause", "all", "1"]);
    cluster.ctl(&["scheduler", "resume", "all"]);

    // Cancel a store deletion, then complete one.
    let drained = peers[0].to_string();
    cluster.ctl(&["scheduler", "pause", "all", "60"]);
    // The rule checker is not a scheduler, and would drain the store before the cancellation.
    cluster.post("/pd/api/v1/checker/rule", &json!({ "delay": 600 }));
    cluster.ctl(&["store", "delete", &drained]);
    cluster.ctl(&["store", "cancel-delete", &drained]);
    let state = |id: u64| {
        store_of(&cluster.get("/pd/api/v1/stores?state=0&state=1&state=2"), id)
            .and_then(|store| store["store"]["state_name"].as_str().map(str::to_string))
    };
    assert_eq!(state(peers[0]).as_deref(), Some("Up"));
    cluster.post("/pd/api/v1/checker/rule", &json!({ "delay": 0 }));
    cluster.ctl(&["scheduler", "resume", "all"]);
    cluster.ctl(&["store", "delete", &drained]);
    wait_for("the store to become a tombstone", || state(peers[0]).as_deref() == Some("Tombstone"));
    assert!(all_replicated(&cluster.get("/pd/api/v1/regions"), 3), "all regions must have three replicas");

    assert!(ctl_error(&cluster, &["store", "999999"]).contains("not found"));
    assert!(ctl_error(&cluster, &["store", "cancel-delete", &drained]).contains("tombstone"));
    assert!(ctl_error(&cluster, &["operator", "add", "transfer-leader", "999999", "1"]).contains("999999"));
    assert!(ctl_error(&cluster, &["scheduler", "add", "no-such-scheduler"]).contains("unknown scheduler"));
    assert!(ctl_error(&cluster, &["config", "set", "no-such-setting", "1"]).contains("no-such-setting"));
    assert!(ctl_error(&cluster, &["operator", "add", "fly", "1"]).contains("transfer-leader REGION STORE"));
}

/// A node that is down does not count towards a healthy quorum, because it may return without its log.
#[test]
fn remove_peer_is_refused_with_too_few_healthy_voters() {
    let mut cluster = Cluster::replicated(3, 1, &format!("{STEADY_LEADERS}{FAST_HEARTBEATS}"));
    // Every replica then has the whole log. With a pending peer, PD would not send the removal to the leader.
    cluster.check_consistency();
    let leader = cluster.with_most_leaders();
    let (kept, down) = ((leader + 1) % 3, (leader + 2) % 3);
    let refusals = |cluster: &Cluster| cluster.node_log(leader).matches("no healthy quorum").count();
    let region = cluster.regions().swap_remove(0);
    cluster.kill(down);
    std::thread::sleep(Duration::from_millis(500));
    let (id, store) = (region["id"].clone(), cluster.nodes[kept].store_id);
    assert!(
        cluster.add_operator(&json!({ "name": "remove-peer", "region_id": id, "store_id": store })),
        "PD must accept the operator"
    );
    wait_for("a refusal", || refusals(&cluster) > 0);
    let after = cluster.get(&format!("/pd/api/v1/region/id/{id}"));
    assert_eq!(after["peers"].as_array().map(Vec::len), Some(3), "{after}");
    // Once the node is back, the removal proceeds and PD restores the third replica.
    cluster.launch(down);
    cluster.wait_for_replicas(3);
}

#[test]
fn joining_node_never_bootstraps_a_cluster() {
    let empty = cluster(0);
    let dir = tempfile::tempdir().expect("a directory");
    let join = |pd: &str, dir_name: &str| {
        let mut command = command();
        command
            .args(["serve", "--die-with-parent", "--allow-buffered", "--cores", "1", "--no-pin", "--join", pd])
            .args(["--addr", "127.0.0.1:0", "--status-addr", "127.0.0.1:0", "--data-dir"])
            .arg(dir.path().join(dir_name))
            .stdin(Stdio::null())
            .stdout(Stdio::null());
        command
    };
    let output = join(&empty.pd, "first").stderr(Stdio::piped()).output().expect("the process runs");
    let stderr = String::from_utf8_lossy(&output.stderr).to_string();
    assert!(output.status.code() == Some(1) && stderr.contains("no cluster yet to join"), "{stderr}");
    assert_eq!(empty.get("/pd/api/v1/cluster/status")["is_initialized"], false);

    let cluster = cluster(1);
    let mut joined = join(&cluster.pd, "second").spawn().expect("the process runs");
    wait_for("the second store", || cluster.get("/pd/api/v1/stores")["count"] == 2);
    executor::terminate(joined.id());
    assert!(joined.wait().expect("the process exits").success());
}

#[test]
fn dev_keeps_running_until_its_last_node_exits() {
    let dir = tempfile::tempdir().expect("a directory");
    let log = dir.path().join("dev.log");
    let mut start_dev = command();
    start_dev
        .args(["dev", "--die-with-parent", "--nodes", "2", "--cores", "1", "--pd-port", "0", "--allow-buffered"])
        .arg("--data-dir")
        .arg(dir.path().join("data"));
    let (mut dev, ready) = start(start_dev, Log::File(log.clone())).expect("basalt dev starts");
    let kill = |node: usize| {
        let pid = ready["nodes"][node]["pid"].as_u64().and_then(|pid| u32::try_from(pid).ok());
        signal("KILL", pid.expect("a pid"));
    };
    let logged = |text: &str| std::fs::read_to_string(&log).expect("a log").contains(text);
    kill(1);
    wait_for("a line about the node", || logged("node 2 exited") && logged("continuing with the remaining 1"));
    assert!(dev.try_wait().expect("a process").is_none(), "dev must keep running");
    let pd = ready["pd"].as_str().expect("an address");
    let put = command().args(["ctl", "--pd", pd, "put", "a", "1"]).status().expect("ctl runs");
    assert!(put.success(), "the other node must serve");
    kill(0);
    assert!(!dev.wait().expect("the process exits").success(), "dev must fail when no node is left");
    assert!(logged("node 1 exited"));
}

#[test]
fn wiped_data_dir_can_join_only_as_a_new_store() {
    let mut cluster = cluster(3);
    cluster.replicate(3);
    let old = cluster.nodes[2].store_id;
    let dir = cluster.nodes[2].data_dir.clone();
    cluster.kill(2);

    // A store that kept its identity but lost its shards could vote twice in a term.
    std::fs::remove_dir_all(dir.join("shard-000")).expect("the path exists");
    assert!(!cluster.try_launch(2), "a store without its shards must not start");
    assert!(cluster.node_log(2).contains("shard-000 is missing or empty"), "{}", cluster.node_log(2));

    // With an empty directory, the node is a new store whose address is still registered to the old one.
    std::fs::remove_dir_all(&dir).expect("the path exists");
    assert!(!cluster.try_launch(2), "a duplicate address must be rejected");
    assert!(cluster.node_log(2).contains("duplicated store address"), "{}", cluster.node_log(2));

    cluster.ctl(&["store", "delete", &old.to_string(), "force"]);
    cluster.launch(2);
    assert_ne!(cluster.nodes[2].store_id, old);
    wait_for("three replicas without the old store", || {
        let regions = cluster.get("/pd/api/v1/regions");
        let has_old =
            |region: &Value| region["peers"].as_array().into_iter().flatten().any(|peer| peer["store_id"] == old);
        all_replicated(&regions, 3) && !regions["regions"].as_array().into_iter().flatten().any(has_old)
    });
}

/// Returns the number of replicas on a store.
fn replicas_on(cluster: &Cluster, store: u64) -> usize {
    let peers = cluster.regions().into_iter().filter_map(|region| region["peers"].as_array().cloned()).flatten();
    peers.filter(|peer| peer["store_id"] == store).count()
}

#[test]
fn replaced_node_drops_its_stale_replicas_on_return() {
    let mut cluster = cluster(3);
    cluster.replicate(3);
    let value = |i: u32, round: u32| format!("{i}-{round}");
    (0..KEYS).step_by(5).for_each(|i| drop(cluster.ctl(&["put", &key(i), &value(i, 1)])));
    SPLIT_KEYS.iter().for_each(|split_key| drop(cluster.ctl(&["split", &key(*split_key)])));
    wait_for("the splits", || {
        let regions = cluster.get("/pd/api/v1/regions");
        regions["count"].as_u64() > Some(SPLIT_KEYS.len() as u64) && all_replicated(&regions, 3)
    });
    // Only replica repair may move replicas. PD never considers a store down before 20 seconds of silence.
    cluster.ctl(&["scheduler", "remove", "balance-region-scheduler"]);
    cluster.ctl(&["scheduler", "remove", "balance-hot-region-scheduler"]);
    cluster.ctl(&["config", "set", "max-store-down-time", "1s"]);
    cluster.ctl(&["store", "limit", "all", "600"]);
    let data_dir = cluster.dir().join("node-3");
    cluster.add(data_dir, "127.0.0.1:0");

    let lost = cluster.with_most_leaders();
    let store = cluster.nodes[lost].store_id;
    assert!(replicas_on(&cluster, store) > SPLIT_KEYS.len(), "the store must have replicas");
    cluster.kill(lost);
    wait_for("the replicas to be replaced", || {
        replicas_on(&cluster, store) == 0 && all_replicated(&cluster.get("/pd/api/v1/regions"), 3)
    });
    (0..KEYS).step_by(10).for_each(|i| drop(cluster.ctl(&["put", &key(i), &value(i, 2)])));

    cluster.launch(lost);
    assert_eq!(cluster.nodes[lost].store_id, store, "the store id must not change");
    wait_for("the old replicas to be destroyed", || cluster.metric(lost, "basalt_shard_regions") == 0);
    // The store accepts a new peer of a region that it hosted before.
    let source_store = cluster.nodes[(lost + 1) % 3].store_id;
    let region = cluster.regions().swap_remove(0)["id"].clone();
    let operator =
        json!({ "name": "transfer-peer", "region_id": region, "from_store_id": source_store, "to_store_id": store });
    wait_for("a new replica", || cluster.add_operator(&operator) || replicas_on(&cluster, store) > 0);
    wait_for("the replica to catch up", || {
        replicas_on(&cluster, store) > 0 && all_replicated(&cluster.get("/pd/api/v1/regions"), 3)
    });
    for i in (0..KEYS).step_by(5) {
        let round = if i % 10 == 0 { 2 } else { 1 };
        assert_eq!(cluster.ctl(&["get", &key(i)]), format!("{}\n", value(i, round)));
    }
    cluster.check_consistency();
}

#[test]
fn stale_copy_of_a_data_dir_is_rejected() {
    let mut cluster = cluster(1);
    cluster.ctl(&["put", "a", "1"]);
    cluster.stop(0);
    let dir = cluster.nodes[0].data_dir.clone();
    let copy = cluster.dir().join("copy");
    copy_dir(&dir, &copy);
    cluster.launch(0);
    cluster.ctl(&["put", "a", "2"]);
    cluster.kill(0);

    let original = std::mem::replace(&mut cluster.nodes[0].data_dir, copy.clone());
    assert!(!cluster.try_launch(0), "a stale copy must not start");
    assert!(cluster.node_log(0).contains("is a stale copy"), "{}", cluster.node_log(0));
    assert!(!cluster.pd_log().contains("stale copy"), "the node must detect it itself, as under the stock PD");

    // If the node's own check is bypassed, PD detects the copy by its count of the store's starts.
    let last = cluster.get("/pd/api/v1/stores")["stores"][0]["store"]["start_timestamp"].clone();
    let ident = std::fs::read_to_string(copy.join("node.json")).expect("an identity");
    let mut ident: Value = serde_json::from_str(&ident).expect("JSON");
    ident["start_timestamp"] = last;
    std::fs::write(copy.join("node.json"), ident.to_string()).expect("written");
    assert!(!cluster.try_launch(0), "a stale copy must not start");
    assert!(cluster.pd_log().contains("stale copy"), "{}", cluster.pd_log());
    cluster.nodes[0].data_dir = original;
    cluster.launch(0);
    assert_eq!(cluster.ctl(&["get", "a"]), "2\n");
}

fn copy_dir(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).expect("a directory");
    for entry in std::fs::read_dir(from).expect("a directory") {
        let entry = entry.expect("an entry");
        let target = to.join(entry.file_name());
        if entry.file_type().expect("a type").is_dir() {
            copy_dir(&entry.path(), &target);
        } else {
            std::fs::copy(entry.path(), target).expect("a file");
        }
    }
}

mod timed {
    use super::*;

    #[test]
    fn rolling_restart_causes_no_client_errors() {
        let mut cluster = Cluster::replicated(3, 1, CONFIG);
        let steal = StealTime::now();
        let RestartReport { gaps, errors } = block_on(restart_one_by_one(&mut cluster, 1));
        let longest = OUTAGE_MAX + steal.since();
        assert!(gaps.iter().all(|gap| *gap < longest), "{gaps:?}");
        assert!(errors.is_empty(), "{errors:?}");
        let logs: Vec<String> = (0..3).map(|number| cluster.node_log(number)).collect();
        let evictions =
            logs.iter().filter_map(|log| log.lines().find(|line| line.contains("transferred leaders to other nodes")));
        let left: Vec<bool> = evictions.map(|line| !line.contains("left=0")).collect();
        assert!(
            left.len() >= 2 && !left.contains(&true),
            "{} of three stops logged a leader eviction; leaders remained: {left:?}",
            left.len()
        );
    }
}
