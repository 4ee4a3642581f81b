//! Nodes are lost for good at a random moment among splits, merges and conf changes. An unsafe recovery follows, during
//! which the survivors and PD may crash.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use base::Prng;
use bytes::Bytes;
use engine::data_range;
use pd_core::unsafe_recovery::{FAILED, FINISHED};
use server::NodeConfig;
use shard::{stored_data, stored_peers};

use super::cluster::{Cluster, ClusterNode, RECOVERY_LIMIT};
use super::encryption::MachineKeys;
use super::engines::SimEngineSource;
use super::invariants::{self, NodeView};
use super::pd_group::{PD_ENDPOINTS, pd_address};
use super::{Feature, Focus, Plan, Report, operators};
use crate::client::{CallResult, Client};

pub(super) const PATH: &str = "/pd/api/v1/admin/unsafe/remove-failed-stores";
const NO_MOVES: &str = r#"{"region-schedule-limit":0,"merge-schedule-limit":0}"#;
const WRITERS: u64 = 3;
/// Longer than PD takes to consider a store disconnected, and than a removed peer takes to find out.
pub(super) const SILENCE: Duration = Duration::from_secs(30);
const LIMIT: Duration = Duration::from_secs(300);

/// The state that the scenario shares with its writers. Each key is written once.
#[derive(Default)]
struct Writes {
    is_after_loss: Cell<bool>,
    /// The keys that must be readable at the end.
    required: RefCell<BTreeSet<Bytes>>,
    acknowledged: Cell<u64>,
}

/// Runs one seed.
///
/// # Panics
/// If the recovery does not finish, a range does not serve afterwards, replicas differ, a removed node keeps running,
/// or a key is lost that a survivor had applied or that was acknowledged after the loss.
pub fn run_quorum_loss(seed: u64) -> Report {
    Cluster::new(seed, Plan { merges: true, focus: Focus::Membership, ..Plan::random(seed) }).lose_quorum()
}

async fn write(seed: u64, writes: Rc<Writes>, stop: Rc<Cell<bool>>) {
    let (client, mut prng) = (Client::new(PD_ENDPOINTS), Prng::new(seed));
    while !stop.get() {
        let key = Bytes::from(format!("key-{:05}-{:016x}", prng.below(150), prng.next_u64()));
        let is_after_loss = writes.is_after_loss.get();
        if client.put(&key, &vec![b'v'; 100].into()).await.result == CallResult::Done(()) {
            writes.acknowledged.set(writes.acknowledged.get() + 1);
            writes.required.borrow_mut().extend(is_after_loss.then_some(key));
        }
        executor::sleep(Duration::from_millis(prng.below(if is_after_loss { 1000 } else { 100 }))).await;
    }
}

impl Cluster {
    fn lose_quorum(mut self) -> Report {
        let client = self.start_scenario();
        assert!(self.sim.run_until(RECOVERY_LIMIT, || self.views().len() == self.nodes.len()), "seed {}", self.seed);
        let (writes, stop) = (Rc::new(Writes::default()), Rc::new(Cell::new(false)));
        for _ in 0..WRITERS {
            self.sim.spawn_on(self.client, write(self.prng.next_u64(), writes.clone(), stop.clone()));
        }
        let (history, pause) = (self.history(), Duration::from_millis(self.prng.range(50, 500)));
        self.sim.spawn_on(
            self.client,
            operators::run(self.prng.next_u64(), history.clone(), stop.clone(), pause, self.plan),
        );
        self.wait_ms(3000, 15_000);

        let lost = self.lose_nodes();
        writes.is_after_loss.set(true);
        self.run_for(SILENCE);
        writes.required.borrow_mut().extend(applied_keys(&self.views()));
        let early = self.prng.below(lost.len() as u64 + 1) as usize;
        (0..early).for_each(|number| self.add_node(number));
        self.recover(&lost.iter().map(|node| node.serving_store.load(Ordering::Relaxed)).collect::<Vec<_>>());
        self.reconnect(&lost);
        (early..lost.len()).for_each(|number| self.add_node(number));
        stop.set(true);

        self.check_keys(&client, &writes);
        self.run_until_ok(LIMIT, invariants::compare);
        self.nodes.iter().for_each(|node| self.sim.kill(node.sim));
        self.restart_stopped_nodes();
        self.check_keys(&client, &writes);
        let (regions, replicas) = self.run_until_ok(LIMIT, invariants::compare);
        Report {
            seed: self.seed,
            event_hash: self.sim.event_hash(),
            acknowledged: writes.acknowledged.get(),
            operators: history.operators.get(),
            faults: self.faults,
            regions,
            replicas,
            ..Report::default()
        }
    }

    /// Loses all nodes but one that has a replica of every region, if there is one, and recovers. The replicas must be
    /// equal, so that no write may be lost.
    pub(super) fn recover_from_one_node(&mut self) {
        self.call_pd("POST", "/pd/api/v1/config".into(), NO_MOVES.into());
        self.call_pd("DELETE", "/pd/api/v1/operators".into(), String::new());
        let (regions, _) = self.run_until_ok(LIMIT, invariants::compare);
        let Some(index) = self.views().iter().rposition(|view| view.regions().len() as u64 == regions) else { return };
        let survivor = self.nodes.remove(index);
        let lost = std::mem::replace(&mut self.nodes, vec![survivor]);
        lost.iter().for_each(|node| self.sim.kill(node.sim));
        self.run_for(SILENCE);
        self.recover(&lost.iter().map(|node| node.serving_store.load(Ordering::Relaxed)).collect::<Vec<_>>());
        base::rare::reached("unsafe recovery from one node");
    }

    /// Takes at least two nodes out of the cluster. They are killed or, in some runs, keep running among themselves.
    fn lose_nodes(&mut self) -> Vec<ClusterNode> {
        let count = self.prng.range(2, self.nodes.len() as u64);
        let mut lost = Vec::new();
        for _ in 0..count {
            lost.push(self.nodes.remove(self.prng.below(self.nodes.len() as u64) as usize));
        }
        if self.prng.one_in(2) {
            // One survivor lags behind.
            lost.iter().for_each(|node| self.sim.partition(node.sim, self.nodes[0].sim));
            self.wait_ms(1, 5000);
        }
        let keeps_running = self.prng.one_in(3);
        for node in &lost {
            if keeps_running {
                self.partition_from_pd(node.sim);
                let others = self.nodes.iter().map(|other| other.sim).chain([self.client]);
                others.for_each(|other| self.sim.partition(node.sim, other));
            } else {
                self.sim.kill(node.sim);
            }
        }
        self.faults += count;
        lost
    }

    /// Starts a node with an empty disk, and waits until it serves.
    pub(super) fn add_node(&mut self, number: usize) {
        let ip = IpAddr::V4(Ipv4Addr::new(10, 0, 5, number as u8 + 1));
        let (listen, status_listen) = (SocketAddr::new(ip, 20160), SocketAddr::new(ip, 20180));
        let config = NodeConfig { listen, status_listen, ..self.nodes[0].config.clone() };
        let engines = SimEngineSource::new(&mut self.prng, &self.leaders, false);
        let sim = self.sim.add_node(&format!("new-node-{number}"), ip);
        self.nodes.push(ClusterNode {
            keys: MachineKeys::new(self.plan.has(Feature::Encryption), self.seed ^ self.nodes.len() as u64).into(),
            sim,
            engines,
            config,
            serving_store: Arc::default(),
        });
        self.make_links_reliable();
        self.start_node(self.nodes.len() - 1);
        self.run_until_ok(RECOVERY_LIMIT, |_| Ok(()));
    }

    /// Requests the recovery, again whenever it fails, until it finishes. Crashes nodes and PD meanwhile.
    pub(super) fn recover(&mut self, stores: &[u64]) {
        let (started, mut crashes) = (self.sim.now(), self.prng.below(4));
        loop {
            let shown = self.show_recovery();
            if shown.contains(FINISHED) {
                return;
            }
            assert!(self.sim.now().since(started) < LIMIT, "seed {}: the recovery is stuck: {shown}", self.seed);
            if shown.contains(FAILED) || shown.contains("No on-going") {
                self.call_pd("POST", PATH.into(), format!(r#"{{"stores":{stores:?}}}"#));
            }
            self.wait_ms(20, 400);
            if crashes > 0 && self.prng.one_in(15) {
                (crashes, self.faults) = (crashes - 1, self.faults + 1);
                let index = self.prng.below(self.nodes.len() as u64 + 1) as usize;
                self.sim.kill(self.nodes.get(index).map_or(self.pd[self.pd_leader()].sim, |node| node.sim));
                self.start_pd();
                self.restart_stopped_nodes();
            }
        }
    }

    pub(super) fn show_recovery(&self) -> String {
        self.call_pd("GET", format!("{PATH}/show"), String::new())
    }

    /// Returns the body of PD's response, or nothing if the request fails.
    pub(super) fn call_pd(&self, method: &'static str, path: String, body: String) -> String {
        let address = pd_address(self.pd_members()[0]).to_string();
        self.block_on(RECOVERY_LIMIT, async move {
            let response = net::fetch(&address, None, (method, &path), body.as_bytes(), Duration::from_secs(5)).await;
            response.map(|response| String::from_utf8_lossy(&response.body).into_owned()).unwrap_or_default()
        })
    }

    /// Lets the removed nodes that still run reach the survivors, but not PD. Those with a peer there must stop.
    fn reconnect(&self, lost: &[ClusterNode]) {
        let survivors: Vec<u64> = self.views().iter().map(|view| view.store.0).collect();
        for node in lost.iter().filter(|node| self.sim.running(node.sim)) {
            let view =
                NodeView { store: node.serving_store.load(Ordering::Relaxed).into(), engines: node.engines.current() };
            let has_contact =
                view.regions().iter().flat_map(|region| &region.peers).any(|peer| survivors.contains(&peer.store_id));
            self.nodes.iter().for_each(|other| self.sim.heal(node.sim, other.sim));
            let has_stopped = self.sim.run_until(RECOVERY_LIMIT, || !has_contact || !self.sim.running(node.sim));
            assert!(has_stopped, "seed {}: removed store {} keeps running", self.seed, view.store);
        }
        lost.iter().for_each(|node| self.sim.kill(node.sim));
    }

    /// Returns the keys of all ranges, once they all serve.
    pub(super) fn read_keys(&self, client: &Rc<Client>) -> BTreeSet<Bytes> {
        let client = client.clone();
        self.block_on(LIMIT, async move {
            loop {
                if let CallResult::Done(pairs) = client.scan_all(&Bytes::new()).await {
                    return pairs.into_iter().map(|(key, _)| key).collect();
                }
            }
        })
    }

    /// Checks the required keys, then writes to every range.
    fn check_keys(&self, client: &Rc<Client>, writes: &Writes) {
        let required = writes.required.borrow().clone();
        let found = self.read_keys(client);
        let missing: Vec<_> = required.difference(&found).collect();
        assert!(missing.is_empty(), "seed {}: the recovery lost {missing:?}", self.seed);
        let starts: BTreeSet<Bytes> =
            self.views().iter().flat_map(NodeView::regions).map(|region| region.start_key).collect();
        starts.iter().for_each(|start| self.must_put(client, [&start[..], b"\0"].concat(), RECOVERY_LIMIT));
    }
}

/// Returns the keys that the survivors have applied. It leaves out a peer that has missed a split of its region, which
/// another survivor has applied: the recovery rebuilds each region from one peer.
fn applied_keys(views: &[NodeView]) -> BTreeSet<Bytes> {
    let mut newest: BTreeMap<u64, u64> = BTreeMap::new();
    for region in views.iter().flat_map(NodeView::regions) {
        let version = newest.entry(region.id).or_default();
        *version = version_of(&region).max(*version);
    }
    let mut keys = BTreeSet::new();
    for (store, engine) in views.iter().flat_map(|view| view.engines.iter().map(|engine| (view.store, engine))) {
        let regions = stored_peers(engine, store).expect("an open engine").into_iter().map(|peer| peer.region);
        for region in regions.filter(|region| newest.get(&region.id) == Some(&version_of(region))) {
            let (start, end) = data_range(&region.start_key, &region.end_key);
            let pairs = stored_data(engine, &start, &end).expect("an open engine");
            keys.extend(pairs.iter().filter_map(|(_, key, _)| base::keys::origin_key(key)).map(Bytes::copy_from_slice));
        }
    }
    keys
}

fn version_of(region: &proto::metapb::Region) -> u64 {
    region.region_epoch.unwrap_or_default().version
}
