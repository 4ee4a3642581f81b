//! Large batches in key order.
//!
//! RocksDB puts them into its memtable sooner, since the place of each key is near that of the last, and what leads there is in the
//! processor's cache: 1.2 µs a key in batches of 200,000, and 3.7 µs in the order in which they came (a million keys of 16 + 128
//! bytes, 2026-12).

use super::{BatchOp, EncodedBatch};

/// A batch with the same effect: each key once, with its last change, each family's keys in order. What deletes a range stays
/// between what comes before and after it. Costs a sort and a copy.
pub fn in_key_order(batch: &EncodedBatch) -> EncodedBatch {
    let mut ordered = EncodedBatch::new();
    let mut families: [Vec<BatchOp<'_>>; 4] = Default::default();
    for op in batch.ops() {
        if matches!(op, BatchOp::DeleteRange(..)) {
            families.iter_mut().for_each(|family| add_ordered(&mut ordered, family));
            ordered.add(op);
        } else {
            families[op.place().0.index()].push(op);
        }
    }
    families.iter_mut().for_each(|family| add_ordered(&mut ordered, family));
    ordered
}

/// Moves the changes of one family over.
fn add_ordered<'a>(ordered: &mut EncodedBatch, family: &mut Vec<BatchOp<'a>>) {
    let key = |op: &BatchOp<'a>| op.place().1;
    let Some(first) = family.first().map(key) else { return };
    let shared = family.iter().fold(first.len(), |len, op| shared_len(&first[..len], key(op)));
    // With their numbers: of the changes of one key the last one stays last.
    let mut order: Vec<_> = family.iter().map(|op| SortKey::of(&key(op)[shared..])).zip(0..).collect();
    order.sort_unstable();
    for &(_, number) in order.chunk_by(|a, b| a.0 == b.0).filter_map(<[_]>::last) {
        ordered.add(family[number]);
    }
    family.clear();
}

fn shared_len(a: &[u8], b: &[u8]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}

/// A key that is ordered as its bytes are, mostly without a look at them: they lie far apart.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct SortKey<'a> {
    /// Its first bytes, zeros, and in the lowest byte how many there are.
    head: u128,
    rest: Option<&'a [u8]>,
}

impl SortKey<'_> {
    fn of(key: &[u8]) -> SortKey<'_> {
        const HEAD_BYTES: usize = 15;
        let (first, rest) = key.split_at(key.len().min(HEAD_BYTES));
        let mut head = [0; HEAD_BYTES + 1];
        head[..first.len()].copy_from_slice(first);
        head[HEAD_BYTES] = first.len() as u8;
        SortKey { head: u128::from_be_bytes(head), rest: Some(rest).filter(|rest| !rest.is_empty()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::EncodedBatch;
    use mvcc::Cf;

    #[test]
    fn in_key_order_the_last_change_of_each_key_counts_and_deleted_ranges_keep_their_place() {
        let mut batch = EncodedBatch::new();
        batch.put(Cf::Write, b"a", b"1");
        batch.put(Cf::Default, b"b", b"1");
        batch.put(Cf::Default, b"a", b"1");
        batch.delete(Cf::Default, b"b");
        batch.put(Cf::Default, b"a", b"2");
        batch.delete_range(Cf::Default, b"a", b"c");
        batch.put(Cf::Default, b"b", b"3");
        batch.put(Cf::Default, b"a", b"3");
        let expected = vec![
            BatchOp::Put(Cf::Default, b"a", b"2"),
            BatchOp::Delete(Cf::Default, b"b"),
            BatchOp::Put(Cf::Write, b"a", b"1"),
            BatchOp::DeleteRange(Cf::Default, b"a", b"c"),
            BatchOp::Put(Cf::Default, b"a", b"3"),
            BatchOp::Put(Cf::Default, b"b", b"3"),
        ];
        assert_eq!(in_key_order(&batch).ops().collect::<Vec<_>>(), expected);
        assert_eq!(in_key_order(&EncodedBatch::new()), EncodedBatch::new());
    }

    #[test]
    fn sort_keys_compare_as_their_bytes_do() {
        let keys: Vec<Vec<u8>> = (0..20)
            .flat_map(|zeros| [&[][..], &[1], &[15], &[255, 0]].map(|end| [&vec![0; zeros], end].concat()))
            .collect();
        for (a, b) in keys.iter().flat_map(|a| keys.iter().map(move |b| (a, b))) {
            assert_eq!(SortKey::of(a).cmp(&SortKey::of(b)), a.cmp(b), "{a:?} {b:?}");
        }
    }

    #[test]
    fn keys_that_differ_late_or_by_their_length_are_in_order() {
        let keys: [&[u8]; 6] =
            [b"shared", b"shared\0", b"shared\0\0\0\0\0\0\0\0a", b"shared\0\0\0\0\0\0\0\0b", b"sharedb", b"sharedc"];
        let mut batch = EncodedBatch::new();
        keys.iter().rev().for_each(|key| batch.delete(Cf::Lock, key));
        assert_eq!(in_key_order(&batch).ops().map(|op| op.place().1).collect::<Vec<_>>(), keys);
    }
}
