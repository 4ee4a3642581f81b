//! Facts about the core that runs the calling task.

use std::rc::Rc;

use base::{CoreId, Prng};

use crate::backend::sim;
use crate::runtime::context::{backend, current};
use crate::types::{CoreMetrics, IoKind};

/// The core that the running task lives on.
#[track_caller]
pub fn core() -> CoreId {
    match backend() {
        IoKind::Sim => sim::core(),
        _ => current().core,
    }
}

/// How many cores the node of the running task has.
#[track_caller]
pub fn cores() -> usize {
    match backend() {
        IoKind::Sim => sim::cores(),
        _ => current().cores,
    }
}

/// What the running task's core does its I/O with.
#[track_caller]
pub fn io_kind() -> IoKind {
    backend()
}

/// The counters of the running task's core.
#[track_caller]
pub fn metrics() -> Rc<CoreMetrics> {
    match backend() {
        IoKind::Sim => sim::metrics(),
        _ => Rc::clone(&current().metrics),
    }
}

/// Draws from the core's own random numbers, seeded by [`CoresConfig::seed`](crate::CoresConfig::seed). Not for secrets.
///
/// `draw` must not call `with_rng` itself.
#[track_caller]
pub fn with_rng<T>(draw: impl FnOnce(&mut Prng) -> T) -> T {
    match backend() {
        IoKind::Sim => sim::with_rng(draw),
        _ => draw(&mut current().rng.borrow_mut()),
    }
}
