//! Nodes whose files differ from the others': members that have lost keys, and new nodes that contradict the cluster facts.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use executor::sim::SimNode;
use pd_client::AbsentKeys;
use server::{Node, NodeConfig, run_core};
use shard::ApiMode;

use crate::sim::engines::SimEngineSource;
use crate::sim::{Cluster, Feature};

/// Far below the values of any run.
const SHORT_LIFE_TIME: Duration = Duration::from_millis(1);
const SMALL_ENTRY_BYTES: u64 = 1000;

/// A new node that must never serve.
pub(super) struct Stray {
    machine: SimNode,
    has_served: Arc<AtomicBool>,
}

impl Cluster {
    /// Starts `node`, which has `config`. At some restarts a node without the keys of the facts runs first, and must ask to
    /// be replaced by one with exactly these values, as `basalt serve` replaces it.
    pub(in crate::sim) fn launch_node(&mut self, index: usize, config: NodeConfig, node: Arc<Node>, is_restart: bool) {
        let (machine, cores) = (self.nodes[index].sim, config.cores);
        if !(is_restart && self.plan.has(Feature::DifferingSettings) && self.prng.one_in(2)) {
            return self.sim.start(machine, cores, move |core| run_core(node.clone(), core));
        }
        let wanted = (config.api == ApiMode::V1, config.shard.gc.life_time, config.shard.entry_max_bytes);
        let absent = AbsentKeys {
            api_version: true,
            enable_ttl: true,
            gc_life_time: true,
            entry_max_size: true,
            ..config.absent
        };
        let mut config = NodeConfig { absent, api: ApiMode::V1, ..config };
        (config.shard.gc.life_time, config.shard.entry_max_bytes) = (SHORT_LIFE_TIME, SMALL_ENTRY_BYTES);
        let engines = Arc::new(self.nodes[index].engines.clone());
        let first = Node::new(config, engines, |_| panic!("a node serves without the cluster facts"));
        self.sim.start(machine, cores, move |core| {
            let (first, node) = (first.clone(), node.clone());
            Box::pin(async move {
                run_core(first.clone(), core).await;
                let Some(facts) = first.inheritance().map(|inheritance| inheritance.facts) else { return };
                let is_v1 = facts.format == pd_client::DataFormat::V1;
                assert_eq!(
                    (is_v1, facts.gc_life_time(), facts.entry_bytes_max),
                    wanted,
                    "a node inherits other values"
                );
                run_core(node, core).await;
            })
        });
    }

    /// Starts a new node with another format or a weaker protection, in runs with that feature.
    pub(super) fn start_stray(&mut self, round: usize) -> Option<Stray> {
        if !self.plan.has(Feature::DifferingSettings) {
            return None;
        }
        let ip = IpAddr::V4(Ipv4Addr::new(10, 0, 77, round as u8 + 1));
        let (listen, status_listen) = (SocketAddr::new(ip, 20160), SocketAddr::new(ip, 20180));
        let mut config = NodeConfig { listen, status_listen, pd: self.pd_addresses(), ..self.nodes[0].config.clone() };
        match self.prng.below(3) {
            0 => config.api = if config.api == ApiMode::V1 { ApiMode::V1Ttl } else { ApiMode::V1 },
            1 => config.shard.gc.life_time = SHORT_LIFE_TIME,
            _ => config.shard.entry_max_bytes = SMALL_ENTRY_BYTES,
        }
        let stray = Stray { machine: self.sim.add_node(&format!("stray-{round}"), ip), has_served: Arc::default() };
        let (cores, has_served) = (config.cores, stray.has_served.clone());
        let engines = Arc::new(SimEngineSource::new(&mut self.prng, &self.leaders, false));
        let node = Node::new(config, engines, move |_| has_served.store(true, Ordering::Relaxed));
        self.sim.start(stray.machine, cores, move |core| run_core(node.clone(), core));
        Some(stray)
    }

    /// Checks that the node was refused, or still waits for PD.
    pub(super) fn end_stray(&self, stray: &Stray) {
        assert!(!stray.has_served.load(Ordering::Relaxed), "a node that contradicts the cluster facts has joined");
        if self.sim.running(stray.machine) {
            self.sim.kill(stray.machine);
        }
    }
}
