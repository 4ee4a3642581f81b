//! The storage engine of a shard: four column families (CFs), with no write-ahead log (WAL) of their own.
//!
//! [`Engine`] has two backends. [`rocks::RocksEngine`] is RocksDB with its WAL disabled. [`sim::SimEngine`] is the
//! simulator's in-memory engine, which reproduces RocksDB's crash behaviour deterministically from a seed.
//!
//! Both give these guarantees, which the differential tests check:
//!
//! - Batches are atomic, and become visible in call order.
//! - After a crash the state is a *prefix of the write order* across all CFs, and includes the last successful
//!   [`Engine::flush`]. The engine may also flush by itself at any write.
//! - [`Engine::ingest`] and [`Engine::delete_files_in_range`] are durable on return, ahead of unflushed writes. The
//!   shard therefore flushes before either.
//! - A read with [`Tier::Cache`] never waits for the disk. It returns [`ReadError::NotCached`] instead, and never
//!   reports a cache miss as a missing key or the end of a range.
//! - A write with [`WriteMode::Core`] never waits for a write stall or a blocking call. It writes nothing and returns
//!   the batch in [`WriteError::Incomplete`] instead.
//!
//! Methods documented as blocking must run on the blocking pool, not on a core. All keys are engine keys, in which data
//! keys have the `z` prefix. [`RegionView`] reads a region's keys without the prefix.

mod batch;
mod compaction_filter;
mod disk_budget;
mod dispatch;
mod hook;
mod horizons;
mod iter;
mod lock_index;
mod newer_keys;
mod properties;
pub mod rocks;
mod safe_points;
pub mod sim;
mod snapshot;
mod sort;
mod sst;
mod sst_builder;
mod ttl;
mod view;

use base::keys;
pub use mvcc::ReadError;

pub use batch::{BatchOp, EncodedBatch};
pub use compaction_filter::{FilterPauseGuard, GcContext, WriteCompactionFilter};
pub use disk_budget::{DiskBudget, LogDelays, UrgentFlush};
pub use dispatch::Engine;
pub use hook::EngineHook;
pub use horizons::{HorizonRecord, Horizons};
pub use iter::EngineIter;
pub use newer_keys::NewerKeys;
pub use properties::{TableProperties, entry_bytes, is_sampled};
pub use safe_points::SafePoints;
pub use snapshot::{EngineSnapshot, SharedSnapshot};
pub use sort::{condense, sort_batch};
pub use sst::{CorruptionReports, ScrubCursor, SstFile, SstUsage};
pub use sst_builder::SstBuilder;
pub use ttl::{RawFormat, TtlDecision, TtlFilter};
pub use view::{RegionCursor, RegionView};

/// The deepest storage tier that a read may access.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tier {
    /// Memtables, block cache and page cache only, for cores. A miss is [`ReadError::NotCached`].
    Cache,
    /// The disk too. The read may block, so it must run on the blocking pool.
    Disk,
}

/// Whether a write may block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteMode {
    /// For cores: the write is rejected during a write stall, or while a blocking call would delay it.
    Core,
    /// For the blocking pool: the write waits out a stall.
    Blocking,
}

/// Whether snapshots that are open during an ingestion may see its data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IngestMode {
    /// They do not. The SSTs then need a sequence number, and RocksDB later rewrites them only to clear it.
    Isolated,
    /// They may see the SSTs that overlap no other data. The engine's sequence number need not advance.
    Immediate,
}

/// An engine error. Every variant except [`EngineError::NoSpace`] stops the shard.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EngineError {
    /// The disk is full.
    #[error("no space left: {0}")]
    NoSpace(String),
    /// Stored data is corrupt.
    #[error("corruption: {0}")]
    Corruption(String),
    /// The engine was closed or killed.
    #[error("the engine is closed")]
    Closed,
    /// Any other failure, including a background error.
    #[error("engine failed: {0}")]
    Failed(String),
}

/// Why a batch was not written.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WriteError {
    /// Nothing was written, and the returned batch may be retried later. A [`WriteMode::Blocking`] write gets this
    /// error only while the disk is full.
    #[error("the engine is stalling writes")]
    Incomplete(EncodedBatch),
    /// The engine failed. The batch may or may not be in the memtable, and no further write may follow.
    #[error(transparent)]
    Failed(#[from] EngineError),
}

impl From<WriteError> for EngineError {
    /// Converts the error of a [`WriteMode::Blocking`] write, for which `Incomplete` means a full disk.
    fn from(error: WriteError) -> EngineError {
        match error {
            WriteError::Incomplete(_) => EngineError::NoSpace("the engine rejects writes".into()),
            WriteError::Failed(error) => error,
        }
    }
}

/// Engine statistics. Collecting them takes the engine's locks, so they are polled on the blocking pool.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EngineStats {
    /// A write stall rejects core writes and blocks all others.
    pub writes_stopped: bool,
    /// Failures of flushes and compactions since the engine was opened.
    pub background_errors: u64,
    /// Bytes that compactions still have to rewrite, by the engine's estimate.
    pub pending_compaction_bytes: u64,
    /// Level-0 files of the CF that has the most.
    pub l0_files: u64,
    /// The most level-0 files that one read may have to check. A Raft snapshot's many files do not overlap.
    pub l0_depth: u64,
    /// Size of the active and immutable memtables.
    pub memtable_bytes: u64,
    /// Point tombstones in the active memtables.
    pub memtable_tombstones: u64,
    /// Cache-tier iterators that gave up because they skipped too many dead entries, since the engine was opened.
    pub slow_scans: u64,
    /// Block cache usage. All engines of a node share the cache and report the same value.
    pub block_cache_bytes: u64,
    /// Running flushes and compactions.
    pub background_jobs: u64,
    /// Total size of the SSTs, including obsolete ones that are still in use.
    pub disk_bytes: u64,
    /// Size of the SSTs and memtables of each CF, in the order of `Cf::ALL`.
    pub cf_bytes: [u64; 4],
    /// Engine snapshots that are open.
    pub snapshots: u64,
    /// Sequence number of the last write.
    pub last_sequence: u64,
}

/// Describes an SST that [`Engine::build_sst`] wrote.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ExternalSstInfo {
    /// Entries in the file.
    pub entries: u64,
    /// File size.
    pub file_bytes: u64,
}

/// Returns the half-open key range of all MVCC versions of `key`.
fn versions_range(key: &[u8]) -> (Vec<u8>, Vec<u8>) {
    ([key, &[0; mvcc::txn::key::TS_BYTES]].concat(), mvcc::txn::key::after(key))
}

/// A key and its value, borrowed until the iterator moves.
pub type Entry<'a> = (&'a [u8], &'a [u8]);

/// Receives the keys and values of a scan. An error ends the scan.
pub type EntryVisitor<'a, E> = &'a mut dyn FnMut(&[u8], &[u8]) -> Result<(), E>;

/// The result of reading one key.
type GetResult = Result<Option<bytes::Bytes>, ReadError>;

/// Returns the engine key range of a region's `[start, end)`. An empty `end` is unbounded.
pub fn data_range(start: &[u8], end: &[u8]) -> (Vec<u8>, Vec<u8>) {
    (keys::data_key(start), keys::data_end_key(end))
}
