//! The cluster of one run, and its checks.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use base::{Instant, Prng, RegionId, StoreId};
use executor::sim::{Link, Sim, SimConfig, SimNode};
use executor::{Io, IoKind};
use pd_client::PdOptions;
use server::{DEFAULT_MAILBOX_CAPACITY, DiskConfig, Node, NodeConfig, NodeReady, run_core};
use shard::spread::BalanceConfig;
use shard::{ApiMode, InjectedBug, MessageFaults, ShardConfig, SnapshotConfig};

use super::durability::{Disks, NodeDisks};
use super::engines::TwinSource;
use super::hot_keys::{self, Habit};
use super::invariants::{self, Leaders, Lives, NodeView};
use super::pd_group::{PD_ENDPOINTS, PdMachine};
use super::txn::{BEHIND, CLIENTS, RaisedBy, TxnRun, TxnSums};
use super::workload::{self, History, Hush, Worker};
use super::{Fault, Focus, Plan, Report, operators};
use crate::client::{Client, Fate};

/// The first node; the others follow at 10.0.1.1.
const NODE_IP: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 2));
const CLIENT_IP: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 9));
const WORKERS: u64 = 4;
const CLOCKS: u64 = 2;
/// How long the cluster may take to serve again after all faults are over.
pub(super) const RECOVERY_LIMIT: Duration = Duration::from_secs(60);
/// How long replicas may take to become equal after that.
const EQUAL_LIMIT: Duration = Duration::from_secs(300);
/// How long it may take until all transactions are settled.
const SETTLE_LIMIT: Duration = Duration::from_secs(600);
/// How often the run is looked at.
const LOOK_EVERY: Duration = Duration::from_millis(500);

/// One node, over all its lives.
pub(super) struct Member {
    pub(super) sim: SimNode,
    pub(super) twins: TwinSource,
    pub(super) config: NodeConfig,
    /// Its store's id while it serves, else 0.
    pub(super) serves: Arc<AtomicU64>,
}

impl Member {
    /// With true, nothing new fits on its disk.
    pub(super) fn set_full(&self, sim: &Sim, is_full: bool) {
        sim.disk(self.sim).set_full(is_full);
        self.twins.set_full(is_full);
    }
}

/// One run. See the module's text.
pub struct World {
    pub(super) seed: u64,
    pub(super) plan: Plan,
    pub(super) prng: Prng,
    pub(super) sim: Sim,
    pub(super) pd: Vec<PdMachine>,
    pub(super) client: SimNode,
    pub(super) nodes: Vec<Member>,
    pub(super) leaders: Arc<Mutex<Leaders>>,
    lives: RefCell<Lives>,
    pub(super) replicas: u64,
    /// See [`History::hush`].
    pub(super) hush: Rc<Cell<Hush>>,
    pub(super) faults: u64,
    restarts: u64,
    /// When the last node goes on that was paused.
    pub(super) paused_until: Instant,
    /// A block was damaged, on one disk.
    pub(super) disks_are_damaged: Rc<Cell<bool>>,
    /// Replicas that wait to be replaced since their log was damaged: their regions and they.
    pub(super) closed: Vec<(u64, u64)>,
    /// The store of that disk until the damage is accepted: a shard that replays nothing has peers, too, that have ended.
    pub(super) unreplayed: Option<StoreId>,
    /// Replicas that must be replaced for it.
    pub(super) damaged: u64,
    /// The transactions, if clients run them.
    txns: Option<TxnRun>,
}

impl World {
    /// The world of `seed`, nothing started yet.
    pub fn new(seed: u64, plan: Plan) -> World {
        let mut prng = Prng::new(seed);
        let is_quiet = plan.focus == Focus::Quiet;
        let seed_of_sim = prng.next_u64();
        let sim = if is_quiet { SimConfig::default() } else { SimConfig::arbitrary(&mut prng) };
        let sim = Sim::new(seed_of_sim, sim);
        let pd = PdMachine::all(&sim, plan.pd_members);
        let node = sim.add_node("node", NODE_IP);
        let client = sim.add_node("client", CLIENT_IP);
        let leaders = Arc::default();
        let misses = plan.focus == Focus::Leaders;
        let twins = TwinSource::new(&mut prng, &leaders, misses);
        let mut config = node_config(&mut prng);
        config.shard.message_faults = config.shard.message_faults.filter(|_| !is_quiet);
        if plan.focus == Focus::Leaders {
            config.shard.message_faults = config.shard.message_faults.map(|_| LATE);
            // Entries are applied beside the turn if they are larger: a leader whose helpers hang would stand still.
            config.shard.entry_cut_bytes = 32 << 10;
        }
        if !is_quiet {
            odd_timing(&mut config, plan.focus, &mut prng);
            config.snapshots = odd_snapshots(seed);
            config.shard.row_cache_bytes = odd_rows(seed);
            config.shard.precopy_bytes = odd_moves(seed);
            config.shard.replay_batch_bytes = odd_replay(seed);
            config.mailbox_capacity = odd_mail(seed);
            config.pd_options = odd_pd_options(seed);
        }
        // A round raises `max_ts`, which would hide the mistakes that calm stories are about.
        config.shard.advance_ts_interval = if is_quiet { Duration::ZERO } else { odd_rounds(seed, plan.txn) };
        if plan.only == Some(Fault::RestartBehindCut) {
            // A start takes the same time whatever the ticks are: longer ones leave a lease the time to outlive it. Messages
            // that come late let the moment pass.
            config.shard.message_faults = None;
            config.shard.tick = Duration::from_millis(150);
            config.shard.raft.election_ticks = 12;
        }
        let collects = match seed % 6 {
            2 if plan.txn => Some(RaisedBy::Client),
            5 if plan.txn => Some(RaisedBy::Nodes),
            _ => None,
        };
        if let Some(by) = collects {
            config.shard.gc.poll_interval = Duration::from_millis(500);
            config.shard.gc.life_time = if by == RaisedBy::Nodes { BEHIND } else { Duration::ZERO };
        }
        config.shard.raft.halts_on_loss = true;
        config.shard.leader_missing_timeout = Duration::from_millis(prng.range(2000, 20_000));
        config.shard.injected_bug = plan.planted;
        config.shard.merges = plan.merges;
        if !is_quiet && prng.one_in(2) {
            config.balance = odd_spread(&mut prng);
        }
        config.log.injected_no_sync = plan.planted == Some(InjectedBug::NoSync);
        config.log.injected_lost_hard_states = plan.planted == Some(InjectedBug::HardStateRecycled);
        let mut nodes = vec![Member { sim: node, twins, config: config.clone(), serves: Arc::default() }];
        for number in 1..plan.nodes {
            let ip = IpAddr::V4(Ipv4Addr::new(10, 0, 1, number as u8));
            let config = NodeConfig {
                listen: SocketAddr::new(ip, 20160),
                status_listen: SocketAddr::new(ip, 20180),
                ..config.clone()
            };
            let (twins, sim) =
                (TwinSource::new(&mut prng, &leaders, misses), sim.add_node(&format!("node-{number}"), ip));
            nodes.push(Member { sim, twins, config, serves: Arc::default() });
        }
        let replicas = if plan.nodes > 3 && prng.one_in(2) { 5 } else { 3 };
        let txns = plan.txn.then(|| TxnRun::new(&mut prng, is_quiet, collects, seed.is_multiple_of(2)));
        World {
            seed,
            plan,
            prng,
            sim,
            pd,
            client,
            nodes,
            leaders,
            lives: RefCell::default(),
            replicas,
            hush: Rc::default(),
            faults: 0,
            restarts: 0,
            paused_until: Instant(0),
            disks_are_damaged: Rc::default(),
            closed: Vec::new(),
            unreplayed: None,
            damaged: 0,
            txns,
        }
    }

    /// Prints what happens, step by step.
    pub fn trace(&self) {
        self.sim.trace(|line| println!("{line}"));
    }

    /// Runs to the end.
    ///
    /// # Panics
    /// See [`super::run`].
    pub fn run(mut self) -> Report {
        self.start_pd();
        (0..self.nodes.len()).for_each(|at| self.start_node(at));
        let history = self.history();
        let stop = Rc::new(Cell::new(false));
        let clients = self.start_clients(&history, &stop);
        let started = self.sim.now();
        loop {
            let calm = match self.plan.focus {
                Focus::Any => self.prng.range(200, 6000),
                _ => self.prng.range(200, 2000),
            };
            self.run_for(Duration::from_millis(calm));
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
            self.fault();
        }
        stop.set(true);
        self.heal();
        let finished = self.sim.run_until(RECOVERY_LIMIT, || history.workers_done.get() == clients);
        assert!(finished, "seed {}: workers hang after all faults are over", self.seed);
        assert!(history.timestamps.get() > 0, "seed {}: no timestamp was ever given out", self.seed);
        self.verify(history)
    }

    /// Runs for `duration` without a fault, after half a minute in which replicas are made: whoever led before leads in the
    /// same term afterwards, and whoever was born meanwhile leads in its first one.
    ///
    /// # Panics
    /// If there was an election without a cause, or as [`super::run`].
    pub fn run_quietly(mut self, duration: Duration) -> Report {
        self.calm_links();
        self.start_pd();
        (0..self.nodes.len()).for_each(|at| self.start_node(at));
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

    fn history(&self) -> Rc<History> {
        let disks = |node: &Member| NodeDisks {
            disk: self.sim.disk(node.sim),
            twins: node.twins.clone(),
            serves: node.serves.clone(),
        };
        let disks = Disks::new(self.nodes.iter().map(disks).collect(), self.disks_are_damaged.clone());
        Rc::new(History::on(disks, self.hush.clone()))
    }

    pub(super) fn terms(&self) -> BTreeMap<RegionId, Vec<u64>> {
        self.leaders.lock().unwrap_or_else(PoisonError::into_inner).terms()
    }

    /// Starts those who use the cluster; answers with their number.
    fn start_clients(&mut self, history: &Rc<History>, stop: &Rc<Cell<bool>>) -> u64 {
        let (history, stop) = (|| history.clone(), || stop.clone());
        if self.txns.is_some() {
            return self.start_txn_clients(&history(), &stop());
        }
        for number in 0..WORKERS {
            let worker = Worker::new(number, self.prng.next_u64(), history(), stop());
            self.sim.spawn_on(self.client, worker.run());
        }
        for _ in 0..CLOCKS {
            let clock = workload::clock(self.prng.next_u64(), history(), stop());
            self.sim.spawn_on(self.client, clock);
        }
        let all = Habit::All(Duration::from_millis(self.prng.range(10, 300)));
        let habits: &[Habit] = match self.plan.focus {
            Focus::Leaders => &[
                all,
                Habit::Read,
                Habit::Read,
                Habit::Read,
                Habit::Write,
                Habit::Write,
                Habit::Write,
                Habit::Swap,
                Habit::Swap,
                Habit::Swap,
            ],
            _ => &[all, all],
        };
        for habit in habits {
            self.sim.spawn_on(self.client, hot_keys::run(self.prng.next_u64(), history(), stop(), *habit));
        }
        WORKERS + CLOCKS + habits.len() as u64 + self.start_orders(history(), stop())
    }

    /// Starts those who run transactions instead.
    fn start_txn_clients(&mut self, history: &Rc<History>, stop: &Rc<Cell<bool>>) -> u64 {
        let Some(txns) = &self.txns else { return 0 };
        for number in 0..CLIENTS {
            let client = txns.client(number, PD_ENDPOINTS, &mut self.prng, history, stop);
            self.sim.spawn_on(self.client, client);
        }
        let clock = workload::clock(self.prng.next_u64(), history.clone(), stop.clone());
        self.sim.spawn_on(self.client, clock);
        let (collector, remover) =
            (txns.collector(PD_ENDPOINTS, history, stop), txns.remover(PD_ENDPOINTS, history, stop));
        let others = u64::from(collector.is_some()) + u64::from(remover.is_some());
        if let Some(collector) = collector {
            self.sim.spawn_on(self.client, collector);
        }
        if let Some(remover) = remover {
            self.sim.spawn_on(self.client, remover);
        }
        CLIENTS + 1 + others + self.start_orders(history.clone(), stop.clone())
    }

    /// Starts who orders things of the placement driver, in most runs.
    fn start_orders(&mut self, history: Rc<History>, stop: Rc<Cell<bool>>) -> u64 {
        let pause = match self.plan.focus {
            Focus::Quiet => return 0,
            Focus::Any if self.prng.one_in(4) => return 0,
            Focus::Members => 500,
            Focus::Leaders => 2000,
            _ => self.prng.range(200, 10_000),
        };
        let pause = Duration::from_millis(pause);
        let orders = operators::run(self.prng.next_u64(), history, stop, pause, self.plan);
        self.sim.spawn_on(self.client, orders);
        1
    }

    /// The key that faults of several steps are about, as it is stored.
    pub(super) fn hot_key(&self) -> Vec<u8> {
        if self.plan.txn { TxnRun::hot() } else { hot_keys::KEYS[0].into() }
    }

    /// Lets time pass, and looks at the cluster now and then.
    pub(super) fn run_for(&self, duration: Duration) {
        let mut left = duration;
        while !left.is_zero() {
            let step = left.min(LOOK_EVERY);
            self.sim.run_for(step);
            left -= step;
            self.look();
        }
    }

    /// What must hold at any time.
    pub(super) fn look(&self) {
        let seed = self.seed;
        if let Some(wrong) = &self.leaders.lock().unwrap_or_else(PoisonError::into_inner).wrong {
            panic!("seed {seed}: {wrong}");
        }
        for view in self.views().iter().filter(|view| self.unreplayed != Some(view.store)) {
            let mut checked = view.check_overlaps(&self.closed);
            if !self.disks_are_damaged.get() {
                checked = checked.and_then(|()| self.lives.borrow_mut().note(view));
            }
            if let Err(wrong) = checked {
                panic!("seed {seed}: {wrong}");
            }
        }
    }

    /// The nodes that serve.
    pub(super) fn views(&self) -> Vec<NodeView> {
        let serving = self.nodes.iter().filter(|node| self.sim.running(node.sim));
        let views = serving.filter_map(|node| match node.serves.load(Ordering::Relaxed) {
            0 => None,
            store => Some(NodeView { store: StoreId(store), engines: node.twins.engines() }),
        });
        views.collect()
    }

    /// Asks the node to stop while writes are under way, held back by a slow disk: each is answered, and the node does
    /// not take the whole time that it may.
    ///
    /// # Panics
    /// If it is not so.
    pub fn stop_with_writes_under_way(mut self) {
        const WRITES: usize = 20;
        self.calm_links();
        self.start_pd();
        self.start_node(0);
        let client = Rc::new(Client::new(PD_ENDPOINTS));
        let first = client.clone();
        let serving = async move { while !matches!(put(&first, 0).await, Fate::Done(())) {} };
        self.sim.block_on(self.client, serving, RECOVERY_LIMIT).expect("the cluster serves");
        let retries = client.retries.get();
        self.sim.disk(self.nodes[0].sim).slow(Duration::from_millis(300));
        let fates: Rc<RefCell<Vec<Fate<()>>>> = Rc::default();
        for number in 1..=WRITES {
            let (client, fates) = (client.clone(), fates.clone());
            self.sim.spawn_on(self.client, async move {
                let fate = put(&client, number).await;
                fates.borrow_mut().push(fate);
            });
        }
        self.sim.run_for(Duration::from_millis(50));
        assert!(fates.borrow().is_empty(), "seed {}: the writes are under way", self.seed);
        let (sim, node, seed) = (&self.sim, self.nodes[0].sim, self.seed);
        sim.stop(node);
        let answered = sim.run_until(Duration::from_secs(4), || fates.borrow().len() == WRITES);
        assert!(answered, "seed {seed}: {:?}", fates.borrow());
        assert_eq!(*fates.borrow(), vec![Fate::Done(()); WRITES], "seed {seed}");
        assert_eq!(client.retries.get(), retries, "seed {seed}: each at the first attempt");
        sim.disk(node).slow(Duration::ZERO);
        let stopped = sim.run_until(Duration::from_secs(2), || !sim.running(node));
        assert!(stopped, "seed {seed}: the node stops once all is answered");
    }

    pub(super) fn start_node(&mut self, at: usize) {
        let mut config = self.nodes[at].config.clone();
        if self.plan.focus != Focus::Quiet {
            config.cores = self.prng.range(1, 5) as usize;
        }
        let cores = config.cores;
        config.pd = self.pd_addresses();
        config.seed = self.prng.next_u64();
        let io = Io { kind: IoKind::Sim, reason: "simulated".into(), direct_files: true };
        let serves = self.nodes[at].serves.clone();
        serves.store(0, Ordering::Relaxed);
        let ready = move |ready: NodeReady| serves.store(ready.store_id, Ordering::Relaxed);
        let node = Node::new(config, Arc::new(self.nodes[at].twins.clone()), io, ready);
        self.sim.start(self.nodes[at].sim, cores, move |core| run_core(node.clone(), core));
    }

    pub(super) fn restart_node(&mut self, at: usize) {
        self.nodes[at].twins.kill();
        self.restarts += 1;
        self.start_node(at);
    }

    pub(super) fn restart_those_that_stopped(&mut self) {
        for at in 0..self.nodes.len() {
            if !self.sim.running(self.nodes[at].sim) {
                self.restart_node(at);
            }
        }
    }

    fn heal(&mut self) {
        self.sim.heal_all();
        for node in &self.nodes {
            self.sim.disk(node.sim).slow(Duration::ZERO);
            node.set_full(&self.sim, false);
            self.sim.slow_helpers(node.sim, Duration::ZERO);
        }
        self.calm_links();
        self.restart_those_that_stopped();
    }

    pub(super) fn calm_links(&self) {
        let ends = self.pd.iter().map(|machine| machine.sim).chain(self.nodes.iter().map(|node| node.sim));
        let ends: Vec<SimNode> = ends.chain([self.client]).collect();
        for (at, a) in ends.iter().enumerate() {
            for b in &ends[at + 1..] {
                self.sim.set_link(*a, *b, Link { reset_rate: 0.0, ..calm_link() });
            }
        }
    }

    /// Reads everything back, restarts every node once more, reads everything again, and compares all replicas.
    fn verify(mut self, history: Rc<History>) -> Report {
        self.check_all(&history, "at the end", false);
        // Without another start, which might hide that somebody is stuck.
        self.check_equal();
        self.nodes.iter().for_each(|node| self.sim.kill(node.sim));
        (0..self.nodes.len()).for_each(|at| self.restart_node(at));
        self.check_all(&history, "after one more crash", true);
        let undecided = match history.hot.check() {
            Ok(undecided) => undecided,
            Err(wrong) => panic!("seed {}: {wrong}", self.seed),
        };
        let sums = match self.txns.as_ref().map_or(Ok(TxnSums::default()), TxnRun::check) {
            Ok(sums) => sums,
            Err(wrong) => panic!("seed {}: {wrong}", self.seed),
        };
        let (regions, replicas) = self.check_equal();
        self.look();
        let report = Report {
            seed: self.seed,
            event_hash: self.sim.event_hash(),
            operations: history.operations.get(),
            acknowledged: history.acknowledged.get(),
            unknown: history.unknown.get(),
            orders: history.orders.get(),
            faults: self.faults,
            restarts: self.restarts,
            regions,
            replicas,
            merged: self.merged(),
            looked_for: history.disks.looked_for.get(),
            damaged: self.damaged,
            undecided,
            committed: sums.committed,
            aborted: sums.aborted,
            in_doubt: sums.unknown,
            late: sums.late,
            audits: sums.audits,
            skews: sums.skews,
            collections: sums.collections,
            steps: self.sim.steps(),
        };
        let World { seed, sim, nodes, txns, .. } = self;
        drop((sim, history, txns));
        for Member { twins, .. } in nodes {
            // Every life of a node holds the source of its engines. What owns itself in a circle stays.
            assert_eq!(twins.owners(), 1, "seed {seed}: nodes that are gone were never dropped");
        }
        report
    }

    /// Regions that had a leader and are gone.
    fn merged(&self) -> u64 {
        let views = self.views();
        let here: BTreeSet<u64> = views.iter().flat_map(|view| view.regions()).map(|region| region.id).collect();
        self.terms().keys().filter(|region| !here.contains(&region.0)).count() as u64
    }

    /// Waits until all replicas are equal; answers with the number of regions and of replicas.
    fn check_equal(&self) -> (u64, u64) {
        self.run_until_right(EQUAL_LIMIT, invariants::compare)
    }

    /// Waits until all nodes serve and `check` finds nothing wrong with them.
    pub(super) fn run_until_right<T>(&self, limit: Duration, check: impl Fn(&[NodeView]) -> Result<T, String>) -> T {
        let (mut waited, mut wrong) = (Duration::ZERO, String::new());
        while waited < limit {
            self.run_for(LOOK_EVERY);
            waited += LOOK_EVERY;
            let views = self.views();
            if views.len() < self.nodes.len() {
                wrong = format!("only {} nodes serve", views.len());
                continue;
            }
            match check(&views) {
                Ok(found) => return found,
                Err(difference) => wrong = difference,
            }
        }
        panic!("seed {}: after {limit:?} without a fault: {wrong}", self.seed);
    }

    /// Reads all keys.
    fn check_all(&self, history: &Rc<History>, when: &str, is_again: bool) {
        if let Some(txns) = &self.txns {
            let settling = txns.settle(PD_ENDPOINTS, is_again);
            return match self.sim.block_on(self.client, settling, SETTLE_LIMIT) {
                Some(Ok(())) => {}
                Some(Err(wrong)) => panic!("seed {}: {when}: {wrong}", self.seed),
                None => panic!("seed {}: {when}: transactions are not settled", self.seed),
            };
        }
        let history = history.clone();
        let read = async move {
            let client = Client::new(PD_ENDPOINTS);
            let mut tries = 0;
            loop {
                let start = executor::now().0;
                match client.scan_all(&bytes::Bytes::new()).await {
                    Fate::Done(pairs) => {
                        history.hot.note_last(start, &pairs);
                        return history.check(&pairs);
                    }
                    Fate::Refused(why) | Fate::Unknown(why) => {
                        tries += 1;
                        assert!(tries < 10, "cannot read everything back: {why}");
                    }
                }
            }
        };
        match self.sim.block_on(self.client, read, RECOVERY_LIMIT) {
            Some(Ok(())) => {}
            Some(Err(wrong)) => panic!("seed {}: {when}: {wrong}", self.seed),
            None => panic!("seed {}: {when}: the cluster does not serve", self.seed),
        }
    }
}

async fn put(client: &Client, number: usize) -> Fate<()> {
    client.put(&format!("stop-{number}").into(), &"value".into()).await.fate
}

fn calm_link() -> Link {
    Link { latency: Duration::from_micros(100), jitter: Duration::from_micros(100), reset_rate: 0.0 }
}

/// Odd settings, so that everything happens often: small regions, a small log, early flushes.
fn node_config(prng: &mut Prng) -> NodeConfig {
    let split_keys = prng.range(10, 100);
    let replay_cap = prng.range(256 << 10, 2 << 20);
    NodeConfig {
        listen: SocketAddr::new(NODE_IP, 20160),
        advertise: String::new(),
        status_listen: SocketAddr::new(NODE_IP, 20180),
        pd: Vec::new(),
        pd_options: PdOptions::default(),
        join_only: false,
        data_dir: PathBuf::from("/node"),
        // A reserve file takes memory here: the stories about full disks ask for it.
        disk: DiskConfig { reserve_bytes: Some(0), ..DiskConfig::default() },
        cores: 1,
        mailbox_capacity: DEFAULT_MAILBOX_CAPACITY,
        api: ApiMode::V1,
        labels: Vec::new(),
        shard: ShardConfig {
            region_max_keys: split_keys * 2,
            region_split_keys: split_keys,
            // Raw data splits by size. Most of its values are short, and a few are long.
            region_max_bytes: split_keys * 800,
            region_split_bytes: split_keys * 400,
            split_check_diff_bytes: prng.range(100, 10_000),
            replay_cap_bytes: replay_cap,
            flush_at_bytes: replay_cap / 2,
            // In one world of four the engine is often ahead of what the log knows.
            flush_bytes_min: if replay_cap.is_multiple_of(4) { replay_cap / 64 } else { u64::MAX },
            flush_age: Duration::from_millis(prng.range(500, 60_000)),
            entry_cut_bytes: prng.range(100, 4096) as usize,
            halts_on_divergence: true,
            message_faults: line_faults(prng),
            ..Default::default()
        },
        snapshots: SnapshotConfig::default(),
        log: raftlog::LogConfig {
            segment_bytes: 64 << 10,
            sync: Some(executor::LogSync::Fdatasync),
            replay_cap_bytes: replay_cap,
            ..Default::default()
        },
        server: net::ServerConfig::default(),
        region_heartbeat: Duration::from_secs(5),
        store_heartbeat: Duration::from_secs(10),
        config_json: "{}".into(),
        memory_budget: Default::default(),
        balance: Default::default(),
        seed: 0,
    }
}

/// Elections that take from half to twice the usual time, and reports to the placement driver, whose answers are its orders,
/// up to ten times as often.
fn odd_timing(config: &mut NodeConfig, focus: Focus, prng: &mut Prng) {
    let longest = if focus == Focus::Leaders { 1000 } else { 10_000 };
    config.region_heartbeat = Duration::from_millis(prng.range(200, longest));
    if prng.one_in(2) {
        config.shard.tick = Duration::from_millis([50, 100, 150][prng.below(3) as usize]);
        config.shard.raft.election_ticks = [6, 8, 12][prng.below(3) as usize];
    }
}

/// Snapshots that come as files however small they are, or some of them, and wait for their bandwidth. Drawn apart from
/// the rest, which stays as it was.
fn odd_snapshots(seed: u64) -> SnapshotConfig {
    let mut prng = Prng::new(base::hash::fold(seed, 0x5AA5));
    let bytes_per_second = match prng.below(3) {
        0 => prng.range(10_000, 200_000),
        _ => SnapshotConfig::default().bytes_per_second,
    };
    let small_bytes = [0, prng.range(1, 4000), SnapshotConfig::default().small_bytes][prng.below(3) as usize];
    SnapshotConfig { bytes_per_second, small_bytes }
}

/// Room for no rows, a few, those of some keys or all. Drawn apart, too.
fn odd_rows(seed: u64) -> u64 {
    [0, 2 << 10, 64 << 10, 1 << 20][Prng::new(base::hash::fold(seed, 0x4095)).below(4) as usize]
}

/// Regions are copied while their peers go on, or when they are frozen. Drawn apart, too.
fn odd_moves(seed: u64) -> u64 {
    [0, 2000, u64::MAX][Prng::new(base::hash::fold(seed, 0xA4EA)).below(3) as usize]
}

/// A replay in many batches, a few or one. Drawn apart, too.
fn odd_replay(seed: u64) -> usize {
    [500, 20_000, 32 << 20][Prng::new(base::hash::fold(seed, 0xBA7C)).below(3) as usize]
}

/// Regions are resolved as seldom as usual or, under transactions, all the time. Drawn apart, too.
fn odd_rounds(seed: u64, txn: bool) -> Duration {
    let choice = if txn { Prng::new(base::hash::fold(seed, 0x4E50)).below(3) } else { 0 };
    Duration::from_millis([20_000, 3000, 500][choice as usize])
}

/// Mailboxes that are often full, now and then, or never. Drawn apart, too.
fn odd_mail(seed: u64) -> usize {
    [2, 20, DEFAULT_MAILBOX_CAPACITY][Prng::new(base::hash::fold(seed, 0x3A11)).below(3) as usize]
}

/// PD's members are refreshed often, so that an operator need not wait long between two changes. Drawn apart, too.
fn odd_pd_options(seed: u64) -> PdOptions {
    let mut prng = Prng::new(base::hash::fold(seed, 0x9D09));
    PdOptions { update_interval: Duration::from_millis(prng.range(500, 2000)), enable_forwarding: prng.one_in(2) }
}

/// Regions that change their cores often.
fn odd_spread(prng: &mut Prng) -> BalanceConfig {
    BalanceConfig {
        interval: Duration::from_millis(prng.range(100, 2000)),
        rounds: prng.range(1, 4) as u32,
        overload_percent: prng.range(101, 140),
        load_min: prng.range(1, 100),
        cooldown: Duration::from_millis(prng.range(500, 20_000)),
    }
}

/// Messages that come late: what they say may not be true any more.
const LATE: MessageFaults =
    MessageFaults { lose_one_in: 100, duplicate_one_in: 100, delay_one_in: 3, delay_max: Duration::from_millis(1500) };

/// In half of the runs raft messages are lost, doubled and late, more than connections that break make them.
fn line_faults(prng: &mut Prng) -> Option<MessageFaults> {
    let mut rate = || [0, 10, 100, 1000][prng.below(4) as usize];
    let (lose_one_in, duplicate_one_in, delay_one_in) = (rate(), rate(), rate());
    let delay_max = Duration::from_millis(prng.range(1, 2000));
    prng.one_in(2).then_some(MessageFaults { lose_one_in, duplicate_one_in, delay_one_in, delay_max })
}
