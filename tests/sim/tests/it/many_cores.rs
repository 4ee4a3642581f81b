//! Nodes with many cores, and the disk that those share.

use std::time::Duration;

use basalt_tests::sim::{Activity, Cluster, Focus, Plan};
use shard::RoundConfig;

fn cluster(seed: u64, nodes: usize) -> Cluster {
    Cluster::new(seed, Plan { nodes, focus: Focus::FaultFree, ..Plan::default() })
}

#[test]
fn sixteen_logs_leave_a_third_of_a_small_disk_to_reads() {
    let [automatic, unlimited] = [0, u64::MAX].map(|limit| cluster(1, 1).read_beside_many_logs(limit));
    println!("{automatic} and {unlimited} reads per second");
    assert!(automatic >= 1000 && unlimited < 1000);
}

#[test]
fn a_leader_with_a_slow_disk_commits_by_its_followers() {
    for seed in 0..3 {
        let latency = cluster(seed, 3).write_through_slow_leader();
        assert!(latency < Duration::from_millis(10), "{latency:?}");
    }
}

#[test]
fn a_follower_with_compaction_debt_slows_writes_until_it_has_caught_up() {
    let [behind, caught_up] = cluster(1, 3).write_beside_indebted_follower();
    // At the hard limit a shard takes 256 KiB per second.
    assert!(behind >= Duration::from_millis(600) && caught_up < behind / 2, "{behind:?}, then {caught_up:?}");
}

#[test]
fn shards_follow_the_number_of_cores() {
    (0..4).for_each(|seed| cluster(seed, if seed == 0 { 3 } else { 1 }).change_number_of_cores());
}

#[test]
fn cores_come_to_rest_soon_after_many_splits() {
    for (seed, nodes) in [(0, 1), (1, 3)] {
        let (moves, flushes, time) = cluster(seed, nodes).spread_many_splits();
        println!("{moves} migrations and {flushes} flushes in {time:?}");
        assert!(moves <= 101 * nodes as u64 && flushes < moves && time < Duration::from_secs(10));
    }
}

#[test]
fn regions_that_may_not_migrate_try_one_at_a_time() {
    // An attempt asks every 20 ms.
    let refusals = cluster(0, 3).refuse_many_migrations();
    assert!((1..=50).contains(&refusals), "{refusals} per second");
}

fn assert_failover(seeds: std::ops::Range<u64>, activity: Activity) {
    let times = Vec::from_iter(seeds.map(|seed| cluster(seed, 3).hang_one_core(seed as usize % 4, activity)));
    println!("{times:?}");
    assert!(times.iter().all(|time| *time < Duration::from_secs(1)), "{times:?}");
}

#[test]
fn the_idle_regions_of_a_hung_core_fail_over_within_a_second() {
    assert_failover(8..16, Activity::Idle);
}

#[test]
fn requests_to_the_followers_of_a_hung_core_do_not_delay_the_failover() {
    assert_failover(16..24, Activity::LateRequests);
}

#[test]
fn the_busy_regions_of_a_hung_core_fail_over_within_a_second() {
    assert_failover(0..8, Activity::Writes);
}

#[test]
fn a_core_that_is_late_for_a_shutdown_still_transfers_its_leaders() {
    assert_failover(0..4, Activity::Shutdown);
}

#[test]
fn the_spacing_saves_log_writes_of_one_busy_shard_and_leaves_sixteen_alone() {
    let unspaced = RoundConfig { interval_max: Duration::ZERO, ..RoundConfig::default() };
    let [one, sixteen] = [1, 16].map(|cores| {
        [unspaced, RoundConfig::default()].map(|rounds| {
            let (writes, puts) = cluster(1, 3).count_log_writes(cores, rounds, (128, Duration::from_millis(10)));
            (writes as f64 / puts.len() as f64, puts[puts.len() / 2])
        })
    });
    println!("log writes per put, and the median: {one:?} with one shard, {sixteen:?} with 16");
    assert!(one[1].0 < 0.9 * one[0].0);
    assert_eq!(sixteen[0], sixteen[1]);
}
