//! A write batch that is encoded as it is built.
//!
//! The bytes are in RocksDB's `WriteBatch` format: a sequence number (8 bytes, zero), a count (4 bytes, little-endian),
//! then per operation a tag, the CF id, and the key and value with varint lengths. Passing it to RocksDB costs one copy
//! and no FFI call per operation. A rejected batch can be retried, whereas a write consumes the binding's batch. Each
//! open of a database checks the CF ids and the format against the binding's encoder.

use base::keys;
use mvcc::{Cf, Modify};

const HEADER: usize = 12;
const TAG_DELETION: u8 = 0x0;
const TAG_VALUE: u8 = 0x1;
const TAG_CF_DELETION: u8 = 0x4;
const TAG_CF_VALUE: u8 = 0x5;
const TAG_CF_RANGE_DELETION: u8 = 0xE;
const TAG_RANGE_DELETION: u8 = 0xF;

/// An atomic batch of operations on engine keys (with the `z` prefix). The last operation on a key wins.
#[derive(Clone, PartialEq, Eq, derive_more::Debug)]
#[debug("EncodedBatch({count} entries, {data_bytes} bytes)")]
pub struct EncodedBatch {
    bytes: Vec<u8>,
    count: u32,
    lock_count: u32,
    data_bytes: usize,
}

/// One operation of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BatchOp<'a> {
    /// Sets a key.
    Put(Cf, &'a [u8], &'a [u8]),
    /// Removes a key.
    Delete(Cf, &'a [u8]),
    /// Removes the keys in `[start, end)`.
    DeleteRange(Cf, &'a [u8], &'a [u8]),
}

impl<'a> BatchOp<'a> {
    /// Returns the CF and the key, or the start key of the range.
    pub fn cf_and_key(&self) -> (Cf, &'a [u8]) {
        let (Self::Put(cf, key, _) | Self::Delete(cf, key) | Self::DeleteRange(cf, key, _)) = *self;
        (cf, key)
    }
}

impl Default for EncodedBatch {
    fn default() -> EncodedBatch {
        EncodedBatch::new()
    }
}

impl EncodedBatch {
    /// Creates an empty batch.
    pub fn new() -> EncodedBatch {
        EncodedBatch::with_capacity(256)
    }

    /// Creates an empty batch with capacity for `bytes` of operations.
    pub fn with_capacity(bytes: usize) -> EncodedBatch {
        let mut buffer = Vec::with_capacity(HEADER + bytes);
        buffer.resize(HEADER, 0);
        EncodedBatch { bytes: buffer, count: 0, lock_count: 0, data_bytes: 0 }
    }

    /// Appends all operations of `other`.
    pub fn append(&mut self, other: &EncodedBatch) {
        self.bytes.extend_from_slice(&other.bytes[HEADER..]);
        self.data_bytes += other.data_bytes;
        self.lock_count += other.lock_count;
        self.set_count(self.count + other.count);
    }

    /// Returns the batch in RocksDB's format.
    pub fn encoded(&self) -> &[u8] {
        &self.bytes
    }

    /// Sets `key` to `value`.
    pub fn put(&mut self, cf: Cf, key: &[u8], value: &[u8]) {
        self.push_tag(TAG_VALUE, TAG_CF_VALUE, cf);
        self.push_string(&[key]);
        self.push_string(&[value]);
    }

    /// Removes `key`.
    pub fn delete(&mut self, cf: Cf, key: &[u8]) {
        self.push_tag(TAG_DELETION, TAG_CF_DELETION, cf);
        self.push_string(&[key]);
    }

    /// Removes all keys in `[start, end)`. An empty or inverted range adds nothing.
    pub fn delete_range(&mut self, cf: Cf, start: &[u8], end: &[u8]) {
        if start < end {
            self.push_tag(TAG_RANGE_DELETION, TAG_CF_RANGE_DELETION, cf);
            self.push_string(&[start]);
            self.push_string(&[end]);
        }
    }

    /// Like [`EncodedBatch::put`], but adds the `z` prefix to the key.
    pub fn put_data(&mut self, cf: Cf, key: &[u8], value: &[u8]) {
        self.push_tag(TAG_VALUE, TAG_CF_VALUE, cf);
        self.push_string(&[keys::DATA_MIN, key]);
        self.push_string(&[value]);
    }

    /// Like [`EncodedBatch::delete`], but adds the `z` prefix to the key.
    pub fn delete_data(&mut self, cf: Cf, key: &[u8]) {
        self.push_tag(TAG_DELETION, TAG_CF_DELETION, cf);
        self.push_string(&[keys::DATA_MIN, key]);
    }

    /// Iterates over the operations in order.
    pub fn ops(&self) -> impl Iterator<Item = BatchOp<'_>> {
        let mut rest = &self.bytes[HEADER..];
        (0..self.count).map(move |_| take_op(&mut rest).expect("a batch holds only valid operations"))
    }

    /// Returns the number of operations.
    pub fn count(&self) -> usize {
        self.count as usize
    }

    /// Returns the number of operations on the lock CF.
    pub fn lock_count(&self) -> usize {
        self.lock_count as usize
    }

    /// Returns the total size of keys and values.
    pub fn data_bytes(&self) -> usize {
        self.data_bytes
    }

    /// Removes all operations and keeps the allocation.
    pub fn clear(&mut self) {
        self.bytes.truncate(HEADER);
        (self.data_bytes, self.lock_count) = (0, 0);
        self.set_count(0);
    }

    /// Appends one operation.
    pub fn add(&mut self, op: BatchOp<'_>) {
        match op {
            BatchOp::Put(cf, key, value) => self.put(cf, key, value),
            BatchOp::Delete(cf, key) => self.delete(cf, key),
            BatchOp::DeleteRange(cf, start, end) => self.delete_range(cf, start, end),
        }
    }

    /// Returns whether the batch has no operations.
    pub fn is_empty(&self) -> bool {
        self.count() == 0
    }

    /// Appends a region's modification. A `DeleteRange` without an end key stops at `region_end`.
    pub fn modify(&mut self, change: &Modify, region_end: &[u8]) {
        match change {
            Modify::Put { cf, key, value } => self.put_data(*cf, key, value),
            Modify::Delete { cf, key } => self.delete_data(*cf, key),
            Modify::DeleteRange { cf, start, end } => {
                let end = if end.is_empty() { region_end } else { end };
                self.delete_range(*cf, &keys::data_key(start), &keys::data_end_key(end));
            }
        }
    }

    fn push_tag(&mut self, default_tag: u8, cf_tag: u8, cf: Cf) {
        self.set_count(self.count + 1);
        self.lock_count += u32::from(cf == Cf::Lock);
        if cf == Cf::Default {
            self.bytes.push(default_tag);
        } else {
            // The CF id is below 128, so its varint is one byte.
            self.bytes.extend_from_slice(&[cf_tag, cf as u8]);
        }
    }

    fn push_string(&mut self, parts: &[&[u8]]) {
        let len: usize = parts.iter().map(|part| part.len()).sum();
        self.data_bytes += len;
        let mut left = u32::try_from(len).expect("keys and values are far below 4 GiB");
        while left >= 0x80 {
            self.bytes.push(left as u8 | 0x80);
            left >>= 7;
        }
        self.bytes.push(left as u8);
        for part in parts {
            self.bytes.extend_from_slice(part);
        }
    }

    fn set_count(&mut self, count: u32) {
        self.count = count;
        self.bytes[8..HEADER].copy_from_slice(&count.to_le_bytes());
    }
}

fn take_op<'a>(rest: &mut &'a [u8]) -> Option<BatchOp<'a>> {
    let tag = *rest.split_off_first()?;
    let cf = match tag {
        TAG_DELETION | TAG_VALUE | TAG_RANGE_DELETION => Cf::Default,
        _ => *Cf::ALL.get(usize::from(*rest.split_off_first()?))?,
    };
    Some(match tag {
        TAG_VALUE | TAG_CF_VALUE => BatchOp::Put(cf, take_string(rest)?, take_string(rest)?),
        TAG_DELETION | TAG_CF_DELETION => BatchOp::Delete(cf, take_string(rest)?),
        TAG_RANGE_DELETION | TAG_CF_RANGE_DELETION => BatchOp::DeleteRange(cf, take_string(rest)?, take_string(rest)?),
        _ => return None,
    })
}

fn take_string<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let mut len = 0u32;
    for shift in (0..35).step_by(7) {
        let byte = *rest.split_off_first()?;
        len |= u32::from(byte & 0x7F).checked_shl(shift)?;
        if byte < 0x80 {
            return rest.split_off(..len as usize);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use mvcc::Modify;

    #[test]
    fn ops_are_decoded_in_order() {
        let long = vec![7; 300];
        let mut batch = EncodedBatch::new();
        batch.put(Cf::Default, b"k", b"v");
        batch.put(Cf::Lock, b"", &long);
        batch.delete(Cf::Write, b"d");
        batch.delete_range(Cf::Raft, b"a", b"b");
        batch.delete_range(Cf::Raft, b"b", b"b");
        let expected = vec![
            BatchOp::Put(Cf::Default, b"k", b"v"),
            BatchOp::Put(Cf::Lock, b"", &long),
            BatchOp::Delete(Cf::Write, b"d"),
            BatchOp::DeleteRange(Cf::Raft, b"a", b"b"),
        ];
        assert_eq!(batch.ops().collect::<Vec<_>>(), expected);
        assert_eq!(batch.count(), 4);
        assert_eq!(batch.data_bytes(), 2 + 300 + 1 + 2);
    }

    #[test]
    fn batch_is_appended_and_cleared() {
        let mut before = EncodedBatch::new();
        before.put(Cf::Default, b"a", b"1");
        let mut twice = before.clone();
        twice.append(&before);
        assert_eq!(twice.count(), 2);
        assert_eq!(twice.ops().nth(1), before.ops().next());
        twice.clear();
        assert_eq!(twice, EncodedBatch::new());
    }

    #[test]
    fn modify_adds_data_prefix_and_stops_at_region_end() {
        let mut batch = EncodedBatch::new();
        let all = Modify::DeleteRange { cf: Cf::Default, start: Bytes::from_static(b"b"), end: Bytes::new() };
        batch.modify(&all, b"m");
        batch.modify(&all, b"");
        batch.modify(&Modify::Delete { cf: Cf::Lock, key: Bytes::from_static(b"k") }, b"");
        assert_eq!(
            batch.ops().collect::<Vec<_>>(),
            vec![
                BatchOp::DeleteRange(Cf::Default, b"zb", b"zm"),
                BatchOp::DeleteRange(Cf::Default, b"zb", b"{"),
                BatchOp::Delete(Cf::Lock, b"zk"),
            ]
        );
    }
}
