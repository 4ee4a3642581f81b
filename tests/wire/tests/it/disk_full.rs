//! Full disks, on private filesystems: which requests are rejected, which are served, and automatic recovery.

use std::time::Duration;

use crate::common::clients::Clients;
use crate::common::raw::client;
use crate::common::{block_on, bytes};
use basalt_wire::cluster::{Cluster, ClusterOptions};
use basalt_wire::process::wait_for;
use basalt_wire::small_disk::SmallDisk;
use proto::errorpb;
use proto::kvrpcpb::{self as kv, DiskFullOpt};

/// A small Raft log, and frequent PD heartbeats.
const CONFIG: &str = "[storage]\nreserve-space = \"96MiB\"\n[basalt]\nlog-segment-size = \"1MiB\"\n\
                      replay-cap = \"8MiB\"\n[raftstore]\npd-heartbeat-tick-interval = \"1s\"\n\
                      pd-store-heartbeat-tick-interval = \"1s\"\n";
/// The default reserve and replay cap.
const DEFAULT_CONFIG: &str =
    "[raftstore]\npd-heartbeat-tick-interval = \"1s\"\npd-store-heartbeat-tick-interval = \"1s\"\n";
const DISK_MEBIBYTES: u64 = 320;
const MEBIBYTE: u64 = 1 << 20;

/// Sends one put to the leader, without retries.
async fn put(clients: &Clients, key: &str, opt: DiskFullOpt) -> Result<(), Box<errorpb::Error>> {
    let route = clients.route(key.as_bytes()).await;
    let mut context = route.context(route.leader);
    context.set_disk_full_opt(opt);
    let request =
        kv::RawPutRequest { context: Some(context), key: bytes(key), value: bytes("value"), ..Default::default() };
    let response: kv::RawPutResponse = clients.store(route.leader).tikv("RawPut", &request).await;
    assert_eq!(response.error, "");
    response.region_error.map(Box::new).map_or(Ok(()), Err)
}

/// Puts until a DiskFull error is returned. Returns the ids of the full stores.
async fn until_rejected(clients: &Clients, opt: DiskFullOpt) -> Vec<u64> {
    for _ in 0..500 {
        match put(clients, "refused", opt).await.map_err(|error| *error) {
            Err(errorpb::Error { disk_full: Some(full), .. }) => {
                assert!(!full.reason.is_empty());
                return full.store_id;
            }
            Ok(()) | Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
        }
    }
    panic!("writes are still accepted ten seconds after the disk filled");
}

async fn until_accepted(clients: &Clients, key: &str) {
    for _ in 0..500 {
        match put(clients, key, DiskFullOpt::NotAllowedOnFull).await {
            Ok(()) => return,
            Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
        }
    }
    panic!("writes are still rejected ten seconds after space was freed");
}

async fn get(clients: &Clients, key: &str) -> bool {
    let route = clients.route(key.as_bytes()).await;
    clients.get(&route.context(route.leader), key.as_bytes()).await.0.is_some()
}

async fn delete(clients: &Clients, key: &str) {
    let route = clients.route(key.as_bytes()).await;
    let context = Some(route.context(route.leader));
    let request = kv::RawDeleteRequest { context, key: bytes(key), ..Default::default() };
    let response: kv::RawDeleteResponse = clients.store(route.leader).tikv("RawDelete", &request).await;
    assert_eq!((response.region_error, response.error.as_str()), (None, ""));
}

async fn delete_range(clients: &Clients, start: &str, end: &str) {
    let route = clients.route(start.as_bytes()).await;
    let context = Some(route.context(route.leader));
    let request =
        kv::RawDeleteRangeRequest { context, start_key: bytes(start), end_key: bytes(end), ..Default::default() };
    let response: kv::RawDeleteRangeResponse = clients.store(route.leader).tikv("RawDeleteRange", &request).await;
    assert_eq!((response.region_error, response.error.as_str()), (None, ""));
}

/// Fills a disk to `mebibytes` free while its node is paused. Otherwise the node might flush before the space runs out.
fn fill_at_once(disk: &SmallDisk, cluster: &Cluster, number: usize, mebibytes: u64) {
    cluster.signal("STOP", number);
    disk.leave_free(mebibytes * MEBIBYTE);
    cluster.signal("CONT", number);
}

fn is_busy(cluster: &Cluster, number: usize) -> bool {
    let store = cluster.get(&format!("/pd/api/v1/store/{}", cluster.nodes[number].store_id));
    store["status"]["is_busy"] == true
}

#[test]
fn full_node_serves_reads_and_deletes_and_recovers() {
    let Some(disk) = SmallDisk::mount(DISK_MEBIBYTES) else { return };
    let mut cluster = Cluster::start(ClusterOptions { nodes: 0, config: CONFIG.into(), ..ClusterOptions::default() });
    let number = cluster.add(disk.path().join("node"), "127.0.0.1:0");
    let store = cluster.nodes[number].store_id;
    let reserve = disk.path().join("node/reserve");
    block_on(async {
        let clients = Clients::connect(&cluster).await;
        for key in ["a", "b", "c", "d", "e", "f"] {
            clients.put(key.as_bytes(), b"value").await;
        }
        tokio::task::block_in_place(|| {
            // The file exists before its space is allocated.
            wait_for("the reserve file", || reserve.metadata().is_ok_and(|file| file.len() == 32 * MEBIBYTE));
            disk.leave_free(72 * MEBIBYTE);
        });
        assert_eq!(until_rejected(&clients, DiskFullOpt::NotAllowedOnFull).await, [store]);
        assert_eq!(put(&clients, "g", DiskFullOpt::AllowedOnAlmostFull).await, Ok(()));
        assert!(get(&clients, "a").await);
        delete(&clients, "a").await;
        tokio::task::block_in_place(|| {
            wait_for("PD to see the store as busy", || is_busy(&cluster, number));
            disk.leave_free(24 * MEBIBYTE);
        });
        assert_eq!(until_rejected(&clients, DiskFullOpt::AllowedOnAlmostFull).await, [store]);
        assert_eq!(put(&clients, "h", DiskFullOpt::AllowedOnAlreadyFull).await, Ok(()));
        delete_range(&clients, "b", "c").await;
        delete(&clients, "c").await;
        assert!(!get(&clients, "b").await && !get(&clients, "c").await && get(&clients, "d").await);
        assert!(reserve.exists());
    });
    // Fill the disk completely. The node deletes the reserve file to get space for its restart.
    cluster.kill(number);
    disk.leave_free(0);
    cluster.launch(number);
    assert!(!reserve.exists());
    block_on(async {
        let clients = Clients::connect(&cluster).await;
        assert!(!get(&clients, "c").await && get(&clients, "d").await && get(&clients, "h").await);
        assert_eq!(until_rejected(&clients, DiskFullOpt::NotAllowedOnFull).await, [store]);
        delete(&clients, "d").await;
        disk.empty();
        until_accepted(&clients, "i").await;
        assert!(get(&clients, "i").await && !get(&clients, "d").await);
        tokio::task::block_in_place(|| {
            wait_for("the reserve file again", || reserve.exists());
            wait_for("PD to see the store recover", || !is_busy(&cluster, number));
        });
    });
    cluster.stop(number);
    drop(cluster);
}

#[test]
fn full_node_transfers_its_leaders_and_writes_continue() {
    let Some(disk) = SmallDisk::mount(DISK_MEBIBYTES) else { return };
    let mut cluster = Cluster::start(ClusterOptions { nodes: 0, config: CONFIG.into(), ..ClusterOptions::default() });
    let number = cluster.add(disk.path().join("node"), "127.0.0.1:0");
    for other in ["other-1", "other-2"] {
        cluster.add(cluster.dir().join(other), "127.0.0.1:0");
    }
    let store = cluster.nodes[number].store_id;
    let leader_count = |cluster: &Cluster| {
        cluster.regions().iter().filter(|region| region["leader"]["store_id"].as_u64() == Some(store)).count()
    };
    cluster.replicate(3);
    block_on(async {
        let raw = client(&cluster.pd).await;
        for i in 0..200 {
            raw.put(format!("key-{i:03}"), vec![b'v'; 1000]).await.expect("a put");
        }
        tokio::task::block_in_place(|| {
            for split_key in ["key-050", "key-100", "key-150"] {
                cluster.ctl(&["split", split_key]);
            }
            wait_for("the splits", || cluster.regions().len() >= 4);
            cluster.wait_for_replicas(3);
            disk.leave_free(24 * MEBIBYTE);
        });
        let filled = std::time::Instant::now();
        let mut longest = Duration::ZERO;
        for i in 0..200 {
            let started = std::time::Instant::now();
            raw.put(format!("key-{i:03}"), vec![b'w'; 1000]).await.expect("a put while a disk is full");
            longest = longest.max(started.elapsed());
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        tokio::task::block_in_place(|| wait_for("the leaders to leave", || leader_count(&cluster) == 0));
        println!("the leaders left within {:?}; the longest put took {longest:?}", filled.elapsed());
        tokio::task::block_in_place(|| {
            wait_for("PD to see the store as busy", || is_busy(&cluster, number));
            // No leader returns while the disk is full.
            std::thread::sleep(Duration::from_secs(2));
            assert_eq!(leader_count(&cluster), 0);
            disk.empty();
            wait_for("PD to see the store recover", || !is_busy(&cluster, number));
        });
        let found = raw.scan("key-000".to_string().."key-999".to_string(), 200).await.expect("a scan");
        assert_eq!(found.iter().filter(|pair| pair.1[0] == b'w').count(), 200);
    });
    cluster.check_consistency();
    (0..3).for_each(|number| cluster.kill(number));
    drop(cluster);
}

/// A follower's memtables exceed its free disk space, while the other nodes have enough space.
#[test]
fn node_without_space_to_flush_stays_up_and_restarts() {
    /// The number of 1 MiB values. They stay below the flush threshold while the disk has free space.
    const VALUES: u64 = 96;
    let Some(disk) = SmallDisk::mount(2 * DISK_MEBIBYTES) else { return };
    // The memtable size of a shard with much data.
    let config = format!("{DEFAULT_CONFIG}[basalt]\nflush-min-size = \"128MiB\"\n");
    let mut cluster = Cluster::start(ClusterOptions { nodes: 2, config, ..ClusterOptions::default() });
    let number = cluster.add(disk.path().join("node"), "127.0.0.1:0");
    cluster.replicate(3);
    let unflushed = |cluster: &Cluster| cluster.metric(number, "basalt_shard_log_unflushed_bytes");
    let wait_for_the_apply = |cluster: &Cluster| {
        wait_for("the apply", || cluster.metric(number, "basalt_shard_memtable_bytes") > VALUES * MEBIBYTE);
    };
    let wait_for_a_refusal = |cluster: &Cluster| {
        wait_for("a flush to be refused", || cluster.metric(number, "basalt_shard_flushes_refused_total") > 1);
    };
    let write = |cluster: &Cluster, bytes: u64| {
        block_on(async {
            let raw = client(&cluster.pd).await;
            for i in 0..VALUES {
                raw.put(format!("key-{i:03}-{bytes}"), vec![b'v'; bytes as usize]).await.expect("a put");
            }
        });
    };
    write(&cluster, MEBIBYTE);
    wait_for("the values to be logged", || unflushed(&cluster) > VALUES * MEBIBYTE);
    wait_for_the_apply(&cluster);
    fill_at_once(&disk, &cluster, number, 40);
    wait_for_a_refusal(&cluster);
    write(&cluster, 1);
    cluster.kill(number);
    cluster.launch(number);
    // The log may lack the commit index of the last values. A flush that starts before their apply leaves them out.
    wait_for_the_apply(&cluster);
    wait_for_a_refusal(&cluster);
    disk.empty();
    wait_for("the flush", || unflushed(&cluster) < MEBIBYTE);
    cluster.wait_for_replicas(3);
    cluster.check_consistency();
    (0..3).for_each(|number| cluster.kill(number));
    drop(cluster);
}

#[test]
fn disk_limits_change_at_run_time() {
    use basalt_wire::{certificates::shared, http};
    let cluster = Cluster::replicated(1, 1, CONFIG);
    let set = |changes| http::send(&cluster.nodes[0].status, shared(), &http::post("/config", &changes));
    block_on(async {
        let clients = Clients::connect(&cluster).await;
        until_accepted(&clients, "before").await;
        set(serde_json::json!({ "raftstore.capacity": "64MiB" })).expect_ok("a capacity below the reserve");
        until_rejected(&clients, DiskFullOpt::NotAllowedOnFull).await;
        assert!(!set(serde_json::json!({ "raftstore.capacity": 0, "storage.api-version": 2 })).is_ok());
        assert_eq!(cluster.status(0, "/config").expect("the settings")["raftstore"]["capacity"], "64MiB");
        set(serde_json::json!({ "storage.reserve-space": 0 })).expect_ok("no reserve");
        until_accepted(&clients, "after").await;
    });
}
