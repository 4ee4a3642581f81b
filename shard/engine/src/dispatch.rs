//! The engine handle, which dispatches each call to its backend.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use mvcc::{Cf, ReadError};

use super::lock_index::LockIndex;
use super::rocks::{CacheReservation, RocksEngine};
use super::sim::SimEngine;
use super::{
    CorruptionReports, DiskBudget, EncodedBatch, EngineError, EngineHook, EngineSnapshot, EngineStats, EntryVisitor,
    ExternalSstInfo, GcContext, IngestMode, ScrubCursor, SstBuilder, SstFile, TableProperties, Tier, TtlFilter,
    WriteError, WriteMode,
};

/// A handle to one shard's database, which closes when the last clone, snapshot and iterator are dropped.
#[derive(Clone, derive_more::From)]
pub enum Engine {
    /// RocksDB.
    Rocks(RocksEngine),
    /// The simulated engine.
    Sim(SimEngine),
    /// Another engine behind a test hook.
    #[from(skip)]
    Hooked(Arc<dyn EngineHook>),
}

/// Evaluates `$call` with `$engine` bound to the backend.
macro_rules! dispatch {
    ($self:ident, $engine:ident => $call:expr) => {
        match $self {
            Engine::Rocks($engine) => $call,
            Engine::Sim($engine) => $call,
            Engine::Hooked(hook) => forward(hook.as_ref(), |$engine| $call),
        }
    };
}

impl Engine {
    /// Creates an empty batch.
    pub fn batch(&self) -> EncodedBatch {
        EncodedBatch::default()
    }

    /// Applies `batch` to the memtables. It is not durable until the next flush.
    ///
    /// # Errors
    /// With [`WriteMode::Blocking`], [`WriteError::Incomplete`] is returned only while the disk is full.
    #[inline]
    pub fn write(&self, batch: EncodedBatch, mode: WriteMode) -> Result<(), WriteError> {
        match self {
            Engine::Rocks(engine) => engine.lock_index().write(batch, |batch| engine.write(batch, mode)),
            Engine::Sim(engine) => engine.lock_index().write(batch, |batch| engine.write(batch, mode)),
            Engine::Hooked(hook) => hook.write(batch, mode),
        }
    }

    /// Takes a snapshot. Holds the DB mutex for about 100 ns; a single read needs no snapshot.
    #[inline]
    pub fn snapshot(&self) -> EngineSnapshot {
        match self {
            Engine::Rocks(engine) => EngineSnapshot::Rocks(engine.snapshot()),
            Engine::Sim(engine) => EngineSnapshot::Sim(engine.snapshot()),
            Engine::Hooked(hook) => forward(hook.as_ref(), Engine::snapshot),
        }
    }

    /// Returns the newest value of `key`.
    #[inline]
    pub fn get(&self, cf: Cf, key: &[u8], tier: Tier) -> Result<Option<Bytes>, ReadError> {
        dispatch!(self, engine => engine.get(cf, key, tier))
    }

    /// Returns the newest values of `keys`, in order, with one result per key.
    pub fn multi_get<K: AsRef<[u8]>>(&self, cf: Cf, keys: &[K], tier: Tier) -> Vec<Result<Option<Bytes>, ReadError>> {
        dispatch!(self, engine => engine.multi_get(cf, keys, tier))
    }

    /// Makes all earlier writes durable, atomically across CFs. Blocks.
    ///
    /// # Errors
    /// After [`EngineError::NoSpace`] the flush may be retried, and the engine accepts writes while it can.
    pub fn flush(&self) -> Result<(), EngineError> {
        let _urgency = if let Engine::Rocks(engine) = self { Some(engine.hurry_flushes()) } else { None };
        self.before_durable_change()?;
        dispatch!(self, engine => engine.flush())
    }

    /// Like [`flush`](Self::flush), but waits for the disk budget. Run it with [`executor::blocking_wait`].
    pub fn flush_within_budget(&self) -> Result<(), EngineError> {
        self.before_durable_change()?;
        if let Engine::Sim(engine) = self {
            engine.wait_for_budget(engine.memtable_bytes(), DiskBudget::take_for_flush);
        }
        dispatch!(self, engine => engine.flush())
    }

    /// Writes `entries`, in strictly ascending engine key order, to a new SST at `path` and syncs it. An existing file
    /// is removed first. Blocks.
    ///
    /// # Errors
    /// [`EngineError::Failed`] if `entries` is empty or out of order.
    pub fn build_sst<I, B>(&self, cf: Cf, path: &Path, entries: I) -> Result<ExternalSstInfo, EngineError>
    where
        I: IntoIterator<Item = (B, B)>,
        B: AsRef<[u8]>,
    {
        let mut builder = self.start_sst(cf, path)?;
        builder.append(entries)?;
        builder.finish()
    }

    /// Starts a new SST at `path`, with the options of `cf`. An existing file is removed first. Blocks.
    pub fn start_sst(&self, cf: Cf, path: &Path) -> Result<SstBuilder, EngineError> {
        self.before_durable_change()?;
        match self {
            Engine::Rocks(engine) => engine.start_sst(cf, path).map(SstBuilder::rocks),
            Engine::Sim(engine) => engine.start_sst(path).map(|()| SstBuilder::sim(engine.clone(), path)),
            Engine::Hooked(hook) => hook.engine().start_sst(cf, path),
        }
    }

    /// Returns the keys with which external files must be written.
    pub fn encryption(&self) -> encryption::Encryption {
        match self {
            Engine::Rocks(engine) => engine.encryption().clone(),
            Engine::Sim(_) => encryption::Encryption::default(),
            Engine::Hooked(hook) => hook.engine().encryption(),
        }
    }

    /// Lists the external files in `dir`, including what a crash left behind. A missing directory is empty. Blocks.
    pub fn external_ssts(&self, dir: &Path) -> Result<Vec<PathBuf>, EngineError> {
        dispatch!(self, engine => engine.external_ssts(dir))
    }

    /// Removes an external file if it exists. Ingested data is not affected. Blocks.
    pub fn remove_external_sst(&self, path: &Path) -> Result<(), EngineError> {
        self.before_durable_change()?;
        dispatch!(self, engine => engine.remove_external_sst(path))
    }

    /// Durably creates a directory for external files, unless it exists. Blocks.
    pub fn create_external_dir(&self, dir: &Path) -> Result<(), EngineError> {
        dispatch!(self, engine => engine.create_external_dir(dir))
    }

    /// Durably appends to an external file, which is created if necessary. It must not be from an earlier process. Blocks.
    pub fn append_external_file(&self, path: &Path, bytes: &[u8]) -> Result<(), EngineError> {
        self.before_durable_change()?;
        dispatch!(self, engine => engine.append_external_file(path, bytes))
    }

    /// Reads a whole external file. Blocks.
    pub fn read_external_file(&self, path: &Path) -> Result<Bytes, EngineError> {
        dispatch!(self, engine => engine.read_external_file(path))
    }

    /// Returns the CRC-32C of an external file. Blocks.
    pub fn external_checksum(&self, path: &Path) -> Result<u32, EngineError> {
        dispatch!(self, engine => engine.external_checksum(path))
    }

    /// Visits the entries of an external SST in key order. The file may come from another program. Blocks.
    ///
    /// # Errors
    /// The first error of `visit`. [`EngineError::Corruption`] if the file is not an SST of puts.
    pub fn scan_external_sst<E: From<EngineError>>(&self, path: &Path, visit: EntryVisitor<'_, E>) -> Result<(), E> {
        dispatch!(self, engine => engine.scan_external_sst(path, visit))
    }

    /// Ingests SSTs into `cf`, overwriting existing keys. The data is durable on return, even if earlier writes are
    /// not. The files stay in place and are hard-linked into the database: they may be removed or ingested again, but
    /// never modified. Blocks; writes with [`WriteMode::Core`] are rejected meanwhile.
    pub fn ingest(&self, cf: Cf, files: &[PathBuf]) -> Result<(), EngineError> {
        self.ingest_with(cf, files, IngestMode::Isolated)
    }

    /// Like [`ingest`](Self::ingest), with a choice of what open snapshots see. Blocks.
    pub fn ingest_with(&self, cf: Cf, files: &[PathBuf], mode: IngestMode) -> Result<(), EngineError> {
        self.before_durable_change()?;
        self.lock_index().change_files(cf, || dispatch!(self, engine => engine.ingest_with(cf, files, mode)))
    }

    /// Durably adds SSTs of `source` that lie entirely in `[start, end)` of `cf`, by hard links. Returns their size, or
    /// `None` if they cannot be linked now: data, a tombstone or a running compaction of this engine may be in the way.
    /// Blocks.
    ///
    /// The files are only a part of the range's history. This engine may then lack any key, and have old values and
    /// deleted keys, also in open snapshots. Later writes replace them as usual.
    pub fn link_ssts(&self, source: &Engine, cf: Cf, start: &[u8], end: &[u8]) -> Result<Option<u64>, EngineError> {
        self.before_durable_change()?;
        match (self, source) {
            (Engine::Rocks(target), Engine::Rocks(source)) => target.link_ssts(source, cf, start, end),
            (Engine::Sim(target), Engine::Sim(source)) => target.link_ssts(source, cf, start, end),
            (Engine::Hooked(hook), _) => hook.engine().link_ssts(source, cf, start, end),
            (_, Engine::Hooked(hook)) => self.link_ssts(&hook.engine(), cf, start, end),
            _ => Ok(Some(0)),
        }
    }

    /// Makes compactions begin a new SST at each of `keys`, or a few MiB later.
    pub fn set_sst_bounds(&self, keys: BTreeSet<Vec<u8>>) {
        if let Engine::Rocks(engine) = self {
            engine.set_sst_bounds(keys);
        }
    }

    /// Drops the SSTs that lie entirely in `[start, end)`, including their *tombstones*, so an older value in an SST
    /// that crosses a bound may reappear. Durable on return. Snapshots may lose keys in the range. Blocks.
    /// [`Engine::erase`] is the safe way to use it.
    pub fn delete_files_in_range(&self, cf: Cf, start: &[u8], end: &[u8]) -> Result<(), EngineError> {
        self.before_durable_change()?;
        self.lock_index().change_files(cf, || dispatch!(self, engine => engine.delete_files_in_range(cf, start, end)))
    }

    /// Compacts `[start, end)` of `cf` down to the bottommost level. Waits for the disk budget, so run it with
    /// [`executor::blocking_wait`].
    pub fn compact(&self, cf: Cf, start: &[u8], end: &[u8]) -> Result<(), EngineError> {
        dispatch!(self, engine => engine.compact(cf, start, end))
    }

    /// Pauses automatic compactions after a failure on a nearly full disk, and resumes them after a minute or once
    /// there is space. [`Engine::compact`] still works. Call it every second with new statistics. Blocks.
    pub fn pause_failing_compactions(&self, stats: &EngineStats) {
        if let Engine::Rocks(engine) = self {
            engine.pause_failing_compactions(stats);
        }
    }

    /// Sets the number of threads for flushes and compactions, which all engines of the process share. Blocks.
    pub fn set_background_jobs(&self, jobs: i32) {
        if let Engine::Rocks(engine) = self {
            engine.set_background_jobs(jobs);
        }
    }

    /// Returns the size on disk of each range of `cf`. Memtables are excluded: the shard tracks unflushed writes.
    pub fn approximate_bytes(&self, cf: Cf, ranges: &[(&[u8], &[u8])]) -> Vec<u64> {
        dispatch!(self, engine => engine.approximate_bytes(cf, ranges))
    }

    /// Returns the properties of the memtables and of all SSTs that may have data in `[start, end)` of the default or the
    /// write CF. Returns `None` if an SST has none. Reads no data block. Blocks.
    pub fn properties(&self, cf: Cf, start: &[u8], end: &[u8]) -> Option<Vec<TableProperties>> {
        dispatch!(self, engine => engine.properties(cf, start, end))
    }

    /// Returns the size of the active memtables of all CFs, which a flush would write and free.
    #[inline]
    pub fn memtable_bytes(&self) -> u64 {
        dispatch!(self, engine => engine.memtable_bytes())
    }

    /// Returns the total size of the SSTs.
    pub fn disk_bytes(&self) -> u64 {
        dispatch!(self, engine => engine.disk_bytes())
    }

    /// Returns the sequence number of the last write. Each operation of a batch consumes one.
    #[inline]
    pub fn last_sequence(&self) -> u64 {
        dispatch!(self, engine => engine.last_sequence())
    }

    /// Returns the sequence number up to which [`Engine::flush`] has made writes durable; 0 after opening.
    #[inline]
    pub fn flushed_sequence(&self) -> u64 {
        dispatch!(self, engine => engine.flushed_sequence())
    }

    /// Returns the engine's statistics. Blocks.
    pub fn stats(&self) -> EngineStats {
        dispatch!(self, engine => engine.stats())
    }

    /// Returns the GC state that the compaction filter of the write CF uses.
    pub fn gc_context(&self) -> Arc<GcContext> {
        dispatch!(self, engine => engine.gc_context())
    }

    /// Returns an empty reservation in the block cache. Only RocksDB has one.
    pub fn cache_reservation(&self) -> CacheReservation {
        match self {
            Engine::Rocks(engine) => engine.cache_reservation(),
            Engine::Sim(_) | Engine::Hooked(_) => CacheReservation::default(),
        }
    }

    /// Returns the compaction filter for expired raw values, if TTL is configured.
    pub fn ttl(&self) -> Option<TtlFilter> {
        dispatch!(self, engine => engine.ttl())
    }

    /// Returns the set to which reads, compactions and the scrub report corrupt SSTs.
    pub fn corruption(&self) -> Arc<CorruptionReports> {
        dispatch!(self, engine => engine.corruption())
    }

    /// Lists the SSTs of `cf` whose compression may change. Blocks.
    pub fn sst_usage(&self, cf: Cf) -> Vec<crate::SstUsage> {
        dispatch!(self, engine => engine.sst_usage(cf))
    }

    /// Rewrites an SST with zstd, or with LZ4 if it has zstd. This is a compaction, so the filters apply. Returns false
    /// if another compaction has taken the file. Blocks like [`compact`](Self::compact).
    pub fn recompress(&self, sst: &crate::SstUsage) -> Result<bool, EngineError> {
        self.rewrite_sst(sst, !sst.is_zstd)
    }

    /// Like [`recompress`](Self::recompress), with a choice of the algorithm. The new files get the current data key.
    pub fn rewrite_sst(&self, sst: &crate::SstUsage, uses_zstd: bool) -> Result<bool, EngineError> {
        dispatch!(self, engine => engine.rewrite_sst(sst, uses_zstd))
    }

    /// Lists the live SSTs that are plain text although new ones are encrypted, or whose key is retired.
    /// Omits CFs with an unreadable SST. Blocks.
    pub fn ssts_to_encrypt(&self) -> Vec<crate::SstUsage> {
        dispatch!(self, engine => engine.ssts_to_encrypt())
    }

    /// Lists the live SSTs. Blocks.
    pub fn sst_files(&self) -> Result<Vec<SstFile>, EngineError> {
        dispatch!(self, engine => engine.sst_files())
    }

    /// Verifies about `bytes` more of `file` and reports corruption. Returns true if the file is done or gone. Blocks.
    pub fn scrub(&self, file: &SstFile, cursor: &mut ScrubCursor, bytes: u64) -> bool {
        dispatch!(self, engine => engine.scrub(file, cursor, bytes))
    }

    /// Flushes, then removes SSTs from any level without reading them. Their values are lost and the values that their
    /// tombstones hid reappear, so the caller must ensure that newer writes or range tombstones have replaced both.
    /// Open snapshots keep the old state. Blocks; writes with [`WriteMode::Core`] are rejected meanwhile.
    pub fn drop_sst_files(&self, numbers: &[u64]) -> Result<(), EngineError> {
        self.before_durable_change()?;
        self.lock_index().change_files(Cf::Lock, || dispatch!(self, engine => engine.drop_sst_files(numbers)))
    }

    /// Flushes, stops background work and rejects further writes. The files and the lock are released with the last
    /// handle, snapshot and iterator. Blocks. An engine that is dropped without `close` loses unflushed writes.
    pub fn close(&self) -> Result<(), EngineError> {
        self.before_durable_change()?;
        dispatch!(self, engine => engine.close())
    }

    /// Durably removes all keys in `[start, end)` of `cfs`, and frees the SSTs that lie entirely in the range. Blocks.
    /// The caller must prevent writes to the range meanwhile.
    ///
    /// It flushes a range tombstone before it drops SSTs, so a crash in between leaves the range empty or intact. It
    /// then checks the range again, because a dropped SST may have held the tombstone that hid an older value.
    pub fn erase(&self, cfs: &[Cf], start: &[u8], end: &[u8]) -> Result<(), EngineError> {
        let delete_and_flush = |cfs: &[Cf]| -> Result<(), EngineError> {
            let mut batch = self.batch();
            for &cf in cfs {
                batch.delete_range(cf, start, end);
            }
            self.write(batch, WriteMode::Blocking)?;
            self.flush()
        };
        delete_and_flush(cfs)?;
        for &cf in cfs {
            self.delete_files_in_range(cf, start, end)?;
        }
        let snapshot = self.snapshot();
        let mut resurfaced = Vec::new();
        for &cf in cfs {
            let mut iter = snapshot.iter(cf, start, end, Tier::Disk, false);
            if iter.first().map_err(|error| EngineError::Failed(error.to_string()))?.is_some() {
                resurfaced.push(cf);
            }
        }
        if resurfaced.is_empty() { Ok(()) } else { delete_and_flush(&resurfaced) }
    }

    /// Returns whether an index of the locked keys lets a [`RegionView`](crate::RegionView) skip the lock CF.
    pub fn has_lock_index(&self) -> bool {
        self.lock_index().is_enabled()
    }

    /// Builds that index for later snapshots. It lasts until it exceeds `bytes_max`, or the lock CF changes in bulk.
    /// Returns `false` if either happens meanwhile, or if the CF cannot be read. Blocks.
    pub fn load_lock_index(&self, bytes_max: usize) -> bool {
        self.load_lock_index_from(Cf::Lock, bytes_max)
    }

    /// Like [`load_lock_index`](Self::load_lock_index). Any other CF than the lock CF is an injected bug.
    pub fn load_lock_index_from(&self, cf: Cf, bytes_max: usize) -> bool {
        self.lock_index().load(bytes_max, || {
            let mut iter = self.snapshot().iter(cf, b"", b"", Tier::Disk, false);
            (0_u64..).map_while(move |number| {
                let entry = if number == 0 { iter.first() } else { iter.next() };
                Some(entry.transpose()?.map(|(key, _)| key.to_vec()))
            })
        })
    }

    /// Like [`sort_batch`](crate::sort_batch), and omits the deletions of locks that are known not to be stored. No
    /// other write may change the batch's locks before the result is written.
    pub fn condense(&self, batch: &EncodedBatch) -> EncodedBatch {
        let locks = self.lock_index().view();
        crate::sort::condense(batch, |key| locks.is_unlocked(key))
    }

    fn lock_index(&self) -> Arc<LockIndex> {
        dispatch!(self, engine => engine.lock_index().clone())
    }

    fn before_durable_change(&self) -> Result<(), EngineError> {
        match self {
            Engine::Rocks(_) | Engine::Sim(_) => Ok(()),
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
