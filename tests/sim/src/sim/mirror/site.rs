//! A further cluster beside that of the run, with one PD member and three nodes, and its faults.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use base::{Prng, StoreId};
use engine::{Engine, RawFormat};
use executor::sim::{Sim, SimNode};
use mvcc::Cf;
use pd::PdConfig;
use proto::metapb::{PeerRole, Region};
use server::{Node, NodeConfig, NodeReady, run_core};
use shard::ApiMode;

use crate::sim::cluster::{Cluster, ClusterNode};
use crate::sim::encryption::MachineKeys;
use crate::sim::engines::SimEngineSource;
use crate::sim::invariants::{Leaders, NodeView};
use crate::sim::{Feature, pd_group};

const NODES: usize = 3;

pub(super) struct Site {
    pd: SimNode,
    pd_config: PdConfig,
    nodes: Vec<ClusterNode>,
    leaders: Arc<Mutex<Leaders>>,
    cores_max: u64,
    pd_keys: MachineKeys,
    has_corruption: bool,
}

fn address(site: usize, host: usize, port: u16) -> SocketAddr {
    SocketAddr::new(IpAddr::V4(Ipv4Addr::new(10, site as u8, 0, host as u8 + 1)), port)
}

/// Returns the addresses of a site's PD. Site 0 is the cluster of the run.
pub(super) fn endpoints(site: usize) -> String {
    if site == 0 { pd_group::PD_ENDPOINTS.into() } else { address(site, NODES, 2379).to_string() }
}

impl Site {
    /// Starts site `number` with the settings of the run's nodes.
    pub(super) fn start(cluster: &Cluster, number: usize, is_tikv: bool, prng: &mut Prng) -> Site {
        let (sim, leaders, listen) = (&cluster.sim, Arc::default(), address(number, NODES, 2379));
        let keys = |prng: &mut Prng| MachineKeys::new(cluster.plan.has(Feature::Encryption), prng.next_u64());
        let mut node = |index: usize| {
            let (listen, status_listen) = (address(number, index, 20160), address(number, index, 20180));
            let mut config = NodeConfig {
                listen,
                status_listen,
                pd: vec![endpoints(number)],
                ..cluster.nodes[index].config.clone()
            };
            (config.shard.testing.poses_as_tikv, config.disk.reserve_bytes) = (is_tikv, Some(0));
            let engines = SimEngineSource::new(prng, &leaders, false);
            if config.api == ApiMode::V2 {
                engines.expire_values(RawFormat::V2);
            }
            let (sim, keys) = (sim.add_node(&format!("site-{number}-{index}"), listen.ip()), keys(prng).into());
            ClusterNode { sim, engines, config, keys, serving_store: Arc::default() }
        };
        let nodes = (0..NODES).map(&mut node).collect();
        let schedule = pd_core::schedule::ScheduleConfig {
            merge_schedule_limit: if cluster.plan.merges { 8 } else { 0 },
            split_merge_interval: Duration::from_secs(2),
            max_merge_region_keys: 30,
            ..Default::default()
        };
        let pd_config =
            PdConfig { listen, name: format!("site-{number}"), data_dir: "/pd".into(), schedule, ..Default::default() };
        let cores_max = if cluster.plan.has(Feature::Cores) { 3 } else { 1 };
        let (pd, pd_keys) = (sim.add_node(&format!("site-{number}-pd"), listen.ip()), keys(prng));
        let has_corruption = cluster.plan.has(Feature::SstCorruption);
        let site = Site { pd, pd_config, nodes, leaders, cores_max, pd_keys, has_corruption };
        site.restart(sim, prng);
        site
    }

    pub(super) fn machines(&self) -> impl Iterator<Item = SimNode> {
        self.nodes.iter().map(|node| node.sim).chain([self.pd])
    }

    /// Starts whatever is not running.
    fn restart(&self, sim: &Sim, prng: &mut Prng) {
        if !sim.running(self.pd) {
            let mut config = self.pd_config.clone();
            (config.journal.encryption, config.absent) = (self.pd_keys.next(), crate::sim::encryption::ABSENT_KEYS);
            sim.start(self.pd, 1, move |_| Box::pin(pd_group::serve(config.clone())));
        }
        for node in self.nodes.iter().filter(|node| !sim.running(node.sim)) {
            let (cores, serving_store) = (prng.range(1, self.cores_max + 1) as usize, node.serving_store.clone());
            node.engines.kill();
            serving_store.store(0, Ordering::Relaxed);
            let ready = move |ready: NodeReady| serving_store.store(ready.store_id, Ordering::Relaxed);
            let mut config = NodeConfig { cores, seed: prng.next_u64(), ..node.config.clone() };
            config.log.encryption = node.keys.next();
            let process = Node::new(config, Arc::new(node.engines.clone()), ready);
            sim.start(node.sim, cores, move |core| run_core(process.clone(), core));
        }
    }

    /// Begins a fault, which lasts until [`heal`](Self::heal). `mirror` is the machine of the commands.
    pub(super) fn inject(&self, sim: &Sim, mirror: SimNode, prng: &mut Prng) {
        let machines: Vec<SimNode> = self.machines().collect();
        let (machine, kind) = (machines[prng.below(machines.len() as u64) as usize], prng.below(9));
        tracing::info!(time = ?sim.now(), site = self.pd_config.name, ?machine, kind, "a fault begins");
        if self.has_corruption && prng.one_in(2) {
            self.corrupt_first_node(prng);
        }
        match kind {
            0 | 1 => sim.kill(machine),
            2 => machines.iter().for_each(|machine| sim.kill(*machine)),
            3 => sim.pause(machine, Duration::from_millis(prng.range(10, 6000))),
            4 => sim.partition(machine, mirror),
            // The node keeps serving on what it last knew of its role.
            5 if machine != self.pd => [self.pd, mirror].into_iter().for_each(|other| sim.partition(machine, other)),
            5 | 6 => {
                machines.iter().filter(|other| **other != machine).for_each(|other| sim.partition(machine, *other))
            }
            7 => sim.disk(machine).slow(Duration::from_millis(prng.range(10, 1000))),
            _ => sim.step_clock(machine, prng.range(0, 6_000_000_000) as i64 - 3_000_000_000),
        }
        self.nodes.iter().filter(|node| !sim.running(node.sim)).for_each(|node| node.engines.kill());
    }

    /// Corrupts blocks of data once all regions have their three replicas. The other nodes stay intact.
    fn corrupt_first_node(&self, prng: &mut Prng) {
        let regions: Vec<_> = self.views().unwrap_or_default().iter().map(NodeView::regions).collect();
        let is_everywhere = |region: &Region| {
            region.peers.iter().filter(|peer| peer.role() == PeerRole::Voter).count() == NODES
                && regions.iter().all(|own| own.contains(region))
        };
        if regions.iter().flatten().next().is_none() || !regions.iter().flatten().all(is_everywhere) {
            return;
        }
        for engine in self.nodes[0].engines.current() {
            let Engine::Sim(engine) = engine else { continue };
            if engine.corrupt(Cf::DATA[prng.below(Cf::DATA.len() as u64) as usize], prng) {
                base::rare::reached("corruption on a mirror's second site");
            }
        }
    }

    /// Restarts the machines, and repairs their disks. The caller heals the network.
    pub(super) fn heal(&self, sim: &Sim, prng: &mut Prng) {
        self.machines().for_each(|machine| sim.disk(machine).slow(Duration::ZERO));
        self.restart(sim, prng);
        assert_eq!(self.leaders.lock().unwrap_or_else(PoisonError::into_inner).violation, None);
    }

    /// Returns the nodes' engines, if all nodes serve.
    pub(super) fn views(&self) -> Option<Vec<NodeView>> {
        let view = |node: &ClusterNode| match node.serving_store.load(Ordering::Relaxed) {
            0 => None,
            store => Some(NodeView { store: StoreId(store), engines: node.engines.current() }),
        };
        self.nodes.iter().map(view).collect()
    }

    /// Returns whether no process has exited.
    pub(super) fn is_running(&self, sim: &Sim) -> bool {
        self.machines().all(|machine| sim.running(machine))
    }

    pub(super) fn kill(&self, sim: &Sim) {
        self.machines().for_each(|machine| sim.kill(machine));
        self.nodes.iter().for_each(|node| node.engines.kill());
    }
}
