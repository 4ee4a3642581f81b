//! Leader priorities, and the readiness of a member that lags.

use super::{Cluster, address, http_request, secs};
use std::time::Duration;

/// Gives a follower the highest priority, through the other follower. Returns the leader and that follower.
fn prefer_a_follower(cluster: &Cluster) -> (usize, usize) {
    let leader = cluster.leader(0);
    let (preferred, other) = ((leader + 1) % 3, (leader + 2) % 3);
    cluster.rest(other, "POST", &format!("/pd/api/v1/members/name/pd-{preferred}"), r#"{"leader-priority": 5}"#);
    (leader, preferred)
}

fn readiness(cluster: &Cluster, index: usize) -> [u16; 3] {
    let get = |path| cluster.run(async move { http_request(&address(index), "GET", path, "").await });
    ["/pd/ping", "/pd/api/v2/ready", "/pd/api/v2/readyz"].map(|path| get(path).expect("a response").0)
}

#[test]
fn the_preferred_member_leads_and_returns_only_a_minute_after_it_has_resigned() {
    let cluster = Cluster::new(3);
    cluster.take_timestamps();
    let (old, preferred) = prefer_a_follower(&cluster);
    assert!(cluster.longest_gap(secs(4)) < secs(1));
    assert_eq!((cluster.leader(old), cluster.members(old).members[preferred].leader_priority), (preferred, 5));
    cluster.rest(old, "POST", "/pd/api/v1/leader/resign", "");
    cluster.sim.run_for(secs(55));
    assert_ne!(cluster.leader(old), preferred);
    cluster.sim.run_for(secs(10));
    assert_eq!(cluster.leader(old), preferred);
}

#[test]
fn a_member_with_a_slow_or_hung_disk_gets_no_leadership_even_in_an_idle_group() {
    for delay in [secs(1), secs(30)] {
        let cluster = Cluster::new(3);
        let (old, preferred) = prefer_a_follower(&cluster);
        cluster.sim.run_for(secs(1));
        cluster.slow_disk(preferred, delay);
        for _ in 0..100 {
            cluster.sim.run_for(Duration::from_millis(100));
            assert_eq!(cluster.get(old, "leader")["name"], format!("pd-{old}"));
        }
        cluster.slow_disk(preferred, Duration::ZERO);
        cluster.sim.run_for(delay * 2 + secs(5));
        assert_eq!(cluster.leader(old), preferred);
    }
}

#[test]
fn a_member_is_not_ready_while_it_lags() {
    let cluster = Cluster::new(3);
    let leader = cluster.leader(0);
    let follower = (leader + 1) % 3;
    cluster.slow_disk(follower, secs(5));
    cluster.rest(leader, "POST", "/pd/api/v1/config", r#"{"max-replicas": 5}"#);
    assert_eq!([leader, follower].map(|index| readiness(&cluster, index)), [[200; 3], [200, 500, 503]]);
    cluster.slow_disk(follower, Duration::ZERO);
    cluster.sim.run_for(secs(15));
    assert_eq!(readiness(&cluster, follower), [200; 3]);
}
