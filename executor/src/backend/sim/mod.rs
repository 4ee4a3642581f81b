//! The deterministic backend: a whole cluster in one thread.
//!
//! A [`Sim`] owns nodes, and a node owns cores, a clock, sockets and an in-memory disk. One loop polls the tasks of all
//! nodes, and picks among the runnable ones with a seeded PRNG. Time is virtual: it advances a little with every poll,
//! and jumps to the next event when no task is runnable. The same seed gives the same run in any process.
//! [`Sim::event_hash`] verifies that: it covers every scheduling decision, timer, message and disk operation.
//!
//! ```text
//!   Sim (driver)                     the test: faults, run_for, assertions
//!     └─ World                       virtual time, seeded PRNGs, event hash, the loop
//!          ├─ tasks ─ ready queue    polls; a waker only pushes a task ID
//!          ├─ timers                 all future events: sleeps, segments, disk completions
//!          ├─ net                    connections, listeners, links with their faults
//!          └─ nodes ─ clock, disk    state that survives a kill
//! ```
//!
//! Calls such as `spawn_local`, `now` and I/O find their node and core in a thread-local, which the loop sets for each
//! poll and each drop of a task. No borrow of the world may be held while outside code runs, including wakers.
//!
//! Not modelled: parallel cores (all polls share one virtual timeline, so their costs add up), and duplicated or
//! reordered packets (streams are reliable, like TCP).

mod clock;
mod config;
mod context;
mod disk;
mod driver;
mod net;
mod node;
mod pool;
mod process;
mod promise;
mod task;
#[cfg(test)]
mod tests;
mod timer;
mod world;

use crate::types::CoreMetrics;
use base::{CoreId, Instant, Prng, UnixTime};
use std::rc::Rc;

pub use config::{Delay, Link, SimConfig};
pub use context::active;
pub(crate) use disk::SimLogFile;
pub(crate) use disk::fs;
pub use disk::{DiskCounters, SimDisk};
pub use driver::{Sim, SimNode, current_machine};
pub(crate) use net::{SimHandoff, SimListener, SimStream};
pub use pool::sleep_in_job;
pub(crate) use pool::{blocking, blocking_wait, file_thread};
pub(crate) use process::{request_shutdown, shutdown_signal};
pub(crate) use task::{SimTask, spawn_local};
pub(crate) use timer::{Sleep, sleep_until};

/// Returns the current node's monotonic time. The clock may drift, and restarts at a random value with the process.
pub(crate) fn now() -> Instant {
    context::with(|core| core.node.clock.get().now(core.world.now()))
}

/// Returns the current node's boot time, which includes suspends.
pub(crate) fn boottime() -> Instant {
    context::with(|core| core.node.clock.get().boottime(core.world.now()))
}

/// Returns the current node's wall-clock time, which [`Sim::step_clock`] steps.
pub(crate) fn unix_time() -> UnixTime {
    context::with(|core| core.node.clock.get().unix_time(core.world.now()))
}

pub(crate) fn core() -> CoreId {
    context::with(|core| core.id)
}

pub(crate) fn cores() -> usize {
    context::with(|core| core.cores)
}

/// Calls `f` with the current core's PRNG. Calls must not be nested.
pub(crate) fn with_rng<T>(f: impl FnOnce(&mut Prng) -> T) -> T {
    f(&mut context::current().rng.borrow_mut())
}

pub(crate) fn metrics() -> Rc<CoreMetrics> {
    context::with(|core| core.metrics.clone())
}
