//! Settings of a shard, with the reason for each default.

use std::time::Duration;

use base::TokenBucket;

use super::gc::GcConfig;
use super::lines::LineFaults;
use super::pessimistic::PessimisticConfig;
use super::planted::PlantedFault;

/// How a shard splits, flushes and holds back.
#[derive(Clone, Debug)]
pub struct ShardConfig {
    /// A region above this many bytes is split (`coprocessor.region-max-size`).
    pub region_max_bytes: u64,
    /// The pieces that a split leaves (`coprocessor.region-split-size`).
    pub region_split_bytes: u64,
    /// A region above this many keys is split (`coprocessor.region-max-keys`).
    pub region_max_keys: u64,
    /// The pieces, in keys (`coprocessor.region-split-keys`).
    pub region_split_keys: u64,
    /// A region's size is measured again after this many bytes were written to it
    /// (`raftstore.region-split-check-diff`).
    pub split_check_diff_bytes: u64,
    /// Most pieces of one split (`coprocessor.batch-split-limit`). The rest follows with the next check.
    pub batch_split_limit: usize,
    /// Log that a restart may have to replay, per shard. 256 MiB replay within seconds.
    pub replay_cap_bytes: u64,
    /// The replay writes batches of so much data: enough that their keys are near each other once they are in order. A restart
    /// with 256 MiB of small puts took 4.5 s with 8 MiB, and 3.2 s with 32 (2026-12). Up to three such batches are in memory at once.
    pub replay_batch_bytes: usize,
    /// A flush is due once this much of the log is not covered by one: half the cap, so that the other half has room
    /// while the flush runs.
    pub flush_at_bytes: u64,
    /// It is due sooner in a shard with little data: once the memtables have a quarter of what the files have, and at least this much
    /// (`basalt.flush-min-size`). Large memtables save compactions only where there is much to rewrite, and in small ones the
    /// processor's cache helps: a put took a fifth less CPU with 16 MiB than with 128, flushes included (15 MiB of data, 2026-12).
    /// Not while a quarter of the memtables are locks and write records.
    pub flush_bytes_min: u64,
    /// A flush is due this long after the oldest write that none covers, so that an idle shard's log becomes free.
    pub flush_age: Duration,
    /// A region with at least so many bytes is copied to another shard while its peer goes on. A smaller one is frozen for its
    /// copy, which takes some tens of milliseconds.
    pub copy_ahead_bytes: u64,
    /// Largest raft entry, in bytes (`raftstore.raft-entry-max-size`).
    pub entry_max_bytes: u64,
    /// Entries that raw batches are cut into, and the largest batch that a core writes to the engine itself: above
    /// it, a write holds the core for milliseconds.
    pub entry_cut_bytes: usize,
    /// Proposals waiting for the turn, in bytes, before writers are made to wait.
    pub inbox_max_bytes: usize,
    /// Raft entries that all peers together keep in memory, in bytes: 64 peers may have full caches, more than are busy at a time.
    pub entry_cache_bytes: usize,
    /// Raft messages of a core that wait to be sent, to all stores together, in bytes.
    pub raft_queue_bytes: usize,
    /// Large requests that a core works on at a time, in bytes.
    pub request_bytes: u64,
    /// Responses of a core that no socket has taken yet, in bytes.
    pub response_bytes: u64,
    /// How long a writer waits for room before it is told that the server is busy.
    pub busy_wait: Duration,
    /// Raw keys end in an 8-byte timestamp (API V2), which a split key must not.
    pub versioned_raw_keys: bool,
    /// How long a log write may take before the shard's leaders are given up (`basalt.log-stall`). A healthy disk takes
    /// milliseconds, and after 700 ms of silence the others elect by themselves.
    pub log_stall: Duration,
    /// Time between raft ticks of peers with other voters.
    pub tick: Duration,
    /// Settings of raft itself, in ticks.
    pub raft: raftstore::RaftConfig,
    /// How garbage is collected.
    pub gc: GcConfig,
    /// Compaction checks, the scrub and flow control.
    pub maintenance: MaintenanceConfig,
    /// Time between two rounds in which leaders resolve their regions (`resolved-ts.advance-ts-interval`); zero: there are none.
    /// TiKV's, by which TiDB's patience goes.
    pub resolve_every: Duration,
    /// Where pessimistic locks are kept.
    pub pessimistic: PessimisticConfig,
    /// Memory for rows that were read lately, in bytes; 0 keeps none (`basalt.row-cache`, for all shards of a node).
    pub row_bytes: u64,
    /// Prepare merges that are ordered.
    pub merges: bool,
    /// How long a peer hears of no leader before it asks the placement driver whether it is a member still, and between two
    /// such questions. A region without a quorum costs a question of each of its peers every so often.
    pub leader_missing: Duration,
    /// Two replicas that differ end the program, whichever is wrong, for tests that must not miss it.
    pub halts_on_divergence: bool,
    /// What befalls raft messages on their way out, for tests.
    pub line_faults: Option<LineFaults>,
    /// A fault to make, for tests that must find it.
    pub planted: Option<PlantedFault>,
}

/// Compaction checks, the scrub and flow control. Rates and sizes are configured per node; a [`ShardConfig`] holds the shard's part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MaintenanceConfig {
    /// Time between checks for regions that need a compaction (`raftstore.region-compact-check-interval`); zero turns them off.
    pub check_interval: Duration,
    /// Least time between two compactions of a region for expired values (`storage.ttl-check-poll-interval`).
    pub ttl_interval: Duration,
    /// Read rate of the scrub (`basalt.scrub-max-bytes-per-sec`); 0 turns it off.
    pub scrub_bytes_per_second: u64,
    /// Time between two passes of the scrub (`basalt.scrub-interval`).
    pub scrub_interval: Duration,
    /// Whether writes are slowed while compactions lag (`storage.flow-control.enable`).
    pub flow_control: bool,
    /// Level-0 files from which writes are slowed (`storage.flow-control.l0-files-threshold`).
    pub l0_files_threshold: u64,
    /// Pending compaction bytes from which writes are slowed (`storage.flow-control.soft-pending-compaction-bytes-limit`).
    pub soft_pending_bytes: u64,
    /// Pending compaction bytes from which writes are refused (`storage.flow-control.hard-pending-compaction-bytes-limit`).
    pub hard_pending_bytes: u64,
}

impl Default for MaintenanceConfig {
    fn default() -> Self {
        MaintenanceConfig {
            check_interval: Duration::from_secs(10),
            ttl_interval: Duration::from_secs(60),
            scrub_bytes_per_second: 8 << 20,
            scrub_interval: Duration::from_secs(24 * 3600),
            flow_control: true,
            l0_files_threshold: 20,
            soft_pending_bytes: 192 << 30,
            hard_pending_bytes: 1024 << 30,
        }
    }
}

/// What the snapshots of a node may take of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotConfig {
    /// Bytes per second that all of them together read from its disks and write to them
    /// (`server.snap-io-max-bytes-per-sec`); 0 is no bound. A disk that serves requests besides has as much to spare, and a
    /// region of usual size is copied within seconds.
    pub bytes_per_second: u64,
    /// One with at most so many bytes of keys and values is written as one batch, without files and flushes. It is a core's
    /// work, so not more than a core may write by itself.
    pub small_bytes: u64,
}

impl SnapshotConfig {
    /// The bandwidth, of which a tenth of a second is saved up.
    pub fn bucket(&self) -> TokenBucket {
        TokenBucket::new(self.bytes_per_second, self.bytes_per_second / 10)
    }
}

impl Default for SnapshotConfig {
    fn default() -> Self {
        SnapshotConfig { bytes_per_second: 100 << 20, small_bytes: 64 << 10 }
    }
}

impl ShardConfig {
    /// The size of memtables that are flushed for their own sake, beside `file_bytes`: see [`flush_bytes_min`](Self::flush_bytes_min).
    pub fn early_flush_bytes(&self, file_bytes: u64) -> u64 {
        self.flush_bytes_min.max(file_bytes / 4)
    }

    /// A token bucket for the node's snapshot bandwidth.
    pub fn is_planted(&self, fault: PlantedFault) -> bool {
        self.planted == Some(fault)
    }
}

impl Default for ShardConfig {
    fn default() -> Self {
        ShardConfig {
            region_max_bytes: 384 << 20,
            region_split_bytes: 256 << 20,
            region_max_keys: 3_840_000,
            region_split_keys: 2_560_000,
            split_check_diff_bytes: 16 << 20,
            batch_split_limit: 10,
            replay_cap_bytes: 256 << 20,
            replay_batch_bytes: 32 << 20,
            flush_at_bytes: 128 << 20,
            flush_bytes_min: 16 << 20,
            flush_age: Duration::from_secs(600),
            copy_ahead_bytes: 2 << 20,
            entry_max_bytes: 8 << 20,
            entry_cut_bytes: 256 << 10,
            inbox_max_bytes: 64 << 20,
            entry_cache_bytes: 64 << 20,
            raft_queue_bytes: 256 << 20,
            request_bytes: 256 << 20,
            response_bytes: 256 << 20,
            busy_wait: Duration::from_secs(1),
            versioned_raw_keys: false,
            log_stall: Duration::from_millis(500),
            tick: Duration::from_millis(100),
            raft: raftstore::RaftConfig::default(),
            gc: GcConfig::default(),
            maintenance: MaintenanceConfig::default(),
            resolve_every: Duration::from_secs(20),
            pessimistic: PessimisticConfig::default(),
            row_bytes: 8 << 20,
            merges: true,
            leader_missing: Duration::from_secs(300),
            halts_on_divergence: false,
            line_faults: None,
            planted: None,
        }
    }
}
