//! Store failures.

use super::{Cluster, cx, region_heartbeat, secs, stub};
use proto::pdpb;

impl Cluster {
    /// Runs for `seconds`, while the stores in `alive` send a heartbeat every five seconds.
    pub(super) fn heartbeats(&self, alive: &[u64], seconds: u64) {
        for _ in 0..seconds / 5 {
            let (leader, header) = (self.leader(0), self.header());
            for store_id in alive.iter().copied() {
                let stats = Some(pdpb::StoreStats { store_id, ..Default::default() });
                let request = pdpb::StoreHeartbeatRequest { header, stats, ..Default::default() };
                self.run(async move { stub(leader).store_heartbeat(cx(), &request).await }).expect("a response");
            }
            self.sim.run_for(secs(5));
        }
    }

    fn state_names(&self) -> [String; 3] {
        [1, 2, 3].map(|id| self.get(0, &format!("store/{id}"))["store"]["state_name"].as_str().expect("a name").into())
    }

    fn restart_after(&self, seconds: u64) {
        self.machines.iter().for_each(|machine| self.sim.kill(*machine));
        self.sim.run_for(secs(seconds));
        (0..self.initial_count).for_each(|index| self.start(index));
        self.sim.run_for(secs(3));
    }

    fn report_leader(&self, store: u64, term: u64) {
        let report = region_heartbeat(self.header(), store, term);
        self.run(async move {
            let (reports, mut commands) = stub(0).region_heartbeat(cx()).await.expect("opens");
            reports.send(&report).await.expect("sent");
            reports.close();
            while commands.next().await.expect("no error").is_some() {}
        });
    }

    /// Reports a store's resolved timestamp; returns the cluster's.
    fn resolve(&self, store_id: u64, min_resolved_ts: u64) -> u64 {
        let request = pdpb::ReportMinResolvedTsRequest { header: self.header(), store_id, min_resolved_ts };
        self.run(async move { stub(0).report_min_resolved_ts(cx(), &request).await }).expect("a response");
        self.get(0, "min-resolved-ts")["min_resolved_ts"].as_u64().expect("a number")
    }
}

#[test]
fn dead_store_becomes_disconnected_then_down_across_pd_restarts() {
    for members in [1, 3] {
        let cluster = Cluster::new(members);
        cluster.bootstrap();
        cluster.heartbeats(&[1, 2, 3], 10);
        cluster.heartbeats(&[1, 2], 25);
        assert_eq!(cluster.state_names(), ["Up", "Up", "Disconnected"]);
        cluster.restart_after(0);
        assert_eq!(cluster.state_names(), ["Up", "Up", "Disconnected"]);
        cluster.heartbeats(&[1, 2], 60);
        cluster.restart_after(0);
        assert_eq!(cluster.state_names(), ["Up", "Up", "Disconnected"]);
        cluster.heartbeats(&[1, 2], 40);
        assert_eq!(cluster.state_names(), ["Up", "Up", "Down"], "the silence counts across restarts");
        let metrics = ["pd_cluster_status{type=\"store_down_count\"}", "pd_schedule_up_stores"];
        assert_eq!(metrics.map(|name| cluster.metric(cluster.leader(0), name)), [1, 2]);
        let down = cluster.get(0, "stores/check?state=Down");
        assert_eq!((&down["count"], &down["stores"][0]["store"]["id"]), (&1.into(), &3.into()));
        assert!(down["stores"][0]["store"]["last_heartbeat"].as_u64() > Some(0));

        cluster.restart_after(3_600);
        assert_eq!(cluster.state_names(), ["Up", "Up", "Down"], "live stores are not blamed for PD's absence");
        cluster.heartbeats(&[1, 2, 3], 5);
        cluster.restart_after(0);
        assert_eq!(cluster.state_names(), ["Up", "Up", "Up"]);
        cluster.heartbeats(&[1, 3], 25);
        assert_eq!(cluster.state_names(), ["Up", "Disconnected", "Up"], "store 2 died while PD had no leader");
    }
}

#[test]
fn wall_clock_steps_do_not_affect_liveness() {
    for hours in [-1, 1] {
        let cluster = Cluster::new(1);
        cluster.bootstrap();
        cluster.heartbeats(&[1, 2, 3], 5);
        cluster.sim.step_clock(cluster.machines[0], hours * 3_600_000_000_000);
        assert_eq!(cluster.state_names(), ["Up", "Up", "Up"]);
        cluster.heartbeats(&[1, 2], 25);
        assert_eq!(cluster.state_names(), ["Up", "Up", "Disconnected"]);
    }
}

#[test]
fn the_minimum_resolved_timestamp_follows_the_leaders() {
    let cluster = Cluster::new(1);
    cluster.bootstrap();
    cluster.report_leader(3, 6);
    assert_eq!(cluster.resolve(1, 90), u64::MAX, "the leader's store has not reported");
    assert_eq!(cluster.resolve(3, 20), 20);
    // Store 3 dies and store 1 takes over. Store 1 may have sent its last report before it had a peer of the region, so
    // PD waits for its next report.
    cluster.report_leader(1, 7);
    assert_eq!(cluster.resolve(2, 95), 20);
    assert_eq!(cluster.resolve(1, 30), 30);
    assert_eq!(cluster.resolve(1, 100), 100, "stores without leaders do not count");
    assert_eq!(cluster.get(0, "min-resolved-ts/3")["min_resolved_ts"], u64::MAX);

    cluster.restart_after(0);
    assert_eq!(cluster.resolve(1, 110), u64::MAX, "any of the three may lead");
    cluster.report_leader(1, 7);
    assert_eq!(cluster.resolve(1, 120), 120);
}
