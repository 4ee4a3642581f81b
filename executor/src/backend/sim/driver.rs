//! The simulator's public API: adding nodes, injecting faults and advancing time.

use super::clock::Clock;
use super::config::{Link, SimConfig, nanos};
use super::context::{self, Core};
use super::disk::SimDisk;
use super::node::Node;
use super::process::ExitKind;
use super::task;
use super::world::World;
use crate::types::{Class, LocalFuture};
use base::{CoreId, Instant, UnixTime};
use std::cell::{Cell, RefCell};
use std::net::IpAddr;
use std::num::NonZeroU64;
use std::rc::Rc;
use std::time::Duration;

/// A simulated cluster. It advances only inside the `run_*` methods and `block_on`.
///
/// Dropping it drops every task in that task's context. A task's panic propagates out of the running method, after
/// which the simulation can only be dropped.
///
/// ```
/// use executor::sim::{Sim, SimConfig};
/// use std::time::Duration;
///
/// let sim = Sim::new(42, SimConfig::default());
/// let node = sim.add_node("n1", "10.0.0.1".parse().expect("an address"));
/// let result = sim.block_on(node, async { 6 * 7 }, Duration::from_secs(1));
/// assert_eq!(result, Some(42));
/// ```
pub struct Sim {
    world: Rc<World>,
}

/// A node of a [`Sim`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SimNode(usize);

impl Sim {
    /// Creates an empty cluster. `seed`, `config` and the caller's actions fully determine the run.
    pub fn new(seed: u64, config: SimConfig) -> Sim {
        Sim { world: World::new(seed, config) }
    }

    /// Adds a machine without a process. Its address exists only in the simulation.
    pub fn add_node(&self, name: &str, ip: IpAddr) -> SimNode {
        let world = &self.world;
        let mut nodes = world.nodes.borrow_mut();
        assert!(nodes.iter().all(|node| node.ip != ip), "two nodes with address {ip}");
        assert!(!ip.is_loopback() && !ip.is_unspecified(), "a node needs an address of its own");
        let (local, unix) = {
            let mut prng = world.rngs.node.borrow_mut();
            let offset = nanos(world.config.clock_offset);
            let unix = world.config.unix_start.0 + prng.below(2 * offset + 1) - offset;
            // The monotonic clock starts at a random time between 1 and 1000 seconds.
            (prng.range(1_000_000_000, 1_000_000_000_000), unix + world.now())
        };
        let index = nodes.len();
        nodes.push(Rc::new(Node {
            index,
            name: name.to_owned(),
            ip,
            clock: Cell::new(Clock::new(world.now(), local, unix)),
            disk: RefCell::default(),
            generation: Cell::new(0),
            process: RefCell::new(None),
            paused: Cell::new(false),
            pauses: Cell::new(0),
            parked: RefCell::default(),
            next_port: Cell::new(0),
            pool: Default::default(),
            pool_delay: Cell::new(0),
            background_delay: Cell::new((0, 0)),
        }));
        SimNode(index)
    }

    /// Starts a process with `cores` cores, each of which runs `main`. A core exits when its `main` returns, and the
    /// process exits with its last core. Panics if the node is already running.
    pub fn start(&self, node: SimNode, cores: usize, main: impl Fn(CoreId) -> LocalFuture<()> + 'static) {
        assert!(cores > 0, "a process has at least one core");
        self.world.start(&self.node(node), cores, Some(&main));
    }

    /// Cuts the node's power. Its tasks are dropped, its connections are reset, and its unsynced writes are randomly
    /// lost, kept or torn. The disk is affected even if the node has no process.
    pub fn kill(&self, node: SimNode) {
        self.world.terminate_process(&self.node(node), ExitKind::PowerLoss);
    }

    /// Kills only the process, as SIGKILL does. Its log writes survive, including those in flight. A file that it was
    /// creating or replacing may be left incomplete.
    pub fn kill_process(&self, node: SimNode) {
        self.world.terminate_process(&self.node(node), ExitKind::Killed);
    }

    /// Resolves the process's `shutdown_signal`, as SIGTERM does.
    pub fn stop(&self, node: SimNode) {
        self.node(node).stop();
    }

    /// Returns whether the node has a process.
    pub fn running(&self, node: SimNode) -> bool {
        self.node(node).is_running()
    }

    /// Spawns a task on the node's core 0. If the node has no process, starts a single-core one that runs until killed.
    pub fn spawn_on(&self, node: SimNode, future: impl Future<Output = ()> + 'static) {
        drop(task::spawn_on(&self.first_core(node), Class::Foreground, future));
    }

    /// Spawns `future` as [`Sim::spawn_on`] does, and runs the simulation until it finishes. Returns `None` if it does
    /// not finish within `limit`; the task then stays alive.
    pub fn block_on<T: 'static>(
        &self,
        node: SimNode,
        future: impl Future<Output = T> + 'static,
        limit: Duration,
    ) -> Option<T> {
        let result = Rc::new(Cell::new(None));
        let (output, done) = (result.clone(), Rc::new(Cell::new(false)));
        let is_done = done.clone();
        self.spawn_on(node, async move {
            output.set(Some(future.await));
            done.set(true);
        });
        self.run_until(limit, || is_done.get());
        result.take()
    }

    /// Runs the simulation for `duration`.
    pub fn run_for(&self, duration: Duration) {
        self.run_until(duration, || false);
    }

    /// Runs the simulation until `is_done`, which is checked before every step, or for `limit`. Returns `is_done()`.
    pub fn run_until(&self, limit: Duration, mut is_done: impl FnMut() -> bool) -> bool {
        let until = self.world.now().saturating_add(nanos(limit));
        let _running = self.world.enter_loop();
        loop {
            if is_done() {
                return true;
            }
            if self.world.now() >= until || !self.world.step(until) {
                return is_done();
            }
        }
    }

    /// Blocks both directions between two nodes. Segments are held, and senders abort after `retransmit_timeout`.
    pub fn partition(&self, a: SimNode, b: SimNode) {
        self.partition_one_way(a, b);
        self.partition_one_way(b, a);
    }

    /// Blocks all traffic from `from` to `to`, including acknowledgements.
    pub fn partition_one_way(&self, from: SimNode, to: SimNode) {
        assert!(from != to, "a node cannot be partitioned from itself");
        self.world.block(from.0, to.0);
    }

    /// Partitions a node from all others.
    pub fn isolate(&self, node: SimNode) {
        let count = self.world.nodes.borrow().len();
        (0..count).filter(|other| *other != node.0).for_each(|other| self.partition(node, SimNode(other)));
    }

    /// Unblocks both directions between two nodes.
    pub fn heal(&self, a: SimNode, b: SimNode) {
        self.world.unblock(a.0, b.0);
        self.world.unblock(b.0, a.0);
    }

    /// Unblocks all links.
    pub fn heal_all(&self) {
        let count = self.world.nodes.borrow().len();
        for (a, b) in (0..count).flat_map(|a| (0..count).map(move |b| (a, b))) {
            self.world.unblock(a, b);
        }
    }

    /// Overrides the link in both directions between two nodes.
    pub fn set_link(&self, a: SimNode, b: SimNode, link: Link) {
        self.world.set_link(a.0, b.0, Some(link));
        self.world.set_link(b.0, a.0, Some(link));
    }

    /// Overrides the link from `from` to `to`. `None` restores the configured link. Segments in flight are unaffected.
    pub fn set_link_one_way(&self, from: SimNode, to: SimNode, link: Option<Link>) {
        self.world.set_link(from.0, to.0, link);
    }

    /// Limits the total bandwidth of all connections from `from` to `to`. `None` lifts the limit.
    pub fn set_bandwidth(&self, from: SimNode, to: SimNode, bytes_per_second: Option<NonZeroU64>) {
        self.world.set_bandwidth(from.0, to.0, bytes_per_second);
    }

    /// Gives the node's pool this many threads, and at least one. By default every job gets a thread at once.
    pub fn limit_pool(&self, node: SimNode, threads: usize) {
        self.node(node).pool.threads.set(Some(threads.max(1)));
    }

    /// Delays the start of every blocking job on the node by `by`, as hanging disk reads would. Log I/O is unaffected.
    pub fn slow_pool(&self, node: SimNode, by: Duration) {
        self.node(node).pool_delay.set(nanos(by));
    }

    /// Makes one in `one_in` awaits of the node's background tasks last up to `longest` longer, as on a busy core.
    /// A `one_in` of 0 ends that.
    pub fn delay_background_tasks(&self, node: SimNode, one_in: u64, longest: Duration) {
        self.node(node).background_delay.set((one_in, nanos(longest)));
    }

    /// Pauses the node for `duration`, as SIGSTOP does. Its tasks are not polled, but its clock and disk keep running.
    /// A second call replaces the end of the first pause.
    pub fn pause(&self, node: SimNode, duration: Duration) {
        self.world.pause(&self.node(node), nanos(duration));
    }

    /// Runs no task of one core for `duration`. `core` counts modulo the process's cores.
    pub fn hang_core(&self, node: SimNode, core: usize, duration: Duration) {
        if let Some(process) = &*self.node(node).process.borrow() {
            process.cores[core % process.cores.len()].hangs_until.set(self.world.now() + nanos(duration));
        }
    }

    /// Suspends the machine for `duration`. Like [`Sim::pause`], but the monotonic clock stops too, and only
    /// [`crate::Clocks::boottime`] and the wall clock advance.
    pub fn suspend(&self, node: SimNode, duration: Duration) {
        self.pause(node, duration);
        self.world.change_clock(&self.node(node), |clock| clock.suspend(self.world.now(), nanos(duration)));
    }

    /// Pauses the machine for `duration`, as a host does. Like [`Sim::pause`], but all of its clocks stop too.
    pub fn pause_machine(&self, node: SimNode, duration: Duration) {
        self.pause(node, duration);
        self.world.change_clock(&self.node(node), |clock| clock.stop(self.world.now(), nanos(duration)));
    }

    /// Steps the node's wall clock by `nanos`.
    pub fn step_clock(&self, node: SimNode, nanos: i64) {
        self.world.change_clock(&self.node(node), |clock| clock.step(nanos));
    }

    /// Sets the drift of the node's clocks in parts per million, clamped to between half and double speed.
    pub fn set_clock_drift(&self, node: SimNode, ppm: i64) {
        self.world.change_clock(&self.node(node), |clock| clock.set_drift(self.world.now(), ppm));
    }

    /// Returns the world time since the start. Nodes have their own clocks.
    pub fn now(&self) -> Instant {
        Instant(self.world.now())
    }

    /// Returns the node's wall-clock time.
    pub fn unix_time(&self, node: SimNode) -> UnixTime {
        self.node(node).clock.get().unix_time(self.world.now())
    }

    /// Returns a handle to the node's disk.
    pub fn disk(&self, node: SimNode) -> SimDisk {
        SimDisk::new(&self.world, self.node(node))
    }

    /// Returns the node's name.
    pub fn name(&self, node: SimNode) -> String {
        self.node(node).name.clone()
    }

    /// Returns a hash of every scheduling decision, timer, message and disk operation so far. Equal runs have equal
    /// hashes in any process.
    pub fn event_hash(&self) -> u64 {
        self.world.event_hash()
    }

    /// Passes every later event to `sink` as a line with its world time, kind and detail. Use it to find where two runs
    /// of one seed diverge.
    pub fn trace(&self, sink: impl FnMut(&str) + 'static) {
        self.world.set_tracer(Box::new(sink));
    }

    /// Returns the number of polls and events so far.
    pub fn steps(&self) -> u64 {
        self.world.steps()
    }

    fn node(&self, node: SimNode) -> Rc<Node> {
        self.world.node(node.0)
    }

    fn first_core(&self, node: SimNode) -> Rc<Core> {
        let node = self.node(node);
        if !node.is_running() {
            self.world.start(&node, 1, None);
        }
        let process = node.process.borrow();
        let core = process.as_ref().and_then(|process| process.cores.first());
        core.expect("it was started above").clone()
    }
}

impl Drop for Sim {
    fn drop(&mut self) {
        self.world.tear_down();
    }
}

/// Returns the name of the machine whose code is running and the world time, or `None` outside a simulated task.
pub fn current_machine() -> Option<(String, Instant)> {
    context::active().then(|| context::with(|core| (core.node.name.clone(), Instant(core.world.now()))))
}
