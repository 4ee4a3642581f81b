//! A shard's Raft log and only write-ahead log: an append-only stream of blocks in preallocated segment files.
//!
//! ```text
//!  append ──> open block ──close──> closed blocks ──commit: write, sync──> durable ──purge──> segment recycled
//!             (memory)              (memory)                               (on disk)  (live records rewritten)
//! ```
//!
//! - [`RaftLog::append`] buffers records and [`RaftLog::commit`] makes them durable, with one write per segment. After
//!   a crash the log holds a prefix of the appended records that includes all committed ones.
//! - Recovery uses later blocks and the engine's state to tell a torn tail from corruption.
//! - A record is *live* until a newer record replaces it or an engine flush makes it unnecessary. An in-memory index
//!   tracks the live records, and [`RaftLog::purge`] recycles segments that have none.
//! - One write is in flight at a time. The format allows more: each block holds its predecessor's CRC and the highest
//!   block sequence number that was durable when the block was written.
//! - A file holds either plain or encrypted blocks. When encryption is turned on or off, the files of the other kind are
//!   purged early, and deleted instead of reused. So are all files at a start with a retired data key.
//!
//! The crate treats entries and lifecycle payloads as opaque. See docs/reference/formats.md for the format.

mod block;
mod disk;
mod file_keys;
mod index;
mod open;
mod purge;
mod read;
mod record;
mod recover;
mod retention;
mod runs;
mod write;

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use base::{Instant, PeerId, RegionId, ShardId};
use encryption::Encryption;
use executor::LogSync;

pub use disk::{Disk, DiskFile, LogFiles, SyncProbe};
pub use open::{EngineState, LogCorruption, OpenError, Recovered, RecoveredPeer, RecoveryStats};
pub use purge::PurgeStats;
pub use read::ReadError;
pub use record::{EntryData, HardState, Lifecycle, LifecycleKind, LogEffect, LogEntry, Position, Record, Scope};
pub use write::CommitStats;

use index::Index;
use write::{State, WriteLock};

/// Largest Raft entry that a node may be configured to propose, in bytes.
pub const ENTRY_BYTES_MAX: usize = 128 << 20;
/// Largest record that can be written, in bytes. It equals the largest gRPC message, so a follower can store any entry
/// that it receives, whatever its own configuration. Reads have no limit.
pub const RECORD_BYTES_MAX: usize = 2 * ENTRY_BYTES_MAX;

/// Largest valid index, event, segment, sequence or incarnation. It is unreachable, and safe to increment.
const COUNTER_MAX: u64 = u64::MAX / 2;

/// The configuration of a log.
#[derive(Clone, Debug, smart_default::SmartDefault)]
pub struct LogConfig {
    /// Size of a segment file, a multiple of 4 KiB. Larger files rotate less often, but take more space when idle.
    #[default(16 << 20)]
    pub segment_bytes: u64,
    /// Size limit of a block, which only a single larger record can exceed. Reading one entry reads its whole block.
    #[default(256 << 10)]
    pub block_bytes: usize,
    /// The sync method. With `None`, a probe chooses it at every open.
    pub sync: Option<LogSync>,
    /// The shard's limit on unflushed log data. When the log reaches about twice this size, [`RaftLog::purge`] rewrites
    /// the live records of the oldest segments.
    #[default(256 << 20)]
    pub replay_cap_bytes: u64,
    /// Preallocated segment files, so that no commit waits for a file to be zeroed. The last one is reserved for
    /// restart and purge on a full disk. At least 1.
    #[default(2)]
    pub spare_segments: usize,
    /// Idle time after a commit until [`RaftLog::seal`] is due.
    #[default(Duration::from_millis(10))]
    pub seal_after: Duration,
    /// The least time between two seals. Without it, commits that come a little more than `seal_after` apart would each
    /// cost two writes.
    #[default(Duration::from_secs(1))]
    pub seal_interval: Duration,
    /// Number of index runs above which [`RaftLog::flushed`] drops the runs of flushed entries. A run locates
    /// consecutive entries of one peer and takes 48 bytes.
    #[default(1 << 18)]
    pub index_runs_max: u64,
    /// The node's data keys, which must be loaded before the log is opened.
    pub encryption: Encryption,
    /// The sequence number of a block that is known to be durable. The log does not open without that block, and raises
    /// the number as it writes. A caller that saves it outside the log's directory thus detects lost and outdated files.
    pub mark: Option<Arc<AtomicU64>>,
    /// Injected bug for tests: skips all syncs.
    pub injected_no_sync: bool,
    /// Injected bug for tests: a purge does not rewrite hard states.
    pub injected_lost_hard_states: bool,
}

impl LogConfig {
    /// Returns the used size above which a purge rewrites the oldest segments: twice the replay cap, less the spares.
    /// The log may grow by one more replay cap before the next flush, so all files together stay within three times the
    /// cap.
    fn rewrite_threshold_bytes(&self) -> u64 {
        let spare = self.spare_segments as u64 * self.segment_bytes;
        (2 * self.replay_cap_bytes).saturating_sub(spare).max(self.replay_cap_bytes)
    }
}

/// An error from appending or writing records.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the field names say it all")]
pub enum LogError {
    /// A write or a sync failed. The durable state is unknown and every later call fails too, so the node must stop.
    #[error("the Raft log failed: {0}")]
    Failed(String),
    /// There is no space for another segment. Appended records stay in memory, and a later commit may succeed.
    #[error("no disk space for another Raft log segment: {0}")]
    DiskFull(String),
    /// Recovery found corruption, and [`RaftLog::accept_corruption`] has not been called.
    #[error("the Raft log is corrupt and rejects new records")]
    Corrupt,
    /// The record is longer than [`RECORD_BYTES_MAX`].
    #[error("a record of {0} bytes is too large for the Raft log")]
    TooLarge(usize),
    /// The record belongs to a peer that a newer peer of its region has replaced.
    #[error("{peer:?} of {region:?} was replaced by a newer peer")]
    StalePeer { region: RegionId, peer: PeerId },
    /// The entries would leave a gap after the last entry.
    #[error("entry {first_index} of {region:?} does not follow entry {last_index}")]
    Gap { region: RegionId, first_index: u64, last_index: u64 },
}

/// The current state of a peer's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerSummary {
    /// The region's peer on this shard.
    pub peer: PeerId,
    /// The latest hard state.
    pub hard_state: Option<HardState>,
    /// The entry before the first readable one.
    pub truncated: Position,
    /// The last entry; `truncated` if there is none.
    pub last: Position,
    /// Whether the peer may have lost durable records.
    pub is_corrupt: bool,
}

/// A shard's Raft log. It is used from one core. Calls may overlap, but commits are serialized.
#[derive(derive_more::Debug)]
#[debug("RaftLog(shard {shard}, {} of {} bytes live)", self.live_bytes(), self.size_bytes())]
pub struct RaftLog<D: Disk = LogFiles> {
    disk: D,
    config: LogConfig,
    shard: ShardId,
    state: RefCell<State<D::File>>,
    write_lock: WriteLock,
    is_purging: Cell<bool>,
    is_low_on_space: Cell<bool>,
}

impl<D: Disk> RaftLog<D> {
    /// Buffers a record until [`commit`](Self::commit) makes it durable. The caller must bound the pending bytes.
    ///
    /// Entries above [`LogConfig::block_bytes`] in total become several records, of which a crash may keep a prefix.
    ///
    /// # Errors
    /// After a [`LogError`] no part of the record is in the log.
    pub fn append(&self, record: Record) -> Result<(), LogError> {
        let mut state = self.state.borrow_mut();
        state.check()?;
        state.check_record(&record)?;
        state.append(record, false)
    }

    /// Like [`append`](Self::append) of a [`Record::Entries`], for entries that are not encoded yet.
    ///
    /// # Errors
    /// As [`append`](Self::append).
    pub fn append_entries(
        &self,
        region: RegionId,
        peer: PeerId,
        first_index: u64,
        entries: &[impl EntryData],
    ) -> Result<(), LogError> {
        let mut state = self.state.borrow_mut();
        state.check()?;
        state.check_entries(region, peer, first_index)?;
        state.append_entries((region, peer), first_index, entries, false)
    }

    /// Returns the size of the appended records that are not durable yet.
    pub fn pending_bytes(&self) -> u64 {
        self.state.borrow().pending_bytes()
    }

    /// Records an engine flush: each peer's applied index, and the last lifecycle event that it covers. Entries and
    /// events up to those may be purged.
    pub fn flushed(&self, applied: impl IntoIterator<Item = (RegionId, PeerId, u64)>, event: u64) {
        let mut state = self.state.borrow_mut();
        state.index.flushed(applied, event);
        state.index.prune(self.config.index_runs_max);
    }

    /// Returns when [`seal`](Self::seal) is due if the log stays idle, or `None` if there is nothing to seal.
    pub fn next_seal(&self) -> Option<Instant> {
        let state = self.state.borrow();
        let due = !state.sealed && state.pending_bytes() == 0 && state.check().is_ok();
        due.then(|| (state.last_write + self.config.seal_after).max(state.no_seal_until))
    }

    /// Returns the size of all segment files, including spares.
    pub fn size_bytes(&self) -> u64 {
        let state = self.state.borrow();
        state.used_bytes() + state.free_bytes()
    }

    /// Returns the keys that the log uses.
    pub fn encryption(&self) -> &Encryption {
        &self.config.encryption
    }

    /// Returns the size of the files that may hold plain text, including spares.
    pub fn plain_bytes(&self) -> u64 {
        let state = self.state.borrow();
        if !state.is_encrypted {
            return state.used_bytes() + state.free_bytes();
        }
        let files = state.segments.range(..state.foreign_below).map(|(_, segment)| segment).chain(&state.discard);
        files.filter(|segment| segment.has_other_kind).map(|segment| segment.file.len_bytes()).sum()
    }

    /// Returns the size of the segment files in use.
    pub fn used_bytes(&self) -> u64 {
        self.state.borrow().used_bytes()
    }

    /// Returns the approximate size of the records that must be kept.
    pub fn live_bytes(&self) -> u64 {
        self.state.borrow().index.usage.total.bytes
    }

    /// Returns the approximate size of the entries and lifecycle records that a restart would replay.
    pub fn unflushed_bytes(&self) -> u64 {
        self.state.borrow().index.unflushed_bytes()
    }

    /// Returns the number of runs in the index, which take 48 bytes each.
    pub fn index_runs(&self) -> u64 {
        self.state.borrow().index.usage.runs
    }

    /// Returns the incarnation, which increases each time the log is opened.
    pub fn incarnation(&self) -> u64 {
        self.state.borrow().incarnation
    }

    /// Returns the sequence number of the last durable block.
    pub fn durable_sequence(&self) -> u64 {
        self.state.borrow().durable
    }

    /// Returns the log state of the newest peer of `region`.
    pub fn peer(&self, region: RegionId) -> Option<PeerSummary> {
        let state = self.state.borrow();
        let log = state.index.peers.get(&region)?;
        Some(PeerSummary {
            peer: log.peer,
            hard_state: log.hard_state,
            truncated: log.truncated,
            last: log.last(),
            is_corrupt: log.is_corrupt(),
        })
    }

    /// Returns the term of entry `index` of `region`, if the entry is in the log or is the last truncated one.
    pub fn term(&self, region: RegionId, index: u64) -> Option<u64> {
        self.state.borrow().index.peers.get(&region)?.term(index)
    }
}
