//! Forwarding through a follower, member replacement, and distant members.

use super::{Cluster, address, region_heartbeat, secs, stub};
use executor::sim::Link;
use proto::pdpb;
use proto::rpc::{CallContext, Metadata};
use std::time::Duration;

#[test]
fn an_initial_cluster_of_any_size_serves() {
    for size in [2, 4, 7, 9] {
        let cluster = Cluster::new(size);
        cluster.bootstrap();
        assert_eq!(cluster.members(size - 1).members.len(), size);
    }
}

#[test]
fn a_follower_forwards_for_a_client_that_is_cut_from_the_leader() {
    let cluster = Cluster::new(3);
    cluster.bootstrap();
    let (leader, header) = (cluster.leader(0), cluster.header());
    let follower = (leader + 1) % 3;
    cluster.sim.partition(cluster.client, cluster.machines[leader]);
    let ends = cluster.run(async move {
        let mut metadata = Metadata::new();
        metadata.push("pd-forwarded-host", format!("http://{}", address(leader)).as_str());
        let cx = || CallContext { metadata: metadata.clone(), ..CallContext::default() };
        let pd = stub(follower);
        let stats = Some(pdpb::StoreStats { store_id: 1, ..Default::default() });
        let heartbeat = pdpb::StoreHeartbeatRequest { header, stats, ..Default::default() };
        let response = pd.store_heartbeat(cx(), &heartbeat).await.expect("forwarded");
        assert_eq!(response.header.expect("a header").error, None);

        let (reports, mut commands) = pd.region_heartbeat(cx()).await.expect("opens");
        reports.send(&region_heartbeat(header, 2, 7)).await.expect("sent");
        // The rejection of a stale heartbeat shows that responses are forwarded too.
        reports.send(&region_heartbeat(header, 1, 6)).await.expect("sent");
        let rejection = commands.next().await.expect("no error").expect("a response");
        assert!(rejection.region_id == 2 && rejection.header.expect("a header").error.is_some());
        let request = pdpb::GetRegionByIdRequest { header, region_id: 2, need_buckets: false };
        let found = pd.get_region_by_id(cx(), &request).await.expect("forwarded");
        assert_eq!(found.leader.map(|peer| peer.store_id), Some(2));

        let (requests, mut responses) = pd.tso(cx()).await.expect("opens");
        for count in 1..4 {
            requests.send(&pdpb::TsoRequest { header, count, ..Default::default() }).await.expect("sent");
            assert_eq!(responses.next().await.expect("no error").expect("a response").count, count);
            executor::sleep(secs(4)).await;
        }
        super::http_request(&address(follower), "POST", "/pd/api/v1/leader/resign", "").await.expect("a response");
        [responses.next().await.map(drop), commands.next().await.map(drop)]
    });
    assert_eq!(ends.map(|end| end.expect_err("the stream ends").message), ["not leader", "not leader"]);
}

#[test]
fn tso_stays_available_while_a_member_is_replaced() {
    for offset in [0, 1] {
        let cluster = Cluster::new(3);
        let removed = (cluster.leader(0) + offset) % 3;
        let other = (removed + 1) % 3;
        cluster.take_timestamps();
        cluster.sim.run_for(secs(1));
        cluster.rest(other, "DELETE", &format!("/pd/api/v1/members/name/pd-{removed}"), "");
        assert!(cluster.longest_gap(secs(3)) < secs(1));
        cluster.start(3);
        assert!(cluster.longest_gap(secs(8)) < secs(1));
        // The new member is a voter, so the group survives the loss of another.
        cluster.sim.kill(cluster.machines[other]);
        assert!(cluster.longest_gap(secs(6)) < secs(3));
        assert_eq!(cluster.members(3).members.len(), 3);
    }
}

#[test]
fn timeouts_follow_the_round_trip_between_members() {
    let cluster = Cluster::new(3);
    let link = Link { latency: Duration::from_millis(100), jitter: Duration::ZERO, reset_rate: 0.0 };
    for index in 0..3 {
        cluster.sim.set_link(cluster.machines[index], cluster.machines[(index + 1) % 3], link);
    }
    cluster.sim.run_for(secs(40));
    let leader = cluster.leader(0);
    for _ in 0..5 {
        // Longer than the election timeout of members that are close together.
        for other in [1, 2] {
            cluster.sim.partition(cluster.machines[leader], cluster.machines[(leader + other) % 3]);
        }
        cluster.sim.run_for(Duration::from_millis(600));
        cluster.sim.heal_all();
        cluster.sim.run_for(secs(5));
        assert_eq!(cluster.leader(0), leader);
    }
}
