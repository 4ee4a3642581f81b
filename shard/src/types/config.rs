//! Shard configuration and the reasons for its defaults.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use base::TokenBucket;

use crate::staging::ImportConfig;
use crate::types::compare_config::CompareConfig;
use crate::types::injected_bug::InjectedBug;
use crate::types::load::LoadSplitConfig;
use crate::types::range_cache_config::RangeCacheConfig;

/// The configuration of a shard.
#[derive(Clone, Debug, smart_default::SmartDefault)]
pub struct ShardConfig {
    /// A region above this many bytes is split (`coprocessor.region-max-size`).
    #[default(384 << 20)]
    pub region_max_bytes: u64,
    /// Target size of the regions that a split creates (`coprocessor.region-split-size`).
    #[default(256 << 20)]
    pub region_split_bytes: u64,
    /// A region above this many keys is split (`coprocessor.region-max-keys`).
    #[default(3_840_000)]
    pub region_max_keys: u64,
    /// Target key count of the regions that a split creates (`coprocessor.region-split-keys`).
    #[default(2_560_000)]
    pub region_split_keys: u64,
    /// Bytes written to a region between two split checks (`raftstore.region-split-check-diff`).
    #[default(16 << 20)]
    pub split_check_diff_bytes: u64,
    /// Maximum split keys per split (`coprocessor.batch-split-limit`). The next check splits the rest.
    #[default(10)]
    pub batch_split_limit: usize,
    /// From this size, a region's size and garbage are estimated from SST properties. PD merges only smaller regions.
    #[default(64 << 20)]
    pub sampled_region_bytes: u64,
    /// When and where hot regions are split.
    pub load_split: LoadSplitConfig,
    /// Maximum bytes of log per shard that a restart has to replay. 256 MiB replay within seconds.
    #[default(256 << 20)]
    pub replay_cap_bytes: u64,
    /// Size of the sorted batches that the replay writes. Large batches improve key locality: replaying 256 MiB of
    /// small puts takes 4.5 s with 8 MiB and 3.2 s with 32 MiB. Up to three batches are in memory at once.
    #[default(32 << 20)]
    pub replay_batch_bytes: usize,
    /// Unflushed log bytes that trigger a flush. Half the replay cap, so that writes continue during the flush.
    #[default(128 << 20)]
    pub flush_at_bytes: u64,
    /// A shard flushes early once its memtables reach this size and a quarter of its SST size
    /// (`basalt.flush-min-size`), unless a quarter of them are locks and write records. Large memtables save
    /// compactions only on large shards, and small ones fit the CPU cache: with 15 MiB of data, a put takes 20% less
    /// CPU at 16 MiB than at 128 MiB, flushes included.
    #[default(16 << 20)]
    pub flush_bytes_min: u64,
    /// Age of the oldest unflushed write that triggers a flush, so that an idle shard can purge its log.
    #[default(Duration::from_secs(600))]
    pub flush_age: Duration,
    /// Minimum region size for a pre-copy. A smaller region is frozen while it is copied, for tens of milliseconds.
    #[default(2 << 20)]
    pub precopy_bytes: u64,
    /// Bytes of keys and values that a migration reads and writes at a time.
    #[default(256 << 10)]
    pub migration_chunk_bytes: usize,
    /// Maximum length of a raw key, and of an encoded transactional key (`storage.max-key-size`).
    #[default(super::key_limit::KeyLimit::DEFAULT_BYTES)]
    pub key_bytes_max: usize,
    /// Maximum size of a Raft entry, in bytes (`raftstore.raft-entry-max-size`).
    #[default(8 << 20)]
    pub entry_max_bytes: u64,
    /// Size at which raw batches are split into several entries, and of the write batches that a core writes itself. A
    /// larger write would block the core for milliseconds.
    #[default(256 << 10)]
    pub entry_cut_bytes: usize,
    /// Committed writes that followers gather before they apply them. The default is enough for a short transaction to
    /// take and release its locks within one batch, and a quarter of what a core writes at once.
    #[default(64 << 10)]
    pub delayed_apply_bytes: usize,
    /// The memory of the engine's index of locked keys. With more locks, reads search the lock CF. Short transactions
    /// hold far less at a time, and the default costs a node with 32 shards 32 MiB.
    #[default(1 << 20)]
    pub lock_index_bytes: usize,
    /// Bytes of proposals in the inbox above which writers wait.
    #[default(64 << 20)]
    pub inbox_max_bytes: usize,
    /// Bytes of cached Raft entries for all peers together. Enough for 64 full caches, more than are busy at a time.
    #[default(64 << 20)]
    pub entry_cache_bytes: usize,
    /// Bytes of outgoing Raft messages that a core queues for all stores together.
    #[default(256 << 20)]
    pub raft_queue_bytes: usize,
    /// The cores that connect to each other store; 0 to choose by the number of cores.
    pub raft_connections: usize,
    /// The node's limit on small log writes (`basalt.log-writes-per-second`). 0 follows the disk.
    pub log_writes_per_second: u64,
    /// How long writes wait for the next replication round.
    pub rounds: RoundConfig,
    /// The upper limit of the node's disk budget (`basalt.background-io-max-bytes-per-sec`); 0 means none.
    pub background_bytes_per_second: u64,
    /// How long leaders wait for their own log write before they go on with their followers alone. A healthy
    /// disk takes a millisecond or two, so the default keeps the extra steps off its path.
    #[default(Duration::from_millis(10))]
    pub slow_log_write: Duration,
    /// How long a throttled writer waits before it gets `ServerIsBusy`.
    #[default(Duration::from_secs(1))]
    pub busy_timeout: Duration,
    /// Raw keys end in an 8-byte timestamp (API V2), which split keys must omit.
    pub versioned_raw_keys: bool,
    /// How long a log write may take before the shard's leaders step down (`basalt.log-stall`). A healthy disk takes
    /// milliseconds, and followers start an election after 700 ms without a heartbeat.
    #[default(Duration::from_millis(500))]
    pub log_stall: Duration,
    /// Raft tick interval for peers that have other voters.
    #[default(Duration::from_millis(100))]
    pub tick: Duration,
    /// Raft settings, in ticks.
    pub raft: raftstore::RaftConfig,
    /// Whether idle regions hibernate (`raftstore.hibernate-regions`).
    #[default(true)]
    pub hibernates: bool,
    /// The most peers that one tick serves. More peers that are awake take turns, which bounds their heartbeats.
    #[default(2048)]
    pub peers_per_tick: usize,
    /// Queued peers that a shard wakes per tick. Each stays awake for about 15 ticks, so the loss or restart of a store
    /// adds the load of 15 times as many active regions to a shard, however many it has.
    #[default(64)]
    pub wakeups_per_tick: usize,
    /// Bytes of flushed Raft log that a shard keeps for lagging followers (`basalt.log-retention`).
    #[default(1 << 30)]
    pub log_retention_bytes: u64,
    /// GC settings.
    pub gc: GcConfig,
    /// Limits for imported files.
    pub import: ImportConfig,
    /// Compaction checks, the scrub and flow control.
    pub maintenance: MaintenanceConfig,
    /// The background comparison of replicas.
    pub compare: CompareConfig,
    /// Interval at which leaders advance the resolved timestamp (`resolved-ts.advance-ts-interval`); zero disables it.
    /// The default is TiKV's, which TiDB's timeouts assume.
    #[default(Duration::from_secs(20))]
    pub advance_ts_interval: Duration,
    /// Where pessimistic locks are kept.
    pub pessimistic: PessimisticConfig,
    /// This shard's part of the node's row cache, in bytes (`basalt.row-cache`); 0 disables it.
    #[default(8 << 20)]
    pub row_cache_bytes: u64,
    /// The cache of ranges that are scanned again.
    pub range_cache: RangeCacheConfig,
    /// A prewrite with this many plain optimistic puts and deletes lets its region's later ones skip their seeks. Small
    /// transactions usually read their keys first, which has the same effect.
    #[default(8)]
    pub floor_blind_writes_min: usize,
    /// Compares the range cache and the write times with the engine before each use, and panics if they differ
    /// (`basalt.verify-caches`).
    pub verifies_caches: bool,
    /// Whether reads without a timestamp ask a quorum instead of using the lease (`basalt.quorum-reads`).
    pub reads_ask_quorum: bool,
    /// Whether to carry out PD's merge operators.
    #[default(true)]
    pub merges: bool,
    /// How long a peer goes without a leader before it asks PD whether it was removed, and the interval between such
    /// requests. Each peer of a region without a quorum sends one request per interval.
    #[default(Duration::from_secs(300))]
    pub leader_missing_timeout: Duration,
    /// How long a prepared merge may keep its source's keys unavailable before it is aborted.
    #[default(Duration::from_secs(30))]
    pub merge_timeout: Duration,
    /// The period over which the log's writes are averaged. A disk counts as slow after five slow periods.
    #[default(Duration::from_secs(1))]
    pub log_latency_window: Duration,
    /// What only tests set.
    pub testing: TestConfig,
}

/// The faults and assertions that only tests switch on.
#[derive(Clone, Debug, Default)]
pub struct TestConfig {
    /// The node registers like TiKV, lacks Basalt's own calls, and has the faults of TiKV's change feed.
    pub poses_as_tikv: bool,
    /// Visit all peers on each tick, and panic if one has work but will get no ticks.
    pub halts_on_missed_wakeup: bool,
    /// Panic on any apply hash mismatch.
    pub halts_on_divergence: bool,
    /// Faults to inject into outgoing Raft messages.
    pub message_faults: Option<MessageFaults>,
    /// The id of a store to and from which only beacons are sent.
    pub muted_store: Option<Arc<AtomicU64>>,
    /// A bug to inject, which the test must detect.
    pub injected_bug: Option<InjectedBug>,
}

/// Compaction checks, the scrub and flow control. Rates and sizes are per node; a [`ShardConfig`] holds a shard's part.
#[derive(Clone, Copy, Debug, PartialEq, Eq, smart_default::SmartDefault)]
pub struct MaintenanceConfig {
    /// Interval of the checks for regions to compact (`raftstore.region-compact-check-interval`); zero disables them.
    #[default(Duration::from_secs(10))]
    pub check_interval: Duration,
    /// Minimum time between two compactions of a region for expired values (`storage.ttl-check-poll-interval`).
    #[default(Duration::from_secs(60))]
    pub ttl_interval: Duration,
    /// Read rate of the scrub (`basalt.scrub-max-bytes-per-sec`); 0 turns it off.
    #[default(8 << 20)]
    pub scrub_bytes_per_second: u64,
    /// Whether the scrub exceeds that rate as far as it must to finish within its interval.
    #[default(true)]
    pub scrub_keeps_interval: bool,
    /// Time between two passes of the scrub (`basalt.scrub-interval`).
    #[default(Duration::from_secs(24 * 3600))]
    pub scrub_interval: Duration,
    /// Time without reads after which an SST gets zstd (`basalt.cold-compression-after`); zero turns it off.
    #[default(Duration::from_secs(600))]
    pub cold_after: Duration,
    /// Whether writes are slowed while compactions lag (`storage.flow-control.enable`).
    #[default(true)]
    pub flow_control: bool,
    /// Level-0 files from which writes are slowed (`storage.flow-control.l0-files-threshold`).
    #[default(20)]
    pub l0_files_threshold: u64,
    /// The limits of the compaction debt.
    pub pending_limits: PendingLimits,
}

/// Flow control's limits of the compaction debt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, smart_default::SmartDefault)]
pub struct PendingLimits {
    /// Compaction debt from which writes are slowed (`storage.flow-control.soft-pending-compaction-bytes-limit`).
    #[default(192 << 30)]
    pub soft_bytes: u64,
    /// Compaction debt from which writes are refused (`storage.flow-control.hard-pending-compaction-bytes-limit`).
    #[default(1024 << 30)]
    pub hard_bytes: u64,
}

/// Node-wide limits for Raft snapshots.
#[derive(Clone, Copy, Debug, PartialEq, Eq, smart_default::SmartDefault)]
pub struct SnapshotConfig {
    /// Disk bandwidth for sending and receiving snapshots (`server.snap-io-max-bytes-per-sec`); 0 is unlimited. The
    /// default leaves capacity for requests and copies a typical region within seconds.
    #[default(100 << 20)]
    pub bytes_per_second: u64,
    /// A snapshot with at most this many bytes of keys and values is written as one batch, without SSTs or flushes. The
    /// core writes the batch itself, so this must stay small.
    #[default(64 << 10)]
    pub small_bytes: u64,
    /// The file size at which the receiver starts another SST.
    #[default(32 << 20)]
    pub sst_bytes: u64,
}

impl SnapshotConfig {
    /// Returns a rate limiter with a burst of 100 ms.
    pub fn bucket(&self) -> TokenBucket {
        TokenBucket::new(self.bytes_per_second, self.bytes_per_second / 10)
    }
}

/// How long writes wait for a shard's next replication round.
#[derive(Clone, Copy, Debug, smart_default::SmartDefault)]
pub struct RoundConfig {
    /// The longest wait for the commit of the last round, after its log write. The default covers followers in the same
    /// zone; rounds to more distant ones overlap.
    #[default(Duration::from_millis(2))]
    pub wait_max: Duration,
    /// The longest interval between the starts of two rounds. Zero turns the spacing off. The default keeps the
    /// wait that it adds to a write below a millisecond.
    #[default(Duration::from_micros(800))]
    pub interval_max: Duration,
    /// A shard is busy if it gets this many writes in an interval. With fewer, a longer round would save few log writes.
    #[default(4)]
    pub writes_min: u32,
}

impl ShardConfig {
    /// Returns the size up to which writes share an entry. A larger entry would delay its first write.
    pub(crate) fn shared_entry_bytes(&self) -> usize {
        self.entry_cut_bytes / 4
    }

    /// Returns the memtable size for an early flush. See [`flush_bytes_min`](Self::flush_bytes_min).
    pub fn early_flush_bytes(&self, file_bytes: u64) -> u64 {
        self.flush_bytes_min.max(file_bytes / 4)
    }

    /// Returns whether `bug` is injected.
    pub fn is_injected(&self, bug: InjectedBug) -> bool {
        self.testing.injected_bug == Some(bug)
    }

    /// Returns the number of whole ticks in `duration`.
    pub fn ticks_in(&self, duration: Duration) -> u32 {
        u32::try_from(duration.as_nanos() / self.tick.as_nanos().max(1)).unwrap_or(u32::MAX)
    }

    /// Returns the ticks by which timeouts grow for peers that are `round_trip` apart. A retransmission and an election
    /// each take up to two round trips.
    pub(crate) fn distance_ticks(&self, round_trip: Duration) -> u32 {
        self.ticks_in(2 * round_trip)
    }

    /// Returns the minimum election timeout.
    pub fn election_timeout(&self) -> Duration {
        self.tick * self.raft.election_ticks
    }
}

impl MaintenanceConfig {
    /// Returns the interval between checks. Sizes are checked even if compactions are disabled.
    pub(crate) fn period(&self) -> Duration {
        if self.check_interval.is_zero() { MaintenanceConfig::default().check_interval } else { self.check_interval }
    }
}

/// GC settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq, smart_default::SmartDefault)]
pub struct GcConfig {
    /// How long old versions are kept (`basalt.gc-life-time`). Without TiDB, the node that leads the first region
    /// advances the safe point to this age; zero leaves that to clients. Older transactions may be refused, and not
    /// every client holds the safe point back, so the default is a day rather than TiDB's ten minutes.
    #[default(Duration::from_secs(86_400))]
    pub life_time: Duration,
    /// Interval at which the safe point is fetched from PD (`basalt.gc-poll-interval`). The default is TiKV's.
    #[default(Duration::from_secs(10))]
    pub poll_interval: Duration,
    /// Node-wide rate limit for GC reads and deletions (`basalt.gc-io-max-bytes-per-sec`); 0 is unlimited. The default
    /// is a third of that for snapshots, because GC runs continuously.
    #[default(32 << 20)]
    pub bytes_per_second: u64,
    /// Whether GC exceeds that rate in proportion to the garbage that is due.
    #[default(true)]
    pub follows_backlog: bool,
    /// The time in which a shard sweeps one full-sized region that is not due. By default 32 shards read 9 MiB/s for that.
    #[default(Duration::from_secs(900))]
    pub patrol_interval: Duration,
    /// Records that a sweep scans per blocking-pool job. The default takes a few milliseconds from memory.
    #[default(4096)]
    pub slice_records: u64,
    /// Bytes of raw values that a sweep scans per job.
    #[default(2 << 20)]
    pub slice_bytes: u64,
    /// Deletions per engine write. The default occupies the core for a few hundred microseconds.
    #[default(256)]
    pub batch_deletes: usize,
}

impl GcConfig {
    /// Returns a rate limiter with a burst of 100 ms.
    pub fn bucket(&self) -> TokenBucket {
        TokenBucket::new(self.bytes_per_second, self.bytes_per_second / 10)
    }
}

/// Settings for pessimistic locks, with TiKV's defaults.
#[derive(Clone, Copy, Debug, PartialEq, Eq, smart_default::SmartDefault)]
pub struct PessimisticConfig {
    /// Respond once the locks are in the leader's log, without waiting for the apply (`pessimistic-txn.pipelined`).
    #[default(true)]
    pub pipelined: bool,
    /// Keep locks in memory within the limits below. Requires `pipelined` (`pessimistic-txn.in-memory`).
    #[default(true)]
    pub in_memory: bool,
    /// Memory limit per region (`pessimistic-txn.in-memory-peer-size-limit`).
    #[default(512 << 10)]
    pub region_bytes_max: usize,
    /// Memory limit per node (`pessimistic-txn.in-memory-instance-size-limit`).
    #[default(100 << 20)]
    pub node_bytes_max: usize,
    /// The default and longest wait for a lock (`pessimistic-txn.wait-for-lock-timeout`).
    #[default(Duration::from_secs(1))]
    pub wait_max: Duration,
}

/// The combination of `storage.api-version` and `storage.enable-ttl`. Fixed at the first start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ApiMode {
    /// Plain raw values, and transactions.
    #[default]
    V1,
    /// Raw values with an expiry time.
    V1Ttl,
    /// Keyspaces. Raw keys start with `r` and transactional keys with `x`. Raw values are versioned and have flags.
    V2,
}

/// Faults injected into outgoing Raft messages. Each affects one message in N; 0 disables it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MessageFaults {
    /// The message is dropped silently.
    pub lose_one_in: u64,
    /// The message is sent twice.
    pub duplicate_one_in: u64,
    /// The message is delayed, so that later ones overtake it.
    pub delay_one_in: u64,
    /// The maximum delay.
    pub delay_max: Duration,
}
