//! What operators do, on real processes: `basalt ctl` in the words of `pd-ctl`, restarts one by one under load, nodes that
//! join, or come back after they were replaced, and folders that were wiped or copied.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use crate::common::on_a_runtime;
use basalt_wire::cluster::{Cluster, Plan, are_whole};
use basalt_wire::leader_kills::CONFIG;
use basalt_wire::process::{Log, command, signal, start, wait_for};
use basalt_wire::rolling_restart::{Restarts, restart_one_by_one};
use basalt_wire::steal_time::Stolen;
use serde_json::{Value, json};

/// Nodes that report often.
const QUICK: &str = "[raftstore]\npd-heartbeat-tick-interval = \"1s\"\npd-store-heartbeat-tick-interval = \"1s\"\n";
/// Keys that are written, and those at which their regions are cut.
const KEYS: u32 = 60;
const CUTS: [u32; 5] = [10, 20, 30, 40, 50];
/// Longest that a key may not be writable: the aim is a second, and a busy machine gets three times that.
const GAP_MAX: Duration = Duration::from_secs(3);

fn cluster(nodes: usize) -> Cluster {
    Cluster::start(Plan { nodes, config: QUICK.into(), ..Plan::default() })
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

/// A refusal of ctl: exit code 1 and a reason, which is returned.
fn refused(cluster: &Cluster, arguments: &[&str]) -> String {
    let output = cluster.ctl_output(arguments);
    let told = String::from_utf8_lossy(&output.stderr).to_string();
    assert_eq!(output.status.code(), Some(1), "{arguments:?}: {told}");
    assert!(told.starts_with("basalt: ") && output.stdout.is_empty(), "{arguments:?}: {told}");
    told
}

#[test]
fn ctl_speaks_to_a_cluster_in_the_words_of_pd_ctl() {
    let cluster = cluster(4);
    cluster.ctl(&["config", "set", "low-space-ratio", "0.999"]);
    assert!(
        cluster
            .ctl(&["config", "show", "schedule"])
            .lines()
            .any(|line| { line.split_whitespace().collect::<Vec<_>>() == ["low-space-ratio", "0.999"] })
    );
    wait_for("three replicas", || are_whole(&cluster.get("/pd/api/v1/regions"), 3));
    let ids: Vec<u64> = cluster.members.iter().map(|member| member.store_id).collect();
    let texts: Vec<String> = ids.iter().map(u64::to_string).collect();

    let list = cluster.ctl(&["store", "list"]);
    assert_eq!(list.lines().count(), 1 + 4, "{list}");
    assert!(cluster.members.iter().all(|member| list.contains(&member.address)), "{list}");
    cluster.ctl(&["store", &texts[0], "label", "zone=a", "host=h1"]);
    cluster.ctl(&["store", "weight", &texts[0], "1", "0.5"]);
    cluster.ctl(&["store", "limit", &texts[0], "30", "add-peer"]);
    let list = cluster.ctl(&["store"]);
    assert!(list.contains("host=h1") && list.contains("zone=a") && list.contains("0.5"), "{list}");
    assert!(cluster.ctl(&["store", &texts[0]]).contains(&cluster.members[0].address));
    let limits = cluster.ctl(&["store", "limit"]);
    let limit = limits.lines().find(|line| line.split_whitespace().next() == Some(&texts[0])).expect("its line");
    assert_eq!(limit.split_whitespace().nth(1).and_then(|rate| rate.parse().ok()), Some(30.0));
    let members = cluster.ctl(&["member"]);
    assert!(members.lines().count() == 2 && members.contains(&cluster.pd) && members.contains("leads"), "{members}");

    // A leader moves by an operator, and by a scheduler.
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

    // Draining is undone, and done.
    let drained = peers[0].to_string();
    cluster.ctl(&["scheduler", "pause", "all", "60"]);
    cluster.ctl(&["store", "delete", &drained]);
    cluster.ctl(&["store", "cancel-delete", &drained]);
    let state = |id: u64| {
        store_of(&cluster.get("/pd/api/v1/stores?state=0&state=1&state=2"), id)
            .and_then(|store| store["store"]["state_name"].as_str().map(str::to_string))
    };
    assert_eq!(state(peers[0]).as_deref(), Some("Up"));
    cluster.ctl(&["scheduler", "resume", "all"]);
    cluster.ctl(&["store", "delete", &drained]);
    wait_for("the store to be empty and buried", || state(peers[0]).as_deref() == Some("Tombstone"));
    assert!(are_whole(&cluster.get("/pd/api/v1/regions"), 3), "its replicas are elsewhere");

    assert!(refused(&cluster, &["store", "999999"]).contains("not found"));
    assert!(refused(&cluster, &["store", "cancel-delete", &drained]).contains("tombstone"));
    assert!(refused(&cluster, &["operator", "add", "transfer-leader", "999999", "1"]).contains("999999"));
    assert!(refused(&cluster, &["scheduler", "add", "no-such-scheduler"]).contains("unknown scheduler"));
    assert!(refused(&cluster, &["config", "set", "no-such-setting", "1"]).contains("no-such-setting"));
    assert!(refused(&cluster, &["operator", "add", "fly", "1"]).contains("transfer-leader REGION STORE"));
}

#[test]
fn nodes_are_restarted_one_by_one_and_no_client_notices() {
    let mut cluster = Cluster::replicated(3, 1, CONFIG);
    let stolen = Stolen::now();
    let Restarts { gaps, errors } = on_a_runtime(restart_one_by_one(&mut cluster, 1));
    let longest = GAP_MAX + stolen.since();
    assert!(gaps.iter().all(|gap| *gap < longest), "{gaps:?}");
    assert!(errors.is_empty(), "{errors:?}");
    let logs: Vec<String> = (0..3).map(|number| cluster.node_log(number)).collect();
    let told =
        logs.iter().filter_map(|log| log.lines().find(|line| line.contains("leaders were handed to other nodes")));
    let left: Vec<bool> = told.map(|line| !line.contains("left=0")).collect();
    assert!(left.len() >= 2 && !left.contains(&true), "leaders were handed over at {} of three stops", left.len());
}

/// The log of a node that is down is not known to be whole: it may come back without it.
#[test]
fn no_replica_is_removed_while_too_few_of_the_others_answer() {
    let mut cluster = Cluster::replicated(3, 1, QUICK);
    cluster.wait_for_replicas(3);
    let leader = cluster.with_most_leaders();
    let (kept, down) = ((leader + 1) % 3, (leader + 2) % 3);
    let told = |cluster: &Cluster| cluster.node_log(leader).matches("no quorum with a log that answers").count();
    let region = cluster.regions().swap_remove(0);
    cluster.kill(down);
    std::thread::sleep(Duration::from_millis(500));
    let (id, store) = (region["id"].clone(), cluster.members[kept].store_id);
    assert!(cluster.order(&json!({ "name": "remove-peer", "region_id": id, "store_id": store })), "an order is taken");
    wait_for("a refusal", || told(&cluster) > 0);
    let stays = cluster.get(&format!("/pd/api/v1/region/id/{id}"));
    assert_eq!(stays["peers"].as_array().map(Vec::len), Some(3), "{stays}");
    // When it is back, nothing holds the order up any more; and the placement driver makes a third replica again.
    cluster.launch(down);
    cluster.wait_for_replicas(3);
}

#[test]
fn a_node_that_joins_never_makes_a_cluster() {
    let empty = cluster(0);
    let dir = tempfile::tempdir().expect("a folder");
    let join = |pd: &str, folder: &str| {
        let mut command = command();
        command
            .args(["serve", "--die-with-parent", "--allow-buffered", "--cores", "1", "--no-pin", "--join", pd])
            .args(["--addr", "127.0.0.1:0", "--status-addr", "127.0.0.1:0", "--data-dir"])
            .arg(dir.path().join(folder))
            .stdin(Stdio::null())
            .stdout(Stdio::null());
        command
    };
    let output = join(&empty.pd, "first").stderr(Stdio::piped()).output().expect("it runs");
    let told = String::from_utf8_lossy(&output.stderr).to_string();
    assert!(output.status.code() == Some(1) && told.contains("no cluster yet to join"), "{told}");
    assert_eq!(empty.get("/pd/api/v1/cluster/status")["is_initialized"], false);

    let cluster = cluster(1);
    let mut joined = join(&cluster.pd, "second").spawn().expect("it runs");
    wait_for("the second store", || cluster.get("/pd/api/v1/stores")["count"] == 2);
    executor::terminate(joined.id());
    assert!(joined.wait().expect("it ends").success());
}

#[test]
fn basalt_dev_goes_on_while_one_of_its_nodes_is_left() {
    let dir = tempfile::tempdir().expect("a folder");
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
    let told = |text: &str| std::fs::read_to_string(&log).expect("a log").contains(text);
    kill(1);
    wait_for("a line about the node", || told("node 2 ended") && told("others that are left to go on: 1"));
    assert!(dev.try_wait().expect("a process").is_none(), "dev goes on");
    let pd = ready["pd"].as_str().expect("an address");
    let put = command().args(["ctl", "--pd", pd, "put", "a", "1"]).status().expect("ctl runs");
    assert!(put.success(), "the other node serves");
    kill(0);
    assert!(!dev.wait().expect("it ends").success(), "nothing is left to go on with");
    assert!(told("node 1 ended"));
}

#[test]
fn a_wiped_folder_is_refused_under_its_old_id_and_welcome_as_a_new_node() {
    let mut cluster = cluster(3);
    cluster.replicate(3);
    let old = cluster.members[2].store_id;
    let dir = cluster.members[2].data_dir.clone();
    cluster.kill(2);

    // The identity without its shards would vote again where it has voted.
    std::fs::remove_dir_all(dir.join("shard-000")).expect("it was there");
    assert!(!cluster.try_launch(2), "an identity without its shards starts");
    assert!(cluster.node_log(2).contains("lacks what store"), "{}", cluster.node_log(2));

    // Nothing left: a new store, whose address is still the old one's.
    std::fs::remove_dir_all(&dir).expect("it was there");
    assert!(!cluster.try_launch(2), "an address in use is taken");
    assert!(cluster.node_log(2).contains("duplicated store address"), "{}", cluster.node_log(2));

    cluster.ctl(&["store", "delete", &old.to_string(), "force"]);
    cluster.launch(2);
    assert_ne!(cluster.members[2].store_id, old);
    wait_for("three replicas without the old store", || {
        let regions = cluster.get("/pd/api/v1/regions");
        let has_old =
            |region: &Value| region["peers"].as_array().into_iter().flatten().any(|peer| peer["store_id"] == old);
        are_whole(&regions, 3) && !regions["regions"].as_array().into_iter().flatten().any(has_old)
    });
}

/// How many regions have a replica on a store.
fn replicas_on(cluster: &Cluster, store: u64) -> usize {
    let peers = cluster.regions().into_iter().filter_map(|region| region["peers"].as_array().cloned()).flatten();
    peers.filter(|peer| peer["store_id"] == store).count()
}

#[test]
fn a_node_that_comes_back_after_it_was_replaced_drops_what_it_had() {
    let mut cluster = cluster(3);
    cluster.replicate(3);
    let value = |i: u32, round: u32| format!("{i}-{round}");
    (0..KEYS).step_by(5).for_each(|i| drop(cluster.ctl(&["put", &key(i), &value(i, 1)])));
    CUTS.iter().for_each(|cut| drop(cluster.ctl(&["split", &key(*cut)])));
    wait_for("the pieces", || {
        let regions = cluster.get("/pd/api/v1/regions");
        regions["count"].as_u64() > Some(CUTS.len() as u64) && are_whole(&regions, 3)
    });
    // Nobody moves a replica but who repairs. A store is never taken for down before it was silent for 20 seconds.
    cluster.ctl(&["scheduler", "remove", "balance-region-scheduler"]);
    cluster.ctl(&["config", "set", "max-store-down-time", "1s"]);
    cluster.ctl(&["store", "limit", "all", "600"]);
    let folder = cluster.dir().join("node-3");
    cluster.add(folder, "127.0.0.1:0");

    let lost = cluster.with_most_leaders();
    let store = cluster.members[lost].store_id;
    assert!(replicas_on(&cluster, store) > CUTS.len(), "it has replicas");
    cluster.kill(lost);
    wait_for("the replicas to be elsewhere", || {
        replicas_on(&cluster, store) == 0 && are_whole(&cluster.get("/pd/api/v1/regions"), 3)
    });
    (0..KEYS).step_by(10).for_each(|i| drop(cluster.ctl(&["put", &key(i), &value(i, 2)])));

    cluster.launch(lost);
    assert_eq!(cluster.members[lost].store_id, store, "it is the same store");
    wait_for("the old replicas to go", || cluster.metric(lost, "basalt_shard_regions") == 0);
    // It takes a new one in the place of one that it had.
    let gives = cluster.members[(lost + 1) % 3].store_id;
    let region = cluster.regions().swap_remove(0)["id"].clone();
    let order = json!({ "name": "transfer-peer", "region_id": region, "from_store_id": gives, "to_store_id": store });
    wait_for("a replica to come", || cluster.order(&order) || replicas_on(&cluster, store) > 0);
    wait_for("it to be whole", || replicas_on(&cluster, store) > 0 && are_whole(&cluster.get("/pd/api/v1/regions"), 3));
    for i in (0..KEYS).step_by(5) {
        let round = if i % 10 == 0 { 2 } else { 1 };
        assert_eq!(cluster.ctl(&["get", &key(i)]), format!("{}\n", value(i, round)));
    }
    cluster.compare();
}

#[test]
fn a_stale_copy_of_a_folder_is_refused() {
    let mut cluster = cluster(1);
    cluster.ctl(&["put", "a", "1"]);
    cluster.stop(0);
    let dir = cluster.members[0].data_dir.clone();
    let copy = cluster.dir().join("copy");
    copy_folder(&dir, &copy);
    cluster.launch(0);
    cluster.ctl(&["put", "a", "2"]);
    cluster.kill(0);

    let original = std::mem::replace(&mut cluster.members[0].data_dir, copy.clone());
    assert!(!cluster.try_launch(0), "a stale copy starts");
    assert!(cluster.node_log(0).contains("is a stale copy"), "{}", cluster.node_log(0));
    assert!(!cluster.pd_log().contains("stale copy"), "the node itself finds out, so a stock placement driver will do");

    // Whoever insists has the placement driver against him, which counts the starts.
    let last = cluster.get("/pd/api/v1/stores")["stores"][0]["store"]["start_timestamp"].clone();
    let ident = std::fs::read_to_string(copy.join("node.json")).expect("an identity");
    let mut ident: Value = serde_json::from_str(&ident).expect("JSON");
    ident["start_timestamp"] = last;
    std::fs::write(copy.join("node.json"), ident.to_string()).expect("written");
    assert!(!cluster.try_launch(0), "a stale copy starts");
    assert!(cluster.pd_log().contains("stale copy"), "{}", cluster.pd_log());
    cluster.members[0].data_dir = original;
    cluster.launch(0);
    assert_eq!(cluster.ctl(&["get", "a"]), "2\n");
}

fn copy_folder(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).expect("a folder");
    for entry in std::fs::read_dir(from).expect("a folder") {
        let entry = entry.expect("an entry");
        let target = to.join(entry.file_name());
        if entry.file_type().expect("a type").is_dir() {
            copy_folder(&entry.path(), &target);
        } else {
            std::fs::copy(entry.path(), target).expect("a file");
        }
    }
}
