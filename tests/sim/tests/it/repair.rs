//! One intact replica repairs the others, whatever rules, merges and hibernation do.

use basalt_tests::sim::{Cluster, Focus, Plan, RepairLayout};
use shard::InjectedBug;

const PINNED_LEADER: RepairLayout = RepairLayout { roles: &["leader", "voter", "voter"], corrupt: 1 };
const ONE_OF_THREE: RepairLayout = RepairLayout { roles: &["voter"; 3], corrupt: 1 };
const TWO_OF_THREE: RepairLayout = RepairLayout { corrupt: 2, ..ONE_OF_THREE };
const ALL_VOTERS: RepairLayout = RepairLayout { roles: &["voter", "voter", "voter", "learner"], corrupt: 3 };
const BOTH_VOTERS: RepairLayout = RepairLayout { roles: &["voter", "voter", "learner"], corrupt: 2 };
const SOLE_VOTER: RepairLayout = RepairLayout { roles: &["voter", "learner", "learner"], corrupt: 1 };

fn clusters(layout: RepairLayout, injected_bug: Option<InjectedBug>) -> impl Iterator<Item = Cluster> {
    let plan = Plan { nodes: layout.roles.len(), focus: Focus::FaultFree, injected_bug, ..Plan::default() };
    (0..2).map(move |seed| Cluster::new(seed, plan))
}

fn repair(layout: RepairLayout, bug: Option<InjectedBug>) {
    clusters(layout, bug)
        .zip([false, true])
        .for_each(|(cluster, is_loaded)| cluster.repair_replicas(layout, is_loaded));
}

fn merge(layout: RepairLayout, bug: Option<InjectedBug>) {
    clusters(layout, bug).for_each(|cluster| cluster.merge_corrupt_source(layout));
}

#[test]
fn a_pinned_leader_is_repaired() {
    repair(PINNED_LEADER, None);
}

#[test]
#[should_panic(expected = "is not repaired")]
fn a_corrupt_peer_that_leads_is_detected() {
    repair(PINNED_LEADER, Some(InjectedBug::CorruptPeerLeads));
}

#[test]
fn one_voter_repairs_two() {
    repair(TWO_OF_THREE, None);
}

#[test]
#[should_panic(expected = "is not repaired")]
fn corrupt_peers_that_choose_each_other_are_detected() {
    repair(TWO_OF_THREE, Some(InjectedBug::RepairIgnoresCorruptFollowers));
}

#[test]
fn a_learner_repairs_three_voters() {
    repair(ALL_VOTERS, None);
}

#[test]
fn a_learner_repairs_voters_that_the_quorum_cannot_spare() {
    repair(BOTH_VOTERS, None);
    repair(SOLE_VOTER, None);
}

#[test]
fn regions_with_a_learner_merge() {
    merge(RepairLayout { corrupt: 0, ..ALL_VOTERS }, None);
}

#[test]
fn a_merge_survives_corrupt_sources() {
    merge(ONE_OF_THREE, None);
    merge(TWO_OF_THREE, None);
}

#[test]
#[should_panic(expected = "gets no ticks")]
fn a_merge_that_waits_for_a_hibernating_peer_is_detected() {
    merge(ONE_OF_THREE, Some(InjectedBug::MergeWaitsForCorruptSource));
}

#[test]
fn a_merge_that_no_voter_can_finish_is_rolled_back() {
    merge(ALL_VOTERS, None);
    merge(SOLE_VOTER, None);
}

#[test]
fn a_merge_of_the_only_replica_is_rolled_back() {
    merge(RepairLayout { roles: &["voter"], corrupt: 1 }, None);
}

#[test]
fn duplicate_detection_is_sent_to_an_intact_replica() {
    for response in clusters(ONE_OF_THREE, None).map(Cluster::detect_duplicates_on_corrupt_leader) {
        assert!(response.region_error.as_ref().is_some_and(|error| error.not_leader.is_some()), "{response:?}");
    }
}

#[test]
fn a_corrupt_leader_splits_only_after_its_repair() {
    let layout = RepairLayout { roles: &["voter", "learner", "learner"], corrupt: 1 };
    clusters(layout, None).for_each(|cluster| cluster.split_under_corrupt_leader(layout));
}
