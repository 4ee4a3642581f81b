//! The row cache, which serves repeated point reads without an engine lookup.
//!
//! A row is a raw key's value, or an unlocked transactional key's newest committed value. Missing keys are not cached.
//!
//! All rows belong to one engine sequence number, and only reads at exactly that number hit or fill the cache. A write
//! from the core first invalidates its keys, and then advances the number by its count of changes. If the engine is
//! further ahead, the blocking pool has written, and all rows are invalidated. An SST ingestion may not advance the
//! number, but the range deletion before it does, and the range is not read until the ingestion has finished.

use std::hash::{BuildHasher, Hash, Hasher};
use std::rc::Rc;

use base::{hash, keys};
use bytes::Bytes;
use mvcc::Cf;
use quick_cache::unsync::{Cache, DefaultLifecycle};
use quick_cache::{Equivalent, Weighter};

use super::planted::PlantedFault;
use super::shard::{RegionRead, Shard, add};
use engine::{BatchOp, EncodedBatch, WriteError, WriteMode};

/// Longer values are not cached, because copying one takes as long as the lookup.
const VALUE_BYTES_MAX: usize = 16 << 10;
/// When the cache is nearly full, one in this many misses is admitted.
//RENAME KEPT_ONE_IN ADMIT_ONE_IN
const KEPT_ONE_IN: u64 = 4;
/// Overhead per row: an allocation and a cache slot.
//RENAME ROW_BYTES ROW_OVERHEAD_BYTES
const ROW_BYTES: usize = 192;
/// Length of a versioned key's timestamp suffix.
const VERSION_BYTES: usize = 8;

/// The API that a key belongs to. The same bytes can be both a raw and a transactional key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyKind {
    /// A raw key as stored in the default CF, without its version.
    Raw,
    /// An encoded transactional key.
    Txn,
}

/// A cached read result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Row<B = Bytes> {
    /// The value.
    pub value: B,
    /// For a raw key, its expiry in Unix seconds, or 0. For a transactional key, its commit timestamp.
    pub time: u64,
}

/// The row cache of one shard.
//RENAME Rows RowCache
pub(crate) struct Rows {
    cache: Cache<Name, Entry, Weight, Seeded, DefaultLifecycle<Name, Entry>>,
    /// The engine sequence number at which the rows are valid.
    sequence: u64,
    /// Rows of earlier generations are invalid, and are evicted over time.
    //RENAME era generation
    era: u64,
    versioned_raw_keys: bool,
}

struct Entry {
    //RENAME era generation
    era: u64,
    time: u64,
    /// The key and then the value, shared with the [`CacheKey`], so a key comparison also prefetches the value.
    pair: Rc<[u8]>,
}

impl Rows {
    /// Creates a cache of about `bytes_max`; 0 disables it. Eviction is deterministic for a given `seed`.
    pub(crate) fn new(bytes_max: u64, versioned_raw_keys: bool, seed: u64) -> Rows {
        let cache = Cache::with(bytes_max, Weight, Seeded(seed), DefaultLifecycle::default());
        Rows { cache, sequence: 0, era: 0, versioned_raw_keys }
    }

    /// Returns the memory in use, including invalidated rows.
    pub(crate) fn bytes(&self) -> u64 {
        self.cache.weight()
    }

    /// Returns whether every miss is admitted. The last eighth of the capacity is reserved for frequently read keys.
    //RENAME has_room has_space
    fn has_room(&self) -> bool {
        self.bytes() < self.cache.capacity() / 8 * 7
    }

    //RENAME find get
    fn find(&self, sequence: u64, kind: KeyKind, key: &[u8]) -> Option<Row<&[u8]>> {
        if sequence != self.sequence {
            return None;
        }
        let entry = self.cache.get(&Wanted { kind, key }).filter(|entry| entry.era == self.era)?;
        Some(Row { value: &entry.pair[key.len()..], time: entry.time })
    }

    //RENAME keep insert
    fn keep(&mut self, sequence: u64, kind: KeyKind, key: &[u8], row: &Row) {
        if sequence < self.sequence || row.value.len() > VALUE_BYTES_MAX || self.cache.capacity() == 0 {
            return;
        }
        if sequence > self.sequence {
            self.written(0, sequence);
        }
        // Copy the value, because it may pin a block of the engine's block cache.
        let pair: Rc<[u8]> = [key, &row.value].concat().into();
        let cache_key = Name { kind, key_len: key.len() as u32, pair: pair.clone() };
        self.cache.insert(cache_key, Entry { era: self.era, time: row.time, pair });
    }

    /// Removes the rows that `batch` is about to change.
    //RENAME forget invalidate
    fn forget(&mut self, batch: &EncodedBatch) {
        if self.cache.is_empty() {
            return;
        }
        for change in batch.ops() {
            let (cf, key) = match change {
                BatchOp::Put(cf, key, _) | BatchOp::Delete(cf, key) => (cf, key),
                BatchOp::DeleteRange(Cf::Raft, ..) => continue,
                BatchOp::DeleteRange(..) => {
                    self.era += 1;
                    return;
                }
            };
            let Some(key) = keys::origin_key(key) else { continue };
            let (kind, key) = match cf {
                Cf::Default if self.versioned_raw_keys => (KeyKind::Raw, without_version(key)),
                Cf::Default => (KeyKind::Raw, key),
                Cf::Lock => (KeyKind::Txn, key),
                Cf::Write => (KeyKind::Txn, without_version(key)),
                Cf::Raft => continue,
            };
            self.cache.remove(&Wanted { kind, key });
        }
    }

    /// Advances to `sequence` after `count` invalidated changes. Any other change in between invalidates all rows.
    //RENAME written advance
    fn written(&mut self, count: u64, sequence: u64) {
        if self.sequence + count != sequence {
            self.era += 1;
        }
        self.sequence = sequence;
    }
}

fn without_version(key: &[u8]) -> &[u8] {
    &key[..key.len().saturating_sub(VERSION_BYTES)]
}

impl Shard {
    /// Returns the memory that the row cache uses.
    pub fn row_bytes(&self) -> u64 {
        self.rows.borrow().bytes()
    }

    /// Returns the cached row of `key` if it is valid for the snapshot of `read`.
    pub fn find_row(&self, read: &RegionRead, kind: KeyKind, key: &[u8]) -> Option<Row> {
        self.with_row(read, kind, key, |row| Row { value: Bytes::copy_from_slice(row.value), time: row.time })
    }

    /// Like [`find_row`](Self::find_row), but passes the row to `take` without copying it.
    pub fn with_row<T>(
        &self,
        read: &RegionRead,
        kind: KeyKind,
        key: &[u8],
        take: impl FnOnce(Row<&[u8]>) -> T,
    ) -> Option<T> {
        let sequence = Some(read.snapshot.sequence()).filter(|_| read.shard == self.id)?;
        let taken = take(self.rows.borrow().find(sequence, kind, key)?);
        add(&self.metrics.row_hits_total, 1);
        Some(taken)
    }

    /// Caches a row that `read` found in the engine. A nearly full cache admits only a sample, which keeps one-off
    /// reads cheap and still admits hot keys soon.
    //RENAME keep_row cache_row
    pub fn keep_row(&self, read: &RegionRead, kind: KeyKind, key: &[u8], row: &Row) {
        add(&self.metrics.row_misses_total, 1);
        let mut rows = self.rows.borrow_mut();
        let is_admitted = rows.has_room() || self.metrics.row_misses_total.get().is_multiple_of(KEPT_ONE_IN);
        if read.shard == self.id && is_admitted {
            rows.keep(read.snapshot.sequence(), kind, key, row);
        }
    }

    /// Writes `batch` on this core and invalidates its rows. Every engine write from a core must use this.
    ///
    /// # Errors
    /// Those of a non-blocking [`Engine::write`](engine::Engine::write).
    pub(crate) fn write_now(&self, batch: EncodedBatch) -> Result<(), WriteError> {
        let count = batch.count() as u64;
        let mut rows = self.rows.borrow_mut();
        if !self.config.is_planted(PlantedFault::RowsKeepOld) {
            rows.forget(&batch);
        }
        self.engine.write(batch, WriteMode::Core)?;
        rows.written(count, self.engine.last_sequence());
        Ok(())
    }
}

//RENAME Name CacheKey
struct Name {
    kind: KeyKind,
    key_len: u32,
    pair: Rc<[u8]>,
}

/// A borrowed [`CacheKey`] for lookups.
//RENAME Wanted KeyRef
struct Wanted<'a> {
    kind: KeyKind,
    key: &'a [u8],
}

impl Name {
    //RENAME wanted key_ref
    fn wanted(&self) -> Wanted<'_> {
        Wanted { kind: self.kind, key: &self.pair[..self.key_len as usize] }
    }
}

impl Hash for Wanted<'_> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_u8(self.kind as u8);
        state.write(self.key);
    }
}

impl Hash for Name {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.wanted().hash(state);
    }
}

impl PartialEq for Name {
    fn eq(&self, other: &Name) -> bool {
        self.wanted().equivalent(other)
    }
}

impl Eq for Name {}

impl Equivalent<Name> for Wanted<'_> {
    fn equivalent(&self, name: &Name) -> bool {
        self.kind == name.kind && self.key == name.wanted().key
    }
}

#[derive(Clone)]
struct Weight;

impl Weighter<Name, Entry> for Weight {
    fn weight(&self, _: &Name, entry: &Entry) -> u64 {
        (entry.pair.len() + ROW_BYTES) as u64
    }
}

/// A seeded hasher. The standard one differs between processes, which would make eviction nondeterministic.
#[derive(Clone)]
//RENAME Seeded SeededState
struct Seeded(u64);

impl BuildHasher for Seeded {
    type Hasher = Folding;

    fn build_hasher(&self) -> Folding {
        Folding(self.0)
    }
}

//RENAME Folding FoldHasher
struct Folding(u64);

impl Hasher for Folding {
    fn write(&mut self, bytes: &[u8]) {
        self.0 = hash::fold_bytes(self.0, bytes);
    }

    fn write_u8(&mut self, value: u8) {
        self.0 ^= u64::from(value);
    }

    fn finish(&self) -> u64 {
        self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use engine::EncodedBatch;

    fn row(value: &'static str) -> Row {
        Row { value: value.into(), time: 0 }
    }

    /// Returns a cache with rows `a` and `b` of both kinds, at sequence number 10.
    fn filled() -> Rows {
        let mut rows = Rows::new(1 << 20, false, 1);
        for kind in [KeyKind::Raw, KeyKind::Txn] {
            rows.keep(10, kind, b"a", &row("one"));
            rows.keep(10, kind, b"b", &row("two"));
        }
        rows
    }

    fn found(rows: &Rows, sequence: u64) -> [bool; 4] {
        [(KeyKind::Raw, b"a"), (KeyKind::Raw, b"b"), (KeyKind::Txn, b"a"), (KeyKind::Txn, b"b")]
            .map(|(kind, key)| rows.find(sequence, kind, key).is_some())
    }

    fn write(rows: &mut Rows, batch: &EncodedBatch, sequence: u64) {
        rows.forget(batch);
        rows.written(batch.count() as u64, sequence);
    }

    #[test]
    fn reads_at_another_sequence_number_miss() {
        let rows = filled();
        assert_eq!(rows.find(10, KeyKind::Raw, b"a"), Some(Row { value: &b"one"[..], time: 0 }));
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
    fn raw_keys_may_have_versions() {
        let mut rows = Rows::new(1 << 20, true, 1);
        rows.keep(1, KeyKind::Raw, b"a", &row("one"));
        let mut batch = EncodedBatch::new();
        batch.put_data(Cf::Default, b"a12345678", b"two");
        write(&mut rows, &batch, 2);
        assert_eq!(rows.find(2, KeyKind::Raw, b"a"), None);
    }

    #[test]
    fn untracked_writes_and_range_deletions_invalidate_all_rows() {
        let mut batch = EncodedBatch::new();
        batch.put_data(Cf::Default, b"c", b"three");
        let mut rows = filled();
        write(&mut rows, &batch, 12);
        assert_eq!(found(&rows, 12), [false; 4]);

        let mut rows = filled();
        rows.keep(12, KeyKind::Raw, b"c", &row("three"));
        assert_eq!(found(&rows, 12), [false; 4]);
        assert!(rows.find(12, KeyKind::Raw, b"c").is_some());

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
        rows.keep(10, KeyKind::Raw, b"a", &row("one"));
        assert_eq!(rows.find(11, KeyKind::Raw, b"a"), None);
    }

    #[test]
    fn memory_is_bounded() {
        let mut rows = Rows::new(10_000, false, 1);
        assert!(rows.has_room());
        for key in 0..1000_u32 {
            rows.keep(1, KeyKind::Raw, &key.to_be_bytes(), &row("value"));
        }
        assert!((1000..=10_000).contains(&rows.bytes()), "{}", rows.bytes());
        assert!(!rows.has_room());
        let mut none = Rows::new(0, false, 1);
        none.keep(1, KeyKind::Raw, b"a", &row("one"));
        assert_eq!((none.bytes(), none.find(1, KeyKind::Raw, b"a")), (0, None));
    }
}
