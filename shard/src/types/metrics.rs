//! A shard's counters.

use std::cell::RefCell;
use std::collections::BTreeMap;

pub(crate) use base::metrics::add;
use base::metrics::{LatencyHistogram, LongLatencyHistogram, SizeHistogram};

base::metrics! {
    /// Counters of one shard.
    pub struct ShardMetrics("basalt_shard_", ["core", "shard"]) {
        Counter turns_total "Turns that had at least one input.";
        Counter proposals_total "Entries proposed.";
        Counter applied_total "Entries applied.";
        Counter applies_delayed_total "Entries that followers have gathered, to apply them together.";
        Counter log_commits_total "Log commits, each one durable write.";
        Counter log_waits_total "Log writes that waited for the node's budget of writes.";
        Counter log_overtakes_total "Turns in which leaders applied committed entries ahead of a slow log write.";
        Counter engine_refusals_total "Engine writes that were refused because they would block, and retried.";
        Counter flushes_total "Flushes that the shard requested.";
        Counter flushes_refused_total "Flushes that failed for lack of disk space. They are retried.";
        Counter splits_total "Splits applied.";
        Counter load_splits_total "Hot regions that this shard's leaders have split.";
        Counter moves_in_total "Regions that migrated in from another shard.";
        Counter move_linked_bytes_total "Bytes of SSTs that incoming migrations have linked.";
        Counter move_written_bytes_total "Bytes of keys and values that incoming migrations have written.";
        Counter merges_total "Merges committed.";
        Counter merge_rollbacks_total "Merges rolled back.";
        Counter range_cache_loaded_bytes_total "Bytes that were loaded into the range cache.";
        Counter range_cache_rows_total "Rows that scans read from the range cache.";
        Counter row_hits_total "Point reads served from the row cache.";
        Counter row_misses_total "Point reads that missed the row cache and found their key in the engine.";
        Counter ingests_total "Snapshots installed, from SSTs or from inline data.";
        Counter imports_total "Imports that were applied by ingesting their SSTs.";
        Counter imports_inline_total "Small imports that a leader replicated as ordinary writes.";
        Counter import_files_lost_total "Committed imports whose files were missing or corrupt on this node.";
        Counter raft_sent_total "Raft messages that were sent.";
        Counter raft_received_total "Raft messages received for a local peer.";
        Counter raft_dropped_total "Raft messages dropped because the inbox was full.";
        Counter lease_renewals_total "ReadIndex requests that renew a lease before a read needs it.";
        Counter wakeups_total "Sleeping peers that were woken.";
        Counter checked_peers_total "Visits to peers by periodic checks. They skip peers that sleep and need nothing.";
        Counter read_index_total "ReadIndex requests by leaders without a lease, and by followers.";
        Counter leave_granted_total "Migration permits granted.";
        Counter leave_refused_total "Migration permits refused because the quorum needs the peer.";
        Counter divergence_total "Replicas closed because they diverged from the majority.";
        Counter compared_bytes_total "Bytes of keys and values read to compare replicas.";
        Counter snapshots_sent_total "Snapshot transfers started.";
        Counter snapshots_outdated_total "Snapshots for a repair that were aborted, because the peer had applied later entries.";
        Counter snapshot_read_bytes_total "Bytes of keys and values read for snapshots, after rate limiting.";
        Counter gc_scanned_total "Write records that GC scanned.";
        Counter gc_deleted_total "Write records that the GC worker deleted, with their values.";
        Counter gc_regions_total "Region sweeps that GC completed.";
        Counter measured_bytes_total "Bytes read by region size scans. A sampled key counts as at least 8 KiB.";
        Counter compactions_total "Ranges that were compacted for their dead data.";
        Counter throttled_writes_total "Writes that were delayed or refused for compaction debt.";
        Counter cold_rewritten_bytes_total "Bytes of rarely read SSTs that were rewritten with zstd.";
        Counter hot_rewritten_bytes_total "Bytes of often read SSTs that were rewritten with LZ4.";
        Counter scrubbed_bytes_total "Bytes that the scrub has verified.";
        Counter scrub_passes_total "Passes of the scrub over all SSTs.";
        Counter corruptions_total "Corrupt SSTs that were found.";
        Counter repairs_total "Corrupt SSTs that were dropped after their data had been replaced.";
        Counter disk_refused_total "Appends dropped because the disk is exhausted.";
        Counter log_stalls_total "Log writes that exceeded the stall timeout.";
        Gauge awake_peers "Peers that get ticks. The others hibernate or are queued.";
        Gauge queued_peers "Peers that wait for their turn to wake up after a failure or restart.";
        Gauge log_bytes "Bytes of log on disk.";
        Gauge log_unflushed_bytes "Bytes of log that a restart would replay.";
        Gauge import_staged_files "Files of the whole node that wait to be ingested. Only shard 0 counts them.";
        Gauge inbox_bytes "Bytes of proposals in the inbox.";
        ..raft: RaftMetrics
    }
}

/// The histograms and labelled counters of a shard's Raft loop.
#[derive(Debug, Default)]
pub(crate) struct RaftMetrics {
    log_syncs: LatencyHistogram,
    pub(crate) applies: LatencyHistogram,
    pub(crate) readies: LongLatencyHistogram,
    pub(crate) ticks: LongLatencyHistogram,
    pub(crate) log_lag: SizeHistogram<2, 20>,
    pub(crate) region_bytes: SizeHistogram<{ 1 << 20 }, 20>,
    pub(crate) region_keys: SizeHistogram<1, 30>,
    pub(crate) written_bytes: SizeHistogram<256, 24>,
    pub(crate) written_keys: SizeHistogram<1, 24>,
    /// How often a peer was reported unreachable, by its store.
    pub(crate) unreachable: RefCell<BTreeMap<u64, u64>>,
}

impl ShardMetrics {
    pub(crate) fn raft(&self) -> &RaftMetrics {
        &self.raft
    }

    /// Returns the durations of the log commits, for leaders and followers alike.
    pub fn log_syncs(&self) -> &LatencyHistogram {
        &self.raft.log_syncs
    }
}
