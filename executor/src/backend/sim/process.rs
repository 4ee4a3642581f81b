//! Starting, pausing and terminating a node's process.
//!
//! The tasks and jobs of a terminated process are dropped in their core's context, and none of them runs afterwards.

use super::context::{self, Core};
use super::node::Node;
use super::task::{self, TaskId};
use super::timer::Event;
use super::world::{TraceKind, World};
use crate::types::{Class, LocalFuture};
use base::CoreId;
use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Poll, Waker};

/// Work that waits for a pause to end.
pub(super) enum Parked {
    /// A woken task.
    Task(TaskId),
    /// A blocking job.
    Work(Rc<Core>, Box<dyn FnOnce()>),
}

impl Parked {
    /// Drops the work in its core's context.
    pub(super) fn discard(self) {
        if let Parked::Work(core, work) = self {
            let _entered = context::enter(&core);
            drop(work);
        }
    }
}

pub(super) struct Process {
    pub(super) cores: Vec<Rc<Core>>,
    /// The number of cores whose `main` has not returned; `None` if the process has no `main` and runs until killed.
    pub(super) mains: Option<usize>,
    pub(super) stopping: bool,
    pub(super) stop_wakers: Vec<Waker>,
}

/// How a process terminates.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ExitKind {
    /// Every `main` returned. Connections are closed, and the disk is unaffected.
    Exit,
    /// SIGKILL. Connections are reset, and written data survives.
    Killed,
    /// Power loss. Connections are reset, and unsynced writes are randomly lost or torn.
    PowerLoss,
}

impl World {
    /// Starts a process on `node`, and runs `main`, if given, on each core.
    pub(super) fn start(
        self: &Rc<Self>,
        node: &Rc<Node>,
        cores: usize,
        main: Option<&dyn Fn(CoreId) -> LocalFuture<()>>,
    ) {
        assert!(!node.is_running(), "node {:?} is already running", node.name);
        let count = u16::try_from(cores).expect("at most 65535 cores");
        let mut prng = self.rngs.node.borrow_mut().fork();
        node.generation.set(node.generation.get() + 1);
        let mut clock = node.clock.get();
        // The monotonic clock restarts at a random time between 1 and 1000 seconds.
        clock.reboot(self.now(), prng.range(1_000_000_000, 1_000_000_000_000));
        node.clock.set(clock);
        self.record(TraceKind::Start, (node.index as u64) << 16 | u64::from(count));
        let cores: Vec<Rc<Core>> = (0..count)
            .map(|id| {
                Rc::new(Core {
                    world: self.clone(),
                    node: node.clone(),
                    generation: node.generation.get(),
                    id: CoreId(id),
                    cores,
                    rng: RefCell::new(prng.fork()),
                    metrics: Rc::default(),
                    exited: Cell::new(false),
                    hangs_until: Cell::new(0),
                })
            })
            .collect();
        *node.process.borrow_mut() = Some(Process {
            cores: cores.clone(),
            mains: main.map(|_| cores.len()),
            stopping: false,
            stop_wakers: Vec::new(),
        });
        let Some(main) = main else { return };
        for core in &cores {
            let future = {
                let _entered = context::enter(core);
                main(core.id)
            };
            let (world, exited) = (self.clone(), core.clone());
            task::spawn_on(core, Class::Foreground, async move {
                future.await;
                world.returned.borrow_mut().push(exited);
            });
        }
    }

    /// Stops the cores whose `main` has returned. The process exits with its last core.
    pub(super) fn reap_exited_cores(self: &Rc<Self>) {
        if self.returned.borrow().is_empty() {
            return;
        }
        for core in self.returned.take() {
            if !core.is_alive() {
                continue;
            }
            core.exited.set(true);
            self.drop_tasks(|other| Rc::ptr_eq(other, &core));
            let left = core.node.process.borrow_mut().as_mut().and_then(|process| {
                process.mains = process.mains.map(|mains| mains - 1);
                process.mains
            });
            if left == Some(0) {
                self.terminate_process(&core.node, ExitKind::Exit);
            }
        }
    }

    /// Terminates a node's process and drops its tasks in their own context.
    pub(super) fn terminate_process(self: &Rc<Self>, node: &Rc<Node>, exit: ExitKind) {
        let process = node.process.take();
        if process.is_none() && exit != ExitKind::PowerLoss {
            return;
        }
        self.record(TraceKind::End, (node.index as u64) << 8 | exit as u64);
        // A power loss affects the disk even without a process.
        let Some(process) = process else { return self.apply_exit_to_disk(node, exit) };
        node.generation.set(node.generation.get() + 1);
        node.paused.set(false);
        let parked = node.parked.take();
        // After a crash, reset the connections first: dropping the tasks would close them with a normal EOF.
        if exit != ExitKind::Exit {
            self.abort_sockets(node.index);
        }
        self.drop_tasks(|core| core.node.index == node.index);
        self.abort_sockets(node.index);
        parked.into_iter().for_each(Parked::discard);
        node.pool.clear();
        self.apply_exit_to_disk(node, exit);
        self.drop_events(node, exit);
        let _entered = process.cores.first().map(context::enter);
        drop(process.stop_wakers);
    }

    fn drop_tasks(&self, pick: impl Fn(&Rc<Core>) -> bool) {
        let entries = self.tasks.borrow_mut().remove_all(&pick);
        for entry in entries {
            let core = entry.core.clone();
            let _entered = context::enter(&core);
            drop(entry);
        }
    }

    /// Drops the node's pending jobs. Its disk operations complete, unless the power failed.
    fn drop_events(self: &Rc<Self>, node: &Node, exit: ExitKind) {
        let events = self.timers.borrow_mut().take_all(|event| event.owner() == Some(node.index));
        for event in events {
            match event {
                Event::Work { core, work } => Parked::Work(core, work).discard(),
                Event::Disk { done, .. } if exit != ExitKind::PowerLoss => done(self),
                other => drop(other),
            }
        }
    }

    /// Stops polling the node's tasks for `nanos`.
    pub(super) fn pause(&self, node: &Node, nanos: u64) {
        self.record(TraceKind::Pause, (node.index as u64) << 48 | nanos & 0xFFFF_FFFF);
        node.paused.set(true);
        node.pauses.set(node.pauses.get() + 1);
        self.after(nanos, Event::Resume { node: node.index, pause: node.pauses.get() });
    }

    pub(super) fn resume(&self, node: usize, pause: u64) {
        let node = self.node(node);
        if node.pauses.get() == pause {
            node.paused.set(false);
            for parked in node.parked.take() {
                match parked {
                    Parked::Task(id) => self.ready.push(id),
                    Parked::Work(core, work) => self.run_work(core, work),
                }
            }
        }
    }

    /// Runs a blocking job, or parks it while the node is paused. Drops it if its process is gone.
    pub(super) fn run_work(&self, core: Rc<Core>, work: Box<dyn FnOnce()>) {
        if core.node.paused.get() {
            core.node.parked.borrow_mut().push(Parked::Work(core.clone(), work));
            return;
        }
        let _entered = context::enter(&core);
        if core.generation == core.node.generation.get() { work() } else { drop(work) }
    }

    /// Terminates all processes and drops all events, so that no reference cycle keeps the world alive.
    pub(super) fn tear_down(self: &Rc<Self>) {
        let nodes = self.nodes.borrow().clone();
        for node in &nodes {
            self.terminate_process(node, ExitKind::Killed);
        }
        let events = self.timers.borrow_mut().take_all(|_| true);
        drop(events);
    }
}

/// Resolves when the node is asked to shut down ([`super::Sim::stop`]).
pub(crate) fn shutdown_signal() -> impl Future<Output = ()> {
    let core = context::current();
    poll_fn(move |cx| match &mut *core.node.process.borrow_mut() {
        Some(process) if core.is_alive() => {
            if process.stopping {
                return Poll::Ready(());
            }
            if !process.stop_wakers.iter().any(|waker| waker.will_wake(cx.waker())) {
                process.stop_wakers.push(cx.waker().clone());
            }
            Poll::Pending
        }
        _ => Poll::Pending,
    })
}

/// Requests shutdown of the current node, as SIGTERM does.
pub(crate) fn request_shutdown() {
    context::current().node.stop();
}
