//! How often this thread has asked RocksDB for something: a request's price in calls repeats where its time does not.

use std::cell::Cell;

/// Calls of one thread since it began. What helpers do for a core is not among the core's.
#[derive(Debug, Default)]
pub struct EngineCalls {
    /// Keys that were looked up.
    pub gets_total: Cell<u64>,
    /// Iterators that were made.
    pub iterators_total: Cell<u64>,
    /// Iterators that were placed by key, or at an end.
    pub seeks_total: Cell<u64>,
    /// Steps of iterators, up or down.
    pub steps_total: Cell<u64>,
    /// Changes in the batches that were written.
    pub writes_total: Cell<u64>,
}

thread_local! {
    static CALLS: EngineCalls = {
        // These counters replace RocksDB's own per-thread ones, which cost a thread-local lookup for each comparison of keys.
        rocksdb::perf::set_perf_stats(rocksdb::PerfStatsLevel::Disable);
        EngineCalls::default()
    };
}

/// Reads the counters of the calling thread.
pub fn with_calls<T>(read: impl FnOnce(&EngineCalls) -> T) -> T {
    CALLS.with(read)
}

/// Adds to one of them. Cost: about a nanosecond.
pub(super) fn count(which: impl FnOnce(&EngineCalls) -> &Cell<u64>, calls: usize) {
    CALLS.with(|all| {
        let cell = which(all);
        cell.set(cell.get() + calls as u64);
    });
}
