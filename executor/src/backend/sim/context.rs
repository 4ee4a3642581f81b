//! The thread-local that identifies the simulated node and core of the running code.

use super::node::Node;
use super::world::World;
use crate::types::CoreMetrics;
use base::{CoreId, Prng};
use std::cell::{Cell, RefCell};
use std::rc::Rc;

/// One core of a simulated process.
pub(super) struct Core {
    pub(super) world: Rc<World>,
    pub(super) node: Rc<Node>,
    /// The generation of the node's process. It no longer matches the node's once the process has exited or was killed.
    pub(super) generation: u32,
    pub(super) id: CoreId,
    pub(super) cores: usize,
    pub(super) rng: RefCell<Prng>,
    pub(super) metrics: Rc<CoreMetrics>,
    /// Set when the core's `main` has returned. No task can be spawned after that.
    pub(super) exited: Cell<bool>,
    /// No task of the core runs before this world time.
    pub(super) hangs_until: Cell<u64>,
}

impl Core {
    /// Returns false once the process has exited or was killed, or this core's `main` has returned.
    pub(super) fn is_alive(&self) -> bool {
        self.generation == self.node.generation.get() && !self.exited.get()
    }
}

thread_local! {
    static ACTIVE: Cell<bool> = const { Cell::new(false) };
    static CURRENT: RefCell<Option<Rc<Core>>> = const { RefCell::new(None) };
}

/// Returns whether code of a simulated node is running on this thread.
pub fn active() -> bool {
    ACTIVE.get()
}

/// Calls `f` with the current core. `f` must not run code from outside the simulator.
pub(super) fn with<T>(f: impl FnOnce(&Rc<Core>) -> T) -> T {
    CURRENT.with_borrow(|current| f(current.as_ref().expect("called from a task of a simulated node")))
}

pub(super) fn current() -> Rc<Core> {
    with(Rc::clone)
}

/// Makes `core` current until the guard is dropped.
pub(super) fn enter(core: &Rc<Core>) -> EnterGuard {
    let previous = CURRENT.replace(Some(core.clone()));
    ACTIVE.set(true);
    EnterGuard { previous }
}

/// Restores the previous core when dropped.
pub(super) struct EnterGuard {
    previous: Option<Rc<Core>>,
}

impl Drop for EnterGuard {
    fn drop(&mut self) {
        ACTIVE.set(self.previous.is_some());
        drop(CURRENT.replace(self.previous.take()));
    }
}
