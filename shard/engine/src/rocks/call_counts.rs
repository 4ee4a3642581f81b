//! Per-thread counts of RocksDB calls. Unlike timings, they measure a request's cost reproducibly.

use std::cell::Cell;

base::metrics! {
    /// The RocksDB calls of one thread since it started. A core's counts exclude its work on the blocking pool.
    pub struct CallCounts("basalt_core_engine_", ["core"]) {
        Counter gets_total "Keys looked up in RocksDB.";
        Counter iterators_total "RocksDB iterators created.";
        Counter page_cache_reads_total "Blocks that missed the block cache and were read from the page cache.";
        Counter seeks_total "Iterator seeks to a key or to either end.";
        Counter steps_total "Iterator calls of `next` and `prev`.";
        Counter writes_total "Operations in RocksDB write batches.";
    }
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
