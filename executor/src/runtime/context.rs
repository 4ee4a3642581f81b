//! What a core's thread knows of itself.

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
    pub(crate) core: CoreId,
    pub(crate) cores: usize,
    pub(crate) name: String,
    pub(crate) metrics: Rc<CoreMetrics>,
    pub(crate) rng: RefCell<Prng>,
    pub(crate) pool: PoolClient,
    pub(crate) helper_cpus: CpuSet,
    /// Started with the first log operation; never on io_uring.
    pub(crate) log_thread: OnceCell<LogThread>,
    pub(crate) tasks: Registry,
    /// What the first panicking task left, until the core's main loop ends with it.
    pub(crate) panic: Cell<Option<Box<dyn Any + Send>>>,
    /// Wakes the core's main loop, to look at `panic`.
    pub(crate) main: Cell<Option<Waker>>,
}

impl Core {
    /// Ends the core with a task's panic.
    pub(crate) fn fail(&self, panic: Box<dyn Any + Send>) {
        self.panic.set(Some(panic));
        if let Some(main) = self.main.take() {
            main.wake();
        }
    }
}

thread_local! {
    static CORE: RefCell<Option<Rc<Core>>> = const { RefCell::new(None) };
}

/// Runs `look` on this thread's core; `None` if the thread is none (a helper, the simulator, a plain thread).
pub(crate) fn try_with<T>(look: impl FnOnce(&Rc<Core>) -> T) -> Option<T> {
    CORE.try_with(|core| core.borrow().as_ref().map(look)).ok().flatten()
}

/// This thread's core.
#[track_caller]
pub(crate) fn current() -> Rc<Core> {
    match try_with(Rc::clone) {
        Some(core) => core,
        None => panic!("called outside of a core: only tasks started by run_cores, run_one or the simulator may"),
    }
}

/// Makes `core` this thread's core until the guard drops.
pub(crate) fn enter(core: Rc<Core>) -> Entered {
    CORE.with(|slot| {
        let before = slot.borrow_mut().replace(core);
        assert!(before.is_none(), "a thread runs one core at a time");
    });
    Entered
}

/// See [`enter`].
pub(crate) struct Entered;

impl Drop for Entered {
    fn drop(&mut self) {
        let core = CORE.with(|slot| slot.borrow_mut().take());
        drop(core);
    }
}

/// The backend of the running task.
#[track_caller]
pub(crate) fn backend() -> IoKind {
    match try_with(|core| core.kind) {
        Some(kind) => kind,
        None if sim::active() => IoKind::Sim,
        None => panic!("called outside of a core: only tasks started by run_cores, run_one or the simulator may"),
    }
}
