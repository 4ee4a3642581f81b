//! The background comparison of replicas, and the rebuilding of those that differ.

use std::time::Duration;

use basalt_tests::sim::{Cluster, Focus, Plan};
use shard::CompareConfig;

fn cluster(seed: u64) -> Cluster {
    Cluster::new(seed, Plan { nodes: 3, focus: Focus::FaultFree, ..Plan::default() })
}

#[test]
fn a_finding_lasts_until_its_replica_is_rebuilt() {
    for seed in 0..4 {
        cluster(seed).rebuild_odd_replica(seed % 2 == 1, seed >= 2);
    }
}

#[test]
fn the_last_good_replica_is_kept_and_rebuilds_the_others() {
    (0..4).for_each(|seed| cluster(seed).rebuild_from_last_good_replica(seed < 2));
}

#[test]
fn a_rebuild_covers_the_range_that_is_split_off_meanwhile() {
    (0..4).for_each(|seed| cluster(seed).split_during_rebuild());
}

#[test]
fn a_rebuild_leaves_a_range_alone_that_is_merged_in_meanwhile() {
    (0..4).for_each(|seed| cluster(seed).merge_during_rebuild());
}

#[test]
fn a_pass_resumes_after_a_crash() {
    cluster(0).compare_between_crashes();
}

#[test]
fn intact_replicas_never_differ_under_faults() {
    for seed in 0..2 {
        let plan =
            Plan { nodes: 3, merges: true, operations: 450, duration: Duration::from_secs(20), ..Plan::default() };
        let mut cluster =
            Cluster::new(seed, if seed == 0 { Plan { imports: true, ..plan } } else { plan.with_transactions() });
        cluster.set_comparisons(CompareConfig {
            interval: Duration::from_secs(1),
            bytes_per_second: 50_000,
            slice_bytes: 500,
        });
        let before = server::differences_found();
        cluster.run();
        assert_eq!(server::differences_found(), before, "seed {seed}");
    }
}
