//! Owned versions of the binding's borrowed types: CF handles, snapshots, iterators and pinned values.
//!
//! The binding ties each of them to a borrow of the database. These wrappers hold an `Arc` of the database instead, so
//! they can be held across an await or sent to the blocking pool. Safety invariant: anything derived from
//! [`extend_lifetime`] lives in a struct that drops it before the `Arc`. Rust drops fields in declaration order.

use std::mem::ManuallyDrop;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use mvcc::{Cf, ReadError};
use rocksdb::{ColumnFamily, DB, DBPinnableSlice, DBRawIterator, ErrorKind, ReadOptions, ReadTier, Snapshot};

use super::admission::Admission;
use super::call_counts::count;
use super::file_system::charge_value;
use super::lookup::{Lookup, LookupGuard};
use super::open::Opener;
use super::recent::RecentIter;
use super::repair::is_unreadable_sst;
use super::spare::Spare;
use super::versions_range::VersionsRange;
use crate::lock_index::LockView;
use crate::{CorruptionReports, Entry, GetResult, Tier, versions_range};

/// Shorter values are copied out of the cache; longer ones pin their block.
const COPY_BELOW: usize = 4096;
/// Hidden entries (old versions, tombstones) that a cache-tier iterator may skip for one result before it returns
/// `NotCached`. Each takes about 100 ns, so a core is held for well under a millisecond.
const SKIP_MAX: u64 = 4096;

/// An iterator caches either all its blocks or none, so it is replaced after this many reads.
const REUSES_MAX: u32 = 128;

/// An open database and its CF handles.
pub(super) struct Handle {
    cfs: [&'static ColumnFamily; 4],
    reads_page_cache: bool,
    latest_reads: GetOptions,
    /// One for each CF, because a read that alternates between two would sample only one of them.
    admission: [Admission; 4],
    corruption: Arc<CorruptionReports>,
    slow_scans: AtomicU64,
    /// Rises after each call that may add or remove SSTs without a new sequence number. Older iterators miss that.
    pub(super) sst_generation: AtomicU64,
    /// Reads of the write CF that needed no new iterator.
    pub(super) reused_iterators: AtomicU64,
    _lookup: LookupGuard,
    db: Arc<DB>,
}

impl Handle {
    /// Returns `None` if a CF is missing.
    pub(super) fn new(db: DB, opener: &Opener, lookup: Lookup) -> Option<Arc<Handle>> {
        let db = Arc::new(db);
        let mut cfs = Vec::with_capacity(4);
        for cf in Cf::ALL {
            cfs.push(extend_lifetime(&db).cf_handle(cf.name())?);
        }
        Some(Arc::new(Handle {
            cfs: cfs.try_into().ok()?,
            reads_page_cache: opener.options.reads_page_cache,
            latest_reads: GetOptions::default(),
            admission: Cf::ALL.map(|_| Admission::new(opener.cache.clone())),
            corruption: opener.corruption.clone(),
            slow_scans: AtomicU64::new(0),
            sst_generation: AtomicU64::new(0),
            reused_iterators: AtomicU64::new(0),
            _lookup: lookup.connect(&db),
            db,
        }))
    }

    pub(super) fn db(&self) -> &DB {
        &self.db
    }

    pub(super) fn cf_handle(&self, cf: Cf) -> &ColumnFamily {
        self.cfs[cf.index()]
    }

    pub(super) fn cfs(&self) -> [&ColumnFamily; 4] {
        self.cfs
    }

    pub(super) fn slow_scans(&self) -> u64 {
        self.slow_scans.load(Ordering::Relaxed)
    }

    fn read_error(&self, error: rocksdb::Error) -> ReadError {
        let kind = error.kind();
        if matches!(kind, ErrorKind::Incomplete | ErrorKind::TimedOut) {
            if error.as_ref().contains("internal keys skipped") {
                self.slow_scans.fetch_add(1, Ordering::Relaxed);
            }
            return ReadError::NotCached;
        }
        self.read_failure(error.into_string())
    }

    pub(super) fn read_failure(&self, message: String) -> ReadError {
        if is_unreadable_sst(&message) {
            self.corruption.report_error(&message);
            return ReadError::Corrupt(message);
        }
        ReadError::Failed(message)
    }

    fn read_options(&self, tier: Tier, fill_cache: bool, snapshot: Option<&Snapshot<'_>>) -> ReadOptions {
        let mut options = ReadOptions::default();
        match tier {
            // `file_system` takes any timeout to mean that the read must not wait.
            Tier::Cache if self.reads_page_cache => options.set_io_timeout(1),
            Tier::Cache => options.set_read_tier(ReadTier::BlockCache),
            Tier::Disk => {}
        }
        options.fill_cache(fill_cache);
        if let Some(snapshot) = snapshot {
            options.set_snapshot(snapshot);
        }
        options
    }

    fn reads(&self, tier: Tier) -> &ReadOptions {
        self.latest_reads.slot(tier, true).get_or_init(|| self.read_options(tier, true, None))
    }

    pub(super) fn get(self: &Arc<Handle>, cf: Cf, key: &[u8], tier: Tier) -> GetResult {
        self.get_with(cf, key, self.reads(tier))
    }

    pub(super) fn multi_get<K: AsRef<[u8]>>(self: &Arc<Handle>, cf: Cf, keys: &[K], tier: Tier) -> Vec<GetResult> {
        self.multi_get_with(cf, keys, tier, self.reads(tier))
    }

    fn get_with(self: &Arc<Handle>, cf: Cf, key: &[u8], options: &ReadOptions) -> GetResult {
        count(|calls| &calls.gets_total, 1);
        let found = extend_lifetime(&self.db).get_pinned_cf_opt(self.cfs[cf.index()], key, options);
        match found.map_err(|error| self.read_error(error))? {
            Some(value) if value.len() >= COPY_BELOW && !charge_value(value.len()) => Err(ReadError::NotCached),
            value => Ok(value.map(|value| self.to_bytes(value))),
        }
    }

    fn multi_get_with<K: AsRef<[u8]>>(
        self: &Arc<Handle>,
        cf: Cf,
        keys: &[K],
        tier: Tier,
        options: &ReadOptions,
    ) -> Vec<GetResult> {
        if tier == Tier::Cache {
            // RocksDB 11.8's MultiGet reads data blocks from disk even in the cache tier, and does not cache them.
            return keys.iter().map(|key| self.get_with(cf, key.as_ref(), options)).collect();
        }
        count(|calls| &calls.gets_total, keys.len());
        let keys = keys.iter().map(AsRef::as_ref);
        extend_lifetime(&self.db)
            .batched_multi_get_cf_opt::<[u8], _>(self.cfs[cf.index()], keys, false, options)
            .into_iter()
            .map(|value| {
                value.map(|value| value.map(|value| self.to_bytes(value))).map_err(|error| self.read_error(error))
            })
            .collect()
    }

    fn to_bytes(self: &Arc<Handle>, value: DBPinnableSlice<'static>) -> Bytes {
        if value.len() < COPY_BELOW {
            Bytes::copy_from_slice(&value)
        } else {
            Bytes::from_owner(Pinned { value, _handle: self.clone() })
        }
    }
}

/// Returns a reference that is valid only while `db` or a clone of it exists. See the module's safety invariant.
fn extend_lifetime(db: &Arc<DB>) -> &'static DB {
    // SAFETY: the `DB` does not move while an `Arc` of it exists. Callers either use the reference at once, or store
    // the derived value in a struct whose last field owns such an `Arc`, directly or indirectly. No derived reference
    // leaves this file. CFs are never created or dropped after opening, which needs `&mut DB` in the binding's
    // single-threaded mode, so the CF handles stay valid too.
    unsafe { &*Arc::as_ptr(db) }
}

/// The options of gets for each tier, with and without filling the block cache. Each is created at its first use.
#[derive(Default)]
struct GetOptions([[OnceLock<ReadOptions>; 2]; 2]);

impl GetOptions {
    fn slot(&self, tier: Tier, fill_cache: bool) -> &OnceLock<ReadOptions> {
        &self.0[tier as usize][usize::from(fill_cache)]
    }
}

/// A value that is pinned in the block cache.
struct Pinned {
    value: DBPinnableSlice<'static>,
    _handle: Arc<Handle>,
}

impl AsRef<[u8]> for Pinned {
    fn as_ref(&self) -> &[u8] {
        &self.value
    }
}

/// A snapshot of a [`super::RocksEngine`].
#[derive(Clone)]
pub struct RocksSnapshot {
    inner: Arc<OpenSnapshot>,
}

struct OpenSnapshot {
    locks: LockView,
    spare_versions: Spare<(DBRawIterator<'static>, Reusable)>,
    reads: GetOptions,
    snapshot: Snapshot<'static>,
    handle: Arc<Handle>,
}

impl RocksSnapshot {
    pub(super) fn new(locks: LockView, handle: Arc<Handle>) -> RocksSnapshot {
        RocksSnapshot {
            inner: Arc::new(OpenSnapshot {
                locks,
                spare_versions: Spare::default(),
                reads: GetOptions::default(),
                snapshot: extend_lifetime(&handle.db).snapshot(),
                handle,
            }),
        }
    }

    fn iter_with(&self, cf: Cf, mut options: ReadOptions, tier: Tier) -> RocksIter {
        if tier == Tier::Cache {
            options.set_max_skippable_internal_keys(SKIP_MAX);
        }
        count(|calls| &calls.iterators_total, 1);
        let handle = &self.inner.handle;
        let iter = extend_lifetime(&handle.db).raw_iterator_cf_opt(handle.cfs[cf.index()], options);
        RocksIter { iter: ManuallyDrop::new(iter), reusable: None, snapshot: self.clone() }
    }

    /// Returns a cache-tier iterator over the versions of `key`, or `None` if the snapshot reuses no iterator.
    fn reusable_versions(&self, key: &[u8]) -> Option<RocksIter> {
        let (handle, spare) = (&self.inner.handle, self.inner.spare_versions.take_if_open()?);
        let sst_generation = handle.sst_generation.load(Ordering::Acquire);
        if let Some((iter, mut reusable)) = spare
            && reusable.sst_generation == sst_generation
            && reusable.reuses < REUSES_MAX
            // SAFETY: `iter` owns the options, and nothing else has it.
            && unsafe { reusable.range.move_to(key) }
        {
            reusable.reuses += 1;
            handle.reused_iterators.fetch_add(1, Ordering::Relaxed);
            return Some(RocksIter { iter: ManuallyDrop::new(iter), reusable: Some(reusable), snapshot: self.clone() });
        }
        let mut options = self.read_options(Tier::Cache, self.admits(Cf::Write, Tier::Cache));
        let range = VersionsRange::install(&mut options, key);
        let mut iter = self.iter_with(Cf::Write, options, Tier::Cache);
        iter.reusable = Some(Reusable { sst_generation, range, reuses: 0 });
        Some(iter)
    }

    pub(crate) fn recent(&self, cf: Cf, end: &[u8], ts: u64) -> RecentIter {
        RecentIter::new(self.inner.handle.clone(), cf, end, ts)
    }

    pub(crate) fn set_reuses_iterator(&self, reuses: bool) {
        self.inner.spare_versions.set_open(reuses);
    }

    fn read_options(&self, tier: Tier, fill_cache: bool) -> ReadOptions {
        self.inner.handle.read_options(tier, fill_cache, Some(&self.inner.snapshot))
    }

    /// Returns whether a read should add its blocks to the block cache. Only the CFs that hold values are sampled.
    fn admits(&self, cf: Cf, tier: Tier) -> bool {
        let handle = &self.inner.handle;
        let can_miss = tier == Tier::Disk || handle.reads_page_cache;
        matches!(cf, Cf::Lock | Cf::Raft) || !can_miss || handle.admission[cf.index()].admits()
    }

    fn reads(&self, tier: Tier, fill_cache: bool) -> &ReadOptions {
        self.inner.reads.slot(tier, fill_cache).get_or_init(|| self.read_options(tier, fill_cache))
    }
}

/// The backend of [`EngineSnapshot`](crate::EngineSnapshot), which documents these methods.
impl RocksSnapshot {
    pub(crate) fn locks(&self) -> &LockView {
        &self.inner.locks
    }

    pub(crate) fn sequence(&self) -> u64 {
        self.inner.snapshot.sequence_number()
    }

    pub(crate) fn get(&self, cf: Cf, key: &[u8], tier: Tier) -> GetResult {
        self.inner.handle.get_with(cf, key, self.reads(tier, self.admits(cf, tier)))
    }

    pub(crate) fn multi_get<K: AsRef<[u8]>>(&self, cf: Cf, keys: &[K], tier: Tier) -> Vec<GetResult> {
        self.inner.handle.multi_get_with(cf, keys, tier, self.reads(tier, true))
    }

    pub(crate) fn iter(&self, cf: Cf, lower: &[u8], upper: &[u8], tier: Tier, fill_cache: bool) -> RocksIter {
        let mut options = self.read_options(tier, fill_cache && self.admits(cf, tier));
        if !lower.is_empty() {
            options.set_iterate_lower_bound(lower);
        }
        if !upper.is_empty() {
            options.set_iterate_upper_bound(upper);
        }
        // This iterator crosses user keys, so it must ignore the write CF's prefix filters.
        options.set_total_order_seek(true);
        self.iter_with(cf, options, tier)
    }

    pub(crate) fn versions(&self, key: &[u8], tier: Tier, fill_cache: bool) -> RocksIter {
        if tier == Tier::Cache
            && fill_cache
            && let Some(iter) = self.reusable_versions(key)
        {
            return iter;
        }
        let mut options = self.read_options(tier, fill_cache);
        let (lower, upper) = versions_range(key);
        options.set_iterate_lower_bound(lower);
        options.set_iterate_upper_bound(upper);
        self.iter_with(Cf::Write, options, tier)
    }
}

/// An iterator over a [`RocksSnapshot`].
pub struct RocksIter {
    iter: ManuallyDrop<DBRawIterator<'static>>,
    reusable: Option<Reusable>,
    snapshot: RocksSnapshot,
}

/// The state of an iterator that returns to its snapshot after use.
struct Reusable {
    /// [`Handle::sst_generation`] before the iterator was created.
    sst_generation: u64,
    range: VersionsRange,
    reuses: u32,
}

impl Drop for RocksIter {
    fn drop(&mut self) {
        // SAFETY: the field is not used again.
        let iter = unsafe { ManuallyDrop::take(&mut self.iter) };
        // A seek does not clear all errors, such as that of an index which was not cached.
        if let Some(reusable) = self.reusable.take().filter(|_| iter.status().is_ok()) {
            self.snapshot.inner.spare_versions.put((iter, reusable));
        }
    }
}

impl RocksIter {
    /// Returns the current entry. An invalid iterator is at the end only if its status is OK.
    #[inline]
    fn current(&self) -> Result<Option<Entry<'_>>, ReadError> {
        match self.iter.item() {
            Some(entry) => Ok(Some(entry)),
            None => self.iter.status().map(|()| None).map_err(|error| self.snapshot.inner.handle.read_error(error)),
        }
    }
}

/// The backend of [`EngineIter`](crate::EngineIter), which documents these methods.
impl RocksIter {
    pub(crate) fn first(&mut self) -> Result<Option<Entry<'_>>, ReadError> {
        count(|calls| &calls.seeks_total, 1);
        match &self.reusable {
            Some(reusable) => self.iter.seek(reusable.range.first()),
            None => self.iter.seek_to_first(),
        }
        self.current()
    }

    pub(crate) fn last(&mut self) -> Result<Option<Entry<'_>>, ReadError> {
        count(|calls| &calls.seeks_total, 1);
        self.iter.seek_to_last();
        self.current()
    }

    pub(crate) fn seek(&mut self, key: &[u8]) -> Result<Option<Entry<'_>>, ReadError> {
        count(|calls| &calls.seeks_total, 1);
        self.iter.seek(key);
        self.current()
    }

    pub(crate) fn seek_for_prev(&mut self, key: &[u8]) -> Result<Option<Entry<'_>>, ReadError> {
        count(|calls| &calls.seeks_total, 1);
        self.iter.seek_for_prev(key);
        self.current()
    }

    #[inline]
    pub(crate) fn next(&mut self) -> Result<Option<Entry<'_>>, ReadError> {
        count(|calls| &calls.steps_total, 1);
        executor::share_cpu_in_background();
        self.iter.next();
        self.current()
    }

    pub(crate) fn prev(&mut self) -> Result<Option<Entry<'_>>, ReadError> {
        count(|calls| &calls.steps_total, 1);
        self.iter.prev();
        self.current()
    }

    pub(crate) fn entry(&self) -> Option<Entry<'_>> {
        self.iter.item()
    }
}
