//! A node's start: without PD, in a race for the bootstrap, and with a corrupt log.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use base::ShardId;
use engine::Engine;
use engine::sim::{SimEngine, SimEngineDisk, SimEngineFaults};
use executor::sim::{Link, Sim, SimConfig};
use prost::Message as _;
use proto::raft_serverpb::{RaftMessage, RaftSnapshotData, SnapshotChunk};
use proto::rpc::Status;
use proto::{metapb, pdpb, tikvpb};
use raftstore::eraftpb::{Message, Snapshot, SnapshotMetadata};
use server::{EngineSource, Node, run_core};

use crate::pd_heartbeats::{CLIENT, Fixture, NODE, PD, TIMEOUT, config, connect_pd, cx, http};

/// Longer than all retries of one call to PD.
const OUTAGE: Duration = Duration::from_secs(120);
const SETTLE: Duration = Duration::from_secs(5);
const LOG_UNIT: usize = 4096;

/// The engines of a node, which flush only on request. The first shard's disk survives a restart.
#[derive(Default)]
struct Engines {
    disk: SimEngineDisk,
    first: Mutex<Option<SimEngine>>,
}

impl Engines {
    fn first(&self) -> SimEngine {
        self.first.lock().expect("not poisoned").clone().expect("the node has opened its shards")
    }
}

impl EngineSource for Engines {
    fn open(&self, shard: ShardId, _: &Path) -> Result<Engine, String> {
        let disk = if shard == ShardId(0) { self.disk.clone() } else { self.disk.sibling() };
        let engine = SimEngine::open(&disk, 1, SimEngineFaults::default()).map_err(|error| error.to_string())?;
        if shard == ShardId(0) {
            *self.first.lock().expect("not poisoned") = Some(engine.clone());
        }
        Ok(engine.into())
    }

    fn generation(&self, _: ShardId, _: &Path) -> std::io::Result<u64> {
        Ok(1)
    }
}

/// A node with two shards, and its PD.
struct Startup {
    fixture: Fixture,
    engines: Arc<Engines>,
    is_ready: Arc<AtomicBool>,
}

impl Startup {
    /// Starts the node on an empty disk, without PD.
    fn new() -> Startup {
        let sim = Sim::new(1, SimConfig::default());
        let [pd, node, client] =
            [("pd", PD.ip()), ("node", NODE.ip()), ("client", CLIENT)].map(|(name, ip)| sim.add_node(name, ip));
        // The first region elects its leader before PD responds to the bootstrap.
        sim.set_link(node, pd, Link { latency: Duration::from_millis(50), jitter: Duration::ZERO, reset_rate: 0.0 });
        let startup =
            Startup { fixture: Fixture { sim, pd, node, client }, engines: Arc::default(), is_ready: Arc::default() };
        startup.start_node();
        startup
    }

    /// Runs a new node until it has created its first region, and keeps its bootstrap request from PD.
    fn before_bootstrap() -> Startup {
        let startup = Startup::new();
        let Fixture { sim, pd, node, .. } = &startup.fixture;
        startup.fixture.start_pd();
        assert!(sim.run_until(TIMEOUT, || sim.disk(*node).bytes("/node/bootstrapping").is_some()));
        sim.partition(*node, *pd);
        sim.run_for(Duration::from_millis(500));
        assert_eq!(startup.local_regions(), 1);
        startup
    }

    /// Like [`Startup::before_bootstrap`], and store 101 bootstraps the cluster with region 102.
    fn after_lost_bootstrap() -> Startup {
        let startup = Startup::before_bootstrap();
        startup.fixture.run("the other bootstrap", async {
            let (pd, header) = connect_pd().await;
            let store = Some(metapb::Store { id: 101, address: format!("{CLIENT}:20160"), ..Default::default() });
            let peers = vec![metapb::Peer { id: 103, store_id: 101, ..Default::default() }];
            let region_epoch = Some(metapb::RegionEpoch { conf_ver: 1, version: 1 });
            let region = Some(metapb::Region { id: 102, region_epoch, peers, ..Default::default() });
            let response = pd.bootstrap(cx(), &pdpb::BootstrapRequest { header, store, region }).await;
            assert_eq!(response.expect("a response").header.and_then(|header| header.error), None);
        });
        startup
    }

    fn start_node(&self) -> Arc<Node> {
        let is_ready = self.is_ready.clone();
        is_ready.store(false, Ordering::Relaxed);
        let node = Node::new(config(2), self.engines.clone(), move |_| is_ready.store(true, Ordering::Relaxed));
        let running = node.clone();
        self.fixture.sim.start(self.fixture.node, 2, move |core| run_core(running.clone(), core));
        node
    }

    /// Heals the network, and runs until a while after the node is ready.
    fn finish(&self) {
        let sim = &self.fixture.sim;
        sim.heal_all();
        assert!(sim.run_until(TIMEOUT, || self.is_ready.load(Ordering::Relaxed)), "the node did not start");
        sim.run_for(SETTLE);
    }

    /// Kills the idle node, corrupts the last block before the seal of its first shard's log, and starts it again.
    fn restart_with_corrupt_log(&self) -> Arc<Node> {
        self.fixture.sim.kill(self.fixture.node);
        self.engines.first().kill();
        let disk = self.fixture.sim.disk(self.fixture.node);
        let (path, _) =
            disk.files().into_iter().find(|(path, _)| path.starts_with("/node/shard-000/log")).expect("a log file");
        let seal = disk.bytes(&path).expect("just listed").chunks(LOG_UNIT).rposition(|unit| unit.starts_with(b"BRLG"));
        disk.corrupt(&path, ((seal.expect("a block") - 1) * LOG_UNIT + 8) as u64, &[0xA5; 16]);
        self.start_node()
    }

    fn local_regions(&self) -> usize {
        shard::stored_peers(&self.engines.first().into(), base::StoreId(1)).expect("readable").len()
    }

    fn region_in_pd(&self) -> metapb::Region {
        self.fixture.run("the lookup", async {
            let (pd, header) = connect_pd().await;
            let response = pd.get_region(cx(), &pdpb::GetRegionRequest { header, ..Default::default() }).await;
            response.expect("a response").region.expect("a region")
        })
    }
}

#[test]
fn a_new_node_creates_its_data_directory_and_waits_for_pd() {
    let startup = Startup::new();
    startup.fixture.sim.run_for(OUTAGE);
    startup.fixture.start_pd();
    startup.finish();
    startup.fixture.write(0..1);
}

#[test]
fn a_bootstrap_outlasts_an_outage_of_pd() {
    let startup = Startup::before_bootstrap();
    startup.fixture.sim.run_for(OUTAGE);
    startup.finish();
    startup.fixture.write(0..1);
}

#[test]
fn the_loser_of_the_bootstrap_destroys_its_first_region() {
    let startup = Startup::after_lost_bootstrap();
    startup.finish();
    assert_eq!(startup.local_regions(), 0);
}

#[test]
fn the_loser_destroys_its_first_region_although_pd_lacks_the_winners() {
    let startup = Startup::after_lost_bootstrap();
    startup.fixture.run("dropping the region", http(PD, "DELETE", "/pd/api/v1/admin/cache/region/102", String::new()));
    startup.finish();
    assert_eq!(startup.local_regions(), 0);
}

#[test]
fn the_loser_never_reports_its_first_region() {
    let startup = Startup::after_lost_bootstrap();
    // PD accepts a heartbeat that is delayed until its store has registered. Registering early has the same effect.
    startup.fixture.run("the registration", async {
        let (pd, header) = connect_pd().await;
        let store =
            Some(metapb::Store { id: 1, address: NODE.to_string(), version: "8.1.0".into(), ..Default::default() });
        let response = pd.put_store(cx(), &pdpb::PutStoreRequest { header, store }).await;
        assert_eq!(response.expect("a response").header.and_then(|header| header.error), None);
    });
    startup.finish();
    assert_eq!(startup.region_in_pd().id, 102);
}

#[test]
fn a_loser_that_cannot_destroy_its_first_region_exits_instead_of_retrying() {
    let startup = Startup::after_lost_bootstrap();
    Engine::from(startup.engines.first()).flush().expect("flush");
    // Without the winner's region, PD cannot show that the corrupt log may be given up.
    startup.fixture.run("dropping the region", http(PD, "DELETE", "/pd/api/v1/admin/cache/region/102", String::new()));
    let (node, sim) = (startup.restart_with_corrupt_log(), &startup.fixture.sim);
    sim.heal_all();
    assert!(sim.run_until(OUTAGE, || !sim.running(startup.fixture.node)), "the node still runs");
    let failure = node.failure().unwrap_or_default();
    assert!(failure.contains("failed to destroy its own first region"), "{failure}");
}

/// The peer would come back on the intact shard, without its votes and its acknowledged entries.
#[test]
fn a_peer_that_only_a_corrupt_log_knows_accepts_no_snapshot() {
    let startup = Startup::before_bootstrap();
    startup.finish();
    let region = startup.region_in_pd();
    startup.restart_with_corrupt_log();
    startup.finish();
    assert_eq!(startup.local_regions(), 0, "the engine was never flushed");
    let refusal = startup.fixture.run("the snapshot", offer_snapshot(region));
    assert!(refusal.message.contains("was destroyed on this store"), "{refusal:?}");
}

/// Sends only the header of a snapshot to the first peer of `region`.
async fn offer_snapshot(region: metapb::Region) -> Status {
    let (region_id, to_peer) = (region.id, Some(region.peers[0]));
    let from_peer = Some(metapb::Peer { id: 103, store_id: 101, ..Default::default() });
    let data = RaftSnapshotData { region: Some(region), ..Default::default() }.encode_to_vec().into();
    let snapshot = Some(Snapshot { data, metadata: Some(SnapshotMetadata { conf_state: None, index: 99, term: 9 }) });
    let message = Message { term: 9, snapshot, ..Message::default() }.encode_to_vec().into();
    let message = Some(RaftMessage { region_id, from_peer, to_peer, message, ..Default::default() });
    let client = tikvpb::TikvClient::new(net::Channel::new(NODE.to_string(), net::ChannelConfig::default()));
    let (chunks, done) = client.snapshot(cx()).await.expect("a stream");
    chunks.send(&SnapshotChunk { message, ..Default::default() }).await.expect("send the header");
    chunks.close();
    done.one().await.expect_err("the snapshot is incomplete")
}
