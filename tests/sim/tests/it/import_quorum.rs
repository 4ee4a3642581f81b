//! Imports while a node is down.

use basalt_tests::sim::{Cluster, Focus, Plan};
use shard::InjectedBug;

fn cluster(seed: u64, injected_bug: Option<InjectedBug>) -> Cluster {
    Cluster::new(seed, Plan { nodes: 3, focus: Focus::FaultFree, injected_bug, ..Plan::default() })
}

#[test]
fn a_quorum_imports_and_the_third_replica_catches_up() {
    (0..6).for_each(|seed| cluster(seed, None).import_without_a_node(seed % 2 == 1));
}

#[test]
#[should_panic(expected = "an import needs exactly a quorum: Done")]
fn an_unconfirmed_import_is_detected() {
    cluster(0, Some(InjectedBug::ImportUnconfirmed)).import_without_a_node(false);
}

#[test]
#[should_panic]
fn a_skipped_import_is_detected() {
    cluster(0, Some(InjectedBug::ImportSkipsLostFile)).import_without_a_node(false);
}

#[test]
fn an_import_does_not_strand_the_only_intact_replica() {
    (0..3).for_each(|seed| cluster(seed, None).import_without_the_intact_replica());
}

#[test]
fn peers_that_are_stranded_at_different_imports_recover() {
    (0..3).for_each(|seed| cluster(seed, None).strand_peers_at_different_imports());
}
