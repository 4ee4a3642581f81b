//! Records the duration of every poll, and reports tasks that block their core.

use std::time::Duration;

use super::context::Core;
use crate::types::Class;
use crate::types::metrics::add;

/// A poll that takes longer than this is counted and logged as a stall.
pub const STALL_THRESHOLD: Duration = Duration::from_millis(10);

const STALL_NANOS: u64 = STALL_THRESHOLD.as_nanos() as u64;

/// A poll that takes longer than this is logged at debug level.
const LONG_POLL_NANOS: u64 = 1_000_000;

pub(crate) fn record(core: &Core, class: Class, nanos: u64) {
    let (index, metrics) = (class.index(), &core.metrics);
    add(&metrics.polls_total[index], 1);
    add(&metrics.busy_nanos_total[index], nanos);
    if nanos > LONG_POLL_NANOS {
        record_long_poll(core, class, nanos);
    }
}

#[cold]
fn record_long_poll(core: &Core, class: Class, nanos: u64) {
    tracing::debug!(core = core.core.0, class = class.name(), held_us = nanos / 1000, "long poll");
    if nanos <= STALL_NANOS {
        return;
    }
    let (index, metrics) = (class.index(), &core.metrics);
    add(&metrics.stalls_total[index], 1);
    metrics.stall_nanos_max[index].set(metrics.stall_nanos_max[index].get().max(nanos));
    tracing::warn!(core = core.core.0, class = class.name(), held_ms = nanos / 1_000_000, "a task blocked its core");
}
