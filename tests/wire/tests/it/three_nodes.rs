//! Three nodes: the raw API through `tikv-client` during leader transfers, replica moves and merges, and repeated kills
//! of the node with the most leaders.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crate::common::raw::{KEYS, SMALL_REGIONS, client, exercise_api_with, key, value};
use crate::common::{FAST_HEARTBEATS, block_on};
use basalt_wire::certificates::shared;
use basalt_wire::cluster::Cluster;
use basalt_wire::leader_kills::{CONFIG, kill_repeatedly};
use basalt_wire::process::wait_for;
use basalt_wire::steal_time::StealTime;
use base::Prng;
use serde_json::{Value, json};
use tikv_client::RawClient;

/// State shared with the thread that adds random operators.
#[derive(Default)]
struct Nemesis {
    done: AtomicBool,
    /// Number of operators that PD accepted.
    operators: AtomicU64,
    /// Number of distinct regions seen. Merges keep pace with splits, so the current count stays low.
    seen: AtomicU64,
    /// Number of those regions that have been merged away.
    merged: AtomicU64,
}

/// Required number of merges, and their time limit.
const MERGES: u64 = 5;
const MERGES_LIMIT: Duration = Duration::from_secs(60);

fn id(region: &Value) -> u64 {
    region["id"].as_u64().expect("an id")
}

/// Adds random leader transfers, merges and peer removals until `done`. PD replaces the removed peers.
fn add_random_operators(cluster: &Cluster, nemesis: &Nemesis) {
    let mut prng = Prng::new(7);
    let mut seen = BTreeSet::new();
    while !nemesis.done.load(Ordering::Relaxed) {
        std::thread::sleep(Duration::from_millis(50));
        let regions = cluster.regions();
        if regions.is_empty() {
            continue;
        }
        let current: BTreeSet<u64> = regions.iter().map(id).collect();
        seen.extend(&current);
        nemesis.seen.store(seen.len() as u64, Ordering::Relaxed);
        nemesis.merged.store(seen.difference(&current).count() as u64, Ordering::Relaxed);
        let region = &regions[prng.below(regions.len() as u64) as usize];
        let peers = region["peers"].as_array().map_or(&[][..], Vec::as_slice);
        let leader = region["leader"]["store_id"].as_u64();
        let follower = peers.iter().find(|peer| peer["store_id"].as_u64() != leader);
        let Some(store) = follower.and_then(|peer| peer["store_id"].as_u64()) else { continue };
        let next = regions.iter().find(|other| other["start_key"] == region["end_key"] && id(other) != id(region));
        let operator = match (prng.below(4), next) {
            (0, _) if peers.len() == 3 => {
                json!({ "name": "remove-peer", "region_id": region["id"], "store_id": store })
            }
            (1 | 2, Some(next)) => {
                json!({ "name": "merge-region", "source_region_id": region["id"], "target_region_id": next["id"] })
            }
            _ => json!({ "name": "transfer-leader", "region_id": region["id"], "to_store_id": store }),
        };
        nemesis.operators.fetch_add(u64::from(cluster.add_operator(&operator)), Ordering::Relaxed);
    }
}

/// Writes and reads keys until enough regions have merged.
async fn use_while_regions_merge(client: &RawClient, nemesis: &Nemesis) {
    let started = Instant::now();
    let mut round = 3;
    while nemesis.merged.load(Ordering::Relaxed) < MERGES {
        assert!(started.elapsed() < MERGES_LIMIT, "{} merges", nemesis.merged.load(Ordering::Relaxed));
        for i in (0..KEYS).step_by(7) {
            client.put(key(i), value(i, round)).await.expect("a put");
            assert_eq!(client.get(key(i)).await.expect("a get"), Some(value(i, round)));
        }
        round += 1;
    }
}

/// With two cores, a merge's source and target are often on different shards, and differently so on each node.
#[test]
fn raw_api_works_during_transfers_splits_and_merges() {
    let cluster = Cluster::replicated(3, 2, &format!("{SMALL_REGIONS}{FAST_HEARTBEATS}"));
    let nemesis = Nemesis::default();
    std::thread::scope(|scope| {
        let operator_thread = scope.spawn(|| add_random_operators(&cluster, &nemesis));
        let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            block_on(async {
                // A merge blocks its source for a migration and several flushes.
                let client = client(&cluster.pd).await;
                exercise_api_with(client.clone(), KEYS, || nemesis.seen.load(Ordering::Relaxed)).await;
                use_while_regions_merge(&client, &nemesis).await;
            });
        }));
        nemesis.done.store(true, Ordering::Relaxed);
        operator_thread.join().expect("the operator thread");
        if let Err(panic) = result {
            std::panic::resume_unwind(panic);
        }
    });
    // A region looks fully replicated until its removal takes effect.
    wait_for("the last removals", || !cluster.get("/pd/api/v1/operators").to_string().contains("admin-remove-peer"));
    cluster.wait_for_replicas(3);
    println!(
        "{} operators accepted, {} of {} regions merged",
        nemesis.operators.into_inner(),
        nemesis.merged.into_inner(),
        nemesis.seen.into_inner()
    );
    cluster.check_consistency();
}

mod timed {
    use super::*;

    /// Returns the number of kills; `measure kills` does more. Over TLS, one is enough to test reconnection.
    fn kills() -> u32 {
        if shared().is_some() { 1 } else { 4 }
    }

    /// Maximum time until all keys are writable. The target is one second, tripled for busy machines.
    const OUTAGE_MAX: Duration = Duration::from_secs(3);

    #[test]
    fn killing_the_node_with_most_leaders_loses_no_write() {
        let mut cluster = Cluster::replicated(3, 1, CONFIG);
        let steal = StealTime::now();
        let kills = block_on(kill_repeatedly(&mut cluster, kills()));
        let longest = OUTAGE_MAX + steal.since();
        assert!(kills.all.iter().all(|gap| *gap < longest), "{kills:?}");
    }
}
