//! The memtable's index, which RocksDB calls through `memtable.cc`.
//!
//! RocksDB stores the entries, and a [B+ tree](tree) orders them in place of its skiplist. A search of the skiplist
//! reads an entry for each of its 30 or more comparisons.
//!
//! A lock protects the tree for one insert or search at a time. A search copies a *run* of neighbouring entries, which
//! an iterator then reads without the lock. The iterator misses entries that are inserted into its run later, but those
//! are newer than its snapshot.

mod tree;

use std::cmp::Reverse;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{PoisonError, RwLock};

use librocksdb_sys::rocksdb_options_t;
use rocksdb::{AsRawPtr as _, Options};

use tree::{CAPACITY, Entry, Gap, Key, Tree};

/// Makes a CF with `options` use this index. The CF must have the bytewise comparator.
pub(super) fn install(options: &mut Options) {
    unsafe extern "C" {
        fn basalt_use_memtable(options: *mut rocksdb_options_t);
    }
    // SAFETY: `options` is alive and borrowed exclusively.
    unsafe { basalt_use_memtable(options.as_raw_ptr()) }
}

struct Index {
    tree: RwLock<Tree<ArenaEntry>>,
    /// A copy of the tree's size, which RocksDB reads after every insert.
    bytes: AtomicUsize,
}

/// An entry in the memtable's arena, which outlives the index and never changes. It begins with the length of its
/// internal key as a varint, followed by that key.
#[derive(Clone, Copy)]
#[repr(transparent)]
struct ArenaEntry(*const u8);

impl Entry for ArenaEntry {
    #[inline]
    fn key(&self) -> Key<'_> {
        let (mut at, mut len, mut shift) = (self.0, 0, 0);
        // SAFETY: the varint and the key lie within the entry.
        unsafe {
            loop {
                let byte = at.read();
                (at, len, shift) = (at.add(1), len | usize::from(byte & 0x7F) << shift, shift + 7);
                if byte < 0x80 {
                    return parse_key(std::slice::from_raw_parts(at, len));
                }
            }
        }
    }
}

/// Parses a user key that is followed by a type byte and seven bytes of a sequence number.
#[inline]
fn parse_key(internal_key: &[u8]) -> Key<'_> {
    let (user_key, footer) = internal_key.split_last_chunk().expect("an internal key has a footer");
    Key { user_key, sequence: Reverse(u64::from_le_bytes(*footer) >> 8) }
}

/// Consecutive entries, and a position among them. `memtable.cc` has the same definition.
#[repr(C)]
struct Run {
    len: usize,
    position: usize,
    entries: [ArenaEntry; CAPACITY + 1],
}

#[unsafe(no_mangle)]
extern "C" fn basalt_memtable_new() -> Box<Index> {
    Box::new(Index { tree: RwLock::new(Tree::new()), bytes: AtomicUsize::new(0) })
}

#[unsafe(no_mangle)]
extern "C" fn basalt_memtable_free(index: Box<Index>) {
    drop(index);
}

#[unsafe(no_mangle)]
extern "C" fn basalt_memtable_bytes(index: &Index) -> usize {
    index.bytes.load(Ordering::Relaxed)
}

/// # Safety
/// `entry` is complete, and stays valid until `index` is freed.
#[unsafe(no_mangle)]
unsafe extern "C" fn basalt_memtable_insert(index: &Index, entry: ArenaEntry) {
    let mut tree = index.tree.write().unwrap_or_else(PoisonError::into_inner);
    tree.insert(entry);
    index.bytes.store(tree.bytes(), Ordering::Relaxed);
}

/// Fills `run` with the entries around the gap before or after `key`. With a null key, that is the start or the end of
/// the memtable. The run includes the entries on both sides of the gap, as far as they exist.
///
/// # Safety
/// `key` is null or an internal key of `len` bytes.
#[unsafe(no_mangle)]
unsafe extern "C" fn basalt_memtable_find(index: &Index, key: *const u8, len: usize, is_after: bool, run: &mut Run) {
    // SAFETY: guaranteed by the caller.
    let key = (!key.is_null()).then(|| parse_key(unsafe { std::slice::from_raw_parts(key, len) }));
    let gap = if is_after { key.map_or(Gap::End, Gap::After) } else { key.map_or(Gap::Start, Gap::Before) };
    super::throttle::step();
    let tree = index.tree.read().unwrap_or_else(PoisonError::into_inner);
    let found = tree.find(gap);
    (run.len, run.position) = (found.entries.len(), found.position);
    run.entries[..run.len].copy_from_slice(found.entries);
    if let Some(next) = found.next {
        run.entries[run.len] = next;
        run.len += 1;
    }
}
