//! Backup and restore on the simulated storage.

use basalt_tests::sim::{Cluster, Focus, Plan};

fn restore_without_a_node(seed: u64, inline_bytes: usize) -> u64 {
    Cluster::new(seed, Plan { nodes: 3, focus: Focus::FaultFree, ..Plan::default() })
        .restore_without_a_node(inline_bytes)
}

#[test]
fn a_backup_and_its_restore_are_a_function_of_the_seed() {
    for seed in 0..2 {
        assert_eq!(restore_without_a_node(seed, 1 << 20), restore_without_a_node(seed, 1 << 20), "seed {seed}");
    }
}

#[test]
fn a_restore_of_ssts_needs_only_a_quorum() {
    for seed in 0..3 {
        restore_without_a_node(seed, 0);
    }
}

#[test]
fn a_node_that_is_cut_from_pd_stops_no_log() {
    for seed in 0..4 {
        Cluster::new(seed, Plan { nodes: 3, focus: Focus::FaultFree, ..Plan::default() })
            .log_with_a_leader_cut_from_pd(seed % 2 == 0);
    }
}

#[test]
fn an_advancer_publishes_no_checkpoint_that_another_has_passed() {
    for seed in 0..2 {
        Cluster::new(seed, Plan { nodes: 3, focus: Focus::FaultFree, ..Plan::default() }).log_with_a_second_advancer();
    }
}
