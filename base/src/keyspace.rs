//! Key bounds of API V2 keyspaces.

use crate::codec::memcomparable;

/// The length of a keyspace's prefix: the mode byte, and the 24-bit id.
pub const PREFIX_BYTES: usize = 4;

/// Returns the prefix of keyspace `id` for the key mode `r` or `x`, and the prefix at which the keyspace ends.
pub fn prefixes(mode: u8, id: u32) -> [[u8; PREFIX_BYTES]; 2] {
    let start = u32::from(mode) << 24 | id & 0xFF_FFFF;
    [start, start + 1].map(u32::to_be_bytes)
}

/// Returns the region bounds of keyspace `id` in ascending order: start and end of its raw range, then of its
/// transactional range. A bound is the mode byte (`r` or `x`) and the 24-bit id, so the last keyspace ends at `s` or
/// `y`.
pub fn bounds(id: u32) -> [Vec<u8>; 4] {
    let [[raw, raw_end], [txn, txn_end]] = b"rx".map(|mode| prefixes(mode, id));
    [raw, raw_end, txn, txn_end].map(|prefix| memcomparable(&prefix))
}

/// Returns whether the region bound `key` is the start or the end of a keyspace.
pub fn is_bound(key: &[u8]) -> bool {
    // The memcomparable form of four bytes: four bytes of padding, then the marker 0xFF - 4.
    matches!(key, [b'r' | b'x', _, _, _, 0, 0, 0, 0, 0xFB] | [b's' | b'y', 0, 0, 0, 0, 0, 0, 0, 0xFB])
}

/// Returns whether the user keys `[start, end)` lie within one key mode. The last keyspace ends at the next mode byte,
/// which clients may pad to the length of a keyspace prefix.
pub fn is_within_mode(mode: u8, start: &[u8], end: &[u8]) -> bool {
    let ends_with_mode = matches!(end, [next] | [next, 0, 0, 0] if mode.checked_add(1) == Some(*next));
    start.first() == Some(&mode) && (end.first() == Some(&mode) || ends_with_mode)
}
