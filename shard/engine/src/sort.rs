//! Sorts large write batches by key.
//!
//! Sorted memtable inserts find their path through the index in the CPU cache, and a key that a batch overwrites many
//! times is inserted only once.

use mvcc::Cf;

use super::{BatchOp, EncodedBatch};

/// Returns an equivalent batch with each CF's keys sorted and only the last operation on each key. No operation moves
/// across a range deletion. Costs a sort and a copy.
pub fn sort_batch(batch: &EncodedBatch) -> EncodedBatch {
    condense(batch, |_| false)
}

/// Like [`sort_batch`], and omits the deletion of a lock if its key `is_unlocked` before the batch.
pub fn condense(batch: &EncodedBatch, is_unlocked: impl Fn(&[u8]) -> bool) -> EncodedBatch {
    let mut ordered = EncodedBatch::with_capacity(batch.encoded().len());
    let mut cfs: [Vec<BatchOp<'_>>; 4] = Default::default();
    for op in batch.ops() {
        if matches!(op, BatchOp::DeleteRange(..)) {
            cfs.iter_mut().for_each(|ops| add_ordered(&mut ordered, ops, |_| false));
            ordered.add(op);
        } else {
            cfs[op.cf_and_key().0.index()].push(op);
        }
    }
    // The operations before a range deletion may have stored the lock.
    let is_whole = ordered.is_empty();
    cfs.iter_mut().for_each(|ops| add_ordered(&mut ordered, ops, |key| is_whole && is_unlocked(key)));
    ordered
}

/// Drains the operations of one CF into `ordered`.
fn add_ordered<'a>(ordered: &mut EncodedBatch, ops: &mut Vec<BatchOp<'a>>, is_unlocked: impl Fn(&[u8]) -> bool) {
    let key = |op: &BatchOp<'a>| op.cf_and_key().1;
    let Some(first) = ops.first().map(key) else { return };
    let shared = ops.iter().fold(first.len(), |len, op| shared_len(&first[..len], key(op)));
    // The index breaks ties, so the last operation on a key stays last.
    let mut order: Vec<_> = ops.iter().map(|op| SortKey::new(&key(op)[shared..])).zip(0..).collect();
    order.sort_unstable();
    for &(_, index) in order.chunk_by(|a, b| a.0 == b.0).filter_map(<[_]>::last) {
        match ops[index] {
            BatchOp::Delete(Cf::Lock, key) if is_unlocked(key) => {
                base::rare::reached("lock never stored on a follower")
            }
            op => ordered.add(op),
        }
    }
    ops.clear();
}

fn shared_len(a: &[u8], b: &[u8]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}

/// Compares like its key, but usually without a cache miss on the key's bytes.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct SortKey<'a> {
    /// The first 15 bytes, zero-padded, followed by their count.
    head: u128,
    rest: Option<&'a [u8]>,
}

impl SortKey<'_> {
    fn new(key: &[u8]) -> SortKey<'_> {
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
    fn sort_keeps_last_op_per_key_and_does_not_cross_range_deletions() {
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
        assert_eq!(sort_batch(&batch).ops().collect::<Vec<_>>(), expected);
        assert_eq!(sort_batch(&EncodedBatch::new()), EncodedBatch::new());
    }

    #[test]
    fn sort_keys_compare_like_bytes() {
        let keys: Vec<Vec<u8>> = (0..20)
            .flat_map(|zeros| [&[][..], &[1], &[15], &[255, 0]].map(|end| [&vec![0; zeros], end].concat()))
            .collect();
        for (a, b) in keys.iter().flat_map(|a| keys.iter().map(move |b| (a, b))) {
            assert_eq!(SortKey::new(a).cmp(&SortKey::new(b)), a.cmp(b), "{a:?} {b:?}");
        }
    }

    #[test]
    fn sorts_keys_with_long_common_prefixes() {
        let keys: [&[u8]; 6] =
            [b"shared", b"shared\0", b"shared\0\0\0\0\0\0\0\0a", b"shared\0\0\0\0\0\0\0\0b", b"sharedb", b"sharedc"];
        let mut batch = EncodedBatch::new();
        keys.iter().rev().for_each(|key| batch.delete(Cf::Lock, key));
        assert_eq!(sort_batch(&batch).ops().map(|op| op.cf_and_key().1).collect::<Vec<_>>(), keys);
    }
}
