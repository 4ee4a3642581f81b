//! RocksDB behind [`Engine`](super::Engine): its log off, its families flushed together, its waits made visible.
//!
//! Open databases on a helper: RocksDB's background threads are started by the first one that is opened and inherit
//! its thread's CPUs. They give way to the cores. The choice of the binding stands in `docs/decisions/0001-rocksdb-binding.md`.

mod admission;
mod call_counts;
mod ffi;
mod manifest;
mod open;
mod options;
mod owned;
mod repair;
mod throttle;

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard};

use bytes::Bytes;
use mvcc::{Cf, ReadError};
use rocksdb::properties as property;
use rocksdb::{ErrorKind, FlushOptions, IngestExternalFileOptions, Range, SstFileWriter, WriteOptions};

use super::{
    CorruptionReports, EncodedBatch, EngineError, EngineStats, Garbage, TableInfo, Tier, TtlFilter, WriteError,
    WriteMode,
};

pub use call_counts::{EngineCalls, with_calls};
use open::Opener;
pub use options::{BlockCache, Compression, RocksOptions};
use owned::Handle;
pub use owned::{RocksIter, RocksSnapshot};

/// What a skiplist entry takes beside its key and value: node, tower, length prefixes, sequence number.
const MEMTABLE_ENTRY_BYTES: u64 = 56;

/// What a flush may write beside the memtables: RocksDB allocates 4 MiB for a manifest.
const FLUSH_MORE_BYTES: u64 = 4 << 20;

/// Bytes that flushes of this process are about to write.
static FLUSHING_BYTES: AtomicU64 = AtomicU64::new(0);

/// A shard's RocksDB.
#[derive(Clone)]
pub struct RocksEngine {
    shared: Arc<Shared>,
}

struct Shared {
    core_writes: WriteOptions,
    helper_writes: WriteOptions,
    /// Helpers inside a call that a core's write would wait behind.
    helpers_inside: AtomicU32,
    memtable_bytes: AtomicU64,
    flushed_sequence: AtomicU64,
    links: AtomicU64,
    closed: AtomicBool,
    corruption: Arc<CorruptionReports>,
    path: PathBuf,
    opener: Opener,
    /// The current instance of the database, and how many came before it.
    handle: RwLock<Arc<Handle>>,
    reopened: AtomicU64,
    /// Shared by the calls that change the database; exclusive while the instance is replaced.
    instance_use: RwLock<()>,
}

/// Room on the disk for a flush, as long as it runs.
struct Room(u64);

impl Room {
    /// A flush that meets a full disk makes RocksDB refuse all writes and compactions, those that would make room included,
    /// until as much is free as a memtable may hold. So none begins that may not fit.
    fn take(path: &Path, bytes: u64) -> Result<Room, EngineError> {
        let needed = FLUSHING_BYTES.fetch_add(bytes, Ordering::Relaxed) + bytes + FLUSH_MORE_BYTES;
        let room = Room(bytes);
        match executor::fs::space(path) {
            Ok((_, free)) if free < needed => {
                Err(EngineError::NoSpace(format!("a flush may write {needed} bytes, and {free} are free")))
            }
            // Where the disk does not say, RocksDB finds out.
            _ => Ok(room),
        }
    }
}

impl Drop for Room {
    fn drop(&mut self) {
        FLUSHING_BYTES.fetch_sub(self.0, Ordering::Relaxed);
    }
}

/// While it lives, cores' writes are refused.
struct Inside<'a>(&'a AtomicU32);

impl Drop for Inside<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Release);
    }
}

impl RocksEngine {
    /// Opens the database in the folder `path`, or creates it. Helpers only.
    pub fn open(path: &Path, cache: &BlockCache, options: &RocksOptions) -> Result<RocksEngine, EngineError> {
        let garbage = Arc::new(Garbage::new(open::horizons(path)?));
        let opener = Opener { options: options.clone(), cache: cache.clone(), garbage, corruption: Arc::default() };
        let handle = opener.open(path, 0)?;
        let mut core_writes = WriteOptions::default();
        core_writes.disable_wal(true);
        core_writes.set_no_slowdown(true);
        let mut helper_writes = WriteOptions::default();
        helper_writes.disable_wal(true);
        let engine = RocksEngine {
            shared: Arc::new(Shared {
                core_writes,
                helper_writes,
                helpers_inside: AtomicU32::new(0),
                memtable_bytes: AtomicU64::new(0),
                flushed_sequence: AtomicU64::new(0),
                links: AtomicU64::new(0),
                closed: AtomicBool::new(false),
                corruption: opener.corruption.clone(),
                path: path.to_owned(),
                opener,
                handle: RwLock::new(handle),
                reopened: AtomicU64::new(0),
                instance_use: RwLock::new(()),
            }),
        };
        throttle::hurry_if_behind(&engine.stats());
        Ok(engine)
    }

    fn handle(&self) -> Arc<Handle> {
        self.shared.handle.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn share_instance(&self) -> RwLockReadGuard<'_, ()> {
        self.shared.instance_use.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn hold_cores_back(&self) -> Inside<'_> {
        self.shared.helpers_inside.fetch_add(1, Ordering::Acquire);
        Inside(&self.shared.helpers_inside)
    }

    fn check_open(&self) -> Result<(), EngineError> {
        if self.shared.closed.load(Ordering::Acquire) { Err(EngineError::Closed) } else { Ok(()) }
    }

    /// Hard links beside `files`, for RocksDB to move into its folder: the files themselves stay, so that an ingest
    /// cut short by a crash can be done again.
    fn link_all(&self, files: &[PathBuf]) -> Result<Vec<PathBuf>, EngineError> {
        let mut links = Vec::with_capacity(files.len());
        for file in files {
            let number = self.shared.links.fetch_add(1, Ordering::Relaxed);
            let mut name = file.as_os_str().to_owned();
            name.push(format!(".ingest-{number}"));
            let link = PathBuf::from(name);
            // One that a crash left behind.
            let _ = fs::remove_file(&link);
            let made = fs::hard_link(file, &link);
            links.push(link);
            if let Err(error) = made {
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
            WriteMode::Helper => self.share_instance(),
            WriteMode::Core => match self.shared.instance_use.try_read() {
                Ok(shared) => shared,
                Err(_) => return Err(WriteError::Incomplete(batch)),
            },
        };
        let (options, _inside) = match mode {
            WriteMode::Core if self.shared.helpers_inside.load(Ordering::Acquire) > 0 => {
                return Err(WriteError::Incomplete(batch));
            }
            WriteMode::Core => (&self.shared.core_writes, None),
            WriteMode::Helper => (&self.shared.helper_writes, Some(self.hold_cores_back())),
        };
        call_counts::count(|calls| &calls.writes_total, batch.count());
        let encoded = rocksdb::WriteBatch::from_data(batch.encoded());
        match self.handle().db().write_opt(encoded, options) {
            Ok(()) => {
                let bytes = batch.data_bytes() as u64 + batch.count() as u64 * MEMTABLE_ENTRY_BYTES;
                self.shared.memtable_bytes.fetch_add(bytes, Ordering::Relaxed);
                Ok(())
            }
            // "Incomplete" is also how a stopped database wraps its background error.
            Err(error) if error.kind() == ErrorKind::Incomplete && error.as_ref().ends_with("stall") => {
                Err(WriteError::Incomplete(batch))
            }
            Err(error) => match engine_error(error) {
                // A flush has met a full disk. RocksDB looks every few seconds whether it can go on.
                EngineError::NoSpace(_) => Err(WriteError::Incomplete(batch)),
                error => Err(WriteError::Failed(error)),
            },
        }
    }

    pub(crate) fn snapshot(&self) -> RocksSnapshot {
        RocksSnapshot::new(self.handle())
    }

    pub(crate) fn get(&self, cf: Cf, key: &[u8], tier: Tier) -> Result<Option<Bytes>, ReadError> {
        self.handle().get(cf, key, tier)
    }

    pub(crate) fn multi_get<K: AsRef<[u8]>>(
        &self,
        cf: Cf,
        keys: &[K],
        tier: Tier,
    ) -> Vec<Result<Option<Bytes>, ReadError>> {
        self.handle().multi_get(cf, keys, tier)
    }

    pub(crate) fn flush(&self) -> Result<(), EngineError> {
        let _shared = self.share_instance();
        self.flush_memtables()
    }

    fn flush_memtables(&self) -> Result<(), EngineError> {
        self.check_open()?;
        let sequence = self.last_sequence();
        let memtable = &self.shared.memtable_bytes;
        let bytes = memtable.swap(0, Ordering::Relaxed);
        let flushed = Room::take(&self.shared.path, bytes).and_then(|_room| {
            let mut options = FlushOptions::default();
            options.set_wait(true);
            let handle = self.handle();
            let families = handle.families();
            handle.db().flush_cfs_opt(&families.each_ref().map(|family| *family), &options).map_err(engine_error)
        });
        flushed.inspect_err(|_| {
            memtable.fetch_add(bytes, Ordering::Relaxed);
            // Compactions may make the room that it lacks.
            throttle::hurry();
        })?;
        self.shared.flushed_sequence.fetch_max(sequence, Ordering::AcqRel);
        throttle::hurry_if_behind(&self.stats());
        Ok(())
    }

    pub(crate) fn build_table<I>(&self, _cf: Cf, path: &Path, entries: I) -> Result<TableInfo, EngineError>
    where
        I: IntoIterator<Item = (Bytes, Bytes)>,
    {
        // Never through an older file of that name: it may be one that was ingested, whose bytes are now also a file of
        // the database.
        self.remove_table(path)?;
        let options = options::portable_table();
        let mut writer = SstFileWriter::create(&options);
        writer.open(path).map_err(engine_error)?;
        let mut count = 0;
        for (key, value) in entries {
            writer.put(&key, &value).map_err(engine_error)?;
            count += 1;
        }
        writer.finish().map_err(engine_error)?;
        // A durable record is about to name the file.
        let dir = path.parent().unwrap_or(path);
        fs::File::open(dir).and_then(|dir| dir.sync_all()).map_err(|error| io_error(dir, &error))?;
        Ok(TableInfo { entries: count, file_bytes: writer.file_size() })
    }

    pub(crate) fn tables(&self, folder: &Path) -> Result<Vec<PathBuf>, EngineError> {
        let entries = match fs::read_dir(folder) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries.map_err(|error| io_error(folder, &error))?,
        };
        let mut tables = Vec::new();
        for entry in entries {
            let entry = entry.map_err(|error| io_error(folder, &error))?;
            if entry.file_type().is_ok_and(|kind| kind.is_file()) {
                tables.push(entry.path());
            }
        }
        tables.sort();
        Ok(tables)
    }

    pub(crate) fn remove_table(&self, path: &Path) -> Result<(), EngineError> {
        match fs::remove_file(path) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(io_error(path, &error)),
            _ => Ok(()),
        }
    }

    pub(crate) fn ingest(&self, cf: Cf, files: &[PathBuf]) -> Result<(), EngineError> {
        self.check_open()?;
        if files.is_empty() {
            return Ok(());
        }
        let links = self.link_all(files)?;
        let mut options = IngestExternalFileOptions::default();
        options.set_move_files(true);
        let ingested = {
            let (_shared, _inside, handle) = (self.share_instance(), self.hold_cores_back(), self.handle());
            handle.db().ingest_external_file_cf_opts(handle.family(cf), &options, links.clone())
        };
        match ingested.inspect_err(|_| unlink(&links)).map_err(engine_error) {
            Err(EngineError::Corruption(why)) => {
                self.shared.corruption.report_error(&why);
                files.iter().try_for_each(|file| self.copy_in(cf, file))
            }
            ingested => ingested,
        }
    }

    pub(crate) fn delete_files_in_range(&self, cf: Cf, start: &[u8], end: &[u8]) -> Result<(), EngineError> {
        self.check_open()?;
        let last = below(end);
        if !end.is_empty() && last.as_slice() < start {
            return Ok(());
        }
        let (_shared, _inside, handle) = (self.share_instance(), self.hold_cores_back(), self.handle());
        handle.db().delete_file_in_range_cf(handle.family(cf), start, &last).map_err(engine_error)
    }

    pub(crate) fn compact(&self, cf: Cf, start: &[u8], end: &[u8]) -> Result<(), EngineError> {
        self.check_open()?;
        fn bound(key: &[u8]) -> Option<&[u8]> {
            (!key.is_empty()).then_some(key)
        }
        // Not under `instance_use`, which would keep writes waiting for it: replacing the instance cancels it.
        let handle = self.handle();
        handle.db().compact_range_cf_opt(handle.family(cf), bound(start), bound(end), &options::full_compaction());
        Ok(())
    }

    pub(crate) fn approximate_bytes(&self, cf: Cf, ranges: &[(&[u8], &[u8])]) -> Vec<u64> {
        let ranges: Vec<Range<'_>> =
            ranges.iter().map(|(start, end)| Range::new(start, if end.is_empty() { INFINITY } else { end })).collect();
        let handle = self.handle();
        handle.db().get_approximate_sizes_cf(handle.family(cf), &ranges)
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
        let one = |name| self.property(Cf::Default, name);
        let l0_files = Cf::ALL.iter().map(|cf| self.property(*cf, property::num_files_at_level(0))).max().unwrap_or(0);
        EngineStats {
            writes_stopped: one(property::IS_WRITE_STOPPED) != 0,
            delayed_bytes_per_second: one(property::ACTUAL_DELAYED_WRITE_RATE),
            background_errors: one(property::BACKGROUND_ERRORS),
            pending_compaction_bytes: self.sum(property::ESTIMATE_PENDING_COMPACTION_BYTES),
            l0_files,
            l0_depth: if l0_files > 4 { self.l0_depth() } else { l0_files },
            memtable_bytes: self.sum(property::CUR_SIZE_ALL_MEM_TABLES),
            memtable_tombstones: self.sum(property::NUM_DELETES_ACTIVE_MEM_TABLE),
            slow_scans: self.handle().slow_scans(),
            immutable_memtables: self.sum(property::NUM_IMMUTABLE_MEM_TABLE),
            block_cache_bytes: self.shared.opener.cache.cache.get_usage() as u64,
            block_cache_pinned_bytes: self.shared.opener.cache.cache.get_pinned_usage() as u64,
            background_jobs: one(property::NUM_RUNNING_FLUSHES) + one(property::NUM_RUNNING_COMPACTIONS),
            disk_bytes: self.disk_bytes(),
            snapshots: one(property::NUM_SNAPSHOTS),
            last_sequence: self.last_sequence(),
        }
    }

    pub(crate) fn garbage(&self) -> Arc<Garbage> {
        self.shared.opener.garbage.clone()
    }

    pub(crate) fn corruption(&self) -> Arc<CorruptionReports> {
        self.shared.corruption.clone()
    }

    pub(crate) fn ttl(&self) -> Option<TtlFilter> {
        self.shared.opener.options.ttl.clone()
    }

    pub(crate) fn close(&self) -> Result<(), EngineError> {
        let flushed = self.flush();
        self.shared.closed.store(true, Ordering::Release);
        self.handle().db().cancel_all_background_work(true);
        flushed
    }
}

impl RocksEngine {
    /// A number of RocksDB's about one family (or, for some, about the database); 0 if it has none.
    fn property(&self, cf: Cf, name: impl rocksdb::CStrLike) -> u64 {
        let handle = self.handle();
        handle.db().property_int_value_cf(handle.family(cf), name).ok().flatten().unwrap_or(0)
    }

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

/// Above every key that a shard has: they begin with `z` or with `0x01`.
const INFINITY: &[u8] = &[0xFF; 8];

/// A key below `end` and near it. RocksDB's deletion of files takes its upper bound as *inclusive*, and a file that
/// ends in the first key of the next region must stay. Between the result and `end` lie at most keys whose files are
/// then kept needlessly.
fn below(end: &[u8]) -> Vec<u8> {
    match end.split_last() {
        None => INFINITY.to_vec(),
        Some((0, rest)) => rest.to_vec(),
        Some((last, rest)) => [rest, &[last - 1], INFINITY].concat(),
    }
}

/// Compares [`EncodedBatch`] with the binding's encoder on this database's families: their numbers depend on the order
/// in which they were once created.
fn check_encoding(handle: &Handle) -> Result<(), EngineError> {
    let mut theirs = rocksdb::WriteBatch::default();
    let mut ours = EncodedBatch::new();
    for cf in Cf::ALL {
        let family = handle.family(cf);
        theirs.put_cf(family, b"key", vec![1; 200]);
        theirs.delete_cf(family, b"key");
        theirs.delete_range_cf(family, b"a", b"b");
        ours.put(cf, b"key", &[1; 200]);
        ours.delete(cf, b"key");
        ours.delete_range(cf, b"a", b"b");
    }
    if theirs.data() == ours.encoded() {
        Ok(())
    } else {
        let what = "the column families were created in another order, or batches have another form";
        Err(EngineError::Corruption(what.into()))
    }
}

fn unlink(links: &[PathBuf]) {
    for link in links {
        // Those that were not made, or were moved, are not there.
        let _ = fs::remove_file(link);
    }
}

fn io_error(path: &Path, error: &std::io::Error) -> EngineError {
    let message = format!("{}: {error}", path.display());
    if error.kind() == std::io::ErrorKind::StorageFull {
        EngineError::NoSpace(message)
    } else {
        EngineError::Failed(message)
    }
}

/// A flipped bit in an SST's footer can also look like a format or a checksum type that RocksDB does not know.
fn is_corruption(kind: &ErrorKind, message: &str) -> bool {
    *kind == ErrorKind::Corruption || (*kind == ErrorKind::NotSupported && message.contains(".sst"))
}

fn engine_error(error: rocksdb::Error) -> EngineError {
    let kind = error.kind();
    let message = error.into_string();
    match kind {
        _ if is_corruption(&kind, &message) => EngineError::Corruption(message),
        _ if message.contains("No space left") => EngineError::NoSpace(message),
        _ => EngineError::Failed(message),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cores_are_refused_while_a_helper_is_inside() {
        let folder = tempfile::tempdir().expect("a folder");
        let engine = RocksEngine::open(folder.path(), &BlockCache::new(1 << 20), &RocksOptions::default())
            .expect("the database opens");
        let batch = || {
            let mut batch = EncodedBatch::new();
            batch.put(Cf::Default, b"zk", b"v");
            batch
        };
        let inside = engine.hold_cores_back();
        assert!(matches!(engine.write(batch(), WriteMode::Core), Err(WriteError::Incomplete(_))));
        assert!(engine.write(batch(), WriteMode::Helper).is_ok());
        drop(inside);
        assert!(engine.write(batch(), WriteMode::Core).is_ok());
        assert_eq!(engine.last_sequence(), 2);
    }

    #[test]
    fn the_key_below_an_end_is_below_it_and_above_what_lies_lower() {
        for end in [b"{".as_slice(), b"zk", b"zk\0", b"z\xff", b"z\0\0"] {
            let last = below(end);
            assert!(last.as_slice() < end, "{end:?}");
            assert!(last.as_slice() >= &end[..end.len() - 1], "{end:?}");
        }
        assert!(below(b"zb").as_slice() > b"za\xff\xff".as_slice());
    }
}
