//! Slow or throttled work starves nothing and ends, and a lasting fault costs little.

use std::time::Duration;

use basalt_tests::sim::{Cluster, Focus, Plan};
use shard::InjectedBug;

fn cluster(seed: u64, nodes: usize, injected_bug: Option<InjectedBug>) -> Cluster {
    Cluster::new(seed, Plan { nodes, focus: Focus::FaultFree, injected_bug, ..Plan::default() })
}

#[test]
fn a_repair_waits_for_a_slow_snapshot() {
    (0..3).for_each(|seed| assert_eq!(cluster(seed, 3, None).replace_replica_slowly(false), 1));
}

#[test]
#[should_panic(expected = "in vain")]
fn a_repair_that_gives_up_is_detected() {
    cluster(0, 3, Some(InjectedBug::RepairWaitIgnoresProgress)).replace_replica_slowly(false);
}

#[test]
fn a_rebuild_waits_for_a_slow_snapshot() {
    let bugs = [None, Some(InjectedBug::RepairWaitIgnoresProgress)];
    assert_eq!(bugs.map(|bug| cluster(0, 3, bug).replace_replica_slowly(true)), [1, 0]);
}

#[test]
fn a_backup_waits_for_a_slow_piece() {
    let took = cluster(0, 1, None).back_up_slowly();
    assert!(took > Duration::from_secs(900), "{took:?}");
}

#[test]
fn a_region_with_a_cut_link_is_quiet_and_still_fails_over() {
    (0..3).for_each(|seed| cluster(seed, 3, None).cut_link_of_hibernating_leader());
}

#[test]
#[should_panic(expected = "idle regions send")]
fn pre_votes_that_keep_a_region_awake_are_detected() {
    cluster(0, 3, Some(InjectedBug::PreVotesWakeFollowers)).cut_link_of_hibernating_leader();
}

#[test]
fn store_heartbeats_do_not_wait_for_the_disk() {
    let stores = cluster(0, 1, None).list_stores_with_hung_disk();
    assert!(stores.contains("\"Up\"") && !stores.contains("Disconnected"), "{stores}");
}

#[test]
fn writes_overtake_a_slow_seal() {
    // A single put may meet a slow sync on both followers.
    let fastest = |bug| (0..2).map(|seed| cluster(seed, 3, bug).write_during_slow_seal()).min();
    let [overtaking, waiting] = [None, Some(InjectedBug::SealNotOvertaken)].map(fastest);
    let limit = Some(Duration::from_millis(50));
    assert!(overtaking < limit && waiting > limit, "{overtaking:?} and {waiting:?}");
}

#[test]
fn a_drain_that_cannot_read_a_region_backs_off_and_names_the_cause() {
    let status = cluster(0, 1, None).drain_corrupt_shard();
    let (_, failures) = status.split_once("drain_failures").expect("a failure");
    // The attempts start after 0, 15, 45 and 105 s.
    assert!(failures.contains("\"failed_copies\": 4") && failures.to_lowercase().contains("corrupt"), "{failures}");
}

#[test]
fn a_merge_that_a_cut_link_prevents_wakes_no_peer() {
    assert_eq!(cluster(0, 3, None).merge_across_cut_link(), 0);
}

#[test]
fn a_prepared_merge_ends_although_its_leaders_are_cut_from_each_other() {
    (0..3).for_each(|seed| cluster(seed, 3, None).cut_link_during_merge());
}

#[test]
fn a_learner_that_is_cut_from_a_merge_backs_off() {
    for (seed, misses_election) in [(0, false), (1, false), (0, true), (1, true)] {
        // Each of about ten rounds has six probes, a call and a request for a fence.
        let sent = cluster(seed, 4, None).cut_learner_from_merge(misses_election);
        assert!(sent <= 100, "seed {seed}, misses_election {misses_election}: {sent} messages");
    }
}

#[test]
fn a_cut_learner_does_not_repeat_its_read_index_requests() {
    for seed in 0..2 {
        // Each read has one request. Each of about eight rounds has three probes and a call.
        let sent = cluster(seed, 4, None).read_from_cut_learner(20);
        assert!(sent <= 60, "seed {seed}: {sent} messages");
    }
}
