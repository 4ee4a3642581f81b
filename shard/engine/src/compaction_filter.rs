//! MVCC GC in compactions of the write CF.
//!
//! A filter sees only those versions of a key that are in the compaction's input SSTs. That is enough: a version hidden
//! by a newer one at or below the safe point is garbage whatever other SSTs hold. Above the bottommost level RocksDB
//! turns a dropped record into a tombstone, so no older copy of the record reappears.
//!
//! The input may also hold records that a range tombstone has deleted. Such a record hides nothing, and a restore may
//! since have written an older version of its key. The filter therefore looks the hiding record up in the database.
//!
//! The filter keeps records with a value in the default CF, because it cannot remove both atomically. It keeps `Delete`
//! records, because other SSTs may hold versions that they hide. It defers those keys to the shard's GC worker.
//!
//! Compaction filters ignore open snapshots, so a snapshot can lose a version that a record written after the snapshot
//! hides. A read at or above the safe point is still correct: the snapshot contains the lock of the transaction that
//! wrote the newer record, so the read meets that lock first. A consistency check needs every record, so it calls
//! [`GcContext::pause_filters`] before it takes its snapshot. A compaction that started earlier has read only data that
//! the snapshot contains.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock, TryLockError};

use base::keys;
use bytes::Bytes;
use mvcc::Horizon;
use mvcc::txn::{GcClassifier, GcDecision, TimeStamp, WriteRecord, key};

use super::{Horizons, SafePoints};

/// Limit of the deferred keys. The GC worker's periodic scan finds the rest.
const DEFERRED_KEYS_MAX: usize = 4096;
/// The filter raises the GC horizon of the key ranges in which it drops entries. Such a range ends after this many
/// consecutive kept entries, and with its keyspace.
const HORIZON_GAP: u64 = 1024;

/// The GC state that an engine shares with its compaction threads: safe points, GC horizons, and the keys deferred to
/// the GC worker. Neither a compaction nor the GC worker ever waits for the mutex of the deferred keys.
#[derive(Debug, Default)]
pub struct GcContext {
    horizons: Horizons,
    limits: RwLock<Limits>,
    pauses: AtomicU32,
    is_stopped: AtomicBool,
    is_disabled: AtomicBool,
    dropped: AtomicU64,
    deferred: AtomicU64,
    has_keys: AtomicBool,
    keys: Mutex<Vec<Bytes>>,
}

#[derive(Debug, Default)]
struct Limits {
    cleared: Option<SafePoints>,
    /// The safe points, lowered to `cleared`.
    collectable: Option<Arc<SafePoints>>,
}

/// Compactions that start while this guard exists drop no records.
#[derive(Debug)]
pub struct FilterPauseGuard(Arc<GcContext>);

impl Drop for FilterPauseGuard {
    fn drop(&mut self) {
        self.0.pauses.fetch_sub(1, Ordering::SeqCst);
    }
}

impl GcContext {
    pub(super) fn new(horizons: Horizons) -> GcContext {
        GcContext { horizons, ..GcContext::default() }
    }

    /// Sets the safe points and returns whether they changed. The cluster's safe point never decreases.
    pub fn set_safe_points(&self, safe_points: impl Into<SafePoints>) -> bool {
        let mut current = self.horizons.safe_points.write().unwrap_or_else(PoisonError::into_inner);
        let mut next = safe_points.into();
        next.cluster = next.cluster.max(current.as_ref().map_or(0, |current| current.cluster));
        let has_changed = current.as_deref() != Some(&next);
        *current = Some(Arc::new(next));
        drop(current);
        self.update_limits(None) || has_changed
    }

    /// Keeps GC at or below the points up to which all locks are resolved. Returns whether that changes what it may
    /// collect. Call it before the first safe point, which would otherwise apply without a limit.
    pub fn set_cleared_points(&self, cleared: SafePoints) -> bool {
        self.update_limits(Some(cleared))
    }

    fn update_limits(&self, cleared: Option<SafePoints>) -> bool {
        let mut limits = self.limits.write().unwrap_or_else(PoisonError::into_inner);
        limits.cleared = cleared.or(limits.cleared.take());
        let next =
            self.safe_points().map(|points| Arc::new(points.limited_to(limits.cleared.as_ref().unwrap_or(&points))));
        std::mem::replace(&mut limits.collectable, next) != limits.collectable
    }

    /// Returns the points up to which this engine may collect now, or `None` until PD has reported the safe points.
    pub fn collectable(&self) -> Option<Arc<SafePoints>> {
        self.limits.read().unwrap_or_else(PoisonError::into_inner).collectable.clone()
    }

    /// Returns the safe points, or `None` until PD has reported them. Any version below them may be gone, because an
    /// older release ignores the cleared points.
    pub fn safe_points(&self) -> Option<Arc<SafePoints>> {
        self.horizons.safe_points.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns the cluster's safe point, or 0 if there is none.
    pub fn safe_point(&self) -> u64 {
        self.safe_points().map_or(0, |points| points.cluster)
    }

    /// Returns the GC horizons, below which versions have been removed.
    pub fn horizons(&self) -> &Horizons {
        &self.horizons
    }

    /// Disables the filter for compactions that start before the guard is dropped.
    pub fn pause_filters(self: &Arc<GcContext>) -> FilterPauseGuard {
        self.pauses.fetch_add(1, Ordering::SeqCst);
        FilterPauseGuard(self.clone())
    }

    /// Stops or resumes the filters of all compactions. A running one stays stopped.
    pub fn stop_filters(&self, is_stopped: bool) {
        self.is_stopped.store(is_stopped, Ordering::Relaxed);
    }

    /// Sets whether the compactions that start from now on drop records (`gc.enable-compaction-filter`).
    pub fn enable_filters(&self, is_enabled: bool) {
        self.is_disabled.store(!is_enabled, Ordering::Relaxed);
    }

    /// Returns the number of records that compactions have dropped.
    pub fn dropped_total(&self) -> u64 {
        self.dropped.load(Ordering::Relaxed)
    }

    /// Returns the number of keys that compactions have deferred to the GC worker.
    pub fn deferred_keys_total(&self) -> u64 {
        self.deferred.load(Ordering::Relaxed)
    }

    /// Takes the deferred keys (encoded, without the `z` prefix). Returns nothing while a compaction is adding one.
    pub fn take_deferred_keys(&self) -> Vec<Bytes> {
        if !self.has_keys.load(Ordering::Acquire) {
            return Vec::new();
        }
        let mut keys = match self.keys.try_lock() {
            Ok(keys) => keys,
            Err(TryLockError::Poisoned(poisoned)) => poisoned.into_inner(),
            Err(TryLockError::WouldBlock) => return Vec::new(),
        };
        self.has_keys.store(false, Ordering::Release);
        std::mem::take(&mut *keys)
    }

    fn defer_key(&self, encoded: &[u8]) {
        let Ok(mut keys) = self.keys.try_lock() else { return };
        if keys.len() < DEFERRED_KEYS_MAX {
            keys.push(Bytes::copy_from_slice(encoded));
            self.has_keys.store(true, Ordering::Release);
            self.deferred.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Creates the filter for a new compaction.
    pub fn filter(self: &Arc<GcContext>) -> WriteCompactionFilter {
        let is_paused = || self.pauses.load(Ordering::SeqCst) > 0 || self.is_disabled.load(Ordering::Relaxed);
        let safe_points = self.collectable().filter(|points| !is_paused() && points.highest() > 0);
        WriteCompactionFilter {
            gc: self.clone(),
            safe_points,
            key: None,
            dropped: 0,
            kept: HORIZON_GAP,
            raised: Vec::new(),
        }
    }
}

/// The GC filter of one compaction. It must see entries in key order.
#[derive(Debug)]
pub struct WriteCompactionFilter {
    gc: Arc<GcContext>,
    safe_points: Option<Arc<SafePoints>>,
    key: Option<CurrentKey>,
    /// The number of records that this compaction has dropped.
    dropped: u64,
    /// Entries kept since the last one that was dropped.
    kept: u64,
    /// The key ranges in which entries were dropped, each with the GC horizon that it must be raised to.
    raised: Vec<(Vec<u8>, Vec<u8>, Horizon)>,
}

/// The user key whose versions are being filtered.
#[derive(Debug)]
struct CurrentKey {
    encoded: Vec<u8>,
    classifier: GcClassifier,
    /// The key is a valid memcomparable key, as transactions write them, and no lookup has found `hiding` deleted.
    is_filtered: bool,
    /// The commit timestamp of the record that hides the older ones.
    hiding: Option<TimeStamp>,
    /// The database still has that record.
    is_confirmed: bool,
    is_deferred: bool,
}

impl WriteCompactionFilter {
    /// Returns whether to drop the entry with engine key `key`, of an input that has no deleted entries.
    pub fn should_drop(&mut self, key: &[u8], value: &[u8]) -> bool {
        self.should_drop_with(key, value, |_| true)
    }

    /// Like [`should_drop`](Self::should_drop), for any input. `exists` looks an engine key up in the write CF. It is
    /// called at most once for each user key that has garbage.
    pub fn should_drop_with(&mut self, key: &[u8], value: &[u8], exists: impl FnOnce(&[u8]) -> bool) -> bool {
        let should_drop = self.is_droppable(key, value, exists).unwrap_or(false);
        match self.key.as_ref().filter(|_| should_drop) {
            None => self.kept += 1,
            Some(current) => {
                let (end, horizon) = (key::after(&current.encoded), current.classifier.horizon());
                let is_shared =
                    |start: &[u8]| self.safe_points.as_ref().is_some_and(|points| points.are_shared(start, &end));
                match self.raised.last_mut().filter(|last| self.kept < HORIZON_GAP && is_shared(&last.0)) {
                    Some(last) => (last.1, last.2) = (end, last.2.join(horizon)),
                    None => self.raised.push((current.encoded.clone(), end, horizon)),
                }
                (self.kept, self.dropped) = (0, self.dropped + 1);
            }
        }
        should_drop
    }

    /// Returns `None` for entries that no transaction wrote, and when the filter is disabled.
    fn is_droppable(&mut self, key: &[u8], value: &[u8], exists: impl FnOnce(&[u8]) -> bool) -> Option<bool> {
        self.safe_points.take_if(|_| self.gc.is_stopped.load(Ordering::Relaxed));
        let safe_points = self.safe_points.as_ref()?;
        let (encoded, commit_ts) = key::split(keys::origin_key(key)?).ok()?;
        let safe_point = TimeStamp(safe_points.for_key(encoded));
        if commit_ts > safe_point {
            return Some(false);
        }
        if self.key.as_ref().is_none_or(|current| current.encoded != encoded) {
            self.key = Some(CurrentKey {
                encoded: encoded.to_vec(),
                classifier: GcClassifier::new(safe_point),
                is_filtered: key::decode(encoded).is_ok(),
                hiding: None,
                is_confirmed: false,
                is_deferred: false,
            });
        }
        let current = self.key.as_mut().filter(|current| current.is_filtered)?;
        let record = WriteRecord::decode_without_value(value).ok()?;
        let decision = current.classifier.classify(commit_ts, &record);
        let must_defer =
            decision == GcDecision::RemoveLast || (decision == GcDecision::Remove && record.has_long_value());
        if must_defer && !std::mem::replace(&mut current.is_deferred, true) {
            self.gc.defer_key(encoded);
        }
        let is_garbage = decision == GcDecision::Remove && !must_defer;
        if record.kind.is_data() {
            let hiding = *current.hiding.get_or_insert(commit_ts);
            if is_garbage && !current.is_confirmed {
                current.is_confirmed = exists(&keys::data_key(&key::versioned(encoded, hiding)));
                current.is_filtered = current.is_confirmed;
            }
        }
        Some(is_garbage && current.is_filtered)
    }
}

impl Drop for WriteCompactionFilter {
    /// Persists the raised GC horizons. RocksDB drops a filter before it installs the compaction's output, so the
    /// horizons are durable before the removals are visible.
    fn drop(&mut self) {
        if !self.raised.is_empty()
            && let Err(error) = self.gc.horizons.raise(&self.raised)
        {
            tracing::error!(%error, "failed to persist the GC horizon; after a restart, old reads may miss versions");
        }
        self.gc.dropped.fetch_add(self.dropped, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use mvcc::txn::WriteKind;

    use super::*;

    fn record(kind: WriteKind, start_ts: u64, value: Option<&'static [u8]>) -> Bytes {
        WriteRecord::new(kind, TimeStamp(start_ts), value.map(Bytes::from_static)).encode()
    }

    fn write_key(name: &[u8], ts: u64) -> Vec<u8> {
        keys::data_key(&key::versioned(&key::encode(name), TimeStamp(ts)))
    }

    #[test]
    fn drops_short_values_and_defers_long_values_and_deletes() {
        let gc = Arc::new(GcContext::default());
        let short = record(WriteKind::Put, 9, Some(b"v"));
        assert!(!gc.filter().should_drop(&write_key(b"k", 10), &short), "no safe point");
        assert!(gc.set_safe_points(30) && !gc.set_safe_points(20) && gc.safe_point() == 30);
        let mut filter = gc.filter();
        let long = record(WriteKind::Put, 14, None);
        assert!(!filter.should_drop(&write_key(b"k", 31), &short));
        assert!(filter.should_drop(&write_key(b"k", 29), &record(WriteKind::Rollback, 29, None)));
        assert!(!filter.should_drop(&write_key(b"k", 20), &short), "the newest version at the safe point");
        assert!(!filter.should_drop(&write_key(b"k", 15), &long));
        assert!(!filter.should_drop(&write_key(b"k", 14), &long));
        assert!(filter.should_drop(&write_key(b"k", 10), &short));
        assert!(!filter.should_drop(&write_key(b"l", 30), &record(WriteKind::Delete, 9, None)));
        assert!(filter.should_drop(&write_key(b"l", 10), &short));
        assert!(!filter.should_drop(&write_key(b"m", 10), &short));
        assert!(!filter.should_drop(b"zraw", b"value") && !filter.should_drop(b"zraw-key-that-is-long", b"Pv"));
        assert!(!filter.should_drop(b"\x01\x02", b"value"));
        drop(filter);
        assert_eq!(gc.take_deferred_keys(), [key::encode(b"k"), key::encode(b"l")]);
        assert_eq!(gc.horizons().max_in_range(b"", b""), Horizon { read_ts: 30, write_ts: 31 });
        assert_eq!(gc.horizons().max_in_range(&key::encode(b"m"), b""), Horizon::default());
        assert_eq!((gc.take_deferred_keys().len(), gc.dropped_total(), gc.deferred_keys_total()), (0, 3, 2));
    }

    #[test]
    fn paused_filter_drops_nothing() {
        let gc = Arc::new(GcContext::default());
        gc.set_safe_points(30);
        let rollback = record(WriteKind::Rollback, 29, None);
        let pause = gc.pause_filters();
        let mut paused_filter = gc.filter();
        drop(pause);
        assert!(!paused_filter.should_drop(&write_key(b"k", 29), &rollback));
        assert!(gc.filter().should_drop(&write_key(b"k", 29), &rollback));
    }

    #[test]
    fn deferred_keys_are_bounded() {
        let gc = Arc::new(GcContext::default());
        for number in 0..2 * DEFERRED_KEYS_MAX {
            gc.defer_key(&number.to_be_bytes());
        }
        assert_eq!(gc.take_deferred_keys().len(), DEFERRED_KEYS_MAX);
    }

    #[test]
    fn a_horizon_ends_with_its_keyspace() {
        let gc = Arc::new(GcContext::default());
        gc.set_safe_points(SafePoints { cluster: 0, keyspaces: [(1, 30), (2, 5), (3, 30)].into() });
        let (mut filter, put) = (gc.filter(), record(WriteKind::Put, 9, Some(b"v")));
        for name in [b"x\0\0\x01k", b"x\0\0\x03k"] {
            assert_eq!([20, 10].map(|ts| filter.should_drop(&write_key(name, ts), &put)), [false, true]);
        }
        drop(filter);
        let bound = |id: u8| key::encode(&[b'x', 0, 0, id]);
        assert_eq!([1, 2, 3].map(|id| gc.horizons().max_in_range(&bound(id), &bound(id + 1)).read_ts), [20, 0, 20]);
    }

    /// Another SST may hold the Put that the Delete hid.
    #[test]
    fn a_dropped_delete_raises_the_horizon_of_reads() {
        let gc = Arc::new(GcContext::default());
        gc.set_safe_points(30);
        let mut filter = gc.filter();
        assert!(!filter.should_drop(&write_key(b"k", 30), &record(WriteKind::Put, 29, Some(b"v"))));
        assert!(filter.should_drop(&write_key(b"k", 20), &record(WriteKind::Delete, 19, None)));
        drop(filter);
        assert_eq!(gc.horizons().max_in_range(b"", b"").read_ts, 30);
    }
}
