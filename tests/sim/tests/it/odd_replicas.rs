//! A replica that is known to differ. The seeds 0 to 2 give it a lost, a surplus and a changed key.

use basalt_tests::sim::{Cluster, Focus, Plan};
use shard::InjectedBug;

fn plan(nodes: usize) -> Plan {
    Plan { nodes, focus: Focus::FaultFree, ..Plan::default() }
}

fn passes(nodes: usize, scenario: fn(Cluster)) {
    (0..3).for_each(|seed| scenario(Cluster::new(seed, plan(nodes))));
}

/// Also checks that the scenario fails for this `reason` if the nodes ignore the verdict.
fn needs_verdict(nodes: usize, scenario: fn(Cluster), reason: &str) {
    passes(nodes, scenario);
    let plan = Plan { injected_bug: Some(InjectedBug::VerdictIgnored), ..plan(nodes) };
    let panic = std::panic::catch_unwind(move || scenario(Cluster::new(0, plan))).expect_err("the bug is detected");
    assert!(panic.downcast_ref::<String>().is_some_and(|text| text.contains(reason)));
}

#[test]
fn an_odd_leader_steps_down() {
    needs_verdict(3, Cluster::depose_odd_leader, "leads with the wrong version");
}

#[test]
fn a_transfer_succeeds_on_the_tick_of_a_quorum_check() {
    let on_every_tick = |injected_bug| {
        (0..12).all(|ticks| Cluster::new(0, Plan { injected_bug, ..plan(3) }).deposes_odd_leader_at_once(ticks))
    };
    assert_eq!([None, Some(InjectedBug::QuorumCheckDropsTransfer)].map(on_every_tick), [true, false]);
}

#[test]
fn no_snapshot_overwrites_a_lagging_odd_replica() {
    needs_verdict(3, Cluster::leave_odd_replica_behind, "the versions must be");
}

#[test]
fn an_sst_repair_neither_copies_nor_overwrites_the_odd_replica() {
    needs_verdict(3, Cluster::corrupt_differing_replicas, "assertion");
}

#[test]
fn an_unsafe_recovery_prefers_the_good_replica_and_keeps_the_odd_one() {
    needs_verdict(5, Cluster::recover_beside_odd_replica, "the versions must be");
}

#[test]
fn the_odd_replica_of_a_deleted_store_stays_as_a_learner() {
    passes(3, Cluster::replace_odd_store);
}

#[test]
fn a_region_whose_replicas_differ_does_not_merge() {
    passes(3, Cluster::merge_differing_region);
}
