//! The cluster of one run: its configuration, its main loop, and its final checks.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use base::{Instant, Prng, RegionId, StoreId};
use executor::sim::{Link, Sim, SimConfig, SimNode};
use server::{Node, NodeConfig, NodeReady};

use super::durability::{Disks, NodeDisks};
use super::encryption::MachineKeys;
use super::engines::SimEngineSource;
use super::hot_keys::{self, ClientMode};
use super::invariants::{self, Leaders, NodeView, PeerHistory};
use super::node_config::{self, NODE_IP};
use super::pd_group::{PD_ENDPOINTS, PdMachine};
use super::txn::{CLIENTS, GcDriver, TxnRun, TxnStats};
use super::workload::{self, Blocked, History, Worker};
use super::{Feature, Focus, Plan, Report, operators};
use crate::client::{CallResult, Client};

const CLIENT_IP: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 9));
const WORKERS: u64 = 4;
const TSO_CLIENTS: u64 = 2;
/// How long the cluster may take to serve again after all faults are over.
pub(super) const RECOVERY_LIMIT: Duration = Duration::from_secs(60);
/// How long replicas may take to converge after that.
const CONVERGENCE_LIMIT: Duration = Duration::from_secs(300);
/// How long resolving and verifying all transactions may take at the end of a run.
const RESOLVE_LIMIT: Duration = Duration::from_secs(600);
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// One storage node, across its restarts.
pub(super) struct ClusterNode {
    pub(super) sim: SimNode,
    pub(super) engines: SimEngineSource,
    pub(super) config: NodeConfig,
    pub(super) keys: Rc<MachineKeys>,
    /// The node's store id while it serves, else 0.
    pub(super) serving_store: Arc<AtomicU64>,
}

impl ClusterNode {
    pub(super) fn set_full(&self, sim: &Sim, is_full: bool) {
        sim.disk(self.sim).set_full(is_full);
        self.engines.set_full(is_full);
    }
}

/// The simulated cluster of one run.
pub struct Cluster {
    pub(super) seed: u64,
    pub(super) plan: Plan,
    pub(super) prng: Prng,
    pub(super) sim: Sim,
    /// What a connection carries in one round trip.
    pub(super) window_bytes: usize,
    pub(super) pd: Vec<PdMachine>,
    pub(super) client: SimNode,
    pub(super) nodes: Vec<ClusterNode>,
    pub(super) leaders: Arc<Mutex<Leaders>>,
    peer_history: RefCell<PeerHistory>,
    /// The number of replicas that PD maintains per region.
    pub(super) replicas: u64,
    /// The operations that clients must not start for now. Shared with [`History::blocked`].
    pub(super) blocked: Rc<Cell<Blocked>>,
    /// The store that exchanges only beacons with the others, or 0.
    pub(super) muted_store: Arc<AtomicU64>,
    pub(super) faults: u64,
    restarts: u64,
    /// When the last paused node resumes.
    pub(super) paused_until: Instant,
    /// Whether a node's log has been corrupted in this run.
    pub(super) is_log_corrupted: Rc<Cell<bool>>,
    /// Region and peer ids of the replicas that stopped serving because of log corruption, and await replacement.
    pub(super) closed_peers: Vec<(u64, u64)>,
    /// The store with a corrupt log, until its data loss is accepted. It does not replay that log, so its engine may
    /// still hold destroyed peers, and the invariant checks skip it.
    pub(super) corrupt_store: Option<StoreId>,
    /// Number of replicas that log corruption forced to be replaced.
    pub(super) corrupt_replicas: u64,
    /// Set if clients run transactions or GC.
    pub(super) txns: Option<TxnRun>,
}

impl Cluster {
    /// Creates the cluster for `seed` without starting it.
    pub fn new(seed: u64, plan: Plan) -> Cluster {
        Cluster::with_hardware(seed, plan, SimConfig::default())
    }

    /// Like [`Cluster::new`], but a run without faults gets the network and the disks of `healthy`.
    pub(super) fn with_hardware(seed: u64, plan: Plan, healthy: SimConfig) -> Cluster {
        let mut prng = Prng::new(seed);
        let is_fault_free = plan.focus == Focus::FaultFree;
        let sim_seed = prng.next_u64();
        let sim = if is_fault_free { healthy } else { SimConfig::arbitrary(&mut prng) };
        let (window_bytes, sim) = (sim.window_bytes, Sim::new(sim_seed, sim));
        let keys =
            |machine: usize| MachineKeys::new(plan.has(Feature::Encryption), base::hash::fold(seed, machine as u64));
        let pd = PdMachine::all(&sim, plan.pd_members, |index| keys(plan.nodes + index));
        let node = sim.add_node("node", NODE_IP);
        let client = sim.add_node("client", CLIENT_IP);
        let leaders = Arc::default();
        let is_cache_cold = plan.focus == Focus::Leaders;
        let engines = SimEngineSource::new(&mut prng, &leaders, is_cache_cold);
        let gc_driver = GcDriver::of(seed, &plan);
        let config = node_config::draw(seed, &plan, gc_driver, &mut prng);
        let mut nodes = vec![ClusterNode {
            sim: node,
            engines,
            config: config.clone(),
            keys: keys(0).into(),
            serving_store: Arc::default(),
        }];
        for number in 1..plan.nodes {
            let ip = IpAddr::V4(Ipv4Addr::new(10, 0, 1, number as u8));
            let config = NodeConfig {
                listen: SocketAddr::new(ip, 20160),
                status_listen: SocketAddr::new(ip, 20180),
                ..config.clone()
            };
            let (engines, sim) =
                (SimEngineSource::new(&mut prng, &leaders, is_cache_cold), sim.add_node(&format!("node-{number}"), ip));
            nodes.push(ClusterNode { sim, engines, config, keys: keys(number).into(), serving_store: Arc::default() });
        }
        let replicas = if plan.nodes > 3 && prng.one_in(2) { 5 } else { 3 };
        let has_txns = plan.txn || plan.has(Feature::Tables) || gc_driver.is_some();
        let txns = has_txns.then(|| TxnRun::new(&mut prng, &plan, gc_driver, plan.txn && seed.is_multiple_of(2)));
        Cluster {
            seed,
            plan,
            prng,
            sim,
            window_bytes,
            pd,
            client,
            nodes,
            leaders,
            peer_history: RefCell::default(),
            replicas,
            blocked: Rc::default(),
            muted_store: Arc::default(),
            faults: 0,
            restarts: 0,
            paused_until: Instant(0),
            is_log_corrupted: Rc::default(),
            closed_peers: Vec::new(),
            corrupt_store: None,
            corrupt_replicas: 0,
            txns,
        }
    }

    /// Prints every simulator event from now on.
    pub fn trace(&self) {
        self.sim.trace(|line| println!("{line}"));
    }

    /// Runs the workload with faults until the plan is met, then checks the cluster.
    ///
    /// # Panics
    /// See [`super::run`].
    pub fn run(mut self) -> Report {
        self.start_pd();
        (0..self.nodes.len()).for_each(|index| self.start_node(index));
        let history = self.history();
        let stop = Rc::new(Cell::new(false));
        let clients = self.start_clients(&history, &stop) + self.start_rule_changes(history.clone(), stop.clone());
        let started = self.sim.now();
        // Plans for one fault depend on its timing, and so keep near nodes and busy clients.
        let mut prng = Prng::new(base::hash::fold(self.seed, 0x1D7E));
        let is_varied = self.plan.only_fault.is_none() && self.plan.injected_bug.is_none() && self.nodes.len() > 1;
        let (is_wide_area, has_idle_periods) = (is_varied && prng.one_in(3), is_varied && prng.one_in(2));
        loop {
            if is_wide_area {
                self.set_wide_area_links();
            }
            let pause_ms = match self.plan.focus {
                Focus::Any => self.prng.range(200, 6000),
                _ => self.prng.range(200, 2000),
            };
            self.run_for(Duration::from_millis(pause_ms));
            let elapsed = self.sim.now().since(started);
            let enough = history.operations.get() >= self.plan.operations
                && elapsed >= self.plan.duration
                && self.faults >= self.plan.faults;
            if enough {
                break;
            }
            assert!(
                elapsed < self.plan.duration * 20,
                "seed {}: only {} operations in {elapsed:?}: the cluster is stuck",
                self.seed,
                history.operations.get()
            );
            if has_idle_periods && prng.one_in(2) { self.inject_fault_while_idle() } else { self.inject_fault() }
        }
        stop.set(true);
        self.heal();
        let finished = self.sim.run_until(RECOVERY_LIMIT, || history.workers_done.get() == clients);
        assert!(finished, "seed {}: workers hang after all faults are over", self.seed);
        assert!(history.timestamps.get() > 0, "seed {}: no timestamp was ever allocated", self.seed);
        if self.plan.rules {
            self.wait_until_rules_hold();
        }
        self.verify(history)
    }

    /// Runs without faults for `duration`, after 30 s in which replicas are created. Existing regions must keep their
    /// leader and term, and new regions must keep their first leader.
    ///
    /// # Panics
    /// If there is an unexpected election, or for the reasons of [`super::run`].
    pub fn run_fault_free(mut self, duration: Duration) -> Report {
        self.make_links_reliable();
        self.start_pd();
        (0..self.nodes.len()).for_each(|index| self.start_node(index));
        let history = self.history();
        let stop = Rc::new(Cell::new(false));
        let clients = self.start_clients(&history, &stop);
        self.run_for(Duration::from_secs(30));
        let before = self.terms();
        self.run_for(duration);
        for (region, terms) in self.terms() {
            let known = before.get(&region).map_or(1, Vec::len);
            assert!(terms.len() <= known, "seed {}: region {region} had leaders in terms {terms:?}", self.seed);
        }
        stop.set(true);
        let finished = self.sim.run_until(RECOVERY_LIMIT, || history.workers_done.get() == clients);
        assert!(finished, "seed {}: workers hang", self.seed);
        assert_eq!(history.unknown.get(), 0, "seed {}: writes in doubt", self.seed);
        self.verify(history)
    }

    pub(super) fn history(&self) -> Rc<History> {
        let disks = |node: &ClusterNode| NodeDisks {
            disk: self.sim.disk(node.sim),
            engines: node.engines.clone(),
            keys: node.keys.clone(),
            serving_store: node.serving_store.clone(),
        };
        let disks = Disks::new(self.nodes.iter().map(disks).collect(), self.is_log_corrupted.clone());
        let imports = self.plan.imports.then_some(self.nodes[0].config.shard.import);
        Rc::new(History::new(disks, self.blocked.clone(), imports, self.plan))
    }

    pub(super) fn terms(&self) -> BTreeMap<RegionId, Vec<u64>> {
        self.leaders.lock().unwrap_or_else(PoisonError::into_inner).terms()
    }

    /// Starts the client tasks and returns their number.
    fn start_clients(&mut self, history: &Rc<History>, stop: &Rc<Cell<bool>>) -> u64 {
        let (history, stop) = (|| history.clone(), || stop.clone());
        if self.txns.is_some() {
            return self.start_txn_clients(&history(), &stop());
        }
        for number in 0..WORKERS {
            let worker = Worker::new(number, self.prng.next_u64(), history(), stop());
            self.sim.spawn_on(self.client, worker.run());
        }
        for _ in 0..TSO_CLIENTS {
            let tso_client = workload::tso_client(self.prng.next_u64(), history(), stop());
            self.sim.spawn_on(self.client, tso_client);
        }
        let mixed = ClientMode::Mixed(Duration::from_millis(self.prng.range(10, 300)));
        let modes: &[ClientMode] = match self.plan.focus {
            Focus::Leaders => &[
                mixed,
                ClientMode::Read,
                ClientMode::Read,
                ClientMode::Read,
                ClientMode::Write,
                ClientMode::Write,
                ClientMode::Write,
                ClientMode::Swap,
                ClientMode::Swap,
                ClientMode::Swap,
            ],
            _ => &[mixed, mixed],
        };
        for mode in modes {
            self.sim.spawn_on(self.client, hot_keys::run(self.prng.next_u64(), history(), stop(), *mode));
        }
        WORKERS + TSO_CLIENTS + modes.len() as u64 + self.start_operators(history(), stop())
    }

    /// Starts the client tasks of a transactional run and returns their number.
    fn start_txn_clients(&mut self, history: &Rc<History>, stop: &Rc<Cell<bool>>) -> u64 {
        let Some(txns) = &self.txns else { return 0 };
        for number in 0..CLIENTS {
            let worker = txns.worker(number, PD_ENDPOINTS, &mut self.prng, history, stop);
            self.sim.spawn_on(self.client, worker);
        }
        let tso_client = workload::tso_client(self.prng.next_u64(), history.clone(), stop.clone());
        self.sim.spawn_on(self.client, tso_client);
        let (gc_task, delete_range_task) =
            (txns.gc_task(PD_ENDPOINTS, history, stop), txns.delete_range_task(PD_ENDPOINTS, history, stop));
        let others = u64::from(gc_task.is_some()) + u64::from(delete_range_task.is_some());
        if let Some(gc_task) = gc_task {
            self.sim.spawn_on(self.client, gc_task);
        }
        if let Some(delete_range_task) = delete_range_task {
            self.sim.spawn_on(self.client, delete_range_task);
        }
        CLIENTS + 1 + others + self.start_operators(history.clone(), stop.clone())
    }

    /// Starts the task that submits operators, in most runs. Returns the number of tasks started.
    fn start_operators(&mut self, history: Rc<History>, stop: Rc<Cell<bool>>) -> u64 {
        let pause = match self.plan.focus {
            Focus::FaultFree => return 0,
            Focus::Any if self.prng.one_in(4) => return 0,
            Focus::Membership => 500,
            Focus::Leaders => 2000,
            _ => self.prng.range(200, 10_000),
        };
        let pause = Duration::from_millis(pause);
        let operators = operators::run(self.prng.next_u64(), history, stop, pause, self.plan);
        self.sim.spawn_on(self.client, operators);
        1
    }

    /// Returns the encoded key whose region multi-step faults target.
    pub(super) fn hot_key(&self) -> Vec<u8> {
        if self.plan.has_raw() { self.plan.codec().region_key(hot_keys::KEYS[0].as_bytes()) } else { TxnRun::hot_key() }
    }

    /// Runs the cluster for `duration`, and checks the invariants periodically.
    pub(super) fn run_for(&self, duration: Duration) {
        let mut left = duration;
        while !left.is_zero() {
            let step = left.min(CHECK_INTERVAL);
            self.sim.run_for(step);
            left -= step;
            self.check_invariants();
        }
    }

    /// Checks the invariants that must hold at all times.
    pub(super) fn check_invariants(&self) {
        let seed = self.seed;
        if let Some(violation) = &self.leaders.lock().unwrap_or_else(PoisonError::into_inner).violation {
            panic!("seed {seed}: {violation}");
        }
        for view in self.views().iter().filter(|view| self.corrupt_store != Some(view.store)) {
            let mut checked = view.check_overlaps(&self.closed_peers);
            if !self.is_log_corrupted.get() {
                checked = checked.and_then(|()| self.peer_history.borrow_mut().record(view));
            }
            if let Err(violation) = checked {
                panic!("seed {seed}: {violation}");
            }
        }
    }

    /// Returns views of the serving nodes.
    pub(super) fn views(&self) -> Vec<NodeView> {
        let serving = self.nodes.iter().filter(|node| self.sim.running(node.sim));
        let views = serving.filter_map(|node| match node.serving_store.load(Ordering::Relaxed) {
            0 => None,
            store => Some(NodeView { store: StoreId(store), engines: node.engines.current() }),
        });
        views.collect()
    }

    /// Stops the node gracefully while a slow disk delays writes in flight. The stop must wait only for those writes.
    ///
    /// # Panics
    /// If a write fails or is retried, or the node stops late.
    pub fn stop_with_writes_in_flight(mut self) {
        const WRITES: usize = 20;
        self.make_links_reliable();
        self.start_pd();
        self.start_node(0);
        let client = Rc::new(Client::new(PD_ENDPOINTS));
        let first = client.clone();
        let serving = async move { while !matches!(put(&first, 0).await, CallResult::Done(())) {} };
        self.sim.block_on(self.client, serving, RECOVERY_LIMIT).expect("the cluster serves");
        let retries = client.retries.get();
        self.sim.disk(self.nodes[0].sim).slow(Duration::from_millis(300));
        let results: Rc<RefCell<Vec<CallResult<()>>>> = Rc::default();
        for number in 1..=WRITES {
            let (client, results) = (client.clone(), results.clone());
            self.sim.spawn_on(self.client, async move {
                let result = put(&client, number).await;
                results.borrow_mut().push(result);
            });
        }
        self.sim.run_for(Duration::from_millis(50));
        assert!(results.borrow().is_empty(), "seed {}: the writes must still be in flight", self.seed);
        let (sim, node, seed) = (&self.sim, self.nodes[0].sim, self.seed);
        sim.stop(node);
        let is_done = sim.run_until(Duration::from_secs(4), || results.borrow().len() == WRITES);
        assert!(is_done, "seed {seed}: {:?}", results.borrow());
        assert_eq!(*results.borrow(), vec![CallResult::Done(()); WRITES], "seed {seed}");
        assert_eq!(client.retries.get(), retries, "seed {seed}: a write was retried");
        sim.disk(node).slow(Duration::ZERO);
        let stopped = sim.run_until(Duration::from_secs(2), || !sim.running(node));
        assert!(stopped, "seed {seed}: the node did not stop after its last response");
    }

    pub(super) fn start_node(&mut self, index: usize) {
        let mut config = self.nodes[index].config.clone();
        if self.plan.focus != Focus::FaultFree {
            let most = match self.plan.is_mixed() {
                true if self.plan.has(Feature::Cores) => 3,
                true => 1,
                false => 4,
            };
            config.cores = self.prng.range(1, most + 1) as usize;
        }
        config.pd = self.pd_addresses();
        config.log_dir = self.draw_log_dir(index);
        config.log.encryption = self.nodes[index].keys.next();
        config.shard.testing.muted_store = Some(self.muted_store.clone());
        config.labels.extend(self.plan.rules.then(|| ("node".to_owned(), index.to_string())));
        config.seed = self.prng.next_u64();
        if self.plan.has(Feature::SettingChanges) {
            config.source = Some(super::mixed::setting_changes::DrawnConfig::source(&config));
        }
        let serving_store = self.nodes[index].serving_store.clone();
        serving_store.store(0, Ordering::Relaxed);
        let ready = move |ready: NodeReady| serving_store.store(ready.store_id, Ordering::Relaxed);
        let node = Node::new(config.clone(), Arc::new(self.nodes[index].engines.clone()), ready);
        self.launch_node(index, config, node, self.restarts > 0);
    }

    pub(super) fn restart_node(&mut self, index: usize) {
        self.nodes[index].engines.kill();
        self.restarts += 1;
        self.start_node(index);
    }

    pub(super) fn restart_stopped_nodes(&mut self) {
        for index in 0..self.nodes.len() {
            if !self.sim.running(self.nodes[index].sim) {
                self.restart_node(index);
            }
        }
    }

    /// A fault that stops a node also restarts it, so a node that is down between faults has exited without a cause.
    pub(super) fn assert_all_nodes_run(&self) {
        let stopped = self.nodes.iter().position(|node| !self.sim.running(node.sim));
        assert_eq!(stopped, None, "seed {}: a node has exited by itself", self.seed);
    }

    pub(super) fn heal(&mut self) {
        self.sim.heal_all();
        for node in &self.nodes {
            self.sim.disk(node.sim).slow(Duration::ZERO);
            node.set_full(&self.sim, false);
            self.sim.slow_pool(node.sim, Duration::ZERO);
            self.sim.delay_background_tasks(node.sim, 0, Duration::ZERO);
        }
        self.make_links_reliable();
        self.assert_all_nodes_run();
    }

    pub(super) fn make_links_reliable(&self) {
        let machines = self.pd.iter().map(|machine| machine.sim).chain(self.nodes.iter().map(|node| node.sim));
        let machines: Vec<SimNode> = machines.chain([self.client]).collect();
        for (index, a) in machines.iter().enumerate() {
            for b in &machines[index + 1..] {
                self.sim.set_link(*a, *b, Link { reset_rate: 0.0, ..reliable_link() });
            }
        }
    }

    /// Reads all keys, restarts every node, reads all keys again, and compares all replicas.
    pub(super) fn verify(mut self, history: Rc<History>) -> Report {
        self.check_all(&history, "at the end", false);
        // Compare before the restart too, which could hide a stuck peer.
        self.wait_until_equal();
        if self.plan.has(Feature::LostQuorum) {
            self.recover_from_one_node();
        }
        self.nodes.iter().for_each(|node| self.sim.kill(node.sim));
        let expired_at = self.plan.has(Feature::Ttl).then(|| self.pass_short_ttls());
        (0..self.nodes.len()).for_each(|index| self.restart_node(index));
        if let Some(millis) = expired_at {
            self.wait_for_time(millis);
            // A TTL that began just after a clock went wrong counts from the later time.
            if !self.plan.has(Feature::WrongClocks) {
                history.keys.expire();
            }
        }
        self.check_all(&history, "after one more crash", true);
        let undecided = match history.hot_keys.check() {
            Ok(undecided) => undecided,
            Err(violation) => panic!("seed {}: {violation}", self.seed),
        };
        let stats = match self.txns.as_ref().map_or(Ok(TxnStats::default()), TxnRun::check) {
            Ok(stats) => stats,
            Err(violation) => panic!("seed {}: {violation}", self.seed),
        };
        self.txns.iter().for_each(|txns| txns.check_feeds(&history));
        let (regions, replicas) = self.wait_until_equal();
        (0..self.nodes.len()).for_each(|node| self.wait_until_ready(node, RECOVERY_LIMIT));
        // This wait is longer than the rest of a mixed run.
        if self.plan.imports && (!self.plan.is_mixed() || self.prng.one_in(10)) {
            self.wait_until_imports_are_collected();
        }
        self.check_invariants();
        let report = Report {
            seed: self.seed,
            event_hash: self.sim.event_hash(),
            operations: history.operations.get(),
            acknowledged: history.acknowledged.get(),
            unknown: history.unknown.get(),
            imported: history.imported.get(),
            operators: history.operators.get(),
            faults: self.faults,
            restarts: self.restarts,
            regions,
            replicas,
            merged: self.merged(),
            durability_checks: history.disks.durability_checks.get(),
            corrupt_replicas: self.corrupt_replicas,
            undecided,
            committed: stats.committed,
            aborted: stats.aborted,
            in_doubt: stats.unknown,
            delayed_copies: stats.delayed_copies,
            audits: stats.audits,
            write_skews: stats.write_skews,
            gc_rounds: stats.gc_rounds,
            steps: self.sim.steps(),
        };
        let Cluster { seed, sim, nodes, txns, .. } = self;
        drop((sim, history, txns));
        for ClusterNode { engines, .. } in nodes {
            // Every process of a node holds a clone of its engine source, so an extra clone reveals a reference cycle.
            assert_eq!(engines.strong_count(), 1, "seed {seed}: a stopped node was leaked");
        }
        report
    }

    /// Counts the regions that had a leader and no longer exist.
    fn merged(&self) -> u64 {
        let views = self.views();
        let present: BTreeSet<u64> = views.iter().flat_map(|view| view.regions()).map(|region| region.id).collect();
        self.terms().keys().filter(|region| !present.contains(&region.0)).count() as u64
    }

    /// Waits until all replicas are equal. Returns the number of regions and of replicas.
    fn wait_until_equal(&self) -> (u64, u64) {
        let due = Cell::new(self.sim.now() + RECOVERY_LIMIT);
        self.run_until_ok(CONVERGENCE_LIMIT, |views| {
            // The slow snapshot of a rebuild can bring dropped rows back after the replicas were equal.
            if self.plan.has(Feature::DestroyRange) && self.sim.now() >= due.get() {
                self.txns.iter().for_each(|txns| self.block_on(RECOVERY_LIMIT, txns.destroy_dropped_tables()));
                due.set(self.sim.now() + RECOVERY_LIMIT);
            }
            invariants::compare(views)
        })
    }

    /// Waits until all nodes serve and `check` succeeds.
    pub(super) fn run_until_ok<T>(&self, limit: Duration, check: impl Fn(&[NodeView]) -> Result<T, String>) -> T {
        let (mut waited, mut violation) = (Duration::ZERO, String::new());
        while waited < limit {
            self.run_for(CHECK_INTERVAL);
            waited += CHECK_INTERVAL;
            let views = self.views();
            if views.len() < self.nodes.len() {
                violation = format!("only {} nodes serve", views.len());
                continue;
            }
            match check(&views) {
                Ok(found) => return found,
                Err(difference) => violation = difference,
            }
        }
        panic!("seed {}: after {limit:?} without a fault: {violation}", self.seed);
    }

    /// Reads all keys and checks them against the history. `is_recheck` is set for the second call, after the final
    /// restart.
    fn check_all(&self, history: &Rc<History>, when: &str, is_recheck: bool) {
        if let Some(txns) = &self.txns {
            let resolving = txns.resolve_and_verify(PD_ENDPOINTS, is_recheck);
            match self.sim.block_on(self.client, resolving, RESOLVE_LIMIT) {
                Some(Ok(())) => {}
                Some(Err(violation)) => panic!("seed {}: {when}: {violation}", self.seed),
                None => panic!("seed {}: {when}: transactions are not resolved", self.seed),
            }
        }
        if !self.plan.has_raw() {
            return;
        }
        let history = history.clone();
        let read = async move {
            let client = Client::new(PD_ENDPOINTS).with_codec(history.plan.codec());
            let mut attempts = 0;
            loop {
                let start = executor::now().0;
                match client.scan_all(&bytes::Bytes::new()).await {
                    CallResult::Done(pairs) => {
                        history.hot_keys.record_final_state(start, &pairs);
                        return history.check(&pairs);
                    }
                    CallResult::Rejected(reason) | CallResult::Unknown(reason) => {
                        attempts += 1;
                        assert!(attempts < 10, "cannot read everything back: {reason}");
                    }
                }
            }
        };
        match self.sim.block_on(self.client, read, RECOVERY_LIMIT) {
            Some(Ok(())) => {}
            Some(Err(violation)) => panic!("seed {}: {when}: {violation}", self.seed),
            None => panic!("seed {}: {when}: the cluster does not serve", self.seed),
        }
    }
}

async fn put(client: &Client, number: usize) -> CallResult<()> {
    client.put(&format!("stop-{number}").into(), &"value".into()).await.result
}

fn reliable_link() -> Link {
    Link { latency: Duration::from_micros(100), jitter: Duration::from_micros(100), reset_rate: 0.0 }
}
