//! Stores with one shard each, connected by a network whose messages the test can drop and inspect.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::rc::{Rc, Weak};
use std::time::Duration;

use base::{CoreId, PeerId, RegionId, ShardId, StoreId};
use engine::Engine;
use engine::sim::{SimEngine, SimEngineDisk, SimEngineFaults};
use executor::Class;
use executor::sim::{Sim, SimConfig, SimNode};
use proto::eraftpb::ConfChangeType;
use proto::metapb::{Peer, PeerRole, Region, RegionEpoch};
use proto::raft_cmdpb::ChangePeerRequest;
use proto::raft_serverpb::RaftMessage;
use proto::rpc::LocalFuture;
use raftlog::LogConfig;
use shard::{
    CoreHost, Environment, OpenError, Opened, Operator, RepairContext, Shard, ShardConfig, ShardEvent, Transport,
};

use crate::single_node::replaced_ranges::dispatch;
use crate::single_node::{detached, node_shared};

pub(super) const REGION: RegionId = RegionId(10);
pub(super) const LATENCY: Duration = Duration::from_millis(10);
/// Long enough for several elections.
pub(super) const SETTLE: Duration = Duration::from_secs(10);
const SHARD: ShardId = ShardId(0);

pub(super) fn peer(region: RegionId, store: u64, role: PeerRole) -> Peer {
    Peer { id: region.0 + store, store_id: store, role: role as i32, ..Default::default() }
}

/// Returns a region of all keys, whose peers are on the stores from 1 up.
pub(super) fn region(id: RegionId, roles: &[PeerRole]) -> Region {
    let peers = (1..).zip(roles).map(|(store, role)| peer(id, store, *role)).collect();
    Region { id: id.0, region_epoch: Some(RegionEpoch { conf_ver: 1, version: 1 }), peers, ..Default::default() }
}

/// Returns the stores of the sender and the recipient.
pub(super) fn link(message: &RaftMessage) -> [u64; 2] {
    [message.from_peer, message.to_peer].map(|peer| peer.map_or(0, |peer| peer.store_id))
}

/// The disks of the stores, which outlive a run.
pub(super) struct Machine {
    sim: Sim,
    node: SimNode,
    disks: Vec<SimEngineDisk>,
}

impl Machine {
    pub(super) fn new(stores: usize) -> Machine {
        let sim = Sim::new(1, SimConfig::default());
        let node = sim.add_node("node", Ipv4Addr::new(10, 0, 0, 1).into());
        Machine { sim, node, disks: (0..stores).map(|_| SimEngineDisk::new()).collect() }
    }

    /// Starts all stores, runs `scenario`, and kills them.
    pub(super) fn run(&self, scenario: impl AsyncFnOnce(Stores) + 'static) {
        self.run_offline(async move |engines| scenario(Stores::start(engines).await).await);
    }

    /// Opens only the engines, runs `task`, and kills them.
    pub(super) fn run_offline<T: 'static>(&self, task: impl AsyncFnOnce(Vec<Engine>) -> T + 'static) -> T {
        let open = |disk| SimEngine::open(disk, 1, SimEngineFaults::default()).expect("a free disk");
        let engines: Vec<SimEngine> = self.disks.iter().map(open).collect();
        let handles = engines.iter().cloned().map(Engine::from).collect();
        let result = self.sim.block_on(self.node, async move { task(handles).await }, 20 * SETTLE);
        self.sim.kill(self.node);
        engines.iter().for_each(SimEngine::kill);
        result.expect("no timeout")
    }

    /// Corrupts a block of store 1's log.
    pub(super) fn corrupt_first_log(&self, block: u64) {
        let (disk, [log_dir, _]) = (self.sim.disk(self.node), directories(1));
        let (path, _) = disk.files().into_iter().find(|(path, _)| path.starts_with(&log_dir)).expect("a log file");
        disk.corrupt(path, block * 4096 + 8, &[0xA5; 16]);
    }

    /// Accepts any loss in store 1's log, so that its replicated peers stay closed. Returns whether there was one.
    pub(super) fn accept_data_loss(&self) -> bool {
        let [log_dir, snap_dir] = directories(1);
        self.run_offline(async move |engines| {
            let (engine, accept) = (&engines[0], RepairContext::default());
            let report =
                shard::inspect_corruption(SHARD, StoreId(1), engine, &log_dir, &snap_dir, log_config(), Some(&accept));
            !report.await.expect("repair the log").is_intact()
        })
    }
}

fn directories(store: u64) -> [PathBuf; 2] {
    ["log", "snap"].map(|name| format!("/{name}-{store}").into())
}

fn log_config() -> LogConfig {
    LogConfig { segment_bytes: 64 << 10, sync: Some(executor::LogSync::Fdatasync), ..LogConfig::default() }
}

/// Recovers the shard of `store`, with one engine write per replayed entry.
pub(super) async fn open(store: u64, engine: Engine, environment: Environment) -> Result<Opened, OpenError> {
    let config = ShardConfig {
        hibernates: false,
        replay_batch_bytes: 0,
        leader_missing_timeout: SETTLE / 2,
        ..ShardConfig::default()
    };
    let [log_dir, snap_dir] = directories(store);
    shard::open(SHARD, StoreId(store), engine, &log_dir, &snap_dir, config, log_config(), environment, store).await
}

type Filter = fn(&RaftMessage) -> bool;

#[derive(Default)]
struct Network {
    shards: RefCell<BTreeMap<StoreId, Weak<Shard>>>,
    drops: Cell<Option<Filter>>,
    sent: RefCell<Vec<RaftMessage>>,
}

impl Transport for Network {
    fn send(&self, to: StoreId, message: shard::Outgoing) {
        let message = message.decoded();
        self.sent.borrow_mut().push(message.clone());
        let Some(shard) = self.shards.borrow().get(&to).and_then(Weak::upgrade) else { return };
        if !self.drops.get().is_some_and(|drops| drops(&message)) {
            executor::spawn_local(Class::Raft, async move {
                executor::sleep(LATENCY).await;
                shard::push_raft(&shard, Box::new(message));
            });
        }
    }

    fn channel(&self, _: StoreId) -> LocalFuture<Option<Rc<dyn proto::rpc::Channel>>> {
        Box::pin(async { None })
    }

    fn snapshot_channel(&self, _: StoreId) -> LocalFuture<Option<net::Channel>> {
        Box::pin(std::future::ready(None))
    }

    fn prefetch_address(&self, _: StoreId) {}

    fn queued_bytes(&self, _: StoreId) -> usize {
        0
    }
}

/// The stores during one run. Their ids start at 1.
#[derive(Default)]
pub(super) struct Stores {
    hosts: BTreeMap<u64, Rc<CoreHost>>,
    network: Rc<Network>,
    events: Rc<RefCell<Vec<(u64, ShardEvent)>>>,
}

impl Stores {
    async fn start(engines: Vec<Engine>) -> Stores {
        let mut stores = Stores::default();
        for (store, engine) in (1..).zip(engines) {
            let events = stores.events.clone();
            let on_event = Rc::new(move |_, event| {
                assert!(!matches!(event, ShardEvent::Failed(_)), "store {store}: {event:?}");
                events.borrow_mut().push((store, event));
            });
            let environment = Environment { transport: stores.network.clone(), on_event, ..detached() };
            let opened = open(store, engine, environment).await.expect("open the shard");
            let shard = opened.start(&[]).await.expect("start the shard");
            stores.network.shards.borrow_mut().insert(StoreId(store), Rc::downgrade(&shard));
            stores.hosts.insert(store, start_core(shard));
        }
        stores
    }

    pub(super) fn host(&self, store: u64) -> &Rc<CoreHost> {
        &self.hosts[&store]
    }

    pub(super) fn shard(&self, store: u64) -> Rc<Shard> {
        self.host(store).shard(SHARD).expect("each store has a shard")
    }

    /// Returns [`REGION`] as `store` has applied it.
    pub(super) fn region_on(&self, store: u64) -> Region {
        (*self.shard(store).region_by_id(REGION).expect("the store has a peer")).clone()
    }

    pub(super) async fn create_peer(&self, store: u64, region: &Region) {
        shard::lifecycle::create_peer(&self.shard(store), region.clone()).await.expect("create the peer");
        self.host(store).update_routes(&[(RegionId(region.id), Some(SHARD))]);
    }

    /// Creates all peers of `region`, and makes the one on store `leader` lead.
    pub(super) async fn create_region(&self, region: &Region, leader: u64) {
        for peer in &region.peers {
            self.create_peer(peer.store_id, region).await;
        }
        let id = RegionId(region.id);
        while !self.shard(leader).is_leader(id) {
            for peer in &region.peers {
                shard::raft::transfer_leader(&self.shard(peer.store_id), id, PeerId(id.0 + leader));
            }
            executor::sleep(20 * LATENCY).await;
        }
        executor::sleep(20 * LATENCY).await;
    }

    /// Starts a conf change of [`REGION`] on store `leader`. Each change names a store.
    pub(super) fn change_peers(&self, leader: u64, changes: &[(ConfChangeType, u64)]) {
        let request = |&(change, store): &(ConfChangeType, u64)| {
            let role = if change == ConfChangeType::AddLearnerNode { PeerRole::Learner } else { PeerRole::Voter };
            ChangePeerRequest { change_type: change as i32, peer: Some(peer(REGION, store, role)) }
        };
        let (epoch, changes) =
            (self.region_on(leader).region_epoch.unwrap_or_default(), changes.iter().map(request).collect());
        shard::admin::spawn_operator(self.host(leader), Operator::ChangePeers { region: REGION, epoch, changes });
    }

    /// From now on, drops exactly the messages that match `filter`.
    pub(super) fn drop_messages(&self, filter: Filter) {
        self.network.drops.set(Some(filter));
    }

    /// Takes the messages sent since the last call, including the dropped ones.
    pub(super) fn take_sent(&self) -> Vec<RaftMessage> {
        self.network.sent.take()
    }

    pub(super) fn count_events(&self, store: u64, filter: impl Fn(&ShardEvent) -> bool) -> usize {
        self.events.borrow().iter().filter(|(on, event)| *on == store && filter(event)).count()
    }
}

/// Starts a core that hosts and ticks `shard`.
fn start_core(shard: Rc<Shard>) -> Rc<CoreHost> {
    let (sender, receiver) = executor::mailbox(1024);
    let host = CoreHost::new(CoreId(0), node_shared(shard.ctx.store, vec![sender]));
    host.add_shard(shard.clone());
    let core = host.clone();
    executor::spawn_local(
        Class::Foreground,
        host.clone().run_mailbox(receiver, move |message| dispatch(&core, message)),
    );
    executor::spawn_local(Class::Raft, async move {
        loop {
            executor::sleep(shard.ctx.config.tick).await;
            shard.tick();
        }
    });
    host
}
