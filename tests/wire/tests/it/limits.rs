//! Settings at their limits: large entries, the memory budget, security keys, injected faults, and a reused address.

use basalt_wire::certificates::shared;
use basalt_wire::cluster::{Cluster, ClusterOptions};
use basalt_wire::http::{get, send};
use basalt_wire::process::command;
use prost::Message as _;
use proto::kvrpcpb::Context;
use proto::metapb::Peer;
use proto::raft_serverpb::RaftMessage;
use proto::tikvpb::BatchRaftMessage;

use crate::common::block_on;
use crate::common::clients::Clients;
use crate::common::rpc::{Rpc, code};

fn one_node(config: &str) -> Cluster {
    Cluster::start(ClusterOptions { nodes: 1, cores: 1, config: config.into(), ..ClusterOptions::default() })
}

#[test]
fn entry_larger_than_a_segment_is_replicated_replayed_and_caught_up() {
    let mut cluster = Cluster::replicated(3, 1, "memory-usage-limit = '1GiB'\nraftstore.raft-entry-max-size = '50MiB'");
    let value: Vec<u8> = (0..20u32 << 20).map(|at| (at % 251) as u8).collect();
    block_on(async {
        let clients = Clients::connect(&cluster).await;
        let leader = clients.put(b"small", b"value").await.leader.store_id;
        let lagging = cluster.nodes.iter().position(|node| node.store_id != leader).expect("a follower");
        cluster.kill(lagging);
        clients.put(b"large", &value).await;
        for number in (0..3).filter(|number| *number != lagging) {
            cluster.kill(number);
            cluster.launch(number);
        }
        cluster.launch(lagging);
        let clients = Clients::connect(&cluster).await;
        let route = clients.put(b"small", b"again").await;
        // The peer may lose its leadership before the read.
        let context = Context { replica_read: true, ..route.context(route.leader) };
        let (found, _) = clients.get(&context, b"large").await;
        assert!(found.is_some_and(|found| found == value));
    });
    cluster.wait_for_replicas(3);
    cluster.check_consistency();
}

#[test]
fn node_stays_within_its_memory_budget() {
    let cluster = one_node("memory-usage-limit = '256MiB'\nstorage.block-cache.capacity = '16MiB'");
    assert_eq!(cluster.metric(0, "basalt_memory_budget_bytes"), 256 << 20);
    assert!(cluster.metric(0, "basalt_memory_part_bytes") <= 256 << 20);
    let config = cluster.status(0, "/config").expect("the settings");
    assert_eq!(config["memory-usage-limit"], "256MiB");
    assert_eq!(config["basalt"]["memory-budget"]["block-cache"], "16MiB");
    block_on(async {
        let clients = Clients::connect(&cluster).await;
        for number in 0..400u32 {
            clients.put(&number.to_be_bytes(), &vec![7; 1 << 20]).await;
            let resident = cluster.metric(0, "basalt_memory_resident_bytes");
            assert!((1 << 20..=256 << 20).contains(&resident), "{resident} bytes after {number} MiB");
        }
    });
}

#[test]
fn node_starts_with_any_block_cache_size() {
    for capacity in ["0B", "1B", "8000000TiB"] {
        let cluster = one_node(&format!("storage.block-cache.capacity = '{capacity}'"));
        block_on(async {
            let clients = Clients::connect(&cluster).await;
            let route = clients.put(b"key", b"value").await;
            assert_eq!(clients.get(&route.context(route.leader), b"key").await.0.expect("a value"), "value");
        });
    }
}

#[test]
fn unsupported_security_settings_prevent_startup() {
    let dir = tempfile::tempdir().expect("a directory");
    // This directory cannot be created, so a role that wrongly accepts the setting still exits.
    let data_dir = basalt_wire::process::config_file(dir.path(), "").join("data");
    for role in [&["serve", "--pd", "127.0.0.1:0"][..], &["pd"], &["dev"]] {
        for (name, value, expected) in [
            (
                "BASALT_SECURITY__ENCRYPTION__DATA_ENCRYPTION_METHOD",
                "aes256-ctr",
                "needs security.encryption.master-key",
            ),
            ("BASALT_SECURITY__CERT_ALOWED_CN", "pd", "`security.cert-allowed-cn`?"),
            ("BASALT_SECURITY_CA_PATH", "ca.pem", "`security.ca-path`?"),
        ] {
            let output = command().args(role).arg("--data-dir").arg(&data_dir).env(name, value).output().expect("run");
            let log = String::from_utf8_lossy(&output.stderr);
            assert!(!output.status.success() && log.contains(expected), "{role:?} with {name}: {log}");
        }
    }
}

#[test]
fn injected_fault_appears_on_every_status_page() {
    let mut cluster = one_node("");
    let shown = |cluster: &Cluster| {
        let page = |path| send(&cluster.nodes[0].status, shared(), &get(path)).expect_ok(path);
        let pages = ["/", "/status", "/config", "/metrics", "/ready"].map(page);
        let stores = cluster.get("/pd/api/v1/stores").to_string();
        pages.iter().chain([&stores]).filter(|page| page.contains("no-sync")).count()
    };
    assert_eq!(shown(&cluster), 0);
    cluster.stop(0);
    cluster.nodes[0].flags = vec!["--inject-fault".into(), "no-sync".into()];
    cluster.launch(0);
    assert_eq!(shown(&cluster), 6);
}

#[test]
fn raft_stream_for_another_store_is_rejected() {
    let cluster = one_node("");
    block_on(async {
        let node = Rpc::connect(cluster.nodes[0].address.parse().expect("an address")).await;
        let other = cluster.nodes[0].store_id + 100;
        let to_peer = Some(Peer { id: 900, store_id: other, ..Default::default() });
        let batch = BatchRaftMessage { msgs: vec![RaftMessage { region_id: 900, to_peer, ..Default::default() }] };
        let error = node.bytes("/tikvpb.Tikv/BatchRaft", &batch.encode_to_vec(), &[]).await.expect_err("refused");
        assert_eq!(error.code, code::FAILED_PRECONDITION);
        let recipient = other.to_string();
        let error = node.bytes("/tikvpb.Tikv/CheckLeader", &[], &[("basalt-to-store-id", &recipient)]).await;
        assert_eq!(error.expect_err("refused").code, code::FAILED_PRECONDITION);
    });
}

#[test]
fn the_log_obeys_the_slow_request_threshold_at_a_limited_rate() {
    let cluster = one_node("basalt.slow-request-threshold = '0s'");
    let started = std::time::Instant::now();
    block_on(async {
        let clients = Clients::connect(&cluster).await;
        let route = clients.put(b"key", b"value").await;
        for _ in 0..200 {
            clients.get(&route.context(route.leader), b"key").await;
        }
    });
    let lines = || cluster.node_log(0).matches("slow request").count() as u128;
    basalt_wire::process::wait_for("a slow request in the log", || lines() > 0);
    assert!(lines() <= 1 + started.elapsed().as_millis() / 100, "{} lines", lines());
}
