//! Counters of one core.

use std::cell::Cell;

use super::config::Class;

/// Counters of one core. They are plain cells, because no other core writes them. Arrays are indexed by
/// [`Class::index`].
#[derive(Debug, Default)]
pub struct CoreMetrics {
    /// Tasks spawned and not yet finished.
    pub tasks: Cell<u64>,
    /// Tasks ever spawned.
    pub tasks_spawned_total: Cell<u64>,
    /// Polls of tasks, per class.
    pub polls_total: [Cell<u64>; Class::COUNT],
    /// Nanoseconds spent in polls, per class.
    pub busy_nanos_total: [Cell<u64>; Class::COUNT],
    /// Polls that took longer than [`STALL_THRESHOLD`](crate::STALL_THRESHOLD), per class.
    pub stalls_total: [Cell<u64>; Class::COUNT],
    /// The longest of these stalls in nanoseconds, per class.
    pub stall_nanos_max: [Cell<u64>; Class::COUNT],
    /// Wake-ups from other threads.
    pub remote_wakes_total: Cell<u64>,
    /// Unfinished jobs in the blocking pool, per class.
    pub blocking_queued: [Cell<u64>; Class::COUNT],
    /// Jobs ever submitted to the blocking pool, per class.
    pub blocking_total: [Cell<u64>; Class::COUNT],
    /// Batches of cache misses submitted to the blocking pool.
    pub read_batches_total: Cell<u64>,
    /// Writes to log files.
    pub log_writes_total: Cell<u64>,
    /// Bytes written to log files.
    pub log_bytes_total: Cell<u64>,
    /// Operations on log files that made bytes durable: syncs, and writes to files opened with `O_DSYNC`.
    pub log_durable_total: Cell<u64>,
    /// Log operations started and not yet finished.
    pub log_queued: Cell<u64>,
    /// Calls of `io_uring_enter` on the core's ring.
    pub ring_enters_total: Cell<u64>,
    /// Batches of completions that did not fit into the completion queue. The kernel keeps the rest for the next batch.
    pub ring_overflows_total: Cell<u64>,
    /// Receives that found no free provided buffer and were resubmitted.
    pub ring_buffer_shortages_total: Cell<u64>,
}

pub(crate) fn add(counter: &Cell<u64>, by: u64) {
    counter.set(counter.get().wrapping_add(by));
}

pub(crate) fn decrement(gauge: &Cell<u64>) {
    gauge.set(gauge.get().saturating_sub(1));
}
