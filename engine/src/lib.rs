//! The storage engine of a shard: four families of sorted keys, without a log of its own.
//!
//! [`Engine`] is the enum that the rest of the shard is written against. [`rocks::RocksEngine`] is RocksDB with
//! its write-ahead log off; [`sim::TwinEngine`] is the same in plain Rust for the simulator, with RocksDB's habits
//! that matter after a crash and a seeded choice of when they show.
//!
//! What both promise (and `tests/it/engine_differential` compares):
//!
//! - A batch is applied whole or not at all, and batches are visible in the order of the calls.
//! - After a crash the state is a *prefix of the order of writes*, over all families together, which ends at or after
//!   the last [`Engine::flush`] that returned `Ok`. The engine may flush by itself at any write.
//! - [`Engine::ingest`] and [`Engine::delete_files_in_range`] are durable at once and jump ahead of that order. So
//!   the shard flushes before either.
//! - A read with [`Tier::Cache`] never waits for the disk. It says [`ReadError::NotCached`] instead, and never takes
//!   that for a missing key or the end of a range.
//! - A write with [`WriteMode::Core`] never waits for room, nor behind a helper. It says [`WriteError::Incomplete`]
//!   instead, with the batch, and nothing of it was written.
//!
//! Keys here are the engine's: data keys carry their `z`. [`RegionView`] is the door for code that speaks of a
//! region's keys without it.

mod batch;
mod compaction_filter;
mod dispatch;
mod hook;
mod horizons;
mod iter;
pub mod rocks;
mod safe_points;
pub mod sim;
mod snapshot;
mod sort;
mod sst;
mod ttl;
mod view;

use base::keys;
pub use mvcc::ReadError;

pub use batch::{BatchMark, BatchOp, EncodedBatch};
pub use compaction_filter::{Garbage, GarbageFilter, GarbageHold};
pub use dispatch::Engine;
pub use hook::EngineHook;
pub use horizons::{HorizonRecord, Horizons};
pub use iter::EngineIter;
pub use safe_points::SafePoints;
pub use snapshot::EngineSnapshot;
pub use sort::in_key_order;
pub use sst::{CorruptionReports, ScrubCursor, SstFile};
pub use ttl::{RawFormat, TtlFilter, Verdict};
pub use view::{RegionCursor, RegionView};

/// How far down a read may go.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tier {
    /// Memtables and block cache: for cores. What is not there is [`ReadError::NotCached`].
    Cache,
    /// The files too: for helpers, as it may block.
    Disk,
}

/// Who writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteMode {
    /// A core: refused rather than delayed, and refused while a helper is inside a long call of the same engine.
    Core,
    /// A helper: may wait for the engine to catch up.
    Helper,
}

/// Why the engine did not do what it was asked. Each of these but [`EngineError::NoSpace`] ends the shard's service.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EngineError {
    /// The disk is full.
    #[error("no space left: {0}")]
    NoSpace(String),
    /// Data read back is not what was written.
    #[error("corruption: {0}")]
    Corruption(String),
    /// The engine was closed or killed.
    #[error("the engine is closed")]
    Closed,
    /// Anything else that went wrong, a background error included.
    #[error("engine failed: {0}")]
    Failed(String),
}

/// Why a batch was not written.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WriteError {
    /// No room or not the time: nothing was written; the same batch, given back here, may be tried again later. A helper
    /// hears it only while the disk is full.
    #[error("the engine is behind")]
    Incomplete(EncodedBatch),
    /// The engine failed. Whether the batch is in the memtable is unknown, and no further write may follow.
    #[error(transparent)]
    Failed(#[from] EngineError),
}

impl From<WriteError> for EngineError {
    /// What a helper's write has met.
    fn from(error: WriteError) -> EngineError {
        match error {
            WriteError::Incomplete(_) => EngineError::NoSpace("the engine takes no writes".into()),
            WriteError::Failed(error) => error,
        }
    }
}

/// What the engine says about itself. Polled on a helper, since it takes the engine's locks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EngineStats {
    /// Writes are refused (core) or blocked (helper) until the engine has caught up.
    pub writes_stopped: bool,
    /// Bytes per second to which writes are held back; 0 if they are not. Cores are refused then too.
    pub delayed_bytes_per_second: u64,
    /// Failures of flushes and compactions since the engine was opened.
    pub background_errors: u64,
    /// Bytes that compactions still have to rewrite, by the engine's estimate.
    pub pending_compaction_bytes: u64,
    /// Files in level 0 of the family that has most of them.
    pub l0_files: u64,
    /// The most level-0 files that one read may have to check. The files of a Raft snapshot are many, but do not overlap.
    pub l0_depth: u64,
    /// Memory of memtables that take writes or wait for a flush.
    pub memtable_bytes: u64,
    /// Point tombstones in the memtables that take writes.
    pub memtable_tombstones: u64,
    /// Cache-tier iterators that gave up because they skipped too many dead entries, since the engine was opened.
    pub slow_scans: u64,
    /// Memtables that wait for a flush, over all families.
    pub immutable_memtables: u64,
    /// Memory of the block cache in use; shared, so the same for all engines of a node.
    pub block_cache_bytes: u64,
    /// The part of it that readers hold and that cannot be evicted.
    pub block_cache_pinned_bytes: u64,
    /// Flushes and compactions that run now.
    pub background_jobs: u64,
    /// Bytes of table files, those that only old snapshots need included.
    pub disk_bytes: u64,
    /// Engine snapshots that are open.
    pub snapshots: u64,
    /// Sequence number of the last write.
    pub last_sequence: u64,
}

/// A table file that was built.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TableInfo {
    /// Entries in the file.
    pub entries: u64,
    /// Its length.
    pub file_bytes: u64,
}

/// From the newest version that `key` can have to behind its oldest.
fn versions_range(key: &[u8]) -> (Vec<u8>, Vec<u8>) {
    ([key, &[0; mvcc::txn::key::TS_BYTES]].concat(), mvcc::txn::key::after(key))
}

/// A key and its value, borrowed until the iterator moves.
pub type Entry<'a> = (&'a [u8], &'a [u8]);

/// The engine's range for a region's `[start, end)`, where an empty `end` is infinity.
pub fn data_range(start: &[u8], end: &[u8]) -> (Vec<u8>, Vec<u8>) {
    (keys::data_key(start), keys::data_end_key(end))
}
