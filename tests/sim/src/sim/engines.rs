//! The simulated engines of a node, across its restarts.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use base::{PeerId, Prng, RegionId, ShardId};
use engine::sim::{SimEngine, SimEngineDisk, SimEngineFaults};
use engine::{DiskBudget, Engine, RawFormat, TtlFilter};
use executor::sim::{Sim, SimNode};
use server::{EngineSource, Node, NodeConfig, run_core};

use super::invariants::Leaders;

pub(super) type EngineDisks = BTreeMap<ShardId, SimEngineDisk>;

/// Opens a node's engines. Holds their disks, which survive a kill, and the open engines, which do not.
#[derive(Clone, Default)]
pub(super) struct SimEngineSource {
    state: Arc<Mutex<SourceState>>,
    leaders: Arc<Mutex<Leaders>>,
    /// The node's wall clock.
    unix_seconds: Arc<AtomicU64>,
}

#[derive(Default)]
struct SourceState {
    disks: EngineDisks,
    open: BTreeMap<ShardId, SimEngine>,
    opens: u64,
    ticks: u64,
    seed: u64,
    faults: SimEngineFaults,
    ttl: Option<TtlFilter>,
    /// That of the current process, whose clock it depends on.
    disk_budget: Arc<DiskBudget>,
    has_detached_files: bool,
    /// The engines are new at each start, and count as ones that were never flushed.
    is_volatile: bool,
}

impl SimEngineSource {
    /// With `is_cache_cold`, many reads miss the block cache.
    pub(super) fn new(prng: &mut Prng, leaders: &Arc<Mutex<Leaders>>, is_cache_cold: bool) -> SimEngineSource {
        let source = SimEngineSource { leaders: leaders.clone(), ..SimEngineSource::default() };
        let faults = SimEngineFaults {
            // These errors close the shard and stop the node, so they are injected as separate faults.
            flush_fails_one_in: 0,
            background_error_one_in: 0,
            ..SimEngineFaults::arbitrary(prng)
        };
        let one_in = prng.range(2, 8);
        let faults = if is_cache_cold { SimEngineFaults { not_cached_one_in: one_in, ..faults } } else { faults };
        source.with(|state| {
            state.seed = prng.next_u64();
            state.faults = faults;
        });
        source
    }

    fn with<T>(&self, update: impl FnOnce(&mut SourceState) -> T) -> T {
        update(&mut self.state.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Lets the compactions of engines that open from now on expire raw values.
    pub(super) fn expire_values(&self, format: RawFormat) {
        self.with(|state| state.ttl = Some(TtlFilter::new(format, self.unix_seconds.clone())));
    }

    /// Kills the open engines, as the end of their process would.
    pub(super) fn kill(&self) {
        let open = self.with(|state| std::mem::take(&mut state.open));
        open.values().for_each(SimEngine::kill);
        self.with(|state| state.disk_budget = Arc::default());
    }

    /// Takes the engine of a stopped node's `shard` away, and returns a function that puts it back.
    pub(super) fn detach(&self, shard: ShardId) -> Box<dyn FnOnce()> {
        let (source, disk) = (self.clone(), self.with(|state| state.disks.remove_entry(&shard)));
        Box::new(move || source.with(|state| state.disks.extend(disk)))
    }

    /// Copies the durable state of all engines. With `has_external`, that includes the files outside them.
    pub(super) fn copy(&self, has_external: bool) -> EngineDisks {
        let disks = self.with(|state| state.disks.clone());
        let Some(first) = disks.values().next() else { return disks };
        let sibling = if has_external { first.fork() } else { first.clone() };
        disks.iter().map(|(shard, disk)| (*shard, disk.fork_beside(&sibling))).collect()
    }

    /// Replaces the engines of a stopped node, and returns the earlier ones.
    pub(super) fn replace(&self, disks: EngineDisks) -> EngineDisks {
        self.with(|state| std::mem::replace(&mut state.disks, disks))
    }

    /// Records whether a part of the node's data directory is away for now.
    pub(super) fn set_detached_files(&self, has_any: bool) {
        self.with(|state| state.has_detached_files = has_any);
    }

    pub(super) fn has_detached_files(&self) -> bool {
        self.with(|state| state.has_detached_files)
    }

    /// Makes one write in `one_in` hit a background error.
    pub(super) fn fail(&self, one_in: u64) {
        self.update_faults(&|faults| SimEngineFaults { background_error_one_in: one_in, ..faults });
    }

    /// Sets whether flushes fail for lack of space.
    pub(super) fn set_full(&self, is_full: bool) {
        self.with(|state| state.disks.values().for_each(|disk| disk.set_full(is_full)));
    }

    /// Sets the compaction debt of the open engines.
    pub(super) fn set_l0_depth(&self, files: u64) {
        self.with(|state| state.open.values().for_each(|engine| engine.set_l0_depth(files)));
    }

    /// Changes the fault rates of the open engines.
    pub(super) fn update_faults(&self, change: &dyn Fn(SimEngineFaults) -> SimEngineFaults) {
        let (engines, faults) = self.with(|state| (state.open.clone(), state.faults));
        engines.values().for_each(|engine| engine.set_faults(change(faults)));
    }

    /// Returns whether a durable value on any disk starts with `prefix`.
    pub(super) fn has_durable_value(&self, prefix: &[u8]) -> bool {
        let disks: Vec<SimEngineDisk> = self.with(|state| state.disks.values().cloned().collect());
        disks.iter().any(|disk| disk.has_value_with_prefix(prefix))
    }

    /// Lists the files in `dir` that are outside the engines, such as staged imports. The node's shards share them.
    pub(super) fn external_files(&self, dir: &Path) -> Vec<PathBuf> {
        self.with(|state| state.disks.values().next().map(|disk| disk.external_files(dir)).unwrap_or_default())
    }

    /// Corrupts the external files in `dir`.
    pub(super) fn truncate_external_files(&self, dir: &Path) {
        if let Some(disk) = self.with(|state| state.disks.values().next().cloned()) {
            disk.external_files(dir).iter().for_each(|file| disk.truncate_external_file(file));
        }
    }

    /// Returns the engines of the node's current process.
    pub(super) fn current(&self) -> Vec<Engine> {
        self.with(|state| state.open.values().cloned().map(Engine::Sim).collect())
    }

    /// Returns how often the node's cores have ticked.
    pub(super) fn ticks(&self) -> u64 {
        self.with(|state| state.ticks)
    }

    /// Returns the number of clones of this source, including `self`.
    pub(super) fn strong_count(&self) -> usize {
        Arc::strong_count(&self.state)
    }
}

/// Starts a storage node without faults, for tests that set up their own cluster.
pub fn start_fault_free_node(sim: &Sim, machine: SimNode, config: NodeConfig) {
    let cores = config.cores;
    let engines = SimEngineSource::default();
    engines.with(|state| state.is_volatile = true);
    let node = Node::new(config, Arc::new(engines), |_| {});
    sim.start(machine, cores, move |core| run_core(node.clone(), core));
}

impl EngineSource for SimEngineSource {
    fn open(&self, shard: ShardId, _dir: &Path) -> Result<Engine, String> {
        self.with(|state| {
            state.opens += 1;
            let seed = base::hash::fold(state.seed, state.opens);
            let new = state.disks.values().next().map(SimEngineDisk::sibling).unwrap_or_default();
            let disk = state.disks.entry(shard).or_insert(new);
            let engine = SimEngine::open(disk, seed, state.faults).map_err(|error| error.to_string())?;
            state.ttl.iter().for_each(|filter| engine.set_ttl_filter(filter.clone()));
            engine.set_disk_budget(state.disk_budget.clone());
            state.open.insert(shard, engine.clone());
            Ok(engine.into())
        })
    }

    fn disk_budget(&self) -> Arc<DiskBudget> {
        self.with(|state| state.disk_budget.clone())
    }

    fn generation(&self, shard: ShardId, _dir: &Path) -> std::io::Result<u64> {
        Ok(self.with(|state| state.is_volatile || state.disks.contains_key(&shard)).into())
    }

    fn progress(&self, shard: ShardId, _dir: &Path, _generation: u64, _known: Option<u64>) -> std::io::Result<u64> {
        Ok(self.with(|state| state.disks.get(&shard).filter(|_| !state.is_volatile).map_or(0, SimEngineDisk::flushes)))
    }

    fn on_removal(&self, shard: ShardId) {
        self.with(|state| (state.disks.remove(&shard), state.open.remove(&shard)));
    }

    fn tick(&self, unix_seconds: u64) {
        self.with(|state| state.ticks += 1);
        self.unix_seconds.store(unix_seconds, Ordering::Relaxed);
    }

    fn on_leader(&self, region: RegionId, peer: PeerId, term: u64) {
        self.leaders.lock().unwrap_or_else(PoisonError::into_inner).record(region, peer, term);
    }
}
