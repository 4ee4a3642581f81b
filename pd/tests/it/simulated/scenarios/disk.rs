//! Hung and slow disks.

use super::{Cluster, cx, region_heartbeat, secs, stub};
use pd_core::raft::Faults;
use proto::pdpb;
use proto::rpc::CallContext;
use std::time::Duration;

const HANG: Duration = secs(30);

/// Stalls the leader's disk under load; returns whether another member serves timestamps 3 s later.
fn is_replaced(cluster: &Cluster, delay: Duration) -> bool {
    let old = cluster.leader(0);
    cluster.take_timestamps();
    cluster.sim.run_for(secs(12));
    cluster.slow_disk(old, delay);
    let gap = cluster.longest_gap(secs(3));
    let new = cluster.leader(old);
    new != old && cluster.metric(new, "pd_tso_requests_total") > 0 && gap < secs(1)
}

#[test]
fn a_leader_with_a_hung_or_slow_disk_is_replaced_within_three_seconds() {
    for (seed, members, delay) in [(0, 3, HANG), (1, 5, HANG), (2, 3, secs(1))] {
        assert!(is_replaced(&Cluster::with(seed, members, Faults::default()), delay), "seed {seed}");
    }
    let injected = Faults { keeps_leadership_when_stalled: true, ..Faults::default() };
    assert!(!is_replaced(&Cluster::with(0, 3, injected), HANG));
}

#[test]
fn an_idle_leader_ends_its_streams_and_leads_again_after_the_stall() {
    let cluster = Cluster::new(3);
    cluster.bootstrap();
    let (old, header) = (cluster.leader(0), cluster.header());
    cluster.slow_disk(old, HANG);
    let ends = cluster.run(async move {
        let (reports, mut commands) = stub(old).region_heartbeat(CallContext::default()).await.expect("opens");
        let (requests, mut responses) = stub(old).tso(cx()).await.expect("opens");
        requests.send(&pdpb::TsoRequest { header, count: 1, ..Default::default() }).await.expect("sent");
        reports.send(&region_heartbeat(header, 1, 6)).await.expect("sent");
        [responses.next().await.map(drop), commands.next().await.map(drop)]
    });
    assert_eq!(ends.map(|end| end.expect_err("the stream ends").message), ["not leader", "not leader"]);
    let new = cluster.leader(old);
    assert_ne!(new, old);
    let metrics = ["pd_journal_stalled", "pd_journal_stalls_total", "pd_stall_transfers_total"];
    assert_eq!(metrics.map(|name| cluster.metric(old, name)), [1, 1, 1]);

    cluster.slow_disk(old, Duration::ZERO);
    cluster.sim.run_for(HANG * 2);
    assert_eq!((cluster.leader(old), cluster.metric(old, "pd_journal_stalled")), (new, 0));
    cluster.rest(new, "POST", &format!("/pd/api/v1/leader/transfer/pd-{old}"), "");
    cluster.take_timestamps();
    assert!(cluster.longest_gap(secs(3)) < secs(2));
    assert_eq!(cluster.leader(new), old);
}

#[test]
fn a_leader_that_hangs_in_an_image_is_replaced() {
    let cluster = Cluster::new(3);
    let old = cluster.leader(0);
    let images = cluster.metric(old, "pd_journal_images_total");
    // The removal of a member is written as an image.
    let added = cluster.rest(old, "POST", "/pd/api/v1/members", r#"{"url": "10.0.0.4:2379", "learner": true}"#);
    let added: serde_json::Value = serde_json::from_str(&added).expect("JSON");
    cluster.rest(old, "DELETE", &format!("/pd/api/v1/members/id/{}", added["member_id"]), "");
    cluster.slow_disk(old, HANG);
    cluster.take_timestamps();
    assert!(cluster.longest_gap(secs(4)) < secs(3));
    assert_eq!(cluster.metric(old, "pd_journal_images_total"), images + 1);
    assert_ne!(cluster.leader(old), old);
}

#[test]
fn stalled_leader_is_replaced_after_a_failed_transfer() {
    let cluster = Cluster::new(5);
    let old = cluster.leader(0);
    let dead = (old + 1) % 5;
    cluster.sim.kill(cluster.machines[dead]);
    cluster.slow_disk(old, HANG);
    cluster.take_timestamps();
    cluster.sim.run_for(Duration::from_millis(300));
    cluster.rest(old, "POST", &format!("/pd/api/v1/leader/transfer/pd-{dead}"), "");
    assert!(cluster.longest_gap(secs(6)) < secs(2));
    assert!(![old, dead].contains(&cluster.leader(old)));
}

#[test]
fn a_follower_with_a_hung_disk_neither_blocks_the_leader_nor_is_elected() {
    let cluster = Cluster::new(5);
    let old = cluster.leader(0);
    let hung = (old + 1) % 5;
    cluster.take_timestamps();
    cluster.sim.run_for(secs(1));
    cluster.slow_disk(hung, HANG);
    assert!(cluster.longest_gap(secs(8)) < Duration::from_millis(200));
    assert_eq!(cluster.leader(hung), old);
    cluster.sim.kill(cluster.machines[old]);
    assert!(cluster.longest_gap(secs(8)) < secs(3));
    assert!(![old, hung].contains(&cluster.leader(hung)));
}

#[test]
fn a_leader_stays_and_serves_when_all_disks_are_slow() {
    for delay in [Duration::from_millis(400), Duration::from_millis(1_500)] {
        let cluster = Cluster::new(3);
        let leader = cluster.leader(0);
        let term = cluster.metric(leader, "pd_raft_term");
        cluster.take_timestamps();
        cluster.sim.run_for(secs(1));
        (0..3).for_each(|index| cluster.slow_disk(index, delay));
        // After the first slow writes, the leader persists the TSO upper bound further ahead.
        cluster.sim.run_for(secs(25));
        assert!(cluster.longest_gap(secs(50)) < Duration::from_millis(200), "{delay:?}");
        assert_eq!(cluster.metric(leader, "pd_raft_term"), term);
        assert!(cluster.metric(leader, "pd_journal_stalls_total") > 3);
    }
}

#[test]
fn members_with_slow_disks_elect_a_leader() {
    let cluster = Cluster::new(3);
    let old = cluster.leader(0);
    (0..3).for_each(|index| cluster.slow_disk(index, Duration::from_millis(600)));
    cluster.sim.kill(cluster.machines[old]);
    cluster.sim.run_for(secs(20));
    cluster.take_timestamps();
    assert!(cluster.longest_gap(secs(10)) < secs(6));
}

#[test]
fn leader_without_a_replacement_waits_for_its_disk() {
    for members in [1, 3] {
        let cluster = Cluster::new(members);
        let leader = cluster.leader(0);
        let term = cluster.metric(leader, "pd_raft_term");
        if members > 1 {
            cluster.sim.kill(cluster.machines[(leader + 1) % members]);
        }
        cluster.take_timestamps();
        cluster.sim.run_for(secs(2));
        cluster.slow_disk(leader, secs(10));
        cluster.sim.run_for(secs(8));
        assert_eq!((cluster.leader(leader), cluster.metric(leader, "pd_journal_stalled")), (leader, 1));
        cluster.slow_disk(leader, Duration::ZERO);
        cluster.sim.run_for(secs(20));
        assert!(cluster.longest_gap(secs(3)) < Duration::from_millis(200));
        assert_eq!(cluster.metric(leader, "pd_raft_term"), term);
    }
}
