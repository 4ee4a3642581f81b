//! Per-thread counts of RocksDB calls. Unlike timings, they measure a request's cost reproducibly.

use std::cell::Cell;

/// The RocksDB calls of one thread since it started. A core's counts exclude its work on the blocking pool.
#[derive(Debug, Default)]
pub struct CallCounts {
    /// Keys that were looked up.
    pub gets_total: Cell<u64>,
    /// Iterators that were created.
    pub iterators_total: Cell<u64>,
    /// Seeks to a key or to either end.
    pub seeks_total: Cell<u64>,
    /// Calls of `next` and `prev`.
    pub steps_total: Cell<u64>,
    /// Operations in written batches.
    pub writes_total: Cell<u64>,
}

thread_local! {
    static CALLS: CallCounts = {
        // These counters replace RocksDB's perf context, which costs a thread-local lookup per key comparison.
        rocksdb::perf::set_perf_stats(rocksdb::PerfStatsLevel::Disable);
        CallCounts::default()
    };
}

/// Reads the counters of the calling thread.
pub fn with_call_counts<T>(read: impl FnOnce(&CallCounts) -> T) -> T {
    CALLS.with(read)
}

/// Adds `calls` to one counter. Costs about a nanosecond.
pub(super) fn count(counter: impl FnOnce(&CallCounts) -> &Cell<u64>, calls: usize) {
    CALLS.with(|all| {
        let cell = counter(all);
        cell.set(cell.get() + calls as u64);
    });
}
