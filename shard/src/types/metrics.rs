//! A shard's counters.

use std::cell::Cell;

/// Counters of one shard.
#[derive(Debug, Default)]
pub struct ShardMetrics {
    /// Turns that had at least one input.
    pub turns_total: Cell<u64>,
    /// Entries proposed.
    pub proposals_total: Cell<u64>,
    /// Entries applied.
    pub applied_total: Cell<u64>,
    /// Log commits, each one durable write.
    pub log_commits_total: Cell<u64>,
    /// Engine writes that were refused because they would block, and retried.
    pub engine_refusals_total: Cell<u64>,
    /// Flushes that the shard requested.
    pub flushes_total: Cell<u64>,
    /// Flushes that failed for lack of disk space. They are retried.
    pub flushes_refused_total: Cell<u64>,
    /// Splits applied.
    pub splits_total: Cell<u64>,
    /// Regions that migrated in from another shard.
    pub moves_in_total: Cell<u64>,
    /// Merges committed.
    pub merges_total: Cell<u64>,
    /// Merges rolled back.
    pub merge_rollbacks_total: Cell<u64>,
    /// Point reads served from the row cache.
    pub row_hits_total: Cell<u64>,
    /// Point reads that missed the row cache and found their key in the engine.
    pub row_misses_total: Cell<u64>,
    /// Snapshots installed, from SSTs or from inline data.
    pub ingests_total: Cell<u64>,
    /// Raft messages that were sent.
    pub raft_sent_total: Cell<u64>,
    /// Raft messages received for a local peer.
    pub raft_received_total: Cell<u64>,
    /// Raft messages dropped because the inbox was full.
    pub raft_dropped_total: Cell<u64>,
    /// ReadIndex requests by leaders without a lease, and by followers.
    pub read_index_total: Cell<u64>,
    /// Migration permits granted.
    pub leave_granted_total: Cell<u64>,
    /// Migration permits refused because the quorum needs the peer.
    pub leave_refused_total: Cell<u64>,
    /// Replicas closed because they diverged from the majority.
    pub divergence_total: Cell<u64>,
    /// Snapshot transfers started.
    pub snapshots_sent_total: Cell<u64>,
    /// Bytes of keys and values read for snapshots, counted once the rate limiter admits them.
    pub snapshot_read_bytes_total: Cell<u64>,
    /// Write records that GC scanned.
    pub gc_scanned_total: Cell<u64>,
    /// Write records that GC deleted, with their values. The engine counts those that compactions drop.
    pub gc_deleted_total: Cell<u64>,
    /// Region sweeps that GC completed.
    pub gc_regions_total: Cell<u64>,
    /// Bytes of keys and values found by region size scans.
    pub measured_bytes_total: Cell<u64>,
    /// Ranges that were compacted for their dead data.
    pub compactions_total: Cell<u64>,
    /// Writes that were delayed or refused for compaction debt.
    pub throttled_writes_total: Cell<u64>,
    /// Bytes that the scrub has verified.
    pub scrubbed_bytes_total: Cell<u64>,
    /// Passes of the scrub over all SSTs.
    pub scrub_passes_total: Cell<u64>,
    /// Corrupt SSTs that were found.
    pub corruptions_total: Cell<u64>,
    /// Corrupt SSTs that were dropped after their data had been replaced.
    pub repairs_total: Cell<u64>,
    /// Appends dropped because the disk is exhausted.
    pub disk_refused_total: Cell<u64>,
    /// Log writes that took longer than `log_stall`.
    pub log_stalls_total: Cell<u64>,
    /// Bytes of log on disk.
    pub log_bytes: Cell<u64>,
    /// Bytes of log that a restart would replay.
    pub log_unflushed_bytes: Cell<u64>,
    /// Bytes of proposals in the inbox.
    pub inbox_bytes: Cell<u64>,
}

/// Adds to a counter.
pub(crate) fn add(cell: &Cell<u64>, by: u64) {
    cell.set(cell.get() + by);
}
