//! The engine handle, which dispatches each call to its backend.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use mvcc::{Cf, ReadError};

use super::rocks::RocksEngine;
use super::sim::TwinEngine;
use super::{
    CorruptionReports, EncodedBatch, EngineError, EngineHook, EngineSnapshot, EngineStats, Garbage, ScrubCursor,
    SstFile, TableInfo, Tier, TtlFilter, WriteError, WriteMode,
};

/// One shard's database. A handle: clones share it, and the last one to go, snapshots and iterators included, closes it.
#[derive(Clone)]
pub enum Engine {
    /// RocksDB.
    Rocks(RocksEngine),
    /// The simulated engine.
    Twin(TwinEngine),
    /// Another engine behind a test hook.
    Hooked(Arc<dyn EngineHook>),
}

impl From<RocksEngine> for Engine {
    fn from(engine: RocksEngine) -> Engine {
        Engine::Rocks(engine)
    }
}

impl From<TwinEngine> for Engine {
    fn from(engine: TwinEngine) -> Engine {
        Engine::Twin(engine)
    }
}

/// Evaluates `$call` with `$engine` bound to the backend.
macro_rules! dispatch {
    ($self:ident, $engine:ident => $call:expr) => {
        match $self {
            Engine::Rocks($engine) => $call,
            Engine::Twin($engine) => $call,
            Engine::Hooked(hook) => forward(hook.as_ref(), |$engine| $call),
        }
    };
}

impl Engine {
    /// An empty batch.
    pub fn batch(&self) -> EncodedBatch {
        EncodedBatch::default()
    }

    /// Applies `batch` to the memtables. Not durable before the next flush.
    ///
    /// # Errors
    /// [`WriteError::Incomplete`] with [`WriteMode::Helper`] only while the disk is full.
    #[inline]
    pub fn write(&self, batch: EncodedBatch, mode: WriteMode) -> Result<(), WriteError> {
        match self {
            Engine::Rocks(engine) => engine.write(batch, mode),
            Engine::Twin(engine) => engine.write(batch, mode),
            Engine::Hooked(hook) => hook.write(batch, mode),
        }
    }

    /// The state now. Takes a lock that background jobs take too, for about 100 ns; a single read needs none.
    #[inline]
    pub fn snapshot(&self) -> EngineSnapshot {
        match self {
            Engine::Rocks(engine) => EngineSnapshot::Rocks(engine.snapshot()),
            Engine::Twin(engine) => EngineSnapshot::Twin(engine.snapshot()),
            Engine::Hooked(hook) => forward(hook.as_ref(), Engine::snapshot),
        }
    }

    /// The newest value of `key`.
    #[inline]
    pub fn get(&self, cf: Cf, key: &[u8], tier: Tier) -> Result<Option<Bytes>, ReadError> {
        dispatch!(self, engine => engine.get(cf, key, tier))
    }

    /// The newest values of `keys`, in their order. Each key has its own answer.
    pub fn multi_get<K: AsRef<[u8]>>(&self, cf: Cf, keys: &[K], tier: Tier) -> Vec<Result<Option<Bytes>, ReadError>> {
        dispatch!(self, engine => engine.multi_get(cf, keys, tier))
    }

    /// Makes everything durable that was written before the call, all families together. Helpers only.
    ///
    /// # Errors
    /// [`EngineError::NoSpace`]: it may be tried again, and the engine goes on taking writes if it can.
    pub fn flush(&self) -> Result<(), EngineError> {
        self.before_durable_change()?;
        dispatch!(self, engine => engine.flush())
    }

    /// Writes `entries`, which ascend strictly by engine key, to a new table file at `path` that any engine of this
    /// kind can ingest, and syncs it. A file that is there is removed first. Helpers only. RocksDB's files are of format version 5, which TiKV reads.
    ///
    /// # Errors
    /// No entries, or entries out of order, are [`EngineError::Failed`].
    pub fn build_table<I>(&self, cf: Cf, path: &Path, entries: I) -> Result<TableInfo, EngineError>
    where
        I: IntoIterator<Item = (Bytes, Bytes)>,
    {
        self.before_durable_change()?;
        dispatch!(self, engine => engine.build_table(cf, path, entries))
    }

    /// The table files in `folder`, and links to them that a crash left there; none if there is no such folder. Helpers
    /// only.
    pub fn tables(&self, folder: &Path) -> Result<Vec<PathBuf>, EngineError> {
        dispatch!(self, engine => engine.tables(folder))
    }

    /// Removes a table file, if it is there. What was ingested stays. Helpers only.
    pub fn remove_table(&self, path: &Path) -> Result<(), EngineError> {
        self.before_durable_change()?;
        dispatch!(self, engine => engine.remove_table(path))
    }

    /// Adds the entries of table files to `cf`, over what is there. Durable when it returns, ahead of earlier writes
    /// that were not flushed. The files stay where they are and share their bytes with the database (hard links): they
    /// may be removed, or ingested again, but never written to. Helpers only; writes with [`WriteMode::Core`] are
    /// refused meanwhile.
    pub fn ingest(&self, cf: Cf, files: &[PathBuf]) -> Result<(), EngineError> {
        self.before_durable_change()?;
        dispatch!(self, engine => engine.ingest(cf, files))
    }

    /// Drops table files that lie entirely in `[start, end)`, whatever they hold: values, and *tombstones* too, so
    /// that an older value in a file that reaches over the range's edge may reappear. Durable at once. Snapshots may
    /// lose keys of the range. Helpers only. [`Engine::erase`] is the safe way to use it.
    pub fn delete_files_in_range(&self, cf: Cf, start: &[u8], end: &[u8]) -> Result<(), EngineError> {
        self.before_durable_change()?;
        dispatch!(self, engine => engine.delete_files_in_range(cf, start, end))
    }

    /// Rewrites `[start, end)` of `cf` down to the last level. Helpers only, and long.
    pub fn compact(&self, cf: Cf, start: &[u8], end: &[u8]) -> Result<(), EngineError> {
        dispatch!(self, engine => engine.compact(cf, start, end))
    }

    /// Bytes on disk of each range of `cf`. Memtables do not count: the shard knows what it wrote since the flush.
    pub fn approximate_bytes(&self, cf: Cf, ranges: &[(&[u8], &[u8])]) -> Vec<u64> {
        dispatch!(self, engine => engine.approximate_bytes(cf, ranges))
    }

    /// Memory of the memtables that take writes, over all families: what a flush now would write, and free.
    #[inline]
    pub fn memtable_bytes(&self) -> u64 {
        dispatch!(self, engine => engine.memtable_bytes())
    }

    /// Bytes of table files.
    pub fn disk_bytes(&self) -> u64 {
        dispatch!(self, engine => engine.disk_bytes())
    }

    /// Sequence number of the last write. Each operation of a batch takes one.
    #[inline]
    pub fn last_sequence(&self) -> u64 {
        dispatch!(self, engine => engine.last_sequence())
    }

    /// Sequence number up to which our own flushes made the state durable. Zero after opening.
    #[inline]
    pub fn flushed_sequence(&self) -> u64 {
        dispatch!(self, engine => engine.flushed_sequence())
    }

    /// What the engine says about itself. Helpers only.
    pub fn stats(&self) -> EngineStats {
        dispatch!(self, engine => engine.stats())
    }

    /// The safe point that its compactions of family `write` go by, and the keys that they leave to the shard.
    pub fn garbage(&self) -> Arc<Garbage> {
        dispatch!(self, engine => engine.garbage())
    }

    /// The rule by which its compactions drop expired raw values, if any can expire.
    pub fn ttl(&self) -> Option<TtlFilter> {
        dispatch!(self, engine => engine.ttl())
    }

    /// Where reads, compactions and the scrub report corrupt SSTs.
    pub fn corruption(&self) -> Arc<CorruptionReports> {
        dispatch!(self, engine => engine.corruption())
    }

    /// The live SSTs. Blocks.
    pub fn sst_files(&self) -> Result<Vec<SstFile>, EngineError> {
        dispatch!(self, engine => engine.sst_files())
    }

    /// Verifies about `bytes` more of `file`, and reports it if it is corrupt. True when the file is done or gone. Blocks.
    pub fn scrub(&self, file: &SstFile, cursor: &mut ScrubCursor, bytes: u64) -> bool {
        dispatch!(self, engine => engine.scrub(file, cursor, bytes))
    }

    /// Flushes, then removes SSTs from any level without reading them. Their values are lost and the values that their tombstones
    /// hid reappear, so newer range tombstones must cover everything that still matters. Open snapshots keep the old state.
    /// Blocks; writes with [`WriteMode::Core`] are refused meanwhile.
    pub fn drop_sst_files(&self, numbers: &[u64]) -> Result<(), EngineError> {
        self.before_durable_change()?;
        dispatch!(self, engine => engine.drop_sst_files(numbers))
    }

    /// Flushes, stops background work and refuses writes from then on. Files and lock are released with the last
    /// handle, snapshot and iterator. Helpers only. Dropping an engine without this loses what was not flushed.
    pub fn close(&self) -> Result<(), EngineError> {
        self.before_durable_change()?;
        dispatch!(self, engine => engine.close())
    }

    /// Removes all keys in `[start, end)` of `families` and gives their disk space back where whole files allow it.
    /// When it returns, the range is empty and durably so. Helpers only; nobody may write into the range meanwhile.
    ///
    /// A range tombstone, a flush, then the files: a crash in between finds the range empty or whole. The last step
    /// looks again, since a dropped file may have been what hid an older value.
    pub fn erase(&self, families: &[Cf], start: &[u8], end: &[u8]) -> Result<(), EngineError> {
        let bury = |families: &[Cf]| -> Result<(), EngineError> {
            let mut batch = self.batch();
            for &cf in families {
                batch.delete_range(cf, start, end);
            }
            self.write(batch, WriteMode::Helper)?;
            self.flush()
        };
        bury(families)?;
        for &cf in families {
            self.delete_files_in_range(cf, start, end)?;
        }
        let snapshot = self.snapshot();
        let mut risen = Vec::new();
        for &cf in families {
            let mut iter = snapshot.iter(cf, start, end, Tier::Disk, false);
            if iter.first().map_err(|error| EngineError::Failed(error.to_string()))?.is_some() {
                risen.push(cf);
            }
        }
        if risen.is_empty() { Ok(()) } else { bury(&risen) }
    }

    fn before_durable_change(&self) -> Result<(), EngineError> {
        match self {
            Engine::Rocks(_) | Engine::Twin(_) => Ok(()),
            Engine::Hooked(hook) => hook.before_durable_change(),
        }
    }
}

/// Runs `call` on the engine behind `hook`. Out of line, because a method that calls itself directly is never inlined.
#[cold]
#[inline(never)]
fn forward<T>(hook: &dyn EngineHook, call: impl FnOnce(&Engine) -> T) -> T {
    call(&hook.engine())
}
