//! Counts the time of every poll, and reports tasks that hold their core for too long.

use std::time::Duration;

use super::context::Core;
use crate::types::Class;
use crate::types::metrics::add;

/// A poll that holds the core longer than this is counted and logged as a stall.
pub const STALL: Duration = Duration::from_millis(10);

const STALL_NANOS: u64 = STALL.as_nanos() as u64;

/// Counts a poll that took `nanos`.
pub(crate) fn record(core: &Core, class: Class, nanos: u64) {
    let (at, metrics) = (class.index(), &core.metrics);
    add(&metrics.polls_total[at], 1);
    add(&metrics.busy_nanos_total[at], nanos);
    if nanos > STALL_NANOS {
        stalled(core, class, nanos);
    }
}

#[cold]
fn stalled(core: &Core, class: Class, nanos: u64) {
    let (at, metrics) = (class.index(), &core.metrics);
    add(&metrics.stalls_total[at], 1);
    metrics.stall_nanos_max[at].set(metrics.stall_nanos_max[at].get().max(nanos));
    tracing::warn!(core = core.core.0, class = class.name(), held_ms = nanos / 1_000_000, "a task held its core");
}
