//! The keys of the lock CF, in memory. Most reads find no lock, and with this index they need not search the CF, whose
//! memtables are mostly tombstones.
//!
//! The index may have too many keys, but never too few: a key enters before its write, and leaves after its deletion.
//! A snapshot may use the index only if no key has left since before the snapshot was taken, which a *version* shows.
//! A change that is not followed key by key, such as an ingestion, disables the index until it is loaded again.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use mvcc::{Cf, ReadError};

use crate::{BatchOp, EncodedBatch};

/// The memory of an entry beyond its key.
const ENTRY_BYTES: usize = 64;
/// A batch with more changes of locks disables the index, because following them would hold up the core.
const BATCH_LOCKS_MAX: usize = 4096;

/// The index of one engine. It starts disabled.
#[derive(Debug, Default)]
pub(crate) struct LockIndex {
    /// Changes only while `state` is locked.
    version: AtomicU64,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The running changes of the lock CF. The order of two is unknown, so a second one disables the index.
    changes: usize,
    /// Set throughout a load, even if a change has dropped its table.
    is_loading: bool,
    table: Option<Table>,
}

#[derive(Debug)]
struct Table {
    keys: BTreeMap<Arc<[u8]>, Status>,
    free_bytes: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Status {
    Locked,
    /// The last batch with the key deletes it, but may not be written.
    Deleting,
    /// The key is deleted, but the running load may still find it.
    Deleted,
}

impl Table {
    /// Returns the stored key, or `None` if the table is full.
    fn set(&mut self, key: &[u8], status: Status) -> Option<Arc<[u8]>> {
        let key = Arc::<[u8]>::from(key);
        if self.keys.insert(key.clone(), status).is_none() {
            self.free_bytes = self.free_bytes.checked_sub(key.len() + ENTRY_BYTES)?;
        }
        Some(key)
    }

    fn overlaps(&self, lower: &[u8], upper: &[u8]) -> bool {
        let first = self.keys.range::<[u8], _>((Bound::Included(lower), Bound::Unbounded)).next();
        first.is_some_and(|(key, _)| **key < *upper)
    }

    /// Adds the keys of `batch`, and returns those that it deletes. Returns `None` if the table cannot follow it.
    fn follow(&mut self, batch: &EncodedBatch, is_loading: bool) -> Option<Vec<Arc<[u8]>>> {
        let mut deleted = Vec::new();
        for op in batch.ops() {
            match op {
                BatchOp::Put(Cf::Lock, key, _) => drop(self.set(key, Status::Locked)?),
                BatchOp::Delete(Cf::Lock, key) => deleted.push(self.set(key, Status::Deleting)?),
                BatchOp::DeleteRange(Cf::Lock, start, end) if is_loading || self.overlaps(start, end) => return None,
                _ => {}
            }
        }
        Some(deleted)
    }

    /// Adds the keys of a load, unless they have changed since its start.
    fn complete(mut self, mut loaded: Table) -> Option<Table> {
        while let Some((key, status)) = self.keys.pop_first() {
            loaded.remove(&key);
            if status != Status::Deleted {
                loaded.set(&key, status)?;
            }
        }
        Some(loaded)
    }

    fn remove(&mut self, key: &[u8]) {
        if self.keys.remove(key).is_some() {
            self.free_bytes += key.len() + ENTRY_BYTES;
        }
    }
}

impl LockIndex {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the view for a snapshot that is taken after this call.
    pub(crate) fn view(self: &Arc<Self>) -> LockView {
        LockView { index: self.clone(), version: self.version.load(Ordering::Acquire) }
    }

    /// Runs `write` on `batch`, and follows its changes.
    pub(crate) fn write<E>(
        &self,
        batch: EncodedBatch,
        write: impl FnOnce(EncodedBatch) -> Result<(), E>,
    ) -> Result<(), E> {
        if batch.lock_count() == 0 {
            return write(batch);
        }
        let mut state = self.lock();
        let mut table = state.table.take().filter(|_| state.changes == 0 && batch.lock_count() <= BATCH_LOCKS_MAX);
        let deleted = table.as_mut().and_then(|table| table.follow(&batch, state.is_loading));
        (state.table, state.changes) = (table.filter(|_| deleted.is_some()), state.changes + 1);
        drop(state);
        let result = write(batch);
        let State { changes, is_loading, table } = &mut *self.lock();
        *changes -= 1;
        if let (Some(table), Some(deleted), Ok(())) = (table, deleted, &result) {
            self.version.fetch_add(u64::from(!deleted.is_empty()), Ordering::Release);
            for key in deleted {
                match table.keys.get_mut(&key) {
                    Some(status @ Status::Deleting) if *is_loading => *status = Status::Deleted,
                    Some(Status::Deleting) => table.remove(&key),
                    _ => {}
                }
            }
        }
        result
    }

    /// Runs `change`, after which the lock CF may have any key.
    pub(crate) fn disable_for<T>(&self, change: impl FnOnce() -> T) -> T {
        let mut state = self.lock();
        state.changes += 1;
        let table = state.table.take();
        // The core must not wait for the mutex while the keys are freed.
        drop(state);
        drop(table);
        let result = change();
        self.lock().changes -= 1;
        result
    }

    /// Runs a call that adds or removes SSTs of `cf`.
    pub(crate) fn change_files<T>(&self, cf: Cf, change: impl FnOnce() -> T) -> T {
        if cf == Cf::Lock { self.disable_for(change) } else { change() }
    }

    /// Enables the index with the keys that `read` finds in a new snapshot. Returns whether that has succeeded.
    pub(crate) fn load<I: Iterator<Item = Result<Vec<u8>, ReadError>>>(
        &self,
        bytes_max: usize,
        read: impl FnOnce() -> I,
    ) -> bool {
        let empty = || Table { keys: BTreeMap::new(), free_bytes: bytes_max };
        let mut state = self.lock();
        if state.changes > 0 || state.is_loading {
            return false;
        }
        (state.table, state.is_loading) = (Some(empty()), true);
        drop(state);
        let mut loaded =
            read().try_fold(empty(), |mut table, key| table.set(&key.ok()?, Status::Locked).map(|_| table));
        let mut state = self.lock();
        // The keys of a cancelled load are freed after the mutex is released.
        state.table = state.table.take().and_then(|changed| changed.complete(loaded.take()?));
        state.is_loading = false;
        self.version.fetch_add(1, Ordering::Release);
        state.table.is_some()
    }

    pub(crate) fn is_enabled(&self) -> bool {
        let state = self.lock();
        state.table.is_some() && !state.is_loading
    }
}

/// What the index knows about one snapshot. Its methods take engine keys, never wait, and return `false` in doubt.
#[derive(Debug)]
pub(crate) struct LockView {
    index: Arc<LockIndex>,
    version: u64,
}

impl LockView {
    pub(crate) fn is_unlocked(&self, key: &[u8]) -> bool {
        self.proves(|table| !table.keys.contains_key(key))
    }

    pub(crate) fn is_range_unlocked(&self, lower: &[u8], upper: &[u8]) -> bool {
        self.proves(|table| !table.overlaps(lower, upper))
    }

    fn proves(&self, claim: impl FnOnce(&Table) -> bool) -> bool {
        let Ok(state) = self.index.state.try_lock() else { return false };
        let is_current = !state.is_loading && self.index.version.load(Ordering::Relaxed) == self.version;
        is_current && state.table.as_ref().is_some_and(claim)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a batch that puts the keys in lower case, and deletes the others.
    fn batch(changes: &str) -> EncodedBatch {
        let mut batch = EncodedBatch::new();
        for key in changes.bytes() {
            match key.is_ascii_lowercase() {
                true => batch.put(Cf::Lock, &[key], b""),
                false => batch.delete(Cf::Lock, &[key.to_ascii_lowercase()]),
            }
        }
        batch
    }

    fn stored(keys: &str) -> impl Iterator<Item = Result<Vec<u8>, ReadError>> {
        keys.bytes().map(|key| Ok(vec![key]))
    }

    fn write(index: &LockIndex, changes: &str, result: Result<(), ()>) {
        assert_eq!(index.write(batch(changes), |_| result), result);
    }

    fn unlocked(view: &LockView) -> String {
        "abcde".chars().filter(|key| view.is_unlocked(&[*key as u8])).collect()
    }

    #[test]
    fn writes_during_a_load_override_it_unless_they_fail() {
        let index = Arc::<LockIndex>::default();
        let before = index.view();
        assert!(index.load(1000, || {
            write(&index, "ABbd", Ok(()));
            write(&index, "C", Err(()));
            assert_eq!(unlocked(&index.view()), "");
            stored("abc")
        }));
        assert_eq!([unlocked(&before), unlocked(&index.view())], ["", "ae"]);
    }

    #[test]
    fn overlapping_changes_disable_the_index() {
        let index = LockIndex::default();
        assert!(!index.load(1000, || index.disable_for(|| stored("a"))));
        assert!(!index.disable_for(|| index.load(1000, || stored("a"))));
        assert!(index.load(1000, || stored("a")));
        assert_eq!(index.write(batch("a"), |_| index.write(batch("A"), |_| Ok::<_, ()>(()))), Ok(()));
        assert!(!index.is_enabled());
    }

    #[test]
    fn only_live_locks_count_against_the_quota() {
        let (index, quota) = (LockIndex::default(), 2 * (1 + ENTRY_BYTES));
        assert!(!index.load(quota, || stored("abc")) && index.load(quota, || stored("a")));
        ["b", "AB", "cdD", "e"].into_iter().for_each(|changes| write(&index, changes, Ok(())));
        assert!(index.is_enabled());
        write(&index, "a", Ok(()));
        assert!(!index.is_enabled());
    }
}
