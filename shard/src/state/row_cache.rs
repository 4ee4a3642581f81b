//! The row cache, which serves repeated point reads without an engine lookup.
//!
//! A row is a raw key's value, or an unlocked transactional key's newest committed value. Missing keys are not cached.
//!
//! All rows belong to one engine sequence number, and only reads at exactly that number hit or fill the cache. A write
//! from the core first invalidates its keys, and then advances the number by its count of changes. So does a large
//! write on the blocking pool, during which nothing is cached. If the engine is further ahead, another thread has written,
//! and all rows are invalidated.
//!
//! An SST ingestion may not advance the
//! number. An import therefore invalidates all rows itself. A Raft snapshot deletes its range first, which advances the
//! number, and the range is not read until the ingestion has finished.

use std::rc::Rc;

use base::keys;
use bytes::Bytes;
use engine::BatchOp;
use mvcc::Cf;
use mvcc::txn::TimeStamp;

use crate::state::recent_reads::RecentReads;
pub use crate::state::row_table::KeyKind;
use crate::state::row_table::{Entry, RowTable};

/// Longer values are not cached, because copying one takes as long as the lookup.
const VALUE_BYTES_MAX: usize = 16 << 10;

/// Length of a versioned key's timestamp suffix.
const VERSION_BYTES: usize = 8;

/// A cached read result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Row<B = Bytes> {
    /// The value.
    pub value: B,
    /// For a raw key, its expiry in Unix seconds, or 0. For a transactional key, its commit timestamp.
    pub time: u64,
}

/// The row cache of one shard.
pub(crate) struct RowCache {
    cache: RowTable,
    recent: RecentReads,
    /// The engine sequence number at which the rows are valid.
    sequence: u64,
    /// Rows of earlier generations are invalid, and are evicted over time.
    generation: u64,
    /// Writes in flight on the blocking pool. A row that is read meanwhile may be one that they change.
    pool_writes: u32,
    versioned_raw_keys: bool,
}

impl RowCache {
    /// Creates a cache of about `bytes_max`; 0 disables it. Eviction is deterministic for a given `seed`.
    pub(crate) fn new(bytes_max: u64, versioned_raw_keys: bool, seed: u64) -> RowCache {
        let cache = RowTable::new(bytes_max, seed);
        RowCache {
            cache,
            recent: RecentReads::default(),
            sequence: 0,
            generation: 0,
            pool_writes: 0,
            versioned_raw_keys,
        }
    }

    /// Sets the capacity. If the table cannot simply take it, starts over with another, and returns the old one's parts.
    pub(crate) fn resize(&mut self, bytes_max: u64, seed: u64) -> Vec<impl Sized + use<>> {
        if self.cache.try_resize(bytes_max) {
            return Vec::new();
        }
        std::mem::replace(&mut self.cache, RowTable::new(bytes_max, seed)).into_parts()
    }

    /// Returns the memory in use, including invalidated rows.
    pub(crate) fn bytes(&self) -> u64 {
        self.cache.bytes()
    }

    pub(crate) fn capacity(&self) -> u64 {
        self.cache.capacity()
    }

    /// Returns whether every miss is admitted. The last eighth of the capacity is reserved for frequently read keys.
    pub(crate) fn has_space(&self) -> bool {
        self.bytes() < self.cache.capacity() / 8 * 7
    }

    pub(crate) fn get(&self, sequence: u64, kind: KeyKind, key: &[u8]) -> Option<Row<&[u8]>> {
        if sequence != self.sequence {
            return None;
        }
        let entry = self.cache.get(kind, key).filter(|entry| entry.generation == self.generation)?;
        Some(Row { value: &entry.pair[key.len()..], time: entry.time })
    }

    pub(crate) fn insert(&mut self, sequence: u64, kind: KeyKind, key: &[u8], row: &Row<impl AsRef<[u8]>>) {
        let value = row.value.as_ref();
        if value.len() > VALUE_BYTES_MAX || !self.accepts(sequence) {
            return;
        }
        // Copy the value, because it may pin a block of the engine's block cache.
        let mut pair: Rc<[u8]> = std::iter::repeat_n(0, key.len() + value.len()).collect();
        let (key_part, value_part) = Rc::get_mut(&mut pair).expect("a new value").split_at_mut(key.len());
        key_part.copy_from_slice(key);
        value_part.copy_from_slice(value);
        self.cache.insert(kind, key, Entry { generation: self.generation, time: row.time, pair });
    }

    /// Returns the timestamp of the newest write record of an encoded key, if a recent read has seen it.
    pub(crate) fn newest_ts(&self, sequence: u64, key: &[u8]) -> Option<TimeStamp> {
        self.recent.get(self.generation, key).filter(|_| sequence == self.sequence)
    }

    pub(crate) fn insert_newest_ts(&mut self, sequence: u64, key: &[u8], newest_ts: TimeStamp) {
        if self.accepts(sequence) {
            self.recent.insert(self.generation, key, newest_ts);
        }
    }

    /// Returns whether the result of a read at `sequence` may be cached. Catches up with untracked writes before it.
    fn accepts(&mut self, sequence: u64) -> bool {
        if self.pool_writes > 0 {
            return false;
        }
        if sequence > self.sequence {
            self.advance(0, sequence);
        }
        sequence == self.sequence && self.cache.capacity() > 0
    }

    /// Returns whether no write has anything to invalidate.
    pub(crate) fn is_empty(&self) -> bool {
        self.bytes() == 0 && self.recent.is_empty()
    }

    /// Removes the rows that are about to change.
    pub(crate) fn invalidate<'a>(&mut self, changes: impl IntoIterator<Item = BatchOp<'a>>) {
        if self.is_empty() {
            return;
        }
        for change in changes {
            let (cf, key) = match change {
                BatchOp::Put(cf, key, _) | BatchOp::Delete(cf, key) => (cf, key),
                BatchOp::DeleteRange(Cf::Raft, ..) => continue,
                BatchOp::DeleteRange(..) => return self.invalidate_all(),
            };
            let Some(key) = keys::origin_key(key) else { continue };
            let (kind, key) = match cf {
                Cf::Default if self.versioned_raw_keys => (KeyKind::Raw, without_version(key)),
                Cf::Default => (KeyKind::Raw, key),
                Cf::Lock => (KeyKind::Txn, key),
                Cf::Write => (KeyKind::Txn, without_version(key)),
                Cf::Raft => continue,
            };
            self.cache.remove(kind, key);
            if cf == Cf::Write {
                self.recent.remove(key);
            }
        }
    }

    /// Call it before invalidating the keys of the write.
    pub(crate) fn begin_pool_write(&mut self) {
        self.pool_writes += 1;
    }

    /// The arguments are those of [`RowCache::advance`].
    pub(crate) fn end_pool_write(&mut self, count: u64, sequence: u64) {
        self.pool_writes -= 1;
        self.advance(count, sequence);
    }

    pub(crate) fn invalidate_all(&mut self) {
        self.generation += 1;
    }

    /// Advances to `sequence` after `count` invalidated changes. Any other change in between invalidates all rows.
    pub(crate) fn advance(&mut self, count: u64, sequence: u64) {
        if self.sequence + count != sequence {
            self.generation += 1;
        }
        self.sequence = sequence;
    }
}

fn without_version(key: &[u8]) -> &[u8] {
    &key[..key.len().saturating_sub(VERSION_BYTES)]
}

#[cfg(test)]
mod tests {
    use super::*;
    use engine::EncodedBatch;

    fn row(value: &'static str) -> Row {
        Row { value: value.into(), time: 0 }
    }

    /// Returns a cache with rows `a` and `b` of both kinds, at sequence number 10.
    fn filled() -> RowCache {
        let mut rows = RowCache::new(1 << 20, false, 1);
        for kind in [KeyKind::Raw, KeyKind::Txn] {
            rows.insert(10, kind, b"a", &row("one"));
            rows.insert(10, kind, b"b", &row("two"));
        }
        rows
    }

    fn found(rows: &RowCache, sequence: u64) -> [bool; 4] {
        [(KeyKind::Raw, b"a"), (KeyKind::Raw, b"b"), (KeyKind::Txn, b"a"), (KeyKind::Txn, b"b")]
            .map(|(kind, key)| rows.get(sequence, kind, key).is_some())
    }

    fn write(rows: &mut RowCache, batch: &EncodedBatch, sequence: u64) {
        rows.invalidate(batch.ops());
        rows.advance(batch.count() as u64, sequence);
    }

    #[test]
    fn reads_at_another_sequence_number_miss() {
        let rows = filled();
        assert_eq!(rows.get(10, KeyKind::Raw, b"a"), Some(Row { value: &b"one"[..], time: 0 }));
        assert_eq!((found(&rows, 9), found(&rows, 10), found(&rows, 11)), ([false; 4], [true; 4], [false; 4]));
    }

    #[test]
    fn write_invalidates_its_keys() {
        let mut rows = filled();
        let mut batch = EncodedBatch::new();
        batch.put_data(Cf::Default, b"a", b"three");
        batch.put_data(Cf::Write, b"b12345678", b"a record");
        batch.put(Cf::Raft, b"za", b"not data");
        write(&mut rows, &batch, 13);
        assert_eq!(found(&rows, 13), [false, true, true, false]);
        batch.clear();
        batch.delete_data(Cf::Lock, b"a");
        write(&mut rows, &batch, 14);
        assert_eq!(found(&rows, 14), [false, true, false, false]);
    }

    #[test]
    fn a_pool_write_invalidates_only_its_keys() {
        let mut batch = EncodedBatch::new();
        batch.put_data(Cf::Default, b"a", b"three");
        for (sequence, expected) in [(11, [false, true, true, true]), (12, [false; 4])] {
            let mut rows = filled();
            rows.begin_pool_write();
            rows.invalidate(batch.ops());
            // Reads finish before and after the engine has taken the write.
            rows.insert(10, KeyKind::Raw, b"a", &row("one"));
            rows.insert(11, KeyKind::Raw, b"c", &row("four"));
            assert_eq!((found(&rows, 10), found(&rows, 11)), ([false, true, true, true], [false; 4]));
            rows.end_pool_write(1, sequence);
            assert_eq!(found(&rows, sequence), expected);
        }
    }

    #[test]
    fn rows_that_fit_survive_a_moderate_change_of_the_capacity() {
        let mut rows = filled();
        for (capacity, is_kept) in [(4 << 20, true), (256 << 10, true), (64 << 20, false)] {
            rows.resize(capacity, 1);
            assert_eq!((rows.capacity(), found(&rows, 10)), (capacity, [is_kept; 4]));
        }
    }

    #[test]
    fn raw_keys_may_have_versions() {
        let mut rows = RowCache::new(1 << 20, true, 1);
        rows.insert(1, KeyKind::Raw, b"a", &row("one"));
        let mut batch = EncodedBatch::new();
        batch.put_data(Cf::Default, b"a12345678", b"two");
        write(&mut rows, &batch, 2);
        assert_eq!(rows.get(2, KeyKind::Raw, b"a"), None);
    }

    #[test]
    fn untracked_writes_and_range_deletions_invalidate_all_rows() {
        let mut batch = EncodedBatch::new();
        batch.put_data(Cf::Default, b"c", b"three");
        let mut rows = filled();
        write(&mut rows, &batch, 12);
        assert_eq!(found(&rows, 12), [false; 4]);

        let mut rows = filled();
        rows.insert(12, KeyKind::Raw, b"c", &row("three"));
        assert_eq!(found(&rows, 12), [false; 4]);
        assert!(rows.get(12, KeyKind::Raw, b"c").is_some());

        let mut rows = filled();
        batch.clear();
        batch.delete_range(Cf::Default, b"zx", b"zy");
        write(&mut rows, &batch, 11);
        assert_eq!(found(&rows, 11), [false; 4]);
    }

    #[test]
    fn row_read_before_a_write_is_not_cached_after_it() {
        let mut rows = filled();
        let mut batch = EncodedBatch::new();
        batch.put_data(Cf::Default, b"a", b"three");
        write(&mut rows, &batch, 11);
        rows.insert(10, KeyKind::Raw, b"a", &row("one"));
        assert_eq!(rows.get(11, KeyKind::Raw, b"a"), None);
    }

    #[test]
    fn newest_ts_is_forgotten_when_the_key_may_have_a_newer_record() {
        type Change = fn(&mut EncodedBatch);
        // The change, the sequence number after it, and whether the timestamp survives.
        let cases: [(Change, u64, bool); 5] = [
            (|batch| batch.put_data(Cf::Write, b"b12345678", b"record"), 11, true),
            (|batch| batch.put_data(Cf::Lock, b"a", b"lock"), 11, true),
            (|batch| batch.put_data(Cf::Write, b"a12345678", b"record"), 11, false),
            (|batch| batch.delete_range(Cf::Write, b"zx", b"zy"), 11, false),
            (|batch| batch.put_data(Cf::Lock, b"b", b"after an untracked write"), 12, false),
        ];
        for (change, sequence, survives) in cases {
            let (mut rows, mut batch) = (RowCache::new(1 << 20, false, 1), EncodedBatch::new());
            rows.insert_newest_ts(10, b"a", TimeStamp(7));
            assert_eq!([9, 10, 11].map(|at| rows.newest_ts(at, b"a")), [None, Some(TimeStamp(7)), None]);
            change(&mut batch);
            write(&mut rows, &batch, sequence);
            // A read that started before the write finishes after it.
            rows.insert_newest_ts(10, b"a", TimeStamp(7));
            assert_eq!(rows.newest_ts(sequence, b"a").is_some(), survives, "{:?}", batch.ops().next());
        }
    }

    #[test]
    fn memory_is_bounded() {
        let mut rows = RowCache::new(10_000, false, 1);
        assert!(rows.has_space());
        for key in 0..1000_u32 {
            rows.insert(1, KeyKind::Raw, &key.to_be_bytes(), &row("value"));
        }
        assert!((1000..=10_000).contains(&rows.bytes()), "{}", rows.bytes());
        assert!(!rows.has_space());
        let mut none = RowCache::new(0, false, 1);
        none.insert(1, KeyKind::Raw, b"a", &row("one"));
        assert_eq!((none.bytes(), none.get(1, KeyKind::Raw, b"a")), (0, None));
    }
}
