//! A member that starts from an older copy of its directory.

use super::{Cluster, secs};
use pd_core::raft::Faults;
use std::time::Duration;

impl Cluster {
    fn max_replicas(&self, index: usize) -> Option<u64> {
        self.get(index, "config/replicate")["max-replicas"].as_u64()
    }

    fn has_leader(&self, index: usize) -> bool {
        self.members(index).leader.is_some()
    }
}

/// Changes a setting on the leader and one follower, and starts that follower from a copy without the change. Returns the
/// leader, that follower, and the stopped member that never had the change.
fn roll_back_follower(cluster: &Cluster) -> [usize; 3] {
    cluster.bootstrap();
    let leader = cluster.leader(0);
    let (copied, behind) = ((leader + 1) % 3, (leader + 2) % 3);
    let put_back = cluster.sim.disk(cluster.machines[copied]).copy();
    cluster.sim.kill(cluster.machines[behind]);
    cluster.rest(leader, "POST", "/pd/api/v1/config/replicate", r#"{"max-replicas": 5}"#);
    cluster.sim.kill(cluster.machines[copied]);
    put_back();
    cluster.start(copied);
    [leader, copied, behind]
}

#[test]
fn the_leader_rebuilds_the_member() {
    let cluster = Cluster::new(3);
    let [leader, copied, behind] = roll_back_follower(&cluster);
    cluster.sim.run_for(secs(5));
    cluster.sim.kill(cluster.machines[leader]);
    cluster.start(behind);
    cluster.sim.run_for(secs(5));
    assert_eq!((cluster.leader(behind), cluster.max_replicas(behind)), (copied, Some(5)));
}

/// The leader dies once the follower has seen its loss. Returns the setting after all three have come back.
fn setting_after_early_failover(faults: Faults) -> Option<u64> {
    let cluster = Cluster::with(0, 3, faults);
    let [leader, copied, behind] = roll_back_follower(&cluster);
    let disk = cluster.sim.disk(cluster.machines[copied]);
    // Any longer, and a leader without responses would step down, and repair the member in its next term.
    let is_recorded =
        cluster.sim.run_until(Duration::from_millis(300), || disk.durable_bytes("/pd/lost-entries").is_some());
    assert_eq!(is_recorded, !faults.votes_after_loss);
    for index in [leader, copied] {
        cluster.sim.kill(cluster.machines[index]);
    }
    [copied, behind].into_iter().for_each(|index| cluster.start(index));
    cluster.sim.run_for(secs(5));
    assert_eq!(cluster.has_leader(behind), faults.votes_after_loss);
    cluster.start(leader);
    cluster.sim.run_for(secs(5));
    cluster.max_replicas(behind)
}

#[test]
fn the_member_does_not_vote_until_it_has_its_entries_back() {
    assert_eq!(setting_after_early_failover(Faults::default()), Some(5));
    assert_eq!(setting_after_early_failover(Faults { votes_after_loss: true, ..Faults::default() }), Some(3));
}
