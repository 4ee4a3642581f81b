//! The B+ tree that orders a memtable's entries. It only grows.
//!
//! A node holds eight bytes of each of its keys, the *head*, taken after the prefix that all keys of its range share. A
//! search compares heads without branches, and reads an entry only if the heads are equal. Each separator is the first
//! entry of the subtree to its right.

use std::cmp::Reverse;

/// Entries per node, which makes a node 512 bytes.
pub(super) const CAPACITY: usize = 30;

/// RocksDB's internal key. Newer versions of a user key come first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Key<'a> {
    pub(super) user_key: &'a [u8],
    pub(super) sequence: Reverse<u64>,
}

/// A reference to a memtable entry.
pub(super) trait Entry: Copy {
    fn key(&self) -> Key<'_>;
}

/// A position between two entries.
#[derive(Clone, Copy, Debug)]
pub(super) enum Gap<'a> {
    Start,
    /// Before the entry with this key, if there is one.
    Before(Key<'a>),
    /// After the entry with this key, if there is one.
    After(Key<'a>),
    End,
}

/// The leaf around a [`Gap`].
pub(super) struct Neighbours<'a, E> {
    pub(super) entries: &'a [E],
    /// The number of `entries` before the gap. It is 0 only if the tree has no entry before the gap.
    pub(super) position: usize,
    /// The entry that follows `entries`.
    pub(super) next: Option<E>,
}

pub(super) struct Tree<E> {
    root: Option<Box<Node<E>>>,
    nodes: usize,
    /// Whether the last entry went where its leaf's `hint` said.
    is_ascending: bool,
}

#[repr(C)]
struct Node<E> {
    len: u16,
    /// The position of a key that directly follows the last one inserted here.
    hint: u16,
    /// Length of the prefix that all user keys in this node's range share.
    shared: u32,
    /// Empty in a leaf; otherwise `len + 1`.
    children: Vec<Box<Node<E>>>,
    /// `u64::MAX` from `len` on.
    heads: [u64; CAPACITY],
    /// A leaf's entries, or the separators of the children.
    entries: [E; CAPACITY],
}

/// The separators on both sides of a node.
type Fences<E> = (Option<E>, Option<E>);

impl<E: Entry> Tree<E> {
    pub(super) fn new() -> Tree<E> {
        Tree { root: None, nodes: 0, is_ascending: false }
    }

    /// Returns the approximate memory of the nodes.
    pub(super) fn bytes(&self) -> usize {
        self.nodes * size_of::<Node<E>>()
    }

    /// Adds an entry. No entry may have the same key.
    pub(super) fn insert(&mut self, entry: E) {
        let (key, nodes) = (entry.key(), &mut self.nodes);
        let root = self.root.get_or_insert_with(|| Node::new(entry, nodes));
        if root.is_full() {
            let child = std::mem::replace(root, Node::new(entry, nodes));
            root.children.push(child);
        }
        // Full nodes are split on the way down, so that their parent always has space.
        let (mut node, mut fences) = (&mut **root, (None, None));
        loop {
            let hint = usize::from(node.hint);
            let mut at = if self.is_ascending && node.is_at(hint, key) { hint } else { node.position(Gap::After(key)) };
            if node.children.is_empty() {
                (self.is_ascending, node.hint) = (at == hint, at as u16 + 1);
                return node.insert_at(at, entry);
            }
            if node.children[at].is_full() {
                let child_fences = node.child_fences(at, fences);
                let (separator, right) = node.children[at].split(key, child_fences, nodes);
                node.insert_at(at, separator);
                node.children.insert(at + 1, right);
                at += usize::from(separator.key() < key);
            }
            (fences, node.hint) = (node.child_fences(at, fences), at as u16);
            node = &mut node.children[at];
        }
    }

    /// Returns the entries on both sides of `gap`.
    pub(super) fn find(&self, gap: Gap<'_>) -> Neighbours<'_, E> {
        let Some(mut node) = self.root.as_deref() else { return Neighbours { entries: &[], position: 0, next: None } };
        let mut next = None;
        loop {
            let position = node.position(gap);
            let Some(child) = node.children.get(position) else {
                return Neighbours { entries: node.entries(), position, next };
            };
            next = node.entries().get(position).copied().or(next);
            node = child;
        }
    }
}

impl<E: Entry> Node<E> {
    /// Creates an empty leaf and counts it. `filler` occupies the unused slots.
    fn new(filler: E, nodes: &mut usize) -> Box<Node<E>> {
        *nodes += 1;
        Box::new(Node {
            len: 0,
            hint: 0,
            shared: 0,
            children: Vec::new(),
            heads: [u64::MAX; CAPACITY],
            entries: [filler; CAPACITY],
        })
    }

    fn entries(&self) -> &[E] {
        &self.entries[..self.len as usize]
    }

    fn is_full(&self) -> bool {
        self.len as usize == CAPACITY
    }

    /// Returns the head of a key in this node's range. A smaller head implies a smaller key.
    fn head(&self, key: Key<'_>) -> u64 {
        let rest = &key.user_key[self.shared as usize..];
        match rest.first_chunk() {
            Some(head) => u64::from_be_bytes(*head),
            None => rest.iter().zip((0..8).rev()).fold(0, |head, (byte, at)| head | u64::from(*byte) << (8 * at)),
        }
    }

    /// Returns the number of entries before `gap`, which must lie in this node's range.
    fn position(&self, gap: Gap<'_>) -> usize {
        let (key, is_after) = match gap {
            Gap::Start => return 0,
            Gap::End => return self.len as usize,
            Gap::Before(key) => (key, false),
            Gap::After(key) => (key, true),
        };
        let head = self.head(key);
        let smaller = self.heads.iter().map(|other| usize::from(*other < head)).sum::<usize>();
        let equal = self.heads[smaller..self.len as usize].iter().take_while(|other| **other == head).count();
        let precedes = |entry: &E| if is_after { entry.key() <= key } else { entry.key() < key };
        smaller + self.entries[smaller..smaller + equal].partition_point(precedes)
    }

    /// Returns whether `key` belongs at `at`. It saves most of a search where tables meet, because all heads are equal there.
    fn is_at(&self, at: usize, key: Key<'_>) -> bool {
        let (head, len) = (self.head(key), self.len as usize);
        let precedes = |at: usize| self.heads[at] < head || (self.heads[at] == head && self.entries[at].key() <= key);
        at <= len && (at == 0 || precedes(at - 1)) && (at == len || !precedes(at))
    }

    fn child_fences(&self, at: usize, (lower, upper): Fences<E>) -> Fences<E> {
        (self.entries[..at].last().copied().or(lower), self.entries().get(at).copied().or(upper))
    }

    fn insert_at(&mut self, at: usize, entry: E) {
        let len = self.len as usize;
        self.heads.copy_within(at..len, at + 1);
        self.entries.copy_within(at..len, at + 1);
        (self.heads[at], self.entries[at]) = (self.head(entry.key()), entry);
        self.len += 1;
    }

    /// Moves the upper entries of a full node to a new one, before `incoming` is inserted. Returns the separator too.
    fn split(&mut self, incoming: Key<'_>, (lower, upper): Fences<E>, nodes: &mut usize) -> (E, Box<Node<E>>) {
        // Ascending keys would leave every node half empty.
        let is_append = self.position(Gap::After(incoming)) == CAPACITY;
        let at = if is_append { CAPACITY - 2 } else { CAPACITY / 2 };
        let separator = self.entries[at];
        let mut right = Node::new(separator, nodes);
        // A leaf keeps its separator as an entry, and an inner node gives it up.
        let from = if self.children.is_empty() { at } else { at + 1 };
        if !self.children.is_empty() {
            right.children = self.children.split_off(from);
        }
        right.heads[..CAPACITY - from].copy_from_slice(&self.heads[from..]);
        right.entries[..CAPACITY - from].copy_from_slice(&self.entries[from..]);
        (right.len, right.shared) = ((CAPACITY - from) as u16, self.shared);
        self.heads[at..].fill(u64::MAX);
        self.len = at as u16;
        self.narrow((lower, Some(separator)));
        right.narrow((Some(separator), upper));
        (separator, right)
    }

    /// Takes the heads from further back in the keys, if the node's new range allows it.
    fn narrow(&mut self, fences: Fences<E>) {
        let (Some(lower), Some(upper)) = fences else { return };
        let shared = lower.key().user_key.iter().zip(upper.key().user_key).take_while(|(a, b)| a == b).count();
        // This reads every entry, so it waits until half of a head is the same in all keys.
        if shared >= self.shared as usize + size_of::<u64>() / 2 {
            self.shared = shared as u32;
            for at in 0..self.len as usize {
                self.heads[at] = self.head(self.entries[at].key());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::ops::Bound::{Excluded, Included, Unbounded};

    use base::Prng;

    use super::*;

    impl Entry for Key<'_> {
        fn key(&self) -> Key<'_> {
            *self
        }
    }

    /// Returns keys with long common prefixes, keys that are prefixes of others, and bytes that equal a head's padding.
    fn user_keys(prng: &mut Prng, count: u64) -> Vec<Vec<u8>> {
        let prefixes: Vec<Vec<u8>> =
            (0..4).map(|_| vec![[0, 7, 255][prng.below(3) as usize]; prng.below(30) as usize]).collect();
        let key = |_| {
            let mut key = prefixes[prng.below(4) as usize].clone();
            key.extend((0..prng.below(14)).map(|_| [0, 0, 1, 255][prng.below(4) as usize]));
            key
        };
        (0..count).map(key).collect()
    }

    fn assert_neighbours(tree: &Tree<Key<'_>>, gap: Gap<'_>, before: Option<&Key<'_>>, after: Option<&Key<'_>>) {
        let Neighbours { entries, position, next } = tree.find(gap);
        assert_eq!(entries[..position].last(), before, "before {gap:?}");
        assert_eq!(entries.get(position).or(next.as_ref()), after, "after {gap:?}");
    }

    #[test]
    fn finds_the_same_neighbours_as_a_sorted_set() {
        for seed in 0..30 {
            let mut prng = Prng::new(seed);
            let mut keys = user_keys(&mut prng, [3, 300, 3000][seed as usize % 3]);
            let (mut tree, mut model) = (Tree::new(), BTreeSet::new());
            if seed % 5 < 2 {
                keys.sort();
            }
            for sequence in 0..3000 {
                let at = match seed % 5 {
                    0 => sequence % keys.len(),
                    1 => keys.len() - 1 - sequence % keys.len(),
                    _ => prng.below(keys.len() as u64) as usize,
                };
                let user_key = &keys[prng.below(keys.len() as u64) as usize];
                let probe = Key { user_key, sequence: Reverse(prng.below(3000)) };
                let entry = Key { user_key: &keys[at], sequence: Reverse(sequence as u64) };
                assert_neighbours(&tree, Gap::Start, None, model.first());
                assert_neighbours(&tree, Gap::End, model.last(), None);
                tree.insert(entry);
                model.insert(entry);
                for key in [probe, entry] {
                    let (below, above) =
                        (model.range(..key).next_back(), model.range((Excluded(key), Unbounded)).next());
                    assert_neighbours(&tree, Gap::Before(key), below, model.range(key..).next());
                    assert_neighbours(
                        &tree,
                        Gap::After(key),
                        model.range((Unbounded, Included(key))).next_back(),
                        above,
                    );
                }
            }
            for (before, after) in model.iter().zip(model.iter().skip(1)) {
                assert_neighbours(&tree, Gap::After(*before), Some(before), Some(after));
                assert_neighbours(&tree, Gap::Before(*after), Some(before), Some(after));
            }
        }
    }

    #[test]
    fn ascending_keys_fill_the_nodes() {
        let keys: Vec<[u8; 4]> = (0..10_000_u32).map(u32::to_be_bytes).collect();
        let mut tree = Tree::new();
        keys.iter().for_each(|user_key| tree.insert(Key { user_key, sequence: Reverse(0) }));
        assert!(tree.nodes * CAPACITY < keys.len() * 6 / 5, "{} nodes", tree.nodes);
    }
}
