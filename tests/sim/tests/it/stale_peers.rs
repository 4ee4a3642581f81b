//! Peers that have missed their removal are destroyed.

use basalt_tests::sim::{Cluster, Focus, Plan};

fn cluster() -> Cluster {
    Cluster::new(0, Plan { nodes: 4, focus: Focus::FaultFree, ..Plan::default() })
}

#[test]
fn a_peer_of_a_region_that_moved_and_merged_is_destroyed() {
    cluster().return_after_move_and_merge(false);
}

#[test]
fn a_peer_of_a_merged_region_gives_way_to_a_new_replica() {
    cluster().return_after_move_and_merge(true);
}
