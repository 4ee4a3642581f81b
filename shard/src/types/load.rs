//! Counts the load that each peer puts on its core.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use base::{RegionId, ShardId};
use proto::{corepb, pdpb};

/// The number of keys that cost about as much as one request.
const KEYS_PER_UNIT: u64 = 16;
/// The number of bytes that cost about as much as one request.
const BYTES_PER_UNIT: u64 = 4096;

/// The work of a peer in some period.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Load {
    /// Read requests.
    pub reads: u64,
    /// Keys that reads returned.
    pub read_keys: u64,
    /// Bytes that reads returned.
    pub read_bytes: u64,
    /// Writes that the peer proposed as leader. Raw puts that arrive together are one write.
    pub writes: u64,
    /// Entries applied, as leader or follower.
    pub entries: u64,
    /// Keys in those entries.
    pub written_keys: u64,
    /// Bytes in those entries.
    pub written_bytes: u64,
}

impl Load {
    /// Combines each count with the same count of `other`.
    pub fn combine(self, other: Load, combine: impl Fn(u64, u64) -> u64) -> Load {
        Load {
            reads: combine(self.reads, other.reads),
            read_keys: combine(self.read_keys, other.read_keys),
            read_bytes: combine(self.read_bytes, other.read_bytes),
            writes: combine(self.writes, other.writes),
            entries: combine(self.entries, other.entries),
            written_keys: combine(self.written_keys, other.written_keys),
            written_bytes: combine(self.written_bytes, other.written_bytes),
        }
    }

    /// Returns the number of reads, writes and applied entries, plus one per 16 keys.
    pub fn operations(&self) -> u64 {
        self.reads + self.writes + self.entries + (self.read_keys + self.written_keys) / KEYS_PER_UNIT
    }

    /// Returns the load in units of about one request: the [operations](Self::operations), plus one per 4 KiB.
    pub fn units(&self) -> u64 {
        self.operations() + self.bytes() / BYTES_PER_UNIT
    }

    /// Returns the requests, plus one per 16 written keys because many puts may have become one write.
    pub(crate) fn queries(&self) -> u64 {
        self.reads + self.writes + self.written_keys / KEYS_PER_UNIT
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.read_bytes + self.written_bytes
    }

    /// Returns the requests in PD's format. PD adds up all kinds of reads and all kinds of writes, so every read is
    /// reported as a get and every write as a put.
    pub fn query_stats(&self) -> pdpb::QueryStats {
        pdpb::QueryStats { get: self.reads, put: self.writes, ..Default::default() }
    }
}

impl std::ops::AddAssign for Load {
    fn add_assign(&mut self, other: Load) {
        *self = self.combine(other, u64::saturating_add);
    }
}

/// The load of one peer since its core last reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "some field names say it all")]
pub struct PeerLoad {
    pub shard: ShardId,
    pub region: RegionId,
    pub is_leader: bool,
    /// The region's estimated size.
    pub size_bytes: u64,
    pub load: Load,
}

/// The load of one core.
#[derive(Clone, Debug, Default)]
pub struct CoreLoad {
    /// The time that the core has worked since it started.
    pub busy_nanos_total: u64,
    /// The number of peers, idle ones included.
    pub peer_count: usize,
    /// The peers that had load since the last report.
    pub peers: Vec<PeerLoad>,
    /// The number of requests that it has passed to other cores since the last report.
    pub forwarded: u64,
    /// The requests that have finished since the last report.
    pub requests: corepb::RequestStats,
}

/// The regions of a shard whose counters are not zero. Collecting the load visits only these.
pub(crate) type ActiveRegions = Rc<RefCell<Vec<RegionId>>>;

/// A peer's load since it was last taken, and the countdown to its next sampled request.
#[derive(Debug, Default)]
pub(crate) struct LoadCounter {
    load: RefCell<Load>,
    /// The shard's list of active regions, and the id under which this peer enters it.
    registry: Option<(ActiveRegions, RegionId)>,
    is_listed: Cell<bool>,
    /// The mean number of requests per sample.
    stride: Cell<u32>,
    /// Requests until the next sample; 0 if the region is not sampled.
    countdown: Cell<u32>,
}

impl LoadCounter {
    /// Creates the counter of a peer that joins a shard.
    pub(crate) fn new(active: &ActiveRegions, region: RegionId) -> LoadCounter {
        LoadCounter { registry: Some((active.clone(), region)), ..LoadCounter::default() }
    }

    /// Counts a read. Returns whether its keys are to be sampled.
    pub(crate) fn count_read(&self) -> bool {
        self.update(|load| load.reads += 1);
        self.is_sample_due()
    }

    pub(crate) fn forget_read(&self) {
        self.update(|load| load.reads = load.reads.saturating_sub(1));
    }

    /// Counts reads that shared another read's snapshot.
    pub(crate) fn count_shared_reads(&self, reads: u64) {
        self.update(|load| load.reads += reads);
        let skipped = u32::try_from(reads).unwrap_or(u32::MAX);
        self.countdown.update(|left| left.saturating_sub(skipped).max(left.min(1)));
    }

    /// Counts the result of a read.
    pub(crate) fn count_read_data(&self, keys: u64, bytes: u64) {
        self.update(|load| {
            load.read_keys += keys;
            load.read_bytes += bytes;
        });
    }

    /// Counts a proposed write. Returns whether its keys are to be sampled. If the command `has_read` the region
    /// first, that read no longer counts as a request of its own.
    pub(crate) fn count_write(&self, has_read: bool) -> bool {
        self.update(|load| {
            load.writes += 1;
            load.reads = load.reads.saturating_sub(u64::from(has_read));
        });
        self.is_sample_due()
    }

    /// Counts an applied entry.
    pub(crate) fn count_entry(&self, keys: u64, bytes: u64) {
        self.update(|load| {
            load.entries += 1;
            load.written_keys += keys;
            load.written_bytes += bytes;
        });
    }

    /// Returns and resets the load. The caller has removed the region from the list of active ones.
    pub(crate) fn take(&self) -> Load {
        self.is_listed.set(false);
        self.load.take()
    }

    /// Samples one in `stride` requests from now on, or none if it is 0.
    pub(crate) fn sample_one_in(&self, stride: u32) {
        self.stride.set(stride);
        self.countdown.set(stride.div_ceil(2));
    }

    fn update(&self, update: impl FnOnce(&mut Load)) {
        if !self.is_listed.get() {
            self.enter_list();
        }
        update(&mut self.load.borrow_mut());
    }

    #[cold]
    fn enter_list(&self) {
        self.is_listed.set(true);
        if let Some((active, region)) = &self.registry {
            active.borrow_mut().push(*region);
        }
    }

    fn is_sample_due(&self) -> bool {
        let left = self.countdown.get();
        if left > 0 {
            self.countdown.set(if left == 1 { self.draw_gap() } else { left - 1 });
        }
        left == 1
    }

    /// The gap is random, because a fixed one could always hit the same keys of a cyclic workload.
    #[cold]
    fn draw_gap(&self) -> u32 {
        let gap = executor::with_rng(|prng| prng.range(1, 2 * u64::from(self.stride.get())));
        u32::try_from(gap).unwrap_or(u32::MAX)
    }
}

/// Settings of load-based splits. The names and defaults are those of TiKV's `[split]` section.
#[derive(Clone, Copy, Debug, PartialEq, smart_default::SmartDefault)]
pub struct LoadSplitConfig {
    /// Requests per second from which a region is hot.
    #[default(3000)]
    pub qps_threshold: u64,
    /// Bytes read and written per second from which a region is hot.
    #[default(30 << 20)]
    pub byte_threshold: u64,
    /// The difference between the requests on the two sides of a split key, over their sum, must be below this.
    #[default(0.25)]
    pub balance_score: f64,
    /// The fraction of requests that span a split key must be below this.
    #[default(0.5)]
    pub contained_score: f64,
    /// Seconds over which the mean load of a region must be hot.
    #[default(10)]
    pub detect_times: u64,
    /// Samples per second of a hot region.
    #[default(20)]
    pub sample_num: u64,
    /// The minimum number of samples for a split.
    #[default(100)]
    pub sample_threshold: u64,
    /// A region with at most this fraction of its shard's load is not hot (`basalt.split-min-load-share`). Smaller
    /// regions would not balance better, and would break up the batches of reads and writes.
    #[default(0.2)]
    pub load_share_min: f64,
}
