//! The raw API through `tikv-client`, while regions split and migrate.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use crate::common::raw::{KEYS, SMALL_REGIONS, client, exercise_api, key, value};
use crate::common::{block_on, start};
use basalt_wire::certificates::with_shared_tls;
use basalt_wire::process::{self, DevCluster};
use tikv_client::{ColumnFamily, Config, RawClient};

/// Returns the number of regions known to PD.
fn regions(cluster: &DevCluster) -> u64 {
    let output = process::command()
        .args(["ctl", "--pd", &cluster.pd, "regions", "--limit", "100000"])
        .output()
        .expect("ctl runs");
    assert!(output.status.success());
    String::from_utf8_lossy(&output.stdout).lines().skip(1).count() as u64
}

/// Exercises the API on one backend while regions split and, with several cores, migrate.
fn exercise_on(io: executor::IoChoice, cores: usize) {
    if let Err(error) = executor::preflight(io, None) {
        test_support::skip(error);
        return;
    }
    let (cluster, _dir) = start(cores, &io.to_string(), SMALL_REGIONS, &[]);
    block_on(exercise_api(&cluster.pd, KEYS, || regions(&cluster)));
    assert_eq!(
        cluster.metric("basalt_shard_moves_in_total") > 0,
        cores > 1,
        "regions must migrate if and only if there are several cores"
    );
    cluster.stop();
}

#[test]
fn works_on_uring_with_1_core() {
    exercise_on(executor::IoChoice::Uring, 1);
}

#[test]
fn works_on_uring_with_4_cores() {
    exercise_on(executor::IoChoice::Uring, 4);
}

#[test]
fn works_on_basic_uring_with_4_cores() {
    exercise_on(executor::IoChoice::UringBasic, 4);
}

#[test]
fn works_on_glommio_with_4_cores() {
    exercise_on(executor::IoChoice::Glommio, 4);
}

#[test]
fn works_on_epoll_with_1_core() {
    exercise_on(executor::IoChoice::Epoll, 1);
}

#[test]
fn works_on_epoll_with_4_cores() {
    exercise_on(executor::IoChoice::Epoll, 4);
}

#[test]
fn values_expire_after_their_ttl() {
    let (cluster, _dir) = start(2, "auto", "[storage]\nenable-ttl = true\n", &[]);
    block_on(async {
        let client = client(&cluster.pd).await;
        client.put_with_ttl("short".to_owned(), "x".to_owned(), 1).await.expect("a put");
        client.put_with_ttl("long".to_owned(), "y".to_owned(), 1000).await.expect("a put");
        client.put("ever".to_owned(), "z".to_owned()).await.expect("a put");
        let left = client.get_key_ttl_secs("long".to_owned()).await.expect("a ttl").expect("the key exists");
        assert!((900..=1000).contains(&left), "{left}");
        assert_eq!(client.get_key_ttl_secs("ever".to_owned()).await.expect("a ttl"), Some(0));
        let mut gone = false;
        for _ in 0..50 {
            tokio::time::sleep(Duration::from_millis(100)).await;
            gone = client.get("short".to_owned()).await.expect("a get").is_none();
            if gone {
                break;
            }
        }
        assert!(gone, "a value with a TTL of one second still exists after five");
        assert_eq!(client.get("long".to_owned()).await.expect("a get"), Some(b"y".to_vec()));
        let keys = client.scan_keys("a".to_owned().."z".to_owned(), 2).await.expect("a scan");
        assert_eq!(keys.len(), 2, "a scan must skip the expired key");
    });
    cluster.stop();
}

#[test]
fn column_families_are_independent() {
    let (cluster, _dir) = start(1, "auto", "", &[]);
    block_on(async {
        let default = client(&cluster.pd).await;
        let lock = default.with_cf(ColumnFamily::Lock);
        default.put("k".to_owned(), "in default".to_owned()).await.expect("a put");
        lock.put("k".to_owned(), "in lock".to_owned()).await.expect("a put");
        assert_eq!(default.get("k".to_owned()).await.expect("a get"), Some(b"in default".to_vec()));
        assert_eq!(lock.get("k".to_owned()).await.expect("a get"), Some(b"in lock".to_vec()));
    });
    cluster.stop();
}

/// Maximum outage of a key during a migration under load: two seconds, tripled for busy machines.
const PAUSE_MAX: Duration = Duration::from_secs(6);

/// Puts one key until `done`. Returns the longest time without a successful put.
async fn longest_pause(client: RawClient, key: Vec<u8>, done: Arc<AtomicBool>) -> Duration {
    let (mut longest, mut last) = (Duration::ZERO, Instant::now());
    while !done.load(Ordering::Relaxed) {
        if client.put(key.clone(), b"x".to_vec()).await.is_ok() {
            longest = longest.max(last.elapsed());
            last = Instant::now();
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    longest.max(last.elapsed())
}

mod timed {
    use super::*;

    /// Overwrites keys while regions migrate between four cores. Each core allocates timestamps from its own batch, and a
    /// migrated region must never get a timestamp older than its existing versions. Outages must stay short.
    #[test]
    fn api_v2_overwrites_stay_ordered_across_migrations() {
        const ROUNDS: u32 = 8;
        // Regions of 10 to 20 versions (38 bytes each, with the encoded key).
        let config = "[coprocessor]\nregion-max-size = \"760B\"\nregion-split-size = \"380B\"\n\
                      [raftstore]\nregion-split-check-diff = \"76B\"\n[storage]\napi-version = 2\n";
        let (cluster, _dir) = start(4, "auto", config, &[]);
        block_on(async {
            let config =
                with_shared_tls(Config::default().with_default_keyspace().with_timeout(Duration::from_secs(10)));
            let client = RawClient::new_with_config(vec![cluster.pd.clone()], config).await.expect("a client");
            let client = client.with_backoff(crate::common::txn::REGION_BACKOFF);
            let done = Arc::new(AtomicBool::new(false));
            // About one key in every second region.
            let probed = (0..KEYS).step_by(30).map(|i| [key(i), b"-probed".to_vec()].concat());
            let probes: Vec<_> =
                probed.map(|key| tokio::spawn(longest_pause(client.clone(), key, done.clone()))).collect();
            let mut writers = Vec::new();
            for part in 0..8 {
                let client = client.clone();
                writers.push(tokio::spawn(async move {
                    for round in 0..ROUNDS {
                        for i in (0..KEYS).filter(|i| i % 8 == part) {
                            client.put(key(i), value(i, round)).await.expect("a put");
                            let found = client.get(key(i)).await.expect("a get");
                            assert_eq!(found, Some(value(i, round)), "read your own write in round {round}");
                        }
                    }
                }));
            }
            for writer in writers {
                writer.await.expect("a writer");
            }
            done.store(true, Ordering::Relaxed);
            let mut pause = Duration::ZERO;
            for probe in probes {
                pause = pause.max(probe.await.expect("a probe"));
            }
            let migrations = cluster.metric("basalt_shard_moves_in_total");
            println!("{migrations} migrations, longest write outage {pause:?}");
            assert!(migrations > 0 && pause < PAUSE_MAX, "{migrations} migrations, write outage of {pause:?}");
            for i in 0..KEYS {
                assert_eq!(client.get(key(i)).await.expect("a get"), Some(value(i, ROUNDS - 1)));
            }
            client.delete(key(3)).await.expect("a delete");
            assert_eq!(client.get(key(3)).await.expect("a get"), None);
            let keys = client.scan_keys(key(0)..key(20), 19).await.expect("a scan");
            assert_eq!(keys.len(), 19, "a scan returns each live key once");
        });
        cluster.stop();
    }
}
