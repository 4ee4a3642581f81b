//! The hash tables of the row cache.
//!
//! A table rehashes all of its rows when it grows or has had many removals, and the core serves nothing meanwhile. The
//! rows are therefore spread over many small tables, each with its own share of the capacity.

use std::hash::{BuildHasher, Hash, Hasher};
use std::ops::RangeInclusive;
use std::rc::Rc;

use base::hash;
use quick_cache::unsync::{Cache, DefaultLifecycle};
use quick_cache::{Equivalent, Weighter};

/// The largest capacity of a new table, which then holds at most about 5,000 rows.
const PART_BYTES_MAX: u64 = 1 << 20;
/// The capacities that a table can take later. A smaller one would reject large rows.
const RESIZED_PART_BYTES: RangeInclusive<u64> = PART_BYTES_MAX / 8..=PART_BYTES_MAX * 4;

/// Overhead per row: an allocation and a cache slot.
const ROW_OVERHEAD_BYTES: usize = 192;

/// The API that a key belongs to. The same bytes can be both a raw and a transactional key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyKind {
    /// A raw key as stored in the default CF, without its version.
    Raw,
    /// An encoded transactional key.
    Txn,
}

pub(super) struct Entry {
    pub(super) generation: u64,
    pub(super) time: u64,
    /// The key and then the value, shared with the [`CacheKey`], so a key comparison also prefetches the value.
    pub(super) pair: Rc<[u8]>,
}

type Part = Cache<CacheKey, Entry, Weight, SeededState, DefaultLifecycle<CacheKey, Entry>>;

pub(super) struct RowTable {
    parts: Vec<Part>,
    bytes: u64,
    capacity: u64,
}

impl RowTable {
    pub(super) fn new(capacity: u64, seed: u64) -> RowTable {
        let count = capacity.div_ceil(PART_BYTES_MAX).max(1);
        let part = |_| Cache::with(capacity / count, Weight, SeededState(seed), DefaultLifecycle::default());
        RowTable { parts: (0..count).map(part).collect(), bytes: 0, capacity }
    }

    /// Changes the capacity if the rows fit. Evicting only some of them would leave the allocator's pages in use.
    pub(super) fn try_resize(&mut self, capacity: u64) -> bool {
        let each = capacity / self.parts.len() as u64;
        if self.bytes > capacity || !RESIZED_PART_BYTES.contains(&each) {
            return false;
        }
        self.parts.iter_mut().for_each(|part| part.set_capacity(each));
        (self.bytes, self.capacity) = (self.parts.iter().map(Part::weight).sum(), capacity);
        true
    }

    pub(super) fn into_parts(self) -> Vec<impl Sized> {
        self.parts
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn capacity(&self) -> u64 {
        self.capacity
    }

    pub(super) fn get(&self, kind: KeyKind, key: &[u8]) -> Option<&Entry> {
        self.parts[self.part_of(key)].get(&KeyRef { kind, key })
    }

    pub(super) fn insert(&mut self, kind: KeyKind, key: &[u8], entry: Entry) {
        let cache_key = CacheKey { kind, key_len: key.len() as u32, pair: entry.pair.clone() };
        self.change(key, |part| part.insert(cache_key, entry));
    }

    pub(super) fn remove(&mut self, kind: KeyKind, key: &[u8]) {
        self.change(key, |part| drop(part.remove(&KeyRef { kind, key })));
    }

    fn change(&mut self, key: &[u8], change: impl FnOnce(&mut Part)) {
        let index = self.part_of(key);
        let part = &mut self.parts[index];
        self.bytes -= part.weight();
        change(part);
        self.bytes += part.weight();
    }

    fn part_of(&self, key: &[u8]) -> usize {
        let hash = foldhash::quality::FixedState::default().hash_one(key);
        ((u128::from(hash) * self.parts.len() as u128) >> 64) as usize
    }
}

struct CacheKey {
    kind: KeyKind,
    key_len: u32,
    pair: Rc<[u8]>,
}

/// A borrowed [`CacheKey`] for lookups.
struct KeyRef<'a> {
    kind: KeyKind,
    key: &'a [u8],
}

impl CacheKey {
    fn key_ref(&self) -> KeyRef<'_> {
        KeyRef { kind: self.kind, key: &self.pair[..self.key_len as usize] }
    }
}

impl Hash for KeyRef<'_> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_u8(self.kind as u8);
        state.write(self.key);
    }
}

impl Hash for CacheKey {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.key_ref().hash(state);
    }
}

impl PartialEq for CacheKey {
    fn eq(&self, other: &CacheKey) -> bool {
        self.key_ref().equivalent(other)
    }
}

impl Eq for CacheKey {}

impl Equivalent<CacheKey> for KeyRef<'_> {
    fn equivalent(&self, name: &CacheKey) -> bool {
        self.kind == name.kind && self.key == name.key_ref().key
    }
}

#[derive(Clone)]
struct Weight;

impl Weighter<CacheKey, Entry> for Weight {
    fn weight(&self, _: &CacheKey, entry: &Entry) -> u64 {
        (entry.pair.len() + ROW_OVERHEAD_BYTES) as u64
    }
}

/// A seeded hasher. The standard one differs between processes, which would make eviction nondeterministic.
#[derive(Clone)]
struct SeededState(u64);

impl BuildHasher for SeededState {
    type Hasher = FoldHasher;

    fn build_hasher(&self) -> FoldHasher {
        FoldHasher(self.0)
    }
}

struct FoldHasher(u64);

impl Hasher for FoldHasher {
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

    #[test]
    fn a_large_cache_keeps_all_rows_in_small_tables() {
        let mut table = RowTable::new(16 << 20, 1);
        let keys = (0..60_000_u64).map(u64::to_be_bytes);
        for key in keys.clone() {
            table.insert(KeyKind::Raw, &key, Entry { generation: 0, time: 0, pair: key.into() });
        }
        assert!(table.parts.iter().all(|part| part.len() < 4500));
        assert!(keys.clone().all(|key| table.get(KeyKind::Raw, &key).is_some_and(|entry| *entry.pair == key)));
        assert_eq!(table.bytes(), 60_000 * 200);
        keys.for_each(|key| table.remove(KeyKind::Raw, &key));
        assert_eq!(table.bytes(), 0);
    }
}
