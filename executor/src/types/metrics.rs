//! Counters of one core.

use std::cell::Cell;

pub(crate) use base::metrics::add;

use super::config::Class;

base::metrics! {
    /// Counters of one core. They are plain cells, because no other core writes them. Arrays are indexed by
    /// [`Class::index`].
    pub struct CoreMetrics("basalt_core_", ["core"]) {
        Gauge tasks "Tasks spawned and not yet finished.";
        Counter tasks_spawned_total "Tasks ever spawned.";
        Counter polls_total["class": Class::ALL, Class::name] "Polls of tasks.";
        Counter busy_nanos_total as busy_nanoseconds_total["class": Class::ALL, Class::name] "Time spent in polls.";
        Counter stalls_total["class": Class::ALL, Class::name] "Polls that exceeded the stall threshold.";
        Gauge stall_nanos_max as stall_nanoseconds_max["class": Class::ALL, Class::name] "The longest stall.";
        Counter remote_wakes_total "Wake-ups from other threads.";
        Gauge blocking_queued["class": Class::ALL, Class::name] "Unfinished jobs in the blocking pool.";
        Counter blocking_total["class": Class::ALL, Class::name] "Jobs submitted to the blocking pool.";
        Counter read_batches_total "Batches of cache misses submitted to the blocking pool.";
        Counter log_writes_total "Writes to log files.";
        Counter log_bytes_total "Bytes written to log files.";
        Counter log_durable_total "Syncs of log files, and writes to log files opened with `O_DSYNC`.";
        Gauge log_queued "Log operations started and not yet finished.";
        Counter ring_enters_total "Calls of `io_uring_enter` on the core's ring.";
        Counter ring_overflows_total "Batches of completions that overflowed the completion queue. None is lost.";
        Counter ring_buffer_shortages_total "Receives that found no free provided buffer and were resubmitted.";
    }
}

pub(crate) fn decrement(gauge: &Cell<u64>) {
    gauge.set(gauge.get().saturating_sub(1));
}
