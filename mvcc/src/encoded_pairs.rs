//! The results of a scan, encoded as they are sent.

use base::codec::encode_varint;
use proto::kvrpcpb as kv;

/// The tags of length-delimited fields: `pairs` in a response, and `key` and `value` in a `KvPair`.
const PAIR_TAG: u8 = 2 << 3 | 2;
const KEY_TAG: u8 = 2 << 3 | 2;
const VALUE_TAG: u8 = 3 << 3 | 2;

/// The most that is allocated for the first pairs. Many scans end far below their limit.
const FIRST_BYTES_MAX: usize = 32 << 10;
/// Up to this size, the buffer grows in one step to the size that the limit predicts. Above it, it at most doubles.
const PREDICTED_BYTES_MAX: usize = 512 << 10;

/// Pairs in the wire format of `repeated KvPair pairs = 2`. That is a complete `ScanResponse`, `RawScanResponse` or
/// `RawBatchScanResponse`, so a scan copies each key and value once.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EncodedPairs {
    encoded: Vec<u8>,
    len: usize,
    bytes: u64,
    /// The scan's limit, from which the final size is predicted.
    limit: usize,
}

/// A length of [`EncodedPairs`] to return to.
#[derive(Clone, Copy)]
pub(crate) struct Mark {
    encoded_len: usize,
    len: usize,
    bytes: u64,
}

impl EncodedPairs {
    /// Creates the empty results of a scan that returns at most `limit` pairs.
    pub(crate) fn new(limit: usize) -> EncodedPairs {
        EncodedPairs { limit, ..EncodedPairs::default() }
    }

    #[inline]
    pub(crate) fn push(&mut self, key: &[u8], value: &[u8]) {
        let pair_len = field_len(key.len()) + field_len(value.len());
        self.reserve(1 + varint_len(pair_len) + pair_len);
        self.encoded.push(PAIR_TAG);
        encode_varint(pair_len as u64, &mut self.encoded);
        for (tag, field) in [(KEY_TAG, key), (VALUE_TAG, value)] {
            if !field.is_empty() {
                self.encoded.push(tag);
                encode_varint(field.len() as u64, &mut self.encoded);
                self.encoded.extend_from_slice(field);
            }
        }
        self.len += 1;
        self.bytes += (key.len() + value.len()) as u64;
    }

    /// Appends a pair that has only an error.
    pub(crate) fn push_error(&mut self, error: kv::KeyError) {
        let pairs = vec![kv::KvPair { error: Some(Box::new(error)), ..Default::default() }];
        self.encoded.extend_from_slice(&proto::rpc::encode(&kv::ScanResponse { pairs, ..Default::default() }));
        self.len += 1;
    }

    #[inline]
    fn reserve(&mut self, pair_len: usize) {
        if self.encoded.capacity() - self.encoded.len() < pair_len {
            self.grow(pair_len);
        }
    }

    /// Makes space for a pair, and for the remaining ones if they are little larger than the average so far.
    #[cold]
    fn grow(&mut self, pair_len: usize) {
        let used = self.encoded.len();
        let average = (used + pair_len) / (self.len + 1);
        let predicted = (average + average / 16).saturating_mul(self.remaining());
        let max = if used == 0 { FIRST_BYTES_MAX } else { PREDICTED_BYTES_MAX.max(used) };
        // Growth by at least an eighth keeps the cost linear when the pairs keep getting larger.
        self.encoded.reserve_exact(predicted.min(max).max(used / 8).max(pair_len));
    }

    /// Returns the number of pairs that the limit still allows.
    #[inline]
    pub(crate) fn remaining(&self) -> usize {
        self.limit.saturating_sub(self.len)
    }

    pub(crate) fn mark(&self) -> Mark {
        Mark { encoded_len: self.encoded.len(), len: self.len, bytes: self.bytes }
    }

    /// Removes the pairs that were added after `mark`.
    pub(crate) fn truncate(&mut self, mark: Mark) {
        self.encoded.truncate(mark.encoded_len);
        (self.len, self.bytes) = (mark.len, mark.bytes);
    }

    /// Appends the results of another scan.
    pub fn append(&mut self, other: EncodedPairs) {
        self.len += other.len;
        self.bytes += other.bytes;
        if self.encoded.is_empty() {
            self.encoded = other.encoded;
        } else {
            self.encoded.extend_from_slice(&other.encoded);
        }
    }

    /// Returns the bytes that [`append`](Self::append) would copy.
    pub fn append_cost(&self, other: &EncodedPairs) -> usize {
        let total = self.encoded.len() + other.encoded.len();
        match () {
            () if self.encoded.is_empty() => 0,
            () if total > self.encoded.capacity() => total,
            () => other.encoded.len(),
        }
    }

    /// Returns the number of pairs.
    #[inline]
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns whether there are no pairs.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the size of the keys and values.
    #[inline]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the encoded response. It fills at least half of its allocation, because quotas count only its length.
    pub fn into_response(mut self) -> Vec<u8> {
        if self.encoded.len() < self.encoded.capacity() / 2 {
            self.encoded.shrink_to_fit();
        }
        self.encoded
    }

    /// Returns the pairs as messages, which share one allocation.
    pub fn decode(self) -> Vec<kv::KvPair> {
        proto::rpc::decode::<kv::ScanResponse>(self.encoded.into()).expect("only whole pairs are appended").pairs
    }
}

/// Returns the encoded size of a `bytes` field. An empty one is omitted.
#[inline]
fn field_len(len: usize) -> usize {
    if len == 0 { 0 } else { 1 + varint_len(len) + len }
}

#[inline]
fn varint_len(value: usize) -> usize {
    (value | 1).ilog2() as usize / 7 + 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoding_equals_that_of_every_scan_response() {
        let lens = [0, 1, 120, 123, 124, 125, 126, 127, 128, 16_383, 16_384];
        let (mut encoded, mut pairs) = (EncodedPairs::new(7), Vec::new());
        for (key_len, value_len) in lens.into_iter().flat_map(|key_len| lens.map(|value_len| (key_len, value_len))) {
            let (key, value) = (vec![1; key_len], vec![2; value_len]);
            encoded.push(&key, &value);
            pairs.push(kv::KvPair { key: key.into(), value: value.into(), ..Default::default() });
        }
        let error = kv::KeyError { abort: "failed".into(), ..Default::default() };
        encoded.push_error(error.clone());
        pairs.push(kv::KvPair { error: Some(Box::new(error)), ..Default::default() });
        assert_eq!(encoded.len(), pairs.len());
        let (encoded, kvs) = (encoded.into_response(), pairs.clone());
        assert!(encoded == proto::rpc::encode(&kv::RawScanResponse { kvs: kvs.clone(), ..Default::default() }));
        assert!(encoded == proto::rpc::encode(&kv::RawBatchScanResponse { kvs, ..Default::default() }));
        assert!(encoded == proto::rpc::encode(&kv::ScanResponse { pairs, ..Default::default() }));
    }

    #[test]
    fn buffer_grows_in_few_steps_and_ends_mostly_full() {
        // The limit, the number of pairs, the size of a value, and the number of allocations.
        let cases = [(100, 100, 128, 1), (256, 256, 1000, 2), (usize::MAX, 3, 10, 1), (usize::MAX, 4000, 1000, 5)];
        for (limit, len, value_len, allocations) in cases {
            let mut pairs = EncodedPairs::new(limit);
            let push = |_| {
                pairs.push(b"key", &vec![0; value_len]);
                pairs.encoded.capacity()
            };
            let mut capacities: Vec<usize> = (0..len).map(push).collect();
            capacities.dedup();
            assert_eq!(capacities.len(), allocations, "{capacities:?}");
            let response = pairs.into_response();
            assert!(response.capacity() / 2 <= response.len());
        }
    }
}
