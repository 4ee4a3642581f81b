//! The health verdict follows the truth.

use basalt_tests::sim::health::LastingFault;
use basalt_tests::sim::{Cluster, Fault, Focus, Plan};

#[test]
fn the_verdict_shows_each_lasting_fault_of_an_idle_cluster() {
    for fault in LastingFault::ALL {
        Cluster::new(0, Plan { nodes: 3, focus: Focus::FaultFree, ..Plan::default() }).judge_idle_cluster(fault);
    }
}

#[test]
fn an_idle_cluster_is_healthy_and_quiet_after_each_fault() {
    for (seed, fault) in (0..).zip(Fault::all()) {
        println!("{fault:?}");
        Cluster::new(seed, Plan { nodes: 3, focus: Focus::FaultFree, ..Plan::default() }).judge_after(fault);
    }
}
