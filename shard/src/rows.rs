//! Rows that were read lately: whoever asks for one again costs no search in the engine.
//!
//! A row is what a read of one key found: the value of a raw key, or the newest committed value of a transaction's key that
//! nobody had locked. Keys that do not exist have none.
//!
//! The engine numbers its changes, and all rows here belong to the state after the change `sequence`: only reads of exactly
//! this state find rows, or add any. A core's write takes the rows of its keys out first, and moves the number on by its
//! changes. If the engine has gone further than that, a helper has written, and no row counts any more. Files that come in
//! may leave the number as it is; but their range was emptied before, which moves it, and is not read until they are there.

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

/// Longer values stay in the engine: to copy one takes as long as to find it.
const VALUE_BYTES_MAX: usize = 16 << 10;
/// Of so many rows that reads have found in the engine one is kept, once others have to go for it.
const KEPT_ONE_IN: u64 = 4;
/// What a row takes besides key and value: an allocation, and its place in the cache.
const ROW_BYTES: usize = 192;
/// Length of the timestamp behind a key that has versions.
const VERSION_BYTES: usize = 8;

/// Whose key it is. The same bytes may be a raw key and one of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyKind {
    /// Of the raw commands, as it is stored in the default family, without its version.
    Raw,
    /// Of a transaction, encoded.
    Txn,
}

/// What a read found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Row<B = Bytes> {
    /// The value.
    pub value: B,
    /// Of a raw key: when it expires, in Unix seconds, or 0. Of a transaction's: its commit timestamp.
    pub time: u64,
}

/// The rows of one shard.
pub(crate) struct Rows {
    cache: Cache<Name, Entry, Weight, Seeded, DefaultLifecycle<Name, Entry>>,
    /// The engine's last change that they know of.
    sequence: u64,
    /// Rows of earlier eras do not count; their room is taken by later ones.
    era: u64,
    versioned_raw_keys: bool,
}

struct Entry {
    era: u64,
    time: u64,
    /// The key and then the value, shared with the [`Name`]: who has compared the one has the other in the processor's cache.
    pair: Rc<[u8]>,
}

impl Rows {
    /// Rows that take up to about `bytes_max` in memory; 0 keeps none. Equal seeds evict the same rows.
    pub(crate) fn new(bytes_max: u64, versioned_raw_keys: bool, seed: u64) -> Rows {
        let cache = Cache::with(bytes_max, Weight, Seeded(seed), DefaultLifecycle::default());
        Rows { cache, sequence: 0, era: 0, versioned_raw_keys }
    }

    /// What they take, those that do not count any more included.
    pub(crate) fn bytes(&self) -> u64 {
        self.cache.weight()
    }

    /// Whether rows can be added without pushing any out. The last eighth is left to those that are asked for often.
    fn has_room(&self) -> bool {
        self.bytes() < self.cache.capacity() / 8 * 7
    }

    fn find(&self, sequence: u64, kind: KeyKind, key: &[u8]) -> Option<Row<&[u8]>> {
        if sequence != self.sequence {
            return None;
        }
        let entry = self.cache.get(&Wanted { kind, key }).filter(|entry| entry.era == self.era)?;
        Some(Row { value: &entry.pair[key.len()..], time: entry.time })
    }

    fn keep(&mut self, sequence: u64, kind: KeyKind, key: &[u8], row: &Row) {
        if sequence < self.sequence || row.value.len() > VALUE_BYTES_MAX || self.cache.capacity() == 0 {
            return;
        }
        if sequence > self.sequence {
            self.written(0, sequence);
        }
        // Copies: what was read may hold a block of the engine's cache.
        let pair: Rc<[u8]> = [key, &row.value].concat().into();
        let name = Name { kind, key_len: key.len() as u32, pair: pair.clone() };
        self.cache.insert(name, Entry { era: self.era, time: row.time, pair });
    }

    /// Takes out what `batch` is about to change.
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

    /// `count` changes were written whose rows are gone, and the engine's last change is `sequence`.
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
    /// What the rows take that are kept in memory.
    pub fn row_bytes(&self) -> u64 {
        self.rows.borrow().bytes()
    }

    /// The row of a key of the region, if it is known to be what `read`, which is of this shard, would find.
    pub fn find_row(&self, read: &RegionRead, kind: KeyKind, key: &[u8]) -> Option<Row> {
        self.with_row(read, kind, key, |row| Row { value: Bytes::copy_from_slice(row.value), time: row.time })
    }

    /// As [`find_row`](Self::find_row), for who needs no copy.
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

    /// Keeps what `read` has found for the next one. Without room only some of the times: a key that is asked for once should cost
    /// little, and one that is asked for often is found soon all the same.
    pub fn keep_row(&self, read: &RegionRead, kind: KeyKind, key: &[u8], row: &Row) {
        add(&self.metrics.row_misses_total, 1);
        let mut rows = self.rows.borrow_mut();
        let is_kept = rows.has_room() || self.metrics.row_misses_total.get().is_multiple_of(KEPT_ONE_IN);
        if read.shard == self.id && is_kept {
            rows.keep(read.snapshot.sequence(), kind, key, row);
        }
    }

    /// Writes `batch` from this core, as all writes of cores must go.
    ///
    /// # Errors
    /// As [`Engine::write`] with [`WriteMode::Core`].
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

struct Name {
    kind: KeyKind,
    key_len: u32,
    pair: Rc<[u8]>,
}

/// A [`Name`] that is looked for.
struct Wanted<'a> {
    kind: KeyKind,
    key: &'a [u8],
}

impl Name {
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

/// The project's hash, since the standard library's differs from process to process, and with it what is evicted.
#[derive(Clone)]
struct Seeded(u64);

impl BuildHasher for Seeded {
    type Hasher = Folding;

    fn build_hasher(&self) -> Folding {
        Folding(self.0)
    }
}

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

    /// Rows `a` and `b` of both kinds, in the state after change 10.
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
    fn reads_of_another_state_find_nothing() {
        let rows = filled();
        assert_eq!(rows.find(10, KeyKind::Raw, b"a"), Some(Row { value: &b"one"[..], time: 0 }));
        assert_eq!((found(&rows, 9), found(&rows, 10), found(&rows, 11)), ([false; 4], [true; 4], [false; 4]));
    }

    #[test]
    fn a_write_takes_the_rows_of_its_keys() {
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
    fn writes_of_others_and_of_ranges_leave_no_row() {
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
    fn what_was_read_before_a_write_is_not_kept_after_it() {
        let mut rows = filled();
        let mut batch = EncodedBatch::new();
        batch.put_data(Cf::Default, b"a", b"three");
        write(&mut rows, &batch, 11);
        rows.keep(10, KeyKind::Raw, b"a", &row("one"));
        assert_eq!(rows.find(11, KeyKind::Raw, b"a"), None);
    }

    #[test]
    fn room_is_bounded() {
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
