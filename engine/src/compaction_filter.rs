//! Which records of transactions a compaction of family `write` drops, and what it leaves to the shard.
//!
//! A filter sees a part of a key's records: those in the files that a compaction reads. It may judge by them, since what a
//! newer record at or below the safe point hides stays hidden whatever other files hold (`mvcc::txn::Judge`). What it drops
//! above the last level leaves a tombstone, as RocksDB does it, so no older state of the record rises.
//!
//! It drops nothing that has a value in family `default`, since the two would not go together, and no removal, since
//! records that it hides may stand in other files. The keys of those go to the shard, which removes them in order.
//!
//! A compaction passes over open snapshots. Who reads a transaction at or above the safe point does not miss what is
//! dropped: a snapshot that is older than the record which hides it has that one's lock. Who compares the data themselves holds filters
//! off ([`Garbage::hold`]) before its snapshot. A compaction that began before that has read only what the snapshot contains.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock, TryLockError};

use base::keys;
use bytes::Bytes;
use mvcc::Horizon;
use mvcc::txn::{Judge, TimeStamp, Verdict, WriteRecord, key};

use super::{Horizons, SafePoints};

/// Keys that wait for the shard at most. More are left to its walk.
const KEYS_MAX: usize = 4096;
/// A run of this many entries without a removal ends a range of a filter's horizon.
const HORIZON_GAP: u64 = 1024;

/// An engine's safe point of garbage collection, and the keys that its compactions leave to the shard. Compactions read it
/// on threads of their own; nobody waits for a lock of it.
#[derive(Debug, Default)]
pub struct Garbage {
    safe_points: RwLock<Option<Arc<SafePoints>>>,
    horizons: Horizons,
    holds: AtomicU32,
    dropped: AtomicU64,
    handed_over: AtomicU64,
    has_keys: AtomicBool,
    keys: Mutex<Vec<Bytes>>,
}

/// While it lives, compactions that begin drop no records.
#[derive(Debug)]
pub struct GarbageHold(Arc<Garbage>);

impl Drop for GarbageHold {
    fn drop(&mut self) {
        self.0.holds.fetch_sub(1, Ordering::SeqCst);
    }
}

impl Garbage {
    pub(super) fn new(horizons: Horizons) -> Garbage {
        Garbage { horizons, ..Garbage::default() }
    }

    /// Sets the safe points; the cluster's never falls. True if they changed.
    pub fn raise(&self, safe_points: impl Into<SafePoints>) -> bool {
        let mut held = self.safe_points.write().unwrap_or_else(PoisonError::into_inner);
        let mut next = safe_points.into();
        next.cluster = next.cluster.max(held.as_ref().map_or(0, |held| held.cluster));
        let has_changed = held.as_deref() != Some(&next);
        *held = Some(Arc::new(next));
        has_changed
    }

    /// The safe points; `None` until PD has answered.
    pub fn safe_points(&self) -> Option<Arc<SafePoints>> {
        self.safe_points.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// The cluster's safe point; 0 while there is none.
    pub fn safe_point(&self) -> u64 {
        self.safe_points().map_or(0, |points| points.cluster)
    }

    /// The timestamps that removals have invalidated.
    pub fn horizons(&self) -> &Horizons {
        &self.horizons
    }

    /// Holds filters of compactions that begin from now on off.
    pub fn hold(self: &Arc<Garbage>) -> GarbageHold {
        self.holds.fetch_add(1, Ordering::SeqCst);
        GarbageHold(self.clone())
    }

    /// Records that compactions dropped.
    pub fn dropped_total(&self) -> u64 {
        self.dropped.load(Ordering::Relaxed)
    }

    /// Keys that they left to the shard.
    pub fn handed_over_total(&self) -> u64 {
        self.handed_over.load(Ordering::Relaxed)
    }

    /// Takes the keys that compactions left: encoded ones without `z`. None while a compaction adds one.
    pub fn take_keys(&self) -> Vec<Bytes> {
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

    fn hand_over(&self, encoded: &[u8]) {
        let Ok(mut keys) = self.keys.try_lock() else { return };
        if keys.len() < KEYS_MAX {
            keys.push(Bytes::copy_from_slice(encoded));
            self.has_keys.store(true, Ordering::Release);
            self.handed_over.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// The filter of one compaction that begins now.
    pub fn filter(self: &Arc<Garbage>) -> GarbageFilter {
        let is_held = self.holds.load(Ordering::SeqCst) > 0;
        let safe_points = self.safe_points().filter(|points| !is_held && points.highest() > 0);
        GarbageFilter {
            garbage: self.clone(),
            safe_points,
            key: None,
            dropped: 0,
            kept: HORIZON_GAP,
            raised: Vec::new(),
        }
    }
}

/// The rule by which one compaction drops records. Entries come in the order of their keys.
#[derive(Debug)]
pub struct GarbageFilter {
    garbage: Arc<Garbage>,
    safe_points: Option<Arc<SafePoints>>,
    key: Option<Judged>,
    dropped: u64,
    /// Entries kept since the last one that was dropped.
    kept: u64,
    /// The ranges in which entries were dropped.
    raised: Vec<(Vec<u8>, Vec<u8>, Horizon)>,
}

/// The key under way.
#[derive(Debug)]
struct Judged {
    encoded: Vec<u8>,
    judge: Judge,
    /// Some encoder of transactional keys wrote it.
    is_ours: bool,
    is_handed_over: bool,
}

impl GarbageFilter {
    /// Whether the entry of engine key `key` is to be dropped.
    pub fn drops(&mut self, key: &[u8], value: &[u8]) -> bool {
        let drops = self.judge(key, value).unwrap_or(false);
        match self.key.as_ref().filter(|_| drops) {
            None => self.kept += 1,
            Some(judged) => {
                let (end, horizon) = (key::after(&judged.encoded), judged.judge.horizon());
                match self.raised.last_mut().filter(|_| self.kept < HORIZON_GAP) {
                    Some(last) => (last.1, last.2) = (end, last.2.join(horizon)),
                    None => self.raised.push((judged.encoded.clone(), end, horizon)),
                }
                (self.kept, self.dropped) = (0, self.dropped + 1);
            }
        }
        drops
    }

    /// `None` for what no transaction wrote.
    fn judge(&mut self, key: &[u8], value: &[u8]) -> Option<bool> {
        let safe_points = self.safe_points.as_ref()?;
        let (encoded, commit_ts) = key::split(keys::origin_key(key)?).ok()?;
        let safe_point = TimeStamp(safe_points.of_key(encoded));
        if commit_ts > safe_point {
            return Some(false);
        }
        if self.key.as_ref().is_none_or(|judged| judged.encoded != encoded) {
            let is_ours = key::decode(encoded).is_ok();
            let judge = Judge::new(safe_point);
            self.key = Some(Judged { encoded: encoded.to_vec(), judge, is_ours, is_handed_over: false });
        }
        let judged = self.key.as_mut().filter(|judged| judged.is_ours)?;
        let record = WriteRecord::decode(&Bytes::copy_from_slice(value)).ok()?;
        let verdict = judged.judge.judge(commit_ts, &record);
        let stays = verdict == Verdict::GoesLast || (verdict == Verdict::Goes && record.has_long_value());
        if stays && !std::mem::replace(&mut judged.is_handed_over, true) {
            self.garbage.hand_over(encoded);
        }
        Some(verdict == Verdict::Goes && !stays)
    }
}

impl Drop for GarbageFilter {
    /// RocksDB drops a filter before it installs the compaction's output.
    fn drop(&mut self) {
        if !self.raised.is_empty()
            && let Err(error) = self.garbage.horizons.raise(&self.raised)
        {
            tracing::error!(%error, "failed to persist the GC horizon; reads below the safe point may miss versions");
        }
        self.garbage.dropped.fetch_add(self.dropped, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use mvcc::txn::WriteKind;

    use super::*;

    fn record(kind: WriteKind, start_ts: u64, value: Option<&'static [u8]>) -> Bytes {
        WriteRecord::new(kind, TimeStamp(start_ts), value.map(Bytes::from_static)).encode()
    }

    fn place(name: &[u8], ts: u64) -> Vec<u8> {
        keys::data_key(&key::versioned(&key::encode(name), TimeStamp(ts)))
    }

    #[test]
    fn what_has_no_value_elsewhere_is_dropped_and_the_rest_handed_over() {
        let garbage = Arc::new(Garbage::default());
        let short = record(WriteKind::Put, 9, Some(b"v"));
        assert!(!garbage.filter().drops(&place(b"k", 10), &short), "no safe point");
        assert!(garbage.raise(30) && !garbage.raise(20) && garbage.safe_point() == 30);
        let mut filter = garbage.filter();
        let long = record(WriteKind::Put, 14, None);
        assert!(!filter.drops(&place(b"k", 31), &short));
        assert!(filter.drops(&place(b"k", 29), &record(WriteKind::Rollback, 29, None)));
        assert!(!filter.drops(&place(b"k", 20), &short), "the newest one at the safe point");
        assert!(!filter.drops(&place(b"k", 15), &long));
        assert!(!filter.drops(&place(b"k", 14), &long));
        assert!(filter.drops(&place(b"k", 10), &short));
        assert!(!filter.drops(&place(b"l", 30), &record(WriteKind::Delete, 9, None)));
        assert!(filter.drops(&place(b"l", 10), &short));
        assert!(!filter.drops(&place(b"m", 10), &short));
        assert!(!filter.drops(b"zraw", b"value") && !filter.drops(b"zraw-key-that-is-long", b"Pv"));
        assert!(!filter.drops(b"\x01\x02", b"value"));
        drop(filter);
        assert_eq!(garbage.take_keys(), [key::encode(b"k"), key::encode(b"l")]);
        assert_eq!(garbage.horizons().of(b"", b""), Horizon { read_ts: 30, write_ts: 31 });
        assert_eq!(garbage.horizons().of(&key::encode(b"m"), b""), Horizon::default());
        assert_eq!((garbage.take_keys().len(), garbage.dropped_total(), garbage.handed_over_total()), (0, 3, 2));
    }

    #[test]
    fn nothing_is_dropped_while_somebody_compares() {
        let garbage = Arc::new(Garbage::default());
        garbage.raise(30);
        let rollback = record(WriteKind::Rollback, 29, None);
        let hold = garbage.hold();
        let mut begun = garbage.filter();
        drop(hold);
        assert!(!begun.drops(&place(b"k", 29), &rollback));
        assert!(garbage.filter().drops(&place(b"k", 29), &rollback));
    }

    #[test]
    fn keys_that_nobody_takes_are_bounded() {
        let garbage = Arc::new(Garbage::default());
        for number in 0..2 * KEYS_MAX {
            garbage.hand_over(&number.to_be_bytes());
        }
        assert_eq!(garbage.take_keys().len(), KEYS_MAX);
    }
}
