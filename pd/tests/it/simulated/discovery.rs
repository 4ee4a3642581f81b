//! How the node's PD client finds and follows the leader. The members are mocks of the stock PD: they respond to
//! GetMembers immediately with the leader that they know, and the client must not ping them often.

use executor::Class;
use executor::net::TcpListener;
use executor::sim::{Sim, SimConfig, SimNode};
use net::{ChannelConfig, ServerConfig};
use pd_client::{PdClient, PdClientError, PdOptions};
use proto::pdpb::{self, Pd, PdService};
use proto::rpc::{CallContext, Inbound, Outbound, Status};
use std::assert_matches;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

const CLUSTER: u64 = 7;
const SECOND: Duration = Duration::from_secs(1);

fn url(index: usize) -> String {
    format!("http://10.0.0.{}:2379", index + 1)
}

/// The state that the mock members share.
#[derive(Default)]
struct Group {
    listed: RefCell<Vec<usize>>,
    leader: Cell<usize>,
    /// The index of an address at which a member of another cluster listens.
    foreign: Cell<Option<usize>>,
    /// The members that served the last unary RPC, TSO request and heartbeat stream.
    served: [Cell<Option<usize>>; 3],
}

struct Member {
    index: usize,
    group: Rc<Group>,
}

impl Member {
    fn is_foreign(&self) -> bool {
        self.group.foreign.get() == Some(self.index)
    }

    /// Accepts a leader-only RPC if this member is the leader or the RPC asks to be forwarded to it.
    fn admit(&self, cx: &CallContext) -> Result<(), Status> {
        if self.is_foreign() {
            return Err(Status::failed_precondition("mismatch cluster id"));
        }
        let target = cx.metadata.get_str("pd-forwarded-host").map_or_else(|| url(self.index), str::to_owned);
        if target == url(self.group.leader.get()) { Ok(()) } else { Err(Status::unavailable("not leader")) }
    }
}

impl Pd for Member {
    async fn get_members(
        &self,
        _: CallContext,
        _: pdpb::GetMembersRequest,
    ) -> Result<pdpb::GetMembersResponse, Status> {
        let (cluster_id, listed, leader) = match self.is_foreign() {
            true => (CLUSTER + 1, vec![self.index], self.index),
            false => (CLUSTER, self.group.listed.borrow().clone(), self.group.leader.get()),
        };
        let member = |index| pdpb::Member { client_urls: vec![url(index)], ..Default::default() };
        Ok(pdpb::GetMembersResponse {
            header: Some(pdpb::ResponseHeader { cluster_id, error: None }),
            members: listed.into_iter().map(member).collect(),
            leader: Some(member(leader)),
            ..Default::default()
        })
    }

    async fn is_bootstrapped(
        &self,
        cx: CallContext,
        _: pdpb::IsBootstrappedRequest,
    ) -> Result<pdpb::IsBootstrappedResponse, Status> {
        self.admit(&cx).map(|()| Default::default())
    }

    async fn alloc_id(&self, cx: CallContext, _: pdpb::AllocIdRequest) -> Result<pdpb::AllocIdResponse, Status> {
        self.admit(&cx)?;
        self.group.served[0].set(Some(self.index));
        Ok(Default::default())
    }

    async fn tso(
        &self,
        cx: CallContext,
        mut requests: Inbound<pdpb::TsoRequest>,
        responses: Outbound<pdpb::TsoResponse>,
    ) -> Result<(), Status> {
        while let Some(request) = requests.next().await? {
            self.admit(&cx)?;
            self.group.served[1].set(Some(self.index));
            let timestamp = Some(pdpb::Timestamp { physical: 1, logical: 100, ..Default::default() });
            responses.send(&pdpb::TsoResponse { count: request.count, timestamp, ..Default::default() }).await?;
        }
        Ok(())
    }

    async fn region_heartbeat(
        &self,
        cx: CallContext,
        mut requests: Inbound<pdpb::RegionHeartbeatRequest>,
        _responses: Outbound<pdpb::RegionHeartbeatResponse>,
    ) -> Result<(), Status> {
        self.admit(&cx)?;
        self.group.served[2].set(Some(self.index));
        requests.next().await.map(drop)
    }
}

struct World {
    sim: Sim,
    group: Rc<Group>,
    members: Vec<SimNode>,
    client: SimNode,
}

impl World {
    /// Starts four servers. Those in `listed` are members, and the first of them is the leader.
    fn new(listed: &[usize]) -> World {
        let sim = Sim::new(1, SimConfig::default());
        let add =
            |index: usize| sim.add_node(&format!("n{index}"), format!("10.0.0.{}", index + 1).parse().expect("an IP"));
        let (members, client) = ((0..4).map(add).collect(), add(9));
        let world = World { sim, group: Rc::default(), members, client };
        world.group.listed.replace(listed.to_vec());
        world.group.leader.set(listed[0]);
        (0..4).for_each(|index| world.start(index));
        world.sim.start(client, 1, |_| Box::pin(std::future::pending()));
        world
    }

    fn start(&self, index: usize) {
        let group = Rc::clone(&self.group);
        self.sim.start(self.members[index], 1, move |_| {
            let service = PdService::new(Rc::new(Member { index, group: Rc::clone(&group) }));
            Box::pin(async move {
                let router = net::Router::new().add(Rc::new(service));
                let server = net::Server::new(Rc::new(router), None, ServerConfig::default(), Rc::default());
                let address = format!("10.0.0.{}:2379", index + 1).parse().expect("an address");
                let listener = TcpListener::bind(address).await.expect("a free port");
                while let Ok((stream, _)) = listener.accept().await {
                    let server = server.clone();
                    executor::spawn_local(Class::Foreground, async move { server.serve(stream).await });
                }
            })
        });
    }

    /// Connects a client and keeps it alive. A busy client continuously allocates ids and timestamps.
    fn connect(&self, endpoints: &[usize], options: PdOptions, is_busy: bool) -> Result<(), PdClientError> {
        let endpoints: Vec<String> = endpoints.iter().copied().map(url).collect();
        let connect = async move {
            let client = PdClient::connect_with(&endpoints, ChannelConfig::default(), options, Some(CLUSTER)).await?;
            for takes_ids in [true, false] {
                let client = client.clone();
                executor::spawn_local(Class::Foreground, async move {
                    loop {
                        if is_busy {
                            let _ = if takes_ids { client.alloc_id().await } else { client.timestamps(1).await };
                        }
                        executor::sleep(SECOND / 50).await;
                    }
                });
            }
            Ok(())
        };
        self.sim.block_on(self.client, connect, SECOND).expect("no member holds the client up")
    }

    /// Returns whether all three kinds of RPC reach a member within `limit` of simulated time.
    fn arrive_at(&self, index: usize, limit: Duration) -> bool {
        self.group.served.iter().for_each(|served| served.set(served.get().filter(|other| *other == index)));
        self.sim.run_until(limit, || self.group.served.iter().all(|served| served.get() == Some(index)))
    }
}

#[test]
fn members_that_joined_are_known_after_the_update_interval() {
    for (update_interval, is_known) in [(2 * SECOND, true), (600 * SECOND, false)] {
        let world = World::new(&[0]);
        world.connect(&[0], PdOptions { update_interval, ..PdOptions::default() }, true).expect("a leader");
        world.group.listed.replace(vec![0, 1, 2]);
        world.sim.run_for(3 * SECOND);
        world.sim.kill(world.members[0]);
        world.group.leader.set(2);
        assert_eq!(world.arrive_at(2, 5 * SECOND), is_known);
    }
}

#[test]
fn the_configured_endpoints_remain_when_all_known_members_are_gone() {
    let world = World::new(&[1, 2]);
    world.connect(&[0], PdOptions::default(), true).expect("a leader");
    assert!(world.arrive_at(1, SECOND));
    world.members[1..3].iter().for_each(|member| world.sim.kill(*member));
    world.group.listed.replace(vec![3]);
    world.group.leader.set(3);
    assert!(world.arrive_at(3, 3 * SECOND));
}

#[test]
fn a_member_of_another_cluster_is_skipped() {
    let world = World::new(&[1, 2, 3]);
    world.group.foreign.set(Some(0));
    let alone = world.connect(&[0], PdOptions::default(), true);
    assert_matches!(alone, Err(PdClientError::OtherCluster { ours: CLUSTER, .. }));
    world.connect(&[0, 2], PdOptions::default(), true).expect("a leader");
    assert!(world.arrive_at(1, SECOND));
    // The foreign member takes over the former leader's address.
    world.sim.kill(world.members[0]);
    world.group.foreign.set(Some(1));
    world.group.leader.set(3);
    assert!(world.arrive_at(3, SECOND));
}

#[test]
fn client_switches_from_a_frozen_leader_to_its_successor() {
    for (is_busy, enable_forwarding) in [(true, false), (false, false), (true, true)] {
        // Followers keep naming the frozen leader until the election.
        for election in [SECOND / 2, 2 * SECOND, 7 * SECOND] {
            let world = World::new(&[0, 1, 2]);
            let options = PdOptions { enable_forwarding, ..PdOptions::default() };
            world.connect(&[0, 1, 2], options, is_busy).expect("a leader");
            world.sim.run_for(SECOND);
            world.sim.pause(world.members[0], 60 * SECOND);
            world.sim.run_for(election);
            world.group.leader.set(2);
            world.group.served.iter().for_each(|served| served.set(None));
            let has_heartbeats = || world.group.served[2].get() == Some(2);
            let has_switched =
                if is_busy { world.arrive_at(2, SECOND) } else { world.sim.run_until(SECOND, has_heartbeats) };
            assert!(has_switched, "busy {is_busy}, forwarding {enable_forwarding}, election after {election:?}");
        }
    }
}

#[test]
fn a_frozen_endpoint_does_not_delay_the_start() {
    let world = World::new(&[2, 0, 1]);
    world.sim.run_for(SECOND);
    world.sim.pause(world.members[0], 60 * SECOND);
    world.connect(&[0, 1], PdOptions::default(), true).expect("a leader");
    assert!(world.arrive_at(2, SECOND));
}

#[test]
fn calls_are_forwarded_if_enabled_and_only_while_the_leader_is_unreachable() {
    for enable_forwarding in [true, false] {
        let world = World::new(&[0, 1]);
        world.connect(&[0], PdOptions { enable_forwarding, ..PdOptions::default() }, true).expect("a leader");
        assert!(world.arrive_at(0, SECOND));
        world.sim.partition(world.client, world.members[0]);
        assert_eq!(world.arrive_at(1, 3 * SECOND), enable_forwarding);
        world.sim.heal_all();
        // Without forwarding, the heartbeat stream never moved.
        assert!(!enable_forwarding || world.arrive_at(0, 4 * SECOND), "the direct path is used again");
    }
}
