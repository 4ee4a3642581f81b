//! The thread-local state of a core.

use std::any::Any;
use std::cell::{Cell, OnceCell, RefCell};
use std::rc::Rc;
use std::task::Waker;

use base::{CoreId, Prng};

use super::registry::Registry;
use crate::backend::sim;
use crate::pool::PoolClient;
use crate::pool::log_thread::LogThread;
use crate::system::affinity::CpuSet;
use crate::types::{CoreMetrics, IoKind};

/// One core of a running process. The simulator has its own.
pub(crate) struct Core {
    pub(crate) kind: IoKind,
    pub(crate) io_reason: String,
    pub(crate) core: CoreId,
    pub(crate) cores: usize,
    pub(crate) name: String,
    pub(crate) metrics: Rc<CoreMetrics>,
    pub(crate) rng: RefCell<Prng>,
    pub(crate) pool: PoolClient,
    pub(crate) pool_cpus: CpuSet,
    /// Started with the first log operation; never on io_uring.
    pub(crate) log_thread: OnceCell<LogThread>,
    pub(crate) tasks: Registry,
    /// The payload of a task's panic, held until the core's main loop takes it.
    pub(crate) panic: Cell<Option<Box<dyn Any + Send>>>,
    /// Wakes the core's main loop to check `panic`.
    pub(crate) main_waker: Cell<Option<Waker>>,
}

impl Core {
    /// Stops the core with a task's panic.
    pub(crate) fn fail(&self, panic: Box<dyn Any + Send>) {
        self.panic.set(Some(panic));
        if let Some(main) = self.main_waker.take() {
            main.wake();
        }
    }
}

thread_local! {
    static CORE: RefCell<Option<Rc<Core>>> = const { RefCell::new(None) };
}

/// Calls `f` with this thread's core. Returns `None` on other threads, such as pool threads or the simulator's.
pub(crate) fn try_with<T>(f: impl FnOnce(&Rc<Core>) -> T) -> Option<T> {
    CORE.try_with(|core| core.borrow().as_ref().map(f)).ok().flatten()
}

/// Returns this thread's core. Panics if the thread is not a core.
#[track_caller]
pub(crate) fn current() -> Rc<Core> {
    match try_with(Rc::clone) {
        Some(core) => core,
        None => panic!("called outside of a core; use run_cores, run_one or the simulator"),
    }
}

/// Makes `core` this thread's core until the guard drops.
pub(crate) fn enter(core: Rc<Core>) -> EnterGuard {
    assert!(CORE.replace(Some(core)).is_none(), "a thread runs one core at a time");
    EnterGuard
}

pub(crate) struct EnterGuard;

impl Drop for EnterGuard {
    fn drop(&mut self) {
        drop(CORE.take());
    }
}

/// Returns the backend of the running task.
#[track_caller]
pub(crate) fn backend() -> IoKind {
    match try_with(|core| core.kind) {
        Some(kind) => kind,
        None if sim::active() => IoKind::Sim,
        None => panic!("called outside of a core; use run_cores, run_one or the simulator"),
    }
}
