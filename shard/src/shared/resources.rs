//! The resources that all shards of a node share.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use base::TokenBucket;
use engine::DiskBudget;

use crate::beacon::liveness::Liveness;
use crate::shared::cache_pool::CachePool;
use crate::shared::destroyed_ranges::DestroyedRanges;
use crate::shared::disk_usage::DiskGauge;
use crate::shared::gap_switch::GapSwitch;
use crate::shared::gc_backlog::GcBacklog;
use crate::shared::log_budget::LogBudget;
use crate::shared::log_loss::LogLoss;
use crate::shared::mirror_gate::MirrorGate;
use crate::shared::peer_registry::PeerRegistry;
use crate::shared::region_directory::RegionDirectory;
use crate::shared::removed_stores::RemovedStores;
use crate::shared::version_gate::VersionGate;
use crate::staging::{Downloads, ImportSwitches, Staging};

/// The gauges and rate limiters that all shards of a node share.
pub struct NodeResources {
    /// The disk usage level.
    pub disk: DiskGauge,
    /// File sizes and throttling state.
    pub storage: StorageGauge,
    /// The number of shards whose Raft log is stalled.
    pub stalls: AtomicUsize,
    /// Whether the Raft log is much slower than on most other stores.
    pub is_log_slow: AtomicBool,
    /// The disk bandwidth of all background work, which applies on top of the limits below.
    pub disk_budget: Arc<DiskBudget>,
    /// The disk rate limit for sending and receiving snapshots.
    pub snapshot_io: TokenBucket,
    /// The rate limit for GC reads and deletions.
    pub gc_io: TokenBucket,
    pub(crate) gc_backlog: GcBacklog,
    /// The bits of `gc.ratio-threshold`.
    gc_ratio: AtomicU64,
    /// Whether PD records that GC was stopped on some node.
    pub is_gc_stopped_in_cluster: AtomicBool,
    /// How often GC was stopped. Stops before the last start count once.
    pub gc_stops: AtomicU64,
    /// The same limit for size scans. They take a whole region at once, behind which GC must not queue.
    pub(crate) size_scan_io: TokenBucket,
    /// When the next SST may be recompressed or encrypted, as the nanoseconds of an instant.
    pub(crate) rewrite_pause_end: AtomicU64,
    /// Bytes used by in-memory pessimistic locks.
    pub lock_bytes: Arc<AtomicUsize>,
    /// The files that wait to be ingested.
    pub staging: Arc<Staging>,
    /// The import mode, and whether imports are suspended.
    pub import_switches: ImportSwitches,
    /// The queue and the speed limit of downloads.
    pub downloads: Downloads,
    /// Whether the gaps of a log backup are recorded.
    pub gap_switch: GapSwitch,
    /// The cluster's role in a mirror.
    pub mirror: MirrorGate,
    /// The key ranges of the regions.
    pub region_directory: RegionDirectory,
    /// The stores whose Raft messages are refused.
    pub removed_stores: RemovedStores,
    /// The ranges that this store may lack because of `UnsafeDestroyRange`.
    pub destroyed_ranges: DestroyedRanges,
    /// Whether the node has lost records of its Raft logs.
    pub log_loss: LogLoss,
    /// Whether all stores are upgraded.
    pub version_gate: VersionGate,
    /// The beacons to and from other stores.
    pub(crate) liveness: Liveness,
    pub(crate) log_budget: LogBudget,
    pub(crate) row_caches: CachePool,
    pub(crate) range_caches: CachePool,
    pub(crate) peers: Arc<PeerRegistry>,
}

/// A merge commits two entries and then drains its source. A leader transfer takes fewer.
const HANDOVER_ROUND_TRIPS: u32 = 5;

/// Tells the other stores, until it is dropped, that this node gets no timestamps from PD.
struct PdOutage<'a>(&'a Liveness);

impl Drop for PdOutage<'_> {
    fn drop(&mut self) {
        self.0.count_cores_without_pd(-1);
    }
}

impl NodeResources {
    /// The default of `gc.ratio-threshold`.
    pub const DEFAULT_GC_RATIO: f64 = 1.1;

    /// Keeps other stores from transferring leaders to this one, until the result is dropped.
    #[must_use]
    pub fn report_pd_outage(&self) -> impl Sized {
        self.liveness.count_cores_without_pd(1);
        PdOutage(&self.liveness)
    }

    /// Returns the stores that have shared a region with this one, and have sent no beacon for `ticks`.
    pub fn unheard_stores(&self, ticks: u32) -> Vec<base::StoreId> {
        self.liveness.unheard_stores(ticks)
    }

    /// Returns the longest round trip to a store that shares a region with this one.
    pub fn longest_round_trip(&self) -> Duration {
        self.liveness.longest_round_trip()
    }

    /// Returns what long links add to a merge, a migration or a leader transfer.
    pub fn handover_time(&self) -> Duration {
        HANDOVER_ROUND_TRIPS * self.longest_round_trip()
    }

    /// Creates the resources of a node with the given rate limiters.
    pub fn new(snapshot_io: TokenBucket, gc_io: TokenBucket, disk_budget: Arc<DiskBudget>) -> Arc<NodeResources> {
        let (disk, storage, stalls, lock_bytes, staging, import_switches, liveness) = Default::default();
        Arc::new(NodeResources {
            disk,
            storage,
            stalls,
            is_log_slow: AtomicBool::new(false),
            disk_budget,
            snapshot_io,
            rewrite_pause_end: AtomicU64::new(0),
            size_scan_io: TokenBucket::new(gc_io.rate(), gc_io.rate() / 10),
            gc_io,
            row_caches: CachePool::default(),
            range_caches: CachePool::default(),
            gc_backlog: GcBacklog::default(),
            gc_ratio: NodeResources::DEFAULT_GC_RATIO.to_bits().into(),
            is_gc_stopped_in_cluster: AtomicBool::new(false),
            gc_stops: AtomicU64::new(0),
            gap_switch: GapSwitch::default(),
            mirror: MirrorGate::default(),
            lock_bytes,
            staging,
            import_switches,
            downloads: Downloads::default(),
            region_directory: RegionDirectory::default(),
            removed_stores: RemovedStores::default(),
            destroyed_ranges: DestroyedRanges::default(),
            log_loss: LogLoss::default(),
            version_gate: VersionGate::default(),
            peers: Arc::default(),
            liveness,
            log_budget: LogBudget::default(),
        })
    }

    /// Sets the rate limit of GC, and that of size scans.
    pub fn set_gc_rate(&self, bytes_per_second: u64) {
        self.gc_io.set_rate(bytes_per_second);
        self.size_scan_io.set_rate(bytes_per_second);
    }

    /// Sets `gc.ratio-threshold`.
    pub fn set_gc_ratio(&self, ratio: f64) {
        self.gc_ratio.store(ratio.to_bits(), Ordering::SeqCst);
        self.gc_stops.fetch_add((ratio < 0.0).into(), Ordering::SeqCst);
    }

    /// Returns whether that is negative here or on another node, so that no version may be collected.
    pub fn is_gc_stopped(&self) -> bool {
        f64::from_bits(self.gc_ratio.load(Ordering::SeqCst)) < 0.0
            || self.is_gc_stopped_in_cluster.load(Ordering::SeqCst)
    }

    /// Returns the share of garbage from which a region is swept.
    pub(crate) fn garbage_share(&self) -> f64 {
        (f64::from_bits(self.gc_ratio.load(Ordering::Relaxed)) - 1.0).clamp(0.0, 0.5)
    }
}

/// Storage statistics shared by all shards of a node.
#[derive(Debug, Default)]
pub struct StorageGauge {
    file_bytes: AtomicU64,
    plain_log_bytes: AtomicU64,
    throttled_shards: AtomicUsize,
    compactions: AtomicUsize,
}

impl StorageGauge {
    /// Returns the size of all SSTs and Raft logs.
    pub fn file_bytes(&self) -> u64 {
        self.file_bytes.load(Ordering::Relaxed)
    }

    /// Returns the size of the Raft log files that may hold plain text, on a node that has data keys.
    pub fn plain_log_bytes(&self) -> u64 {
        self.plain_log_bytes.load(Ordering::Relaxed)
    }

    /// Returns whether compaction debt throttles the writes of any shard.
    pub fn is_throttled(&self) -> bool {
        self.throttled_shards.load(Ordering::Relaxed) > 0
    }

    /// Acquires a permit. Manual compactions are limited because they occupy blocking-pool threads that flushes need.
    pub(crate) fn try_start_compaction(&self) -> Option<CompactionPermit<'_>> {
        let running = self.compactions.fetch_add(1, Ordering::Relaxed);
        // A refused permit is also built, because dropping it takes the count back.
        (running < (executor::cores() / 4).max(1)).then_some(CompactionPermit(&self.compactions))
    }

    /// Replaces a shard's contribution `before` to the file size with `now`.
    pub(crate) fn update_file_bytes(&self, before: u64, now: u64) {
        self.file_bytes.fetch_add(now.wrapping_sub(before), Ordering::Relaxed);
    }

    /// Replaces a shard's contribution `before` to [`plain_log_bytes`](Self::plain_log_bytes) with `now`.
    pub(crate) fn update_plain_log_bytes(&self, before: u64, now: u64) {
        if before != now {
            self.plain_log_bytes.fetch_add(now.wrapping_sub(before), Ordering::Relaxed);
        }
    }

    /// Records a change in whether a shard is throttled.
    pub(crate) fn update_throttled(&self, before: bool, now: bool) {
        self.throttled_shards.fetch_add(usize::from(now).wrapping_sub(before.into()), Ordering::Relaxed);
    }
}

/// A permit to run a manual compaction.
pub(crate) struct CompactionPermit<'a>(&'a AtomicUsize);

impl Drop for CompactionPermit<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}
