//! The world: virtual time, seeded PRNGs, the event hash and the main loop.

use super::clock::Clock;
use super::config::SimConfig;
use super::context::{self, Core};
use super::net::Net;
use super::node::Node;
use super::process::Parked;
use super::task::{ReadyQueue, Runnable, TaskId, Tasks};
use super::timer::{Event, Key, Timers};
use crate::types::metrics::add;
use crate::types::{Class, LocalFuture};
use base::{Prng, hash};
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::task::Context;

/// A callback that receives one line per event.
pub(super) type Tracer = Box<dyn FnMut(&str)>;

/// The state of one simulation. Each part has its own cell, so that no borrow spans a call into outside code.
pub(super) struct World {
    pub(super) config: SimConfig,
    now: Cell<u64>,
    hash: Cell<u64>,
    steps: Cell<u64>,
    traced: Cell<bool>,
    tracer: RefCell<Option<Tracer>>,
    /// Set while the loop runs, to detect re-entry.
    running: Cell<bool>,
    pub(super) rngs: Rngs,
    pub(super) ready: Arc<ReadyQueue>,
    pub(super) tasks: RefCell<Tasks>,
    pub(super) timers: RefCell<Timers>,
    pub(super) net: RefCell<Net>,
    pub(super) nodes: RefCell<Vec<Rc<Node>>>,
    /// Cores whose `main` returned in the current poll.
    pub(super) returned: RefCell<Vec<Rc<Core>>>,
}

/// One PRNG per subsystem, so that an extra sample in one does not shift the others.
pub(super) struct Rngs {
    pub(super) schedule: RefCell<Prng>,
    pub(super) net: RefCell<Prng>,
    pub(super) disk: RefCell<Prng>,
    pub(super) pool: RefCell<Prng>,
    pub(super) node: RefCell<Prng>,
}

/// The kinds of events in the event hash and the trace.
#[derive(Clone, Copy, Debug)]
pub(super) enum TraceKind {
    Poll = 1,
    Spawn,
    Timer,
    Blocking,
    Start,
    End,
    Pause,
    Clock,
    Link,
    Bind,
    Connect,
    Accept,
    Send,
    Arrive,
    Receive,
    Close,
    Reset,
    Disk,
    Write,
    Sync,
    Crash,
}

impl World {
    pub(super) fn new(seed: u64, config: SimConfig) -> Rc<World> {
        let mut prng = Prng::new(seed);
        let mut fork = || RefCell::new(prng.fork());
        Rc::new(World {
            config,
            now: Cell::new(0),
            hash: Cell::new(hash::mix64(seed)),
            steps: Cell::new(0),
            traced: Cell::new(false),
            tracer: RefCell::new(None),
            running: Cell::new(false),
            rngs: Rngs { schedule: fork(), net: fork(), disk: fork(), pool: fork(), node: fork() },
            ready: Arc::default(),
            tasks: RefCell::default(),
            timers: RefCell::default(),
            net: RefCell::default(),
            nodes: RefCell::default(),
            returned: RefCell::default(),
        })
    }

    /// Returns the world time in nanoseconds since the start.
    pub(super) fn now(&self) -> u64 {
        self.now.get()
    }

    /// Folds an event into the event hash, and traces it.
    pub(super) fn record(&self, kind: TraceKind, detail: u64) {
        if self.traced.get() {
            self.trace(kind, detail);
        }
        self.hash.set(hash::fold(self.hash.get(), detail ^ ((kind as u64) << 56)));
    }

    fn trace(&self, kind: TraceKind, detail: u64) {
        // Take the sink out of its cell, because it is outside code.
        let Some(mut sink) = self.tracer.take() else {
            return;
        };
        sink(&format!("{:>14} {kind:?} {detail:x}", self.now()));
        self.tracer.replace(Some(sink));
    }

    /// Passes every later recorded event to `sink`.
    pub(super) fn set_tracer(&self, sink: Tracer) {
        self.traced.set(true);
        self.tracer.replace(Some(sink));
    }

    /// Folds sent or written bytes into the event hash.
    pub(super) fn record_bytes(&self, bytes: &[u8]) {
        self.hash.set(hash::fold_bytes(self.hash.get(), bytes));
    }

    /// Returns the hash of all recorded events and the current time.
    pub(super) fn event_hash(&self) -> u64 {
        hash::fold(self.hash.get(), self.now())
    }

    /// Returns the number of polls and events so far.
    pub(super) fn steps(&self) -> u64 {
        self.steps.get()
    }

    pub(super) fn node(&self, index: usize) -> Rc<Node> {
        self.nodes.borrow()[index].clone()
    }

    /// Adds an event `after` nanoseconds from now.
    pub(super) fn after(&self, after: u64, event: Event) -> Key {
        let at = self.now().saturating_add(after);
        self.timers.borrow_mut().add(at, event)
    }

    /// Runs `work` in the context of `core` after `after` nanoseconds, unless its process is gone by then.
    pub(super) fn run_on(&self, core: &Rc<Core>, after: u64, work: impl FnOnce() + 'static) {
        let core = core.clone();
        self.after(after, Event::Work { core, work: Box::new(work) });
    }

    /// Marks the loop as running until the guard is dropped. Panics on re-entry.
    pub(super) fn enter_loop(self: &Rc<Self>) -> LoopGuard {
        assert!(
            !self.running.replace(true) && !context::active(),
            "the simulation loop was re-entered; a simulated task must not call run_for, run_until or block_on"
        );
        LoopGuard(self.clone())
    }

    /// Fires the due events, then polls one runnable task or advances time to the next event, at most to `until`.
    /// Returns false if there was no work before `until`.
    pub(super) fn step(self: &Rc<Self>, until: u64) -> bool {
        self.fire_due_events();
        if let Some(id) = self.ready.take(|count| self.rngs.schedule.borrow_mut().below(count)) {
            self.run_task(id);
            return true;
        }
        let next = self.timers.borrow().next_at();
        match next {
            Some(at) if at <= until => {
                self.now.set(self.now().max(at));
                true
            }
            _ => {
                self.now.set(self.now().max(until));
                false
            }
        }
    }

    fn fire_due_events(self: &Rc<Self>) {
        loop {
            let due = self.timers.borrow_mut().take_due(self.now());
            let Some((key, event)) = due else { return };
            self.record(TraceKind::Timer, key.1);
            self.steps.set(self.steps.get() + 1);
            match event {
                Event::Wake { waker, .. } => waker.wake(),
                Event::Arrive(end) => self.deliver_segments(end),
                Event::Reset(end) => self.deliver_reset(end),
                Event::RetransmitTimeout(end, generation) => self.on_retransmit_timeout(end, generation),
                Event::Resume { node, pause } => self.resume(node, pause),
                Event::Disk { done, .. } => done(self),
                Event::Work { core, work } => self.run_work(core, work),
            }
        }
    }

    fn run_task(self: &Rc<Self>, id: TaskId) {
        let runnable = {
            let mut tasks = self.tasks.borrow_mut();
            match tasks.get(id) {
                Some(entry) if entry.core.node.paused.get() => {
                    entry.core.node.parked.borrow_mut().push(Parked::Task(id));
                    None
                }
                Some(entry) if self.now() < entry.core.hangs_until.get() => {
                    let ready = self.ready.clone();
                    self.run_on(&entry.core, entry.core.hangs_until.get() - self.now(), move || ready.push(id));
                    None
                }
                Some(entry) if entry.class == Class::Background && self.maybe_delay(&entry.core, id) => None,
                _ => tasks.start_poll(id, self.now(), self.config.busy_polls_max),
            }
        };
        let Some(runnable) = runnable else { return };
        let (low, high) = self.config.poll_ns;
        let cost = self.rngs.schedule.borrow_mut().range(low, high);
        let class = runnable.class.index();
        self.record(TraceKind::Poll, u64::from(id.slot) << 8 | class as u64);
        self.steps.set(self.steps.get() + 1);
        add(&runnable.core.metrics.busy_nanos_total[class], cost);
        self.poll(id, runnable);
        self.now.set(self.now() + cost);
        self.reap_exited_cores();
    }

    /// Randomly postpones a woken background task. Returns whether it did.
    fn maybe_delay(&self, core: &Rc<Core>, id: TaskId) -> bool {
        let ((one_in, longest), mut prng) = (core.node.background_delay.get(), self.rngs.pool.borrow_mut());
        let is_delayed = one_in > 0 && prng.one_in(one_in);
        if is_delayed {
            let ready = self.ready.clone();
            self.run_on(core, prng.below(longest + 1), move || ready.push(id));
        }
        is_delayed
    }

    fn poll(&self, id: TaskId, runnable: Runnable) {
        let _entered = context::enter(&runnable.core);
        let mut future = runnable.future; // declared after the guard, so that it is dropped in context even on a panic
        let mut cx = Context::from_waker(&runnable.waker);
        if runnable.cancelled || future.as_mut().poll(&mut cx).is_ready() {
            let entry = self.tasks.borrow_mut().remove(id);
            drop(entry);
        } else {
            self.put_back(id, future);
        }
    }

    /// Keeps the future for its next poll, or drops it if the task was killed while it ran.
    fn put_back(&self, id: TaskId, future: LocalFuture<()>) {
        let rest = match self.tasks.borrow_mut().get(id) {
            Some(entry) => entry.future.replace(future),
            None => Some(future),
        };
        drop(rest);
    }

    /// Applies `change` to the node's clock, and reschedules the node's sleeps.
    pub(super) fn change_clock(&self, node: &Node, change: impl FnOnce(&mut Clock)) {
        let mut clock = node.clock.get();
        change(&mut clock);
        node.clock.set(clock);
        self.record(TraceKind::Clock, node.index as u64);
        self.timers.borrow_mut().reschedule_sleeps(node.index, &clock);
    }
}

pub(super) struct LoopGuard(Rc<World>);

impl Drop for LoopGuard {
    fn drop(&mut self) {
        self.0.running.set(false);
    }
}
