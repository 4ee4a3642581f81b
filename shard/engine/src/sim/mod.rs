//! The simulated engine: an in-memory model of RocksDB with the same guarantees and seeded nondeterminism.
//!
//! A [`SimEngineDisk`] holds the durable state, and a [`SimEngine`] is one process's instance on it. Killing or
//! dropping the engine loses all other state. The seed decides when these RocksDB behaviours occur:
//!
//! - an atomic flush before or after any write;
//! - a rejected core write ([`WriteError::Incomplete`]) or a cache miss (`ReadError::NotCached`);
//! - a failed flush, whose data may still be durable, and background errors that stop all writes;
//! - after an automatic flush, a compaction that drops some MVCC garbage and expired values, and ignores snapshots;
//! - `delete_files_in_range` dropping any part of the range, so that older values reappear.
//!
//! [`SimEngine::corrupt`] injects a corrupt SST block. The differential tests compare this engine with RocksDB.

mod corrupt;
mod external;
mod read;
mod store;

use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use base::{Instant, Prng};
use bytes::Bytes;
use mvcc::Cf;

use super::lock_index::LockIndex;
use super::{
    CorruptionReports, DiskBudget, EncodedBatch, EngineError, EngineStats, GcContext, GetResult, Horizons, IngestMode,
    TableProperties, Tier, TtlFilter, WriteError, WriteMode,
};

use external::{ExternalFile, ExternalFiles};
pub use read::{SimIter, SimSnapshot};
use store::{Durable, Store};

/// Rates of the injected behaviours. Each occurs once in this many opportunities, or never if the rate is 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SimEngineFaults {
    /// An atomic flush before or after a write.
    pub flush_one_in: u64,
    /// A rejected core write.
    pub incomplete_one_in: u64,
    /// A cache miss in a cache-tier read or iterator step.
    pub not_cached_one_in: u64,
    /// A failure of a manual or automatic flush.
    pub flush_fails_one_in: u64,
    /// A background error, which fails this write and all later ones.
    pub background_error_one_in: u64,
    /// An older value that reappears when files are dropped, per key.
    pub resurface_one_in: u64,
}

impl SimEngineFaults {
    /// A healthy RocksDB: all of its nondeterminism, but no failures.
    pub const HEALTHY: SimEngineFaults = SimEngineFaults {
        flush_one_in: 50,
        incomplete_one_in: 100,
        not_cached_one_in: 10,
        flush_fails_one_in: 0,
        background_error_one_in: 0,
        resurface_one_in: 3,
    };

    /// Returns random rates for a healthy RocksDB: each behaviour is frequent, rare or disabled.
    pub fn arbitrary(prng: &mut Prng) -> SimEngineFaults {
        let mut rate = |low: u64| {
            let rates = [0, low, low * 10, low * 100];
            rates[prng.below(rates.len() as u64) as usize]
        };
        SimEngineFaults {
            flush_one_in: rate(3),
            incomplete_one_in: rate(3),
            not_cached_one_in: rate(2),
            resurface_one_in: rate(2),
            ..SimEngineFaults::default()
        }
    }
}

/// The durable state of a simulated engine, which survives a kill. Clones refer to the same disk.
#[derive(Clone, Debug, Default)]
pub struct SimEngineDisk {
    durable: Arc<Mutex<Durable>>,
    /// The file of the GC horizons. It has its own lock, since a compaction writes it.
    horizons: Arc<Mutex<Option<Vec<u8>>>>,
    external: Arc<Mutex<ExternalFiles>>,
}

impl SimEngineDisk {
    /// Creates an empty disk.
    pub fn new() -> SimEngineDisk {
        SimEngineDisk::default()
    }

    /// Returns an independent copy that no engine has open, so that a test can try several continuations of a scenario.
    pub fn fork(&self) -> SimEngineDisk {
        let mut copy = self.lock().clone();
        copy.in_use = false;
        let horizons = self.horizons.lock().expect("no call panics while it holds the file").clone();
        let external = Arc::new(Mutex::new(self.external().clone()));
        SimEngineDisk { durable: Arc::new(Mutex::new(copy)), horizons: Arc::new(Mutex::new(horizons)), external }
    }

    /// Like [`fork`](Self::fork), but the copy shares the external files of `sibling`.
    pub fn fork_beside(&self, sibling: &SimEngineDisk) -> SimEngineDisk {
        SimEngineDisk { external: sibling.external.clone(), ..self.fork() }
    }

    /// Returns the number of flushes that have written something.
    pub fn flushes(&self) -> u64 {
        self.lock().flushes
    }

    /// Returns all durable entries of `cf`.
    pub fn entries(&self, cf: Cf) -> Vec<(Bytes, Bytes)> {
        self.lock().cfs[cf.index()].iter().map(|(key, value)| (key.clone(), value.clone())).collect()
    }

    /// Returns whether any durable value starts with `prefix`, in a CF or in an external SST.
    pub fn has_value_with_prefix(&self, prefix: &[u8]) -> bool {
        let (disk, files) = (self.lock(), self.external());
        let mut stored = disk.cfs.iter().flat_map(|entries| entries.values());
        let mut external = files.values().filter_map(ExternalFile::entries).flatten().map(|(_, value)| value);
        stored.any(|value| value.starts_with(prefix)) || external.any(|value| value.starts_with(prefix))
    }

    /// Sets whether the disk is full. A full disk fails flushes and SST builds.
    pub fn set_full(&self, is_full: bool) {
        self.lock().is_full = is_full;
    }

    fn lock(&self) -> MutexGuard<'_, Durable> {
        self.durable.lock().expect("no call panics while it holds the disk")
    }
}

/// A running simulated engine on a [`SimEngineDisk`].
#[derive(Clone, Debug)]
pub struct SimEngine {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    lock_index: Arc<LockIndex>,
    disk: SimEngineDisk,
    store: Mutex<Store>,
    gc: Arc<GcContext>,
    budget: OnceLock<Arc<DiskBudget>>,
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Store> {
        self.store.lock().expect("no call panics while it holds the store")
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        let store = self.store.get_mut().expect("no call panics while it holds the store");
        if store.alive {
            self.disk.lock().in_use = false;
        }
    }
}

impl SimEngine {
    /// Opens the database on `disk`. `seed` determines when `faults` occur.
    ///
    /// # Errors
    /// Fails if another engine, or a snapshot or iterator of one, still has the disk open.
    pub fn open(disk: &SimEngineDisk, seed: u64, faults: SimEngineFaults) -> Result<SimEngine, EngineError> {
        let mut durable = disk.lock();
        if durable.in_use {
            return Err(EngineError::Failed("the disk is in use".into()));
        }
        durable.in_use = true;
        let store = Store::recover(&durable, Prng::new(seed), faults);
        drop(durable);
        let file = disk.horizons.lock().expect("no call panics while it holds the file").clone();
        let stored = disk.horizons.clone();
        let persist = move |bytes: &[u8]| {
            *stored.lock().expect("no call panics while it holds the file") = Some(bytes.to_vec());
            Ok(())
        };
        let gc = Arc::new(GcContext::new(Horizons::open(file.as_deref(), file.is_none(), Box::new(persist))));
        Ok(SimEngine {
            shared: Arc::new(Shared {
                disk: disk.clone(),
                store: Mutex::new(store),
                gc,
                lock_index: Arc::default(),
                budget: OnceLock::new(),
            }),
        })
    }

    /// Simulates a process crash: unflushed data is lost, and the disk is released. All handles, snapshots and
    /// iterators then return [`EngineError::Closed`] or `ReadError::Failed`.
    pub fn kill(&self) {
        let mut store = self.shared.lock();
        if store.alive {
            self.shared.lock_index.disable_for(|| store.kill());
            self.shared.disk.lock().in_use = false;
        }
    }

    /// Lets compactions expire raw values.
    pub fn set_ttl_filter(&self, filter: TtlFilter) {
        self.shared.lock().ttl = Some(filter);
    }

    /// Makes the simulator's jobs that flush or compact wait for `budget`. Only the first call has an effect.
    pub fn set_disk_budget(&self, budget: Arc<DiskBudget>) {
        self.shared.budget.get_or_init(|| budget);
    }

    /// Delays the running job until it has taken `bytes`. That happens in pieces, so a flush can become urgent halfway.
    pub(crate) fn wait_for_budget(&self, bytes: u64, take: fn(&DiskBudget, Instant, u64) -> Duration) {
        const PIECE_BYTES: u64 = 4096;
        let Some(budget) = self.shared.budget.get().cloned() else { return };
        let pieces = (0..bytes).step_by(PIECE_BYTES as usize).map(move |done| PIECE_BYTES.min(bytes - done));
        executor::sim::sleep_in_job(pieces.map(move |piece| take(&budget, executor::now(), piece)));
    }

    /// Makes the statistics report this many overlapping level-0 files.
    pub fn set_l0_depth(&self, files: u64) {
        self.shared.lock().l0_depth = files;
    }

    /// Changes the fault rates.
    pub fn set_faults(&self, faults: SimEngineFaults) {
        self.shared.lock().faults = faults;
    }
}

/// The backend of [`Engine`](crate::Engine), which documents these methods.
impl SimEngine {
    pub(crate) fn write(&self, batch: EncodedBatch, mode: WriteMode) -> Result<(), WriteError> {
        let mut store = self.shared.lock();
        store.check_writable()?;
        let faults = store.faults;
        if mode == WriteMode::Core && store.chance(faults.incomplete_one_in) {
            return Err(WriteError::Incomplete(batch));
        }
        if store.chance(faults.background_error_one_in) {
            if store.chance(2) {
                store.apply(&batch);
            }
            return Err(WriteError::Failed(store.fail("a background error")));
        }
        let flush = store.chance(faults.flush_one_in);
        let before = store.chance(2);
        if flush && before {
            self.background_flush(&mut store)?;
        }
        store.apply(&batch);
        if flush && !before {
            self.background_flush(&mut store)?;
        }
        Ok(())
    }

    pub(crate) fn snapshot(&self) -> SimSnapshot {
        SimSnapshot::new(self.shared.clone())
    }

    pub(crate) fn get(&self, cf: Cf, key: &[u8], tier: Tier) -> GetResult {
        self.shared.lock().read(cf, key, u64::MAX, tier)
    }

    pub(crate) fn multi_get<K: AsRef<[u8]>>(&self, cf: Cf, keys: &[K], tier: Tier) -> Vec<GetResult> {
        let mut store = self.shared.lock();
        keys.iter().map(|key| store.read(cf, key.as_ref(), u64::MAX, tier)).collect()
    }

    pub(crate) fn flush(&self) -> Result<(), EngineError> {
        let mut store = self.shared.lock();
        store.check_writable()?;
        self.shared.disk.lock().check_space()?;
        let faults = store.faults;
        if store.chance(faults.flush_fails_one_in) {
            if store.chance(2) {
                store.make_durable(&mut self.shared.disk.lock());
            }
            return Err(store.flush_failed());
        }
        store.make_durable(&mut self.shared.disk.lock());
        store.flushed_sequence = store.sequence;
        Ok(())
    }

    pub(crate) fn ingest_with(&self, cf: Cf, files: &[PathBuf], mode: IngestMode) -> Result<(), EngineError> {
        let mut store = self.shared.lock();
        store.check_writable()?;
        let mut disk = self.shared.disk.lock();
        let ssts = files.iter().map(|path| self.shared.disk.external_sst(path)).collect::<Result<Vec<_>, _>>()?;
        if ssts.iter().any(|sst| store.overlaps_memtable(cf, sst)) {
            disk.check_space()?;
            store.make_durable(&mut disk);
        }
        for sst in ssts {
            store.ingest(cf, sst, mode, &mut disk);
        }
        Ok(())
    }

    pub(crate) fn link_ssts(
        &self,
        source: &SimEngine,
        cf: Cf,
        start: &[u8],
        end: &[u8],
    ) -> Result<Option<u64>, EngineError> {
        let history = source.shared.disk.lock().history(cf, start, end);
        let mut store = self.shared.lock();
        store.check_writable()?;
        if history.is_empty() {
            return Ok(Some(0));
        }
        Ok(self.lock_index().change_files(cf, || store.link(cf, history, &mut self.shared.disk.lock())))
    }

    pub(crate) fn delete_files_in_range(&self, cf: Cf, start: &[u8], end: &[u8]) -> Result<(), EngineError> {
        let mut store = self.shared.lock();
        store.check_writable()?;
        store.drop_files(cf, start, end, &mut self.shared.disk.lock());
        Ok(())
    }

    pub(crate) fn compact(&self, cf: Cf, start: &[u8], end: &[u8]) -> Result<(), EngineError> {
        let mut store = self.shared.lock();
        store.check_writable()?;
        let mut disk = self.shared.disk.lock();
        disk.check_space()?;
        store.make_durable(&mut disk);
        disk.compact(cf, start, end);
        self.wait_for_budget(disk.bytes_in(cf, start, end), DiskBudget::take);
        if cf == Cf::Write {
            store.run_gc_filter(start, end, self.shared.gc.filter(), false, &mut disk);
        } else if cf == Cf::Default {
            store.run_ttl_filter(start, end, false, &mut disk);
        }
        Ok(())
    }

    /// A CF counts as one SST that is always cold.
    pub(crate) fn sst_usage(&self, cf: Cf) -> Vec<crate::SstUsage> {
        let (number, bytes) = (cf.index() as u64, self.shared.disk.lock().bytes_in(cf, b"", b""));
        Vec::from_iter((bytes > 0).then_some(crate::SstUsage { cf, number, level: 0, bytes, reads: 0, is_zstd: false }))
    }

    /// Simulated SSTs have no bytes to encrypt. Each CF counts as plain text from the open until its first rewrite.
    pub(crate) fn ssts_to_encrypt(&self) -> Vec<crate::SstUsage> {
        let rewritten = self.shared.lock().rewritten_cfs;
        Cf::ALL.into_iter().filter(|cf| !rewritten[cf.index()]).flat_map(|cf| self.sst_usage(cf)).collect()
    }

    pub(crate) fn rewrite_sst(&self, sst: &crate::SstUsage, _uses_zstd: bool) -> Result<bool, EngineError> {
        self.shared.lock().rewritten_cfs[sst.cf.index()] = true;
        self.compact(sst.cf, b"", b"").map(|()| true)
    }

    pub(crate) fn approximate_bytes(&self, cf: Cf, ranges: &[(&[u8], &[u8])]) -> Vec<u64> {
        let disk = self.shared.disk.lock();
        ranges.iter().map(|(start, end)| disk.bytes_in(cf, start, end)).collect()
    }

    pub(crate) fn properties(&self, cf: Cf, start: &[u8], end: &[u8]) -> Option<Vec<TableProperties>> {
        let store = self.shared.lock();
        store.alive.then(|| store.properties(cf, start, end, &self.shared.disk.lock()))
    }

    pub(crate) fn memtable_bytes(&self) -> u64 {
        self.shared.lock().memtable_bytes
    }

    pub(crate) fn disk_bytes(&self) -> u64 {
        let disk = self.shared.disk.lock();
        Cf::ALL.iter().map(|cf| disk.bytes_in(*cf, b"", b"")).sum()
    }

    pub(crate) fn last_sequence(&self) -> u64 {
        self.shared.lock().sequence
    }

    pub(crate) fn flushed_sequence(&self) -> u64 {
        self.shared.lock().flushed_sequence
    }

    pub(crate) fn stats(&self) -> EngineStats {
        let disk_bytes = self.disk_bytes();
        let store = self.shared.lock();
        EngineStats {
            background_errors: store.background_errors,
            memtable_bytes: store.memtable_bytes,
            disk_bytes,
            l0_depth: store.l0_depth,
            snapshots: store.open_snapshots(),
            last_sequence: store.sequence,
            ..EngineStats::default()
        }
    }

    pub(crate) fn lock_index(&self) -> &Arc<LockIndex> {
        &self.shared.lock_index
    }

    pub(crate) fn gc_context(&self) -> Arc<GcContext> {
        self.shared.gc.clone()
    }

    pub(crate) fn corruption(&self) -> Arc<CorruptionReports> {
        self.shared.lock().corruption.clone()
    }

    pub(crate) fn ttl(&self) -> Option<TtlFilter> {
        self.shared.lock().ttl.clone()
    }

    pub(crate) fn close(&self) -> Result<(), EngineError> {
        let flushed = self.flush();
        self.shared.lock().closed = true;
        flushed
    }
    fn background_flush(&self, store: &mut Store) -> Result<(), EngineError> {
        if self.shared.disk.lock().is_full {
            return Ok(());
        }
        let faults = store.faults;
        if store.chance(faults.flush_fails_one_in) {
            return Err(store.fail("a background flush failed"));
        }
        let mut disk = self.shared.disk.lock();
        store.make_durable(&mut disk);
        // An automatic compaction can start at any time, and reads only some SSTs of a range.
        let gc = &self.shared.gc;
        if gc.safe_point() > 0 && store.chance(3) {
            store.run_gc_filter(b"", b"", gc.filter(), true, &mut disk);
        }
        if store.ttl.is_some() && store.chance(3) {
            store.run_ttl_filter(b"", b"", true, &mut disk);
        }
        Ok(())
    }
}
