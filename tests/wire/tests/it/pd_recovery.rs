//! Recovery from the loss of PD's quorum and of all its data, with real processes.

use std::path::Path;

use basalt_wire::certificates::{shared, with_shared_tls};
use basalt_wire::cluster::{Cluster, ClusterOptions};
use basalt_wire::http;
use basalt_wire::pd_cluster::PdCluster;
use basalt_wire::process::{Process, log_of, wait_for};
use serde_json::{Value, json};
use tikv_client::{Config, TransactionClient};

use crate::common::txn::try_timestamp;

const HOUR: u64 = 3_600_000 << 18;

fn start_nodes(pd: &str, nodes: usize) -> Cluster {
    let cluster = Cluster::start(ClusterOptions { nodes, external_pd: Some(pd.to_owned()), ..Default::default() });
    cluster.replicate(nodes);
    cluster
}

async fn timestamp(pd: &str) -> u64 {
    for _ in 0..300 {
        if let Ok(client) = TransactionClient::new_with_config(vec![pd], with_shared_tls(Config::default())).await
            && let Some(timestamp) = try_timestamp(&client).await
        {
            return timestamp;
        }
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    }
    panic!("PD at {pd} issues no timestamps");
}

/// Moves the timestamps an hour ahead, and returns one that no node stores.
async fn jump_ahead(cluster: &Cluster) -> u64 {
    let to = timestamp(&cluster.pd).await + HOUR;
    cluster.post("/pd/api/v1/admin/reset-ts", &json!({ "tso": to.to_string() }));
    timestamp(&cluster.pd).await
}

/// Checks that the key written before is served, and that a split gets ids beyond the margin.
fn check_resumed(cluster: &Cluster) {
    wait_for("a read", || cluster.ctl_output(&["get", "key"]).stdout == b"value\n");
    wait_for("a split", || cluster.ctl_output(&["split", "m"]).status.success());
    wait_for("the new region", || cluster.regions().iter().any(|region| region["id"].as_u64() > Some(100_000_000)));
}

/// Starts a stopped member, which must exit. Returns its log.
fn refusal(members: &PdCluster, index: usize, flags: &[&str]) -> String {
    let (name, data_dir) = (format!("m{index}"), members.data_dir(index));
    let arguments = [&["pd", "--addr", &members.addresses[index], "--name", &name], flags].concat();
    if let Some(mut process) = Process::try_start(&[], &arguments, &data_dir) {
        wait_for("the member to exit", || process.exit_status().is_some());
    }
    log_of(&data_dir)
}

fn text(path: &Path) -> &str {
    path.to_str().expect("a UTF-8 path")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lagging_survivor_forces_a_new_group() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut members = PdCluster::new(dir.path(), 4);
    members.start_initial_members();
    let mut cluster = start_nodes(&members.addresses[1], 1);
    cluster.ctl(&["put", "key", "value"]);
    members.wait_for_healthy_voters(0, 3);
    members.running[0] = None;
    members.leader();
    // Any member may have stopped before it had stored the others' URLs.
    let member = |index: usize| format!("m{index}=http://{}", members.addresses[index]);
    let flags = ["--force-new-cluster", "--initial-cluster", &[0, 1, 2].map(member).join(",")];
    assert!(refusal(&members, 0, &flags).contains("would split a working group"));
    let before = jump_ahead(&cluster).await;
    members.running.fill_with(|| None);

    members.start_member(0, &flags);
    cluster.pd.clone_from(&members.addresses[0]);
    assert!(timestamp(&cluster.pd).await > before);
    check_resumed(&cluster);
    assert!(refusal(&members, 1, &flags[1..]).contains("another member has replaced"));
    assert!(refusal(&members, 2, &flags).contains("another member has replaced"));

    members.join(3, 0);
    members.wait_for_healthy_voters(0, 2);
    members.running.fill_with(|| None);
    assert!(refusal(&members, 0, &["--force-new-cluster"]).contains("left from an earlier recovery"));
    // The flags of the old group stay valid.
    members.start_initial_member(0);
    members.join(3, 0);
    members.wait_for_healthy_voters(0, 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pd_is_rebuilt_from_running_and_stopped_nodes() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut members = PdCluster::new(dir.path(), 1);
    members.start_member(0, &[]);
    let mut cluster = start_nodes(&members.addresses[0], 3);
    cluster.ctl(&["put", "key", "value"]);
    let statuses: Vec<String> = cluster.nodes.iter().map(|node| node.status.clone()).collect();
    let live = cluster.ctl_output(&["recover-pd", "--status-addr", &statuses.join(","), "--apply"]);
    assert!(String::from_utf8_lossy(&live.stderr).contains("already serves cluster"), "{live:?}");
    let before = jump_ahead(&cluster).await;
    members.running[0] = None;
    cluster.kill(2);
    std::fs::remove_dir_all(members.data_dir(0)).expect("removed");
    members.start_member(0, &[]);
    assert!(!cluster.try_launch(2) && cluster.node_log(2).contains("basalt ctl recover-pd"));

    let running = statuses[..2].join(",");
    let partial = cluster.ctl_output(&["recover-pd", "--status-addr", &running, "--apply"]);
    let missing = format!("not examined ({})", cluster.nodes[2].store_id);
    assert!(String::from_utf8_lossy(&partial.stderr).contains(&missing), "{partial:?}");
    let saved = dir.path().join("saved.json");
    cluster.ctl(&["recover-pd", "--data-dir", text(&cluster.nodes[2].data_dir), "--save", text(&saved)]);
    cluster.ctl(&[
        "recover-pd",
        "--status-addr",
        &running,
        "--load",
        text(&saved),
        "--apply",
        "--restore-keyspace",
        "shop=7",
    ]);
    assert!(timestamp(&cluster.pd).await > before);
    cluster.launch(2);
    check_resumed(&cluster);
    wait_for("all stores", || cluster.get("/pd/api/v1/stores")["count"] == 3);
    assert_eq!(cluster.get("/pd/api/v1/config/schedule")["enable-remove-extra-replica"], "false");
    assert_eq!(cluster.get("/pd/api/v1/gc/safepoint")["service_gc_safe_points"][0]["service_id"], "pd_recovery");
    let keyspace = http::send(&cluster.pd, shared(), &http::get("/pd/api/v2/keyspaces/shop")).expect_ok("a keyspace");
    assert_eq!(serde_json::from_str::<Value>(&keyspace).expect("JSON")["id"], 7);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_directory_without_watermarks_is_scanned() {
    let mut cluster = Cluster::start(ClusterOptions { nodes: 1, ..Default::default() });
    let before = jump_ahead(&cluster).await;
    let client = TransactionClient::new_with_config(vec![&cluster.pd], with_shared_tls(Config::default())).await;
    let mut txn = client.expect("a client").begin_optimistic().await.expect("a transaction");
    txn.put("key".to_owned(), "value").await.expect("buffered");
    txn.commit().await.expect("committed");
    cluster.kill(0);
    let data_dir = &cluster.nodes[0].data_dir;
    std::fs::remove_file(data_dir.join("pd-watermarks.json")).expect("removed");
    let report = cluster.ctl(&["recover-pd", "--data-dir", text(data_dir)]);
    let found =
        report.lines().find_map(|line| line.strip_prefix("timestamp:")?.split_whitespace().next()?.parse().ok());
    assert!(found > Some(before), "{report}");
}
