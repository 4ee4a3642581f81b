//! The RocksDB backend of [`Engine`](super::Engine): no WAL, atomic flushes, and errors instead of blocking on cores.
//!
//! Open databases on the blocking pool. The first open starts RocksDB's background threads, which inherit the opening
//! thread's CPU affinity and run at a lower priority than the cores.

mod admission;
mod call_counts;
mod encrypted_files;
mod external;
mod ffi;
mod file_checksum;
mod file_system;
mod flush;
mod full_disk;
mod limits;
mod link;
mod lookup;
mod manifest;
mod memtable;
mod open;
mod options;
mod owned;
mod partitioner;
mod properties;
mod rate_limiter;
mod recent;
mod recompress;
mod repair;
mod reservation;
mod spare;
mod sst_handle;
mod sst_reader;
mod sst_stream;
mod throttle;
mod versions_range;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::mem::DropGuard;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockReadGuard};

use mvcc::Cf;
use rocksdb::properties as property;
use rocksdb::{ErrorKind, Range, WriteOptions};

use super::lock_index::LockIndex;
use super::{
    CorruptionReports, EncodedBatch, EngineError, EngineStats, GcContext, GetResult, IngestMode, Tier, TtlFilter,
    WriteError, WriteMode,
};

pub use call_counts::{CallCounts, with_call_counts};
pub(crate) use external::ExternalWriter;
pub(crate) use file_system::may_copy;
pub use file_system::{attempt, refused_bytes};
pub use manifest::{manifest_bytes, manifest_number};
use open::Opener;
pub use options::{BlockCache, Compression, RocksOptions};
use owned::Handle;
pub use owned::{RocksIter, RocksSnapshot};
pub(crate) use recent::RecentIter;
pub use reservation::CacheReservation;
pub use sst_handle::{limit_open_ssts, spare_descriptors};
pub use sst_reader::SstReader;
pub use sst_stream::{BackupCompression, SstStream};

/// Overhead of a memtable entry beyond its key and value: its slot in the index, length prefixes and sequence number.
const MEMTABLE_ENTRY_BYTES: u64 = 56;

/// A shard's RocksDB.
#[derive(Clone)]
pub struct RocksEngine {
    shared: Arc<Shared>,
}

struct Shared {
    lock_index: Arc<LockIndex>,
    core_writes: WriteOptions,
    blocking_writes: WriteOptions,
    /// Number of blocking calls in progress that would delay a core's write.
    blocking_calls: AtomicU32,
    memtable_bytes: AtomicU64,
    flushed_sequence: AtomicU64,
    flushes: flush::Flushes,
    /// The number of hard links that `link_all` has created. It makes their names unique.
    links: AtomicU64,
    /// Running recompressions, which RocksDB does not count as compactions.
    recompressions: AtomicU64,
    /// Whether each live SST is plain text or has a retired key, by number.
    outdated_ssts: Mutex<BTreeMap<u64, bool>>,
    closed: AtomicBool,
    corruption: Arc<CorruptionReports>,
    path: PathBuf,
    opener: Opener,
    /// The current instance of the database. `drop_sst_files` replaces it by opening the database again.
    handle: RwLock<Arc<Handle>>,
    /// The number of earlier instances, which is also the number of the current one.
    reopened: AtomicU64,
    /// The last instance whose CFs were set to write partitioned indexes and filters.
    partitioned: Mutex<Option<u64>>,
    /// The size of the SSTs when their indexes were last summed, and the result of `is_large`.
    last_index_check: Mutex<Option<(u64, bool)>>,
    /// Shared by the calls that change the database; exclusive while the instance is replaced.
    instance_use: RwLock<()>,
    compaction_pause: Mutex<full_disk::CompactionPause>,
}

impl RocksEngine {
    pub(crate) fn cache_reservation(&self) -> CacheReservation {
        CacheReservation::new(&self.shared.opener.cache)
    }

    /// Opens or creates the database in the directory `path`. Blocks.
    pub fn open(path: &Path, cache: &BlockCache, options: &RocksOptions) -> Result<RocksEngine, EngineError> {
        let gc = Arc::new(GcContext::new(open::horizons(path, &options.encryption)?));
        gc.enable_filters(options.enable_compaction_filter);
        let opener = Opener {
            options: options.clone(),
            background_jobs: options.background_jobs.into(),
            cache: cache.clone(),
            gc,
            corruption: Arc::default(),
            bounds: Arc::default(),
        };
        let handle = opener.open(path, 0)?;
        let mut core_writes = WriteOptions::default();
        core_writes.disable_wal(true);
        core_writes.set_no_slowdown(true);
        let mut blocking_writes = WriteOptions::default();
        blocking_writes.disable_wal(true);
        let engine = RocksEngine {
            shared: Arc::new(Shared {
                lock_index: Arc::default(),
                core_writes,
                blocking_writes,
                blocking_calls: AtomicU32::new(0),
                memtable_bytes: AtomicU64::new(0),
                flushed_sequence: AtomicU64::new(0),
                flushes: flush::Flushes::default(),
                links: AtomicU64::new(0),
                recompressions: AtomicU64::new(0),
                outdated_ssts: Mutex::default(),
                closed: AtomicBool::new(false),
                corruption: opener.corruption.clone(),
                path: path.to_owned(),
                opener,
                handle: RwLock::new(handle),
                reopened: AtomicU64::new(0),
                partitioned: Mutex::default(),
                last_index_check: Mutex::default(),
                instance_use: RwLock::new(()),
                compaction_pause: Mutex::default(),
            }),
        };
        throttle::report_backlog(&engine.stats());
        engine.partition_if_large();
        Ok(engine)
    }

    pub(crate) fn encryption(&self) -> &encryption::Encryption {
        &self.shared.opener.options.encryption
    }

    pub(crate) fn hurry_flushes(&self) -> crate::UrgentFlush {
        self.shared.opener.options.disk_budget.hurry_flushes()
    }

    /// Returns whether new SSTs need partitioned indexes and filters. Blocks.
    fn is_large(&self) -> bool {
        let (bytes, mut last) =
            (self.disk_bytes(), self.shared.last_index_check.lock().unwrap_or_else(PoisonError::into_inner));
        match *last {
            // Summing visits every SST under RocksDB's mutex, which cores need for their snapshots.
            Some((checked_bytes, is_large)) if bytes.abs_diff(checked_bytes) <= checked_bytes / 10 => is_large,
            _ => {
                let index_bytes = self.index_bytes(Cf::Default) + self.index_bytes(Cf::Write);
                last.insert((bytes, index_bytes >= self.shared.opener.options.partition_above_index_bytes)).1
            }
        }
    }

    /// Returns the size of the indexes and filters of a CF's SSTs. Blocks.
    fn index_bytes(&self, cf: Cf) -> u64 {
        let handle = self.handle();
        let totals = handle.db().property_value_cf(handle.cf_handle(cf), property::AGGREGATED_TABLE_PROPERTIES);
        let totals = totals.ok().flatten().unwrap_or_default();
        let is_wanted = |field: &&str| field.starts_with("index block size") || field.starts_with("filter block size");
        totals.split("; ").filter(is_wanted).filter_map(|field| field.rsplit('=').next()?.parse::<u64>().ok()).sum()
    }

    /// Applies [`RocksOptions::partition_above_index_bytes`] to flushes and compactions. Blocks.
    fn partition_if_large(&self) {
        let mut partitioned = self.shared.partitioned.lock().unwrap_or_else(PoisonError::into_inner);
        let instance = Some(self.shared.reopened.load(Ordering::Acquire));
        if *partitioned == instance || !self.is_large() {
            return;
        }
        let (_guard, handle) = (self.start_blocking_call(), self.handle());
        let set = |cf| handle.db().set_options_cf(handle.cf_handle(cf), &[options::PARTITIONED]);
        match set(Cf::Default).and(set(Cf::Write)) {
            Ok(()) => *partitioned = instance,
            Err(error) => tracing::warn!(%error, "failed to enable partitioned filters; the next flush retries"),
        }
    }

    fn handle(&self) -> Arc<Handle> {
        self.shared.handle.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Keeps `drop_sst_files` from replacing the instance while the guard exists.
    fn share_instance(&self) -> RwLockReadGuard<'_, ()> {
        self.shared.instance_use.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Core writes are rejected while the returned guard exists. Earlier iterators are not reused after it.
    fn start_blocking_call(&self) -> impl Drop {
        self.shared.blocking_calls.fetch_add(1, Ordering::Acquire);
        DropGuard::new((), |()| {
            self.handle().sst_generation.fetch_add(1, Ordering::Release);
            self.shared.blocking_calls.fetch_sub(1, Ordering::Release);
        })
    }

    fn check_open(&self) -> Result<(), EngineError> {
        if self.shared.closed.load(Ordering::Acquire) { Err(EngineError::Closed) } else { Ok(()) }
    }

    /// Creates hard links next to `files`, which RocksDB then moves into its directory. The originals stay, so an
    /// ingest that a crash interrupted can be repeated.
    fn link_all(&self, files: &[PathBuf]) -> Result<Vec<PathBuf>, EngineError> {
        let mut links = Vec::with_capacity(files.len());
        for file in files {
            let number = self.shared.links.fetch_add(1, Ordering::Relaxed);
            let mut name = file.as_os_str().to_owned();
            name.push(format!(".ingest-{number}"));
            let link = PathBuf::from(name);
            // A crash may have left this link behind.
            let _ = fs::remove_file(&link);
            let linked = fs::hard_link(file, &link);
            links.push(link);
            if let Err(error) = linked {
                unlink(&links);
                return Err(io_error(file, &error));
            }
        }
        Ok(links)
    }
}

/// The backend of [`Engine`](crate::Engine), which documents these methods.
impl RocksEngine {
    pub(crate) fn write(&self, batch: EncodedBatch, mode: WriteMode) -> Result<(), WriteError> {
        self.check_open()?;
        let _shared = match mode {
            WriteMode::Blocking => self.share_instance(),
            WriteMode::Core => match self.shared.instance_use.try_read() {
                Ok(shared) => shared,
                Err(_) => return Err(WriteError::Incomplete(batch)),
            },
        };
        let (options, _guard) = match mode {
            WriteMode::Core if self.shared.blocking_calls.load(Ordering::Acquire) > 0 => {
                return Err(WriteError::Incomplete(batch));
            }
            WriteMode::Core => (&self.shared.core_writes, None),
            WriteMode::Blocking => (&self.shared.blocking_writes, Some(self.start_blocking_call())),
        };
        call_counts::count(|calls| &calls.writes_total, batch.count());
        let encoded = rocksdb::WriteBatch::from_data(batch.encoded());
        match self.handle().db().write_opt(encoded, options) {
            Ok(()) => {
                let bytes = batch.data_bytes() as u64 + batch.count() as u64 * MEMTABLE_ENTRY_BYTES;
                self.shared.memtable_bytes.fetch_add(bytes, Ordering::Relaxed);
                Ok(())
            }
            // A stopped database also wraps its background error in `Incomplete`.
            Err(error) if error.kind() == ErrorKind::Incomplete && error.as_ref().ends_with("stall") => {
                Err(WriteError::Incomplete(batch))
            }
            Err(error) => match engine_error(error) {
                // A flush hit a full disk. RocksDB checks every few seconds whether it can resume.
                EngineError::NoSpace(_) => Err(WriteError::Incomplete(batch)),
                error => Err(WriteError::Failed(error)),
            },
        }
    }

    pub(crate) fn snapshot(&self) -> RocksSnapshot {
        RocksSnapshot::new(self.lock_index().view(), self.handle())
    }

    pub(crate) fn get(&self, cf: Cf, key: &[u8], tier: Tier) -> GetResult {
        self.handle().get(cf, key, tier)
    }

    pub(crate) fn multi_get<K: AsRef<[u8]>>(&self, cf: Cf, keys: &[K], tier: Tier) -> Vec<GetResult> {
        self.handle().multi_get(cf, keys, tier)
    }

    pub(crate) fn ingest_with(&self, cf: Cf, files: &[PathBuf], mode: IngestMode) -> Result<(), EngineError> {
        self.check_open()?;
        if files.is_empty() {
            return Ok(());
        }
        let links = self.link_all(files)?;
        match self.ingest_links(cf, &links, mode).inspect_err(|_| unlink(&links)) {
            Err(EngineError::Corruption(message)) => {
                self.shared.corruption.report_error(&message);
                files.iter().try_for_each(|file| self.ingest_by_write(cf, file))
            }
            ingested => ingested,
        }
    }

    pub(crate) fn delete_files_in_range(&self, cf: Cf, start: &[u8], end: &[u8]) -> Result<(), EngineError> {
        self.check_open()?;
        let last = inclusive_end(end);
        if !end.is_empty() && last.as_slice() < start {
            return Ok(());
        }
        let (_shared, _guard, handle) = (self.share_instance(), self.start_blocking_call(), self.handle());
        handle.db().delete_file_in_range_cf(handle.cf_handle(cf), start, &last).map_err(engine_error)
    }

    pub(crate) fn compact(&self, cf: Cf, start: &[u8], end: &[u8]) -> Result<(), EngineError> {
        self.check_open()?;
        let bound = |key| Some(key).filter(|key: &&[u8]| !key.is_empty());
        // Holding `instance_use` here could stall writes for the whole compaction. Replacing the instance cancels it.
        let handle = self.handle();
        handle.db().compact_range_cf_opt(handle.cf_handle(cf), bound(start), bound(end), &options::full_compaction());
        Ok(())
    }

    pub(crate) fn set_sst_bounds(&self, keys: BTreeSet<Vec<u8>>) {
        self.shared.opener.bounds.set(keys);
    }

    pub(crate) fn approximate_bytes(&self, cf: Cf, ranges: &[(&[u8], &[u8])]) -> Vec<u64> {
        let ranges: Vec<Range<'_>> =
            ranges.iter().map(|(start, end)| Range::new(start, if end.is_empty() { INFINITY } else { end })).collect();
        let handle = self.handle();
        handle.db().get_approximate_sizes_cf(handle.cf_handle(cf), &ranges)
    }

    pub(crate) fn memtable_bytes(&self) -> u64 {
        self.shared.memtable_bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn disk_bytes(&self) -> u64 {
        self.sum(property::TOTAL_SST_FILES_SIZE)
    }

    pub(crate) fn last_sequence(&self) -> u64 {
        self.shared.handle.read().unwrap_or_else(PoisonError::into_inner).db().latest_sequence_number()
    }

    pub(crate) fn flushed_sequence(&self) -> u64 {
        self.shared.flushed_sequence.load(Ordering::Acquire)
    }

    pub(crate) fn stats(&self) -> EngineStats {
        let db_property = |name| self.property(Cf::Default, name);
        let l0_files = Cf::ALL.iter().map(|cf| self.property(*cf, property::num_files_at_level(0))).max().unwrap_or(0);
        let [memtables, ssts] = [property::CUR_SIZE_ALL_MEM_TABLES, property::TOTAL_SST_FILES_SIZE]
            .map(|name| Cf::ALL.map(|cf| self.property(cf, name)));
        EngineStats {
            writes_stopped: db_property(property::IS_WRITE_STOPPED) != 0,
            background_errors: db_property(property::BACKGROUND_ERRORS),
            pending_compaction_bytes: self.sum(property::ESTIMATE_PENDING_COMPACTION_BYTES),
            l0_files,
            // With few level-0 files their number is a close enough bound, and saves listing all SSTs.
            l0_depth: if l0_files > 4 { self.l0_depth() } else { l0_files },
            memtable_bytes: memtables.iter().sum(),
            memtable_tombstones: self.sum(property::NUM_DELETES_ACTIVE_MEM_TABLE),
            slow_scans: self.handle().slow_scans(),
            block_cache_bytes: self.shared.opener.cache.used_bytes() as u64,
            background_jobs: db_property(property::NUM_RUNNING_FLUSHES)
                + db_property(property::NUM_RUNNING_COMPACTIONS)
                + self.shared.recompressions.load(Ordering::Relaxed),
            disk_bytes: ssts.iter().sum(),
            cf_bytes: std::array::from_fn(|cf| memtables[cf] + ssts[cf]),
            snapshots: db_property(property::NUM_SNAPSHOTS),
            last_sequence: self.last_sequence(),
        }
    }

    pub(crate) fn lock_index(&self) -> &Arc<LockIndex> {
        &self.shared.lock_index
    }

    pub(crate) fn gc_context(&self) -> Arc<GcContext> {
        self.shared.opener.gc.clone()
    }

    pub(crate) fn corruption(&self) -> Arc<CorruptionReports> {
        self.shared.corruption.clone()
    }

    pub(crate) fn ttl(&self) -> Option<TtlFilter> {
        self.shared.opener.options.ttl.clone()
    }

    pub(crate) fn close(&self) -> Result<(), EngineError> {
        let (_urgency, flushed) = (self.hurry_flushes(), self.flush());
        self.shared.closed.store(true, Ordering::Release);
        self.handle().db().cancel_all_background_work(true);
        flushed
    }
    /// Returns an integer property of `cf` or of the database, or 0 if it is unavailable.
    fn property(&self, cf: Cf, name: impl rocksdb::CStrLike) -> u64 {
        let handle = self.handle();
        handle.db().property_int_value_cf(handle.cf_handle(cf), name).ok().flatten().unwrap_or(0)
    }

    /// Returns the largest number of level-0 files of one CF whose key ranges contain the same key.
    fn l0_depth(&self) -> u64 {
        let files = self.handle().db().live_files().unwrap_or_default();
        let mut bounds = Vec::new();
        for file in files.iter().filter(|file| file.level == 0) {
            let cf = &file.column_family_name;
            bounds.extend([(cf, &file.start_key, false), (cf, &file.end_key, true)]);
        }
        bounds.sort_unstable();
        let depths = bounds.iter().scan(0_u64, |depth, (.., is_end)| {
            *depth = if *is_end { depth.saturating_sub(1) } else { *depth + 1 };
            Some(*depth)
        });
        depths.max().unwrap_or(0)
    }

    fn sum(&self, name: &rocksdb::properties::PropName) -> u64 {
        Cf::ALL.iter().map(|cf| self.property(*cf, name)).sum()
    }
}

/// Sorts after every key of a shard, since all start with `z` or `0x01`.
const INFINITY: &[u8] = &[0xFF; 8];

/// Returns a key just below `end`. `DeleteFilesInRange` takes an *inclusive* upper bound, and an SST that ends at the
/// next region's first key must stay. At worst, an SST that ends between the result and `end` is kept needlessly.
fn inclusive_end(end: &[u8]) -> Vec<u8> {
    match end.split_last() {
        None => INFINITY.to_vec(),
        Some((0, rest)) => rest.to_vec(),
        Some((last, rest)) => [rest, &[last - 1], INFINITY].concat(),
    }
}

/// Compares [`EncodedBatch`] with the binding's encoder. CF ids depend on the order in which the CFs were created.
fn check_encoding(handle: &Handle) -> Result<(), EngineError> {
    let mut expected = rocksdb::WriteBatch::default();
    let mut batch = EncodedBatch::new();
    for cf in Cf::ALL {
        let cf_handle = handle.cf_handle(cf);
        expected.put_cf(cf_handle, b"key", vec![1; 200]);
        expected.delete_cf(cf_handle, b"key");
        expected.delete_range_cf(cf_handle, b"a", b"b");
        batch.put(cf, b"key", &[1; 200]);
        batch.delete(cf, b"key");
        batch.delete_range(cf, b"a", b"b");
    }
    if expected.data() != batch.encoded() {
        return Err(EngineError::Corruption("unexpected column family ids or write batch format".into()));
    }
    Ok(())
}

fn unlink(links: &[PathBuf]) {
    for link in links {
        // A link is missing if it was never created or RocksDB has moved it.
        let _ = fs::remove_file(link);
    }
}

fn io_error(path: &Path, error: &std::io::Error) -> EngineError {
    let message = format!("{}: {error}", path.display());
    match error.kind() {
        std::io::ErrorKind::StorageFull => EngineError::NoSpace(message),
        _ => EngineError::Failed(message),
    }
}

/// A flipped bit in an SST's footer can also look like a format or a checksum type that RocksDB does not know.
fn is_corruption(kind: &ErrorKind, message: &str) -> bool {
    *kind == ErrorKind::Corruption || (*kind == ErrorKind::NotSupported && message.contains(".sst"))
}

fn engine_error(error: rocksdb::Error) -> EngineError {
    classify_error(&error.kind(), error.into_string())
}

fn classify_error(kind: &ErrorKind, message: String) -> EngineError {
    match kind {
        _ if is_corruption(kind, &message) => EngineError::Corruption(message),
        _ if message.contains("No space left") => EngineError::NoSpace(message),
        _ => EngineError::Failed(message),
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn core_writes_are_rejected_during_a_blocking_call() {
        let dir = tempfile::tempdir().expect("a directory");
        let engine = RocksEngine::open(dir.path(), &BlockCache::new(1 << 20), &RocksOptions::default())
            .expect("the database opens");
        let batch = || {
            let mut batch = EncodedBatch::new();
            batch.put(Cf::Default, b"zk", b"v");
            batch
        };
        let guard = engine.start_blocking_call();
        assert_matches!(engine.write(batch(), WriteMode::Core), Err(WriteError::Incomplete(_)));
        assert!(engine.write(batch(), WriteMode::Blocking).is_ok());
        drop(guard);
        assert!(engine.write(batch(), WriteMode::Core).is_ok());
        assert_eq!(engine.last_sequence(), 2);
    }

    #[test]
    fn inclusive_end_is_just_below_the_end_key() {
        for end in [b"{".as_slice(), b"zk", b"zk\0", b"z\xff", b"z\0\0"] {
            let last = inclusive_end(end);
            assert!(last.as_slice() < end, "{end:?}");
            assert!(last.as_slice() >= &end[..end.len() - 1], "{end:?}");
        }
        assert!(inclusive_end(b"zb").as_slice() > b"za\xff\xff".as_slice());
    }
}
