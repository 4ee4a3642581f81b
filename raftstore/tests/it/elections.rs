//! How soon two followers replace their lost leader.

use raftstore::{Input, RaftConfig};

use crate::harness::{Cluster, region};

/// Returns a group whose leader, peer 1, is cut off. Peer `behind` lacks the last entry.
fn group_without_leader(behind: Option<u64>) -> Cluster {
    let mut cluster = Cluster::new(&region(&[1, 2, 3], &[]), &RaftConfig::default(), 1);
    cluster.input(1, Input::Campaign);
    cluster.settle();
    if let Some(behind) = behind {
        cluster.isolated.insert(behind);
        cluster.input(1, Input::Propose { id: 1, data: "put".into(), context: Default::default() });
        cluster.settle();
    }
    cluster.isolated = [1].into();
    cluster
}

fn ticks_to_election(cluster: &mut Cluster) -> Option<u32> {
    (1..100).find(|_| {
        [2, 3].into_iter().for_each(|id| cluster.input(id, Input::Tick));
        cluster.settle();
        cluster.leader() != Some(1)
    })
}

#[test]
fn a_follower_with_a_shorter_log_does_not_delay_the_election() {
    for behind in [2, 3] {
        let ticks = ticks_to_election(&mut group_without_leader(Some(behind)));
        assert_eq!(ticks, Some(RaftConfig::default().election_ticks + 1), "{behind}");
    }
}

#[test]
fn a_follower_that_times_out_early_does_not_delay_the_election() {
    for early in [2, 3] {
        let mut cluster = group_without_leader(None);
        (0..2).for_each(|_| cluster.input(early, Input::Tick));
        let ticks = ticks_to_election(&mut cluster).expect("an election");
        assert!(ticks <= RaftConfig::default().election_ticks + 1, "{early}: {ticks}");
    }
}
