//! The memory that the small responses of one batch share.

use std::cell::{Cell, RefCell};

use bytes::{Bytes, BytesMut};
use prost::encoding::{WireType, encode_key, encode_varint};
use proto::shallow::wire::{bytes_len, put_bytes};
use shard::Origin;

use crate::types::response_quota::{COUNTED_MIN, Reservation, ResponseQuota};

/// A response that its client does not read keeps at most this much memory, which no quota counts.
const CHUNK_BYTES_MAX: usize = 16 << 10;

/// Encodes responses side by side, so that one allocation serves many.
pub(crate) struct Arena {
    chunk: RefCell<BytesMut>,
    /// The responses that may still come.
    expected: Cell<usize>,
}

impl Arena {
    pub(crate) fn new(expected: usize) -> Arena {
        Arena { chunk: RefCell::default(), expected: Cell::new(expected) }
    }

    /// Returns the response that has `value` in the bytes field `field`, and then the encoded fields of `rest`. A large
    /// response, or the only one, gets memory of its own.
    pub(crate) fn encode(
        &self,
        field: u32,
        value: &[u8],
        rest: &[u8],
        quota: &ResponseQuota,
        origin: &Origin,
    ) -> Bytes {
        let (len, mut chunk) = (bytes_len(field, value) + rest.len(), self.chunk.borrow_mut());
        let expected = self.expected.replace(self.expected.get().saturating_sub(1));
        if len >= COUNTED_MIN || (len > chunk.capacity() && expected <= 1) {
            let mut response = Vec::with_capacity(len);
            put_bytes(field, value, &mut response);
            response.extend_from_slice(rest);
            return quota.track(response, &mut Reservation::default(), origin);
        }
        if len > chunk.capacity() {
            *chunk = BytesMut::with_capacity(((len + len / 8) * expected).min(CHUNK_BYTES_MAX));
        }
        if !value.is_empty() {
            encode_key(field, WireType::LengthDelimited, &mut *chunk);
            encode_varint(value.len() as u64, &mut *chunk);
            chunk.extend_from_slice(value);
        }
        chunk.extend_from_slice(rest);
        chunk.split().freeze()
    }
}

#[cfg(test)]
mod tests {
    use proto::kvrpcpb::RawGetResponse;
    use proto::rpc::encode;

    use super::*;

    #[test]
    fn small_responses_share_memory_and_large_ones_count_against_the_quota() {
        let (arena, quota) = (Arena::new(5), ResponseQuota::new(1 << 20, drop));
        let rest = encode(&RawGetResponse { not_found: true, ..Default::default() });
        let responses = [200, COUNTED_MIN, 0, 200, 3000, 1].map(|len| {
            let expected = RawGetResponse { value: vec![7; len].into(), not_found: true, ..Default::default() };
            let response = arena.encode(3, &expected.value, &rest, &quota, &Origin::default());
            assert_eq!(response, encode(&expected));
            response
        });
        let follows = |first: usize, second: usize| responses[first].as_ptr_range().end == responses[second].as_ptr();
        assert!(follows(0, 2) && follows(2, 3));
        assert_eq!(quota.used(), responses[1].len() as u64);
    }
}
