//! Scenarios that inject one fault at a time, in simulated time, and check its consequences.

mod backlog;
mod clock;
mod disk;
mod etcd;
mod members;
mod older_copy;
mod priority;
mod queries;
mod stores;

use super::first_region;
use super::rpc::http_request;
use base::Instant;
use executor::sim::{Sim, SimConfig, SimNode};
use net::{Channel, ChannelConfig};
use pd::{PdConfig, PdServer};
use pd_client::PdClient;
use pd_core::raft::Faults;
use proto::rpc::CallContext;
use proto::{metapb, pdpb};
use serde_json::Value;
use std::assert_matches;
use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

const fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn address(index: usize) -> String {
    format!("10.0.0.{}:2379", index + 1)
}

fn stub(index: usize) -> pdpb::PdClient<Channel> {
    pdpb::PdClient::new(Channel::new(address(index), ChannelConfig::default()))
}

fn cx() -> CallContext {
    CallContext::with_deadline(executor::now() + secs(5))
}

fn store(id: u64) -> metapb::Store {
    metapb::Store { id, address: format!("10.1.0.{id}:1"), version: "8.1.0".into(), ..metapb::Store::default() }
}

/// A group, a spare machine and a client.
struct Cluster {
    sim: Sim,
    machines: Vec<SimNode>,
    client: SimNode,
    initial_count: usize,
    faults: Faults,
    /// The timestamps that the client has received, with their arrival times.
    timestamps: Rc<RefCell<Vec<(Instant, u64)>>>,
}

impl Cluster {
    fn new(initial_count: usize) -> Cluster {
        Cluster::with(0, initial_count, Faults::default())
    }

    fn with(seed: u64, initial_count: usize, faults: Faults) -> Cluster {
        let sim = Sim::new(seed, SimConfig::default());
        let add = |name: &str, host: usize| sim.add_node(name, format!("10.0.0.{host}").parse().expect("an address"));
        let machines = (0..=initial_count).map(|index| add(&format!("pd-{index}"), index + 1)).collect();
        let client = add("client", 11);
        let cluster = Cluster { sim, machines, client, initial_count, faults, timestamps: Rc::default() };
        (0..initial_count).for_each(|index| cluster.start(index));
        cluster.sim.run_for(secs(4));
        cluster
    }

    /// Starts an initial member, or joins the spare machine to the group.
    fn start(&self, index: usize) {
        let initial_members = (0..self.initial_count).map(|index| (format!("pd-{index}"), address(index)));
        let is_initial = index < self.initial_count;
        let mut config = PdConfig {
            listen: address(index).parse().expect("an address"),
            name: format!("pd-{index}"),
            data_dir: "/pd".into(),
            initial_cluster: initial_members.clone().filter(|_| is_initial).collect(),
            join: initial_members.map(|(_, url)| url).filter(|_| !is_initial).collect(),
            faults: self.faults,
            ..PdConfig::default()
        };
        config.schedule.max_store_down_time = secs(120);
        self.sim.start(self.machines[index], 1, move |_| {
            let config = config.clone();
            Box::pin(async move {
                let error = PdServer::start(config).await.expect("the member starts").failed().await;
                assert_matches!(error, pd::PdError::Removed, "{error}");
            })
        });
    }

    fn run<T: 'static>(&self, future: impl Future<Output = T> + 'static) -> T {
        self.sim.block_on(self.client, future, secs(60)).expect("the client finishes")
    }

    fn rest(&self, index: usize, method: &'static str, path: &str, body: &'static str) -> String {
        let path = path.to_owned();
        let (status, text) =
            self.run(async move { http_request(&address(index), method, &path, body).await }).expect("a response");
        assert_eq!(status, 200, "{text}");
        text
    }

    fn get(&self, index: usize, path: &str) -> Value {
        serde_json::from_str(&self.rest(index, "GET", &format!("/pd/api/v1/{path}"), "")).expect("JSON")
    }

    fn metric(&self, index: usize, name: &str) -> u64 {
        let text = self.rest(index, "GET", "/metrics", "");
        text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok()).expect(name)
    }

    fn members(&self, index: usize) -> pdpb::GetMembersResponse {
        self.run(async move { stub(index).get_members(cx(), &pdpb::GetMembersRequest::default()).await })
            .expect("members")
    }

    /// Returns the index of the leader, according to one member.
    fn leader(&self, index: usize) -> usize {
        self.members(index).leader.expect("a leader").name["pd-".len()..].parse().expect("a number")
    }

    fn header(&self) -> Option<pdpb::RequestHeader> {
        Some(pdpb::RequestHeader { cluster_id: self.members(0).header.expect("a header").cluster_id, sender_id: 0 })
    }

    /// Bootstraps the cluster and registers stores 1 to 3.
    fn bootstrap(&self) {
        let addresses: Vec<String> = (0..self.initial_count).map(address).collect();
        self.run(async move {
            let client = PdClient::connect(&addresses, ChannelConfig::default()).await.expect("a leader");
            client.bootstrap(store(1), first_region()).await.expect("bootstraps");
            for id in 1..=3 {
                client.put_store(store(id), None).await.expect("registers");
            }
        });
    }

    /// Spawns a client task that requests a timestamp every 20 ms.
    fn take_timestamps(&self) {
        let addresses: Vec<String> = (0..=self.initial_count).map(address).collect();
        let timestamps = Rc::clone(&self.timestamps);
        self.sim.spawn_on(self.client, async move {
            let client = PdClient::connect(&addresses, ChannelConfig::default()).await.expect("a leader");
            loop {
                if let Ok(ts) = client.timestamps(1).await {
                    assert!(timestamps.borrow().last().is_none_or(|(_, last)| *last < ts), "timestamps increase");
                    timestamps.borrow_mut().push((executor::now(), ts));
                }
                executor::sleep(Duration::from_millis(20)).await;
            }
        });
    }

    /// Runs for `duration`; returns the longest time within it without a timestamp.
    fn longest_gap(&self, duration: Duration) -> Duration {
        let now = || self.run(async { executor::now() });
        let mut times = vec![now()];
        let known = self.timestamps.borrow().len();
        self.sim.run_for(duration);
        times.extend(self.timestamps.borrow()[known..].iter().map(|(at, _)| *at));
        times.push(now());
        times.windows(2).map(|pair| pair[1].since(pair[0])).max().expect("two times")
    }

    /// Adds `delay` to each operation of a member's disk. A journal write takes two operations.
    fn slow_disk(&self, index: usize, delay: Duration) {
        self.sim.disk(self.machines[index]).slow(delay);
    }
}

/// Returns a heartbeat of region 2, with a peer on each of stores 1 to 3.
fn region_heartbeat(header: Option<pdpb::RequestHeader>, leader: u64, term: u64) -> pdpb::RegionHeartbeatRequest {
    let peer = |store_id: u64| metapb::Peer { id: 2 + store_id, store_id, ..metapb::Peer::default() };
    let region = metapb::Region {
        region_epoch: Some(metapb::RegionEpoch { conf_ver: 3, version: 1 }),
        peers: (1..=3).map(peer).collect(),
        ..first_region()
    };
    pdpb::RegionHeartbeatRequest {
        header,
        region: Some(region),
        leader: Some(peer(leader)),
        term,
        ..Default::default()
    }
}
