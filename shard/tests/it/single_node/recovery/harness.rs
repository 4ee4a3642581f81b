//! The test harness: a simulated node with two shards on one core. A *run* lasts from its start until it is killed.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use base::{CoreId, Prng, RegionId, ShardId, StoreId};
use engine::rocks::{BlockCache, RocksEngine, RocksOptions};
use engine::sim::{SimEngine, SimEngineDisk, SimEngineFaults};
use engine::{Engine, Tier};
use executor::LogSync;
use executor::sim::{Sim, SimConfig, SimNode};
use mvcc::Cf;
use proto::kvrpcpb;
use raftlog::LogConfig;
use shard::{Claim, RegionMap, merge_tombstones};
use shard::{
    Control, CoreHost, CoreMessage, InjectedBug, Opened, RaftClient, RepairContext, Shard, ShardConfig, ShardEvent,
    inspect_corruption, migration, open,
};

use super::crash_points::{CrashHook, Steps};
use super::model::{Model, Region};

pub(crate) const STORE: StoreId = StoreId(1);
pub(crate) const SHARDS: u32 = 2;
/// The time limit for a region to start serving.
const SERVE_LIMIT: Duration = Duration::from_secs(10);
/// The time limit for a run. A run that exceeds it counts as hung.
const RUN_LIMIT: Duration = Duration::from_secs(120);

/// The storage behind the engines, which outlives a run.
pub(crate) trait Backend: 'static {
    fn open(&self, shard: ShardId, seed: u64) -> Engine;
    /// Simulates the death of the process that has the engines open.
    fn kill(&self);
    /// Returns the directory for a shard's snapshot SSTs.
    fn snap_dir(&self, shard: ShardId) -> PathBuf;
}

#[derive(Default)]
pub(crate) struct SimBackend {
    disks: RefCell<BTreeMap<ShardId, SimEngineDisk>>,
    open: RefCell<Vec<SimEngine>>,
}

impl SimBackend {
    /// Makes all flushes fail for lack of space while `is_full` is set.
    pub(crate) fn set_full(&self, is_full: bool) {
        self.disks.borrow().values().for_each(|disk| disk.set_full(is_full));
    }
}

impl Backend for SimBackend {
    fn open(&self, shard: ShardId, seed: u64) -> Engine {
        let faults = SimEngineFaults { incomplete_one_in: 10, not_cached_one_in: 4, ..SimEngineFaults::default() };
        let mut disks = self.disks.borrow_mut();
        let engine =
            SimEngine::open(disks.entry(shard).or_default(), seed, faults).expect("no other engine has the disk open");
        self.open.borrow_mut().push(engine.clone());
        engine.into()
    }

    fn kill(&self) {
        self.open.take().iter().for_each(SimEngine::kill);
    }

    fn snap_dir(&self, shard: ShardId) -> PathBuf {
        PathBuf::from(format!("/snap-{shard}"))
    }
}

/// RocksDB in a temporary directory. Dropping its handles loses unflushed data, just as killing the process does. The
/// engine's differential test verifies that with real processes.
pub(crate) struct RocksBackend {
    dir: tempfile::TempDir,
    cache: BlockCache,
}

impl RocksBackend {
    pub(crate) fn new() -> RocksBackend {
        // This test simulates no power loss, so tmpfs is as good as a disk, and its syncs are free.
        let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).expect("a directory");
        for shard in 0..SHARDS {
            std::fs::create_dir_all(dir.path().join(format!("snap-{shard}"))).expect("a directory");
        }
        RocksBackend { dir, cache: BlockCache::new(1 << 20) }
    }
}

impl Backend for RocksBackend {
    fn open(&self, shard: ShardId, _seed: u64) -> Engine {
        let options = RocksOptions { memtable_bytes_max: 64 << 10, ..RocksOptions::default() };
        let path = self.dir.path().join(format!("engine-{shard}"));
        RocksEngine::open(&path, &self.cache, &options).expect("the database opens").into()
    }

    fn kill(&self) {}

    fn snap_dir(&self, shard: ShardId) -> PathBuf {
        self.dir.path().join(format!("snap-{shard}"))
    }
}

/// The plan for one run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Plan {
    /// The number of operations to perform.
    pub(crate) ops: u64,
    /// The run crashes before this step. A step is an engine write, flush or ingest, or a disk write or sync.
    pub(crate) crash_before: u64,
    /// Whether to close the shards cleanly if the run does not crash.
    pub(crate) close: bool,
}

/// Starts and kills the simulated node.
pub(crate) struct Harness<S: Backend> {
    pub(crate) sim: Sim,
    node: SimNode,
    prng: Prng,
    shared: Rc<Shared<S>>,
}

/// The state that all runs share.
pub(crate) struct Shared<S: Backend> {
    pub(crate) backend: S,
    pub(crate) model: RefCell<Model>,
    pub(crate) config: ShardConfig,
    pub(crate) log: LogConfig,
    /// How often each kind of event has occurred, over all runs.
    pub(crate) events: RefCell<BTreeMap<&'static str, u64>>,
}

impl<S: Backend> Shared<S> {
    pub(crate) fn record_event(&self, event: &'static str) {
        *self.events.borrow_mut().entry(event).or_default() += 1;
    }
}

impl<S: Backend> Harness<S> {
    pub(crate) fn new(seed: u64, backend: S, bug: Option<InjectedBug>) -> Harness<S> {
        let mut prng = Prng::new(seed);
        let sim = Sim::new(prng.next_u64(), SimConfig::arbitrary(&mut prng));
        let node = sim.add_node("node", IpAddr::V4(Ipv4Addr::new(10, 0, 0, 1)));
        let log = LogConfig {
            segment_bytes: 64 << 10,
            block_bytes: 4 << 10,
            replay_cap_bytes: 256 << 10,
            sync: Some(LogSync::Fdatasync),
            ..LogConfig::default()
        };
        let config = ShardConfig {
            flush_at_bytes: [4 << 10, 64 << 10][prng.below(2) as usize],
            replay_cap_bytes: 128 << 10,
            precopy_bytes: [0, 1000, u64::MAX][(seed % 3) as usize],
            testing: shard::TestConfig { injected_bug: bug, ..Default::default() },
            ..ShardConfig::default()
        };
        let shared = Shared { backend, model: RefCell::new(Model::default()), config, log, events: RefCell::default() };
        Harness { sim, node, prng, shared: Rc::new(shared) }
    }

    /// Returns a random number below `below`.
    pub(crate) fn draw(&mut self, below: u64) -> u64 {
        self.prng.below(below)
    }

    pub(crate) fn events(&self) -> BTreeMap<&'static str, u64> {
        self.shared.events.borrow().clone()
    }

    /// Delays each later call on the blocking pool by `by`.
    pub(crate) fn slow_blocking_pool(&self, by: Duration) {
        self.sim.slow_pool(self.node, by);
    }

    /// Delays each later disk operation by `by`.
    pub(crate) fn slow_disk(&self, by: Duration) {
        self.sim.disk(self.node).slow(by);
    }

    /// Corrupts the start of a random log block, which may or may not be acknowledged.
    pub(crate) fn corrupt_log_block(&mut self) {
        let disk = self.sim.disk(self.node);
        let mut blocks = Vec::new();
        for (path, _) in disk.files().into_iter().filter(|(path, _)| path.to_string_lossy().starts_with("/log-")) {
            let bytes = disk.bytes(&path).unwrap_or_default();
            let used = bytes.chunks(4096).enumerate().filter(|(_, unit)| unit.iter().any(|byte| *byte != 0));
            blocks.extend(used.map(|(index, _)| (path.clone(), index as u64 * 4096)));
        }
        let (path, index) = &blocks[self.draw(blocks.len() as u64) as usize];
        disk.corrupt(path, index + 8, &[0xA5; 16]);
    }

    /// Checks the logs offline and accepts any data loss, crashing before step `crash_before`. Returns whether a log
    /// was corrupt, or `None` if the run crashed.
    pub(crate) fn accept_data_loss(&mut self, crash_before: u64) -> Result<Option<bool>, String> {
        // The hard states in a lost block are lost too.
        self.shared.model.borrow_mut().clear_hard_states();
        let steps = Steps::new(crash_before, 0, self.prng.next_u64());
        let (shared, run_steps, seed) = (self.shared.clone(), steps.clone(), self.prng.next_u64());
        let outcome = self.run(&steps, async move {
            let open = |shard: ShardId| {
                let engine = shared.backend.open(shard, seed ^ u64::from(shard.0));
                (shard, CrashHook::wrap(engine, run_steps.clone()))
            };
            let engines: Vec<_> = (0..SHARDS).map(ShardId).map(open).collect();
            let check = async |index: usize, accept: Option<&RepairContext>| {
                let (shard, engine) = &engines[index];
                let (log_dir, snap_dir) = (PathBuf::from(format!("/log-{shard}")), shared.backend.snap_dir(*shard));
                let report =
                    inspect_corruption(*shard, STORE, engine, &log_dir, &snap_dir, shared.log.clone(), accept).await;
                report.map_err(|error| error.to_string())
            };
            let mut is_corrupt = false;
            for index in 0..engines.len() {
                let mut accept = RepairContext::default();
                for other in (0..engines.len()).filter(|other| *other != index) {
                    accept.elsewhere.extend(check(other, None).await?.peers);
                }
                is_corrupt |= !check(index, Some(&accept)).await?.is_intact();
            }
            Ok(is_corrupt)
        });
        match outcome {
            _ if steps.has_crashed() => Ok(None),
            Some(result) => result.map(Some),
            None => Err(format!("the log repair hangs after {} steps", steps.count())),
        }
    }

    /// Starts the node after a repair and resets the model to the surviving data. Returns false if regions overlap.
    /// That happens if one shard has lost the record that destroyed a region, and the other shard has reused that
    /// region's range. Only PD can resolve such an overlap.
    pub(crate) fn restart_after_repair(&mut self) -> Result<bool, String> {
        let steps = Steps::new(u64::MAX, 0, self.prng.next_u64());
        let (shared, run_steps, seed) = (self.shared.clone(), steps.clone(), self.prng.next_u64());
        let outcome = self.run(&steps, async move {
            let node = RunningNode::start(shared.clone(), run_steps, seed).await?;
            let found = node.regions()?;
            *shared.events.borrow_mut().entry("kept").or_default() += found.len() as u64;
            shared.model.borrow_mut().reset_to(&found)?;
            let overlap = |a: &Region, b: &Region| {
                let (a, b) = (&a.meta, &b.meta);
                a.id != b.id && base::keys::overlaps(&a.start_key, &a.end_key, &b.start_key, &b.end_key)
            };
            Ok(!found.values().any(|a| found.values().any(|b| overlap(a, b))))
        });
        outcome.unwrap_or_else(|| Err("the run after the repair hangs".into()))
    }

    /// Runs `task` until it finishes or crashes, and then kills the process.
    fn run<T: 'static>(&mut self, steps: &Arc<Steps>, task: impl Future<Output = T> + 'static) -> Option<T> {
        let outcome = Rc::new(RefCell::new(None));
        let wrapper = {
            let outcome = outcome.clone();
            async move {
                let result = task.await;
                *outcome.borrow_mut() = Some(result);
            }
        };
        self.sim.spawn_on(self.node, wrapper);
        let disk = self.sim.disk(self.node);
        let disk_steps = || disk.counters().writes_total + disk.counters().syncs_total;
        let before = disk_steps();
        self.sim.run_until(RUN_LIMIT, || {
            steps.set_disk_steps(disk_steps() - before);
            steps.has_crashed() || outcome.borrow().is_some()
        });
        if self.prng.one_in(2) {
            self.sim.kill(self.node);
        } else {
            self.sim.kill_process(self.node);
        }
        steps.drop_engines();
        self.shared.backend.kill();
        // A blocking call in progress may keep a database open until its scheduled completion.
        self.sim.run_for(Duration::from_millis(100));
        outcome.take()
    }

    /// Starts the node and runs `scenario` on it, without waiting for its regions to have local leaders.
    pub(crate) fn run_scenario<F>(&mut self, scenario: impl FnOnce(RunningNode<S>) -> F + 'static) -> Result<(), String>
    where
        F: Future<Output = Result<(), String>>,
    {
        let steps = Steps::new(u64::MAX, 0, self.prng.next_u64());
        let (shared, run_steps, seed) = (self.shared.clone(), steps.clone(), self.prng.next_u64());
        let task = async move { scenario(RunningNode::start_shards(shared, run_steps, seed).await?).await };
        self.run(&steps, task).unwrap_or_else(|| Err("the scenario hangs".into()))
    }

    /// Starts the node, checks it against the model, and follows `plan`. Returns the number of steps.
    pub(crate) fn run_plan(&mut self, plan: Plan) -> Result<u64, String> {
        let flush_one_in = [0, 4, 30][self.prng.below(3) as usize];
        let steps = Steps::new(plan.crash_before, flush_one_in, self.prng.next_u64());
        let task = super::scenario::run(self.shared.clone(), steps.clone(), plan, self.prng.fork());
        let outcome = self.run(&steps, task);
        match outcome {
            _ if steps.has_crashed() => Ok(steps.count()),
            Some(result) => result.map(|()| steps.count()),
            None => Err(format!("the run hangs after {} steps", steps.count())),
        }
    }
}

/// The node during one run.
pub(crate) struct RunningNode<S: Backend> {
    pub(crate) shared: Rc<Shared<S>>,
    pub(crate) host: Rc<CoreHost>,
    failure: Rc<RefCell<Option<String>>>,
}

impl<S: Backend> RunningNode<S> {
    /// Starts the node and checks it against the model.
    pub(crate) async fn start_and_check(
        shared: Rc<Shared<S>>,
        steps: Arc<Steps>,
        seed: u64,
    ) -> Result<RunningNode<S>, String> {
        let node = RunningNode::start(shared, steps, seed).await?;
        node.check()?;
        Ok(node)
    }

    /// Starts the node and waits until every region serves.
    pub(crate) async fn start(shared: Rc<Shared<S>>, steps: Arc<Steps>, seed: u64) -> Result<RunningNode<S>, String> {
        let node = RunningNode::start_shards(shared, steps, seed).await?;
        node.wait_until_serving().await?;
        Ok(node)
    }

    /// Opens all shards, resolves their claims to regions, and starts them.
    async fn start_shards(shared: Rc<Shared<S>>, steps: Arc<Steps>, seed: u64) -> Result<RunningNode<S>, String> {
        let (sender, receiver) = executor::mailbox(1024);
        let host = CoreHost::new(CoreId(0), crate::single_node::node_shared(STORE, vec![sender]));
        let failure: Rc<RefCell<Option<String>>> = Rc::default();
        let environment = {
            let failure = failure.clone();
            shard::core_environment(&host, RaftClient::default(), move |shard, event| {
                if let ShardEvent::Failed(why) = event {
                    failure.borrow_mut().get_or_insert(format!("shard {shard}: {why}"));
                }
            })
        };
        let mut opened = Vec::new();
        for shard in (0..SHARDS).map(ShardId) {
            let engine = CrashHook::wrap(shared.backend.open(shard, seed ^ u64::from(shard.0)), steps.clone());
            let (log_dir, snap_dir) = (PathBuf::from(format!("/log-{shard}")), shared.backend.snap_dir(shard));
            let (config, log) = (shared.config.clone(), shared.log.clone());
            let result =
                open(shard, STORE, engine.clone(), &log_dir, &snap_dir, config, log, environment.clone(), seed).await;
            let shard = result.map_err(|error| error.to_string())?;
            if let Some(corruption) = &shard.corruption {
                return Err(format!("corrupt log: {corruption:?}"));
            }
            let left = engine.external_ssts(&snap_dir).map_err(|error| error.to_string())?;
            if !left.is_empty() {
                return Err(format!("leftover snapshot SSTs: {left:?}"));
            }
            opened.push(shard);
        }
        let claims: Vec<Claim> = opened.iter().flat_map(|shard| shard.claims.iter().cloned()).collect();
        let mut tombstones = BTreeMap::new();
        opened.iter().for_each(|shard| merge_tombstones(&mut tombstones, &shard.tombstones));
        let (_, erase) = RegionMap::from_claims((0..SHARDS).map(ShardId), claims, &tombstones);
        check_hard_states(&shared, &opened, &erase)?;
        let handler = {
            let host = host.clone();
            move |message| {
                if let CoreMessage::Control(control) = message {
                    handle_migration(&host, *control);
                }
            }
        };
        executor::spawn_local(executor::Class::Foreground, host.clone().run_mailbox(receiver, handler));
        for shard in opened {
            let id = shard.shard.ctx.id;
            let to_erase: Vec<RegionId> = erase.iter().filter(|(on, _)| *on == id).map(|(_, region)| *region).collect();
            host.add_shard(shard.start(&to_erase).await.map_err(|error| error.to_string())?);
        }
        Ok(RunningNode { shared, host, failure })
    }

    pub(crate) fn shard(&self, shard: u32) -> Rc<Shard> {
        self.host.shard(ShardId(shard)).expect("all shards are on this core")
    }

    /// Waits until every local region serves requests.
    pub(crate) async fn wait_until_serving(&self) -> Result<(), String> {
        let started = executor::now();
        loop {
            if let Some(why) = self.failure.borrow().clone() {
                return Err(why);
            }
            let rejection = self.host.shards().iter().find_map(|shard| {
                let regions = shard::status::describe(shard, CoreId(0)).regions;
                regions.iter().find_map(|region| {
                    let meta = shard.region_by_id(RegionId(region.id))?;
                    shard.region(&context(&meta)).err().map(|error| format!("region {}: {error}", region.id))
                })
            });
            let Some(rejection) = rejection else { return Ok(()) };
            if executor::now().since(started) > SERVE_LIMIT {
                return Err(rejection);
            }
            executor::sleep(Duration::from_millis(1)).await;
        }
    }

    /// Checks the node's regions against the model.
    pub(crate) fn check(&self) -> Result<(), String> {
        self.shared.model.borrow_mut().check(&self.regions()?)?;
        self.record_hard_states()
    }

    /// Returns the node's regions with their data.
    pub(crate) fn regions(&self) -> Result<BTreeMap<u64, Region>, String> {
        let mut found = BTreeMap::new();
        for shard in self.host.shards() {
            for region in regions_of(&shard)? {
                if let Some(duplicate) = found.insert(region.id(), region) {
                    return Err(format!("two copies of {duplicate:?}"));
                }
            }
        }
        Ok(found)
    }

    /// Checks that no hard state has regressed, and records the current ones. All regions must be serving.
    pub(crate) fn record_hard_states(&self) -> Result<(), String> {
        let mut model = self.shared.model.borrow_mut();
        for shard in self.host.shards() {
            for region in shard::status::describe(&shard, CoreId(0)).regions {
                let state =
                    shard::status::hard_state(&shard, RegionId(region.id)).ok_or("a region has no hard state")?;
                model.check_hard_state(region.id, region.peer, state, true)?;
                model.record_hard_state(region.id, region.peer, state);
            }
        }
        Ok(())
    }
}

fn check_hard_states<S: Backend>(
    shared: &Shared<S>,
    opened: &[Opened],
    erase: &[(ShardId, RegionId)],
) -> Result<(), String> {
    let model = shared.model.borrow();
    for shard in opened {
        let shard = &shard.shard;
        for region in shard::status::describe(shard, CoreId(0)).regions {
            if erase.contains(&(shard.ctx.id, RegionId(region.id))) {
                continue;
            }
            let state = shard::status::hard_state(shard, RegionId(region.id)).ok_or("a region has no hard state")?;
            model.check_hard_state(region.id, region.peer, state, false)?;
        }
    }
    Ok(())
}

/// Returns a request context with the current epoch and peer of `region`.
pub(crate) fn context(region: &proto::metapb::Region) -> kvrpcpb::Context {
    kvrpcpb::Context {
        region_id: region.id,
        region_epoch: region.region_epoch,
        peer: region.peers.first().copied(),
        ..Default::default()
    }
}

fn handle_migration(host: &Rc<CoreHost>, control: Control) {
    match control {
        Control::Migration(message) => migration::handle(host, message),
        Control::Call(call) => call(host),
        _ => {}
    }
}

/// Returns all regions of a shard with their data. Fails if a key belongs to none of them.
fn regions_of(shard: &Shard) -> Result<Vec<Region>, String> {
    let mut regions = Vec::new();
    for description in shard::status::describe(shard, CoreId(0)).regions {
        let meta = shard.region_by_id(RegionId(description.id)).ok_or("a region has no metadata")?;
        regions.push(Region {
            meta: (*meta).clone(),
            shard: shard.ctx.id.0,
            move_number: description.moves,
            data: Default::default(),
        });
    }
    let snapshot = shard.ctx.engine.snapshot();
    for cf in Cf::DATA {
        let mut iter = snapshot.iter(cf, b"", b"", Tier::Disk, false);
        let mut entry = iter.first().map_err(|error| error.to_string())?;
        while let Some((key, value)) = entry {
            let key = base::keys::origin_key(key).ok_or("a key lacks the data prefix")?;
            let owner = regions.iter_mut().find(|region| region.contains(key));
            let owner =
                owner.ok_or_else(|| format!("{} of shard {} is in no region", key.escape_ascii(), shard.ctx.id))?;
            owner.data[cf.index()].insert(key.to_vec(), value.to_vec());
            entry = iter.next().map_err(|error| error.to_string())?;
        }
    }
    Ok(regions)
}
