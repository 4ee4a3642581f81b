//! Accessors for the core that runs the calling task.

use std::rc::Rc;

use base::{CoreId, Prng};

use crate::backend::sim;
use crate::runtime::context::{backend, current};
use crate::types::{CoreMetrics, IoKind};

/// Returns the ID of the current core.
#[track_caller]
pub fn core() -> CoreId {
    match backend() {
        IoKind::Sim => sim::core(),
        _ => current().core,
    }
}

/// Returns the number of cores of the current node.
#[track_caller]
pub fn cores() -> usize {
    match backend() {
        IoKind::Sim => sim::cores(),
        _ => current().cores,
    }
}

/// Returns the I/O backend of the current core.
#[track_caller]
pub fn io_kind() -> IoKind {
    backend()
}

/// Returns the I/O backend of the current core and the reason for its choice, for status pages.
#[track_caller]
pub fn describe_io() -> String {
    match backend() {
        IoKind::Sim => "Sim: simulated".to_owned(),
        kind => format!("{kind:?}: {}", current().io_reason),
    }
}

/// Returns the counters of the current core.
#[track_caller]
pub fn metrics() -> Rc<CoreMetrics> {
    match backend() {
        IoKind::Sim => sim::metrics(),
        _ => Rc::clone(&current().metrics),
    }
}

/// Calls `f` with the core's PRNG, seeded by [`CoresConfig::seed`](crate::CoresConfig::seed). Not for secrets.
///
/// `f` must not call `with_rng`.
#[track_caller]
pub fn with_rng<T>(f: impl FnOnce(&mut Prng) -> T) -> T {
    match backend() {
        IoKind::Sim => sim::with_rng(f),
        _ => f(&mut current().rng.borrow_mut()),
    }
}

/// Returns the resident set size of the process. A simulated node reports 0, so that a run depends only on its seed.
pub fn resident_bytes() -> u64 {
    if sim::active() { 0 } else { crate::system::process::resident_bytes() }
}
