//! The engines of a simulated node, over all its lives.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};

use base::{PeerId, Prng, RegionId, ShardId};
use engine::Engine;
use engine::sim::{SimEngine, SimEngineDisk, SimEngineFaults};
use executor::sim::{Sim, SimNode};
use executor::{Io, IoKind};
use server::{EngineSource, Node, NodeConfig, run_core};

use super::invariants::Leaders;

/// The engines' disks of one node: what survives a kill of the twin, and the engines that a kill must end.
#[derive(Clone, Default)]
pub(super) struct TwinSource {
    twins: Arc<Mutex<Twins>>,
    leaders: Arc<Mutex<Leaders>>,
}

#[derive(Default)]
struct Twins {
    disks: BTreeMap<ShardId, SimEngineDisk>,
    open: Vec<SimEngine>,
    lives: u64,
    seed: u64,
    faults: SimEngineFaults,
}

impl TwinSource {
    /// With `misses`, many reads are not answered from memory.
    pub(super) fn new(prng: &mut Prng, leaders: &Arc<Mutex<Leaders>>, misses: bool) -> TwinSource {
        let source = TwinSource { leaders: leaders.clone(), ..TwinSource::default() };
        let faults = SimEngineFaults {
            // These close the shard, which ends the node: they are faults of their own.
            flush_fails_one_in: 0,
            background_error_one_in: 0,
            ..SimEngineFaults::arbitrary(prng)
        };
        let often = prng.range(2, 8);
        let faults = if misses { SimEngineFaults { not_cached_one_in: often, ..faults } } else { faults };
        source.with(|twins| {
            twins.seed = prng.next_u64();
            twins.faults = faults;
        });
        source
    }

    fn with<T>(&self, work: impl FnOnce(&mut Twins) -> T) -> T {
        work(&mut self.twins.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Ends the engines as the end of their process does.
    pub(super) fn kill(&self) {
        let open = self.with(|twins| std::mem::take(&mut twins.open));
        open.iter().for_each(SimEngine::kill);
    }

    /// From now on one write in so many finds that the engine has failed.
    pub(super) fn fail(&self, one_in: u64) {
        self.have(&|faults| SimEngineFaults { background_error_one_in: one_in, ..faults });
    }

    /// With true, no flush has room.
    pub(super) fn set_full(&self, is_full: bool) {
        self.with(|twins| twins.disks.values().for_each(|disk| disk.set_full(is_full)));
    }

    /// Changes what befalls the engines of the node's present life.
    pub(super) fn have(&self, change: &dyn Fn(SimEngineFaults) -> SimEngineFaults) {
        let (engines, faults) = self.with(|twins| (twins.open.clone(), twins.faults));
        engines.iter().for_each(|engine| engine.set_faults(change(faults)));
    }

    /// Whether a durable value on any of the disks begins with `start`.
    pub(super) fn holds_value(&self, start: &[u8]) -> bool {
        let disks: Vec<SimEngineDisk> = self.with(|twins| twins.disks.values().cloned().collect());
        disks.iter().any(|disk| disk.has_value_with_prefix(start))
    }

    /// The engines of the node's present life.
    pub(super) fn engines(&self) -> Vec<Engine> {
        self.with(|twins| twins.open.iter().cloned().map(Engine::Sim).collect())
    }

    /// How many own this, the caller included.
    pub(super) fn owners(&self) -> usize {
        Arc::strong_count(&self.twins)
    }
}

/// Starts a storage node without faults, for tests that set their own scene.
pub fn start_calm_node(sim: &Sim, at: SimNode, config: NodeConfig) {
    let io = Io { kind: IoKind::Sim, reason: "simulated".into(), direct_files: true };
    let cores = config.cores;
    let node = Node::new(config, Arc::new(TwinSource::default()), io, |_| {});
    sim.start(at, cores, move |core| run_core(node.clone(), core));
}

impl EngineSource for TwinSource {
    fn open(&self, shard: ShardId, _dir: &Path) -> Result<Engine, String> {
        self.with(|twins| {
            twins.lives += 1;
            let seed = base::hash::fold(twins.seed, twins.lives);
            let disk = twins.disks.entry(shard).or_default();
            let engine = SimEngine::open(disk, seed, twins.faults).map_err(|error| error.to_string())?;
            twins.open.push(engine.clone());
            Ok(engine.into())
        })
    }

    fn on_leader(&self, region: RegionId, peer: PeerId, term: u64) {
        self.leaders.lock().unwrap_or_else(PoisonError::into_inner).note(region, peer, term);
    }
}
