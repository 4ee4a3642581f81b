//! Commands that wait for space in the proposal queue.

use super::{Cluster, address, cx, http_request, region_heartbeat, secs, stub};
use net::{Channel, ChannelConfig};
use proto::etcdserverpb::{KvClient, LeaseClient, LeaseGrantRequest, LeaseTimeToLiveRequest, PutRequest};
use std::time::Duration;

fn channel() -> Channel {
    Channel::new(address(0), ChannelConfig::default())
}

/// Overfills the proposal queue behind a journal write that takes `stall`.
fn fill_queue(cluster: &Cluster, stall: Duration) {
    cluster.slow_disk(0, stall);
    for _ in 0..9 {
        cluster.sim.spawn_on(cluster.client, async {
            let put = PutRequest { key: "/large".into(), value: vec![0; 1 << 20].into(), ..PutRequest::default() };
            let _ = KvClient::new(channel()).put(cx(), &put).await;
        });
    }
    cluster.sim.run_for(Duration::from_millis(500));
    cluster.slow_disk(0, Duration::ZERO);
}

/// Sends REST requests that all wait for the queue.
fn send_together(cluster: &Cluster, method: &'static str, requests: &[(&'static str, &'static str)]) {
    fill_queue(cluster, secs(1));
    for &(path, body) in requests {
        cluster.sim.spawn_on(cluster.client, async move {
            http_request(&address(0), method, &format!("/pd/api/v1/{path}"), body).await.expect("a response");
        });
    }
    cluster.sim.run_for(secs(3));
}

#[test]
fn concurrent_changes_of_settings_are_all_kept() {
    let cluster = Cluster::new(1);
    cluster.bootstrap();
    let requests = [
        ("config", r#"{"leader-schedule-limit": 71}"#),
        ("config", r#"{"region-schedule-limit": 72}"#),
        ("store/1/limit", r#"{"rate": 73}"#),
    ];
    send_together(&cluster, "POST", &requests);
    let settings = cluster.get(0, "config/schedule");
    assert_eq!([&settings["leader-schedule-limit"], &settings["region-schedule-limit"]], [71, 72]);
    assert_eq!(settings["store-limit"]["1"]["add-peer"].as_f64(), Some(73.0));
}

#[test]
fn concurrent_removals_leave_enough_stores() {
    let cluster = Cluster::new(1);
    cluster.bootstrap();
    cluster.rest(0, "POST", "/pd/api/v1/config", r#"{"max-replicas": 2}"#);
    send_together(&cluster, "DELETE", &[("store/2", ""), ("store/3", "")]);
    let states = ["store/2", "store/3"].map(|path| cluster.get(0, path)["store"]["state_name"].clone());
    assert_eq!(states.iter().filter(|state| **state == "Offline").count(), 1, "{states:?}");
}

#[test]
fn leases_still_expire_after_a_backlog() {
    let cluster = Cluster::new(1);
    let grant = LeaseGrantRequest { id: 7, ttl: 5 };
    cluster.run(async move { LeaseClient::new(channel()).lease_grant(cx(), &grant).await }).expect("a lease");
    fill_queue(&cluster, secs(10));
    cluster.sim.run_for(secs(25));
    let request = LeaseTimeToLiveRequest { id: 7, keys: false };
    let lease = cluster.run(async move { LeaseClient::new(channel()).lease_time_to_live(cx(), &request).await });
    assert_eq!(lease.expect("a response").ttl, -1);
}

#[test]
fn new_regions_wait_for_a_stalled_disk() {
    let cluster = Cluster::new(1);
    cluster.bootstrap();
    let mut request = region_heartbeat(cluster.header(), 1, 6);
    cluster.slow_disk(0, secs(3));
    cluster.sim.spawn_on(cluster.client, async move {
        let pd = stub(0);
        let (requests, mut responses) = pd.region_heartbeat(Default::default()).await.expect("opens");
        for id in (1000..4000).rev() {
            let region = request.region.as_mut().expect("a region");
            (region.id, region.start_key, region.end_key) = (id, id.to_string().into(), (id + 1).to_string().into());
            requests.send(&request).await.expect("sent");
        }
        while let Ok(Some(_)) = responses.next().await {}
    });
    cluster.sim.run_for(secs(2));
    let count = || cluster.get(0, "regions/count")["count"].as_u64().expect("a count");
    assert!((1000..=1024).contains(&count()), "{}", count());
    cluster.slow_disk(0, Duration::ZERO);
    cluster.sim.run_for(secs(10));
    assert_eq!(count(), 3000);
}
