//! Engine keys: data keys have the prefix `z`, and the node's local keys the prefix `0x01`.
//!
//! Raft commands and region metadata carry keys without the `z`.

use crate::RegionId;

/// First byte of every data key.
pub const DATA_PREFIX: u8 = b'z';
/// Lower bound of all data keys, inclusive.
pub const DATA_MIN: &[u8] = b"z";
/// Upper bound of all data keys, exclusive.
pub const DATA_MAX: &[u8] = b"{";
/// Key of the shard's identity (`raft_serverpb.StoreIdent`).
pub const STORE_IDENT: &[u8] = &[0x01, 0x01];
/// The longest region bound. Votes, heartbeats to PD and region lookups carry both bounds of their region. Every key
/// that a node can store fits, whatever its `storage.max-key-size` is.
pub const BOUND_BYTES_MAX: usize = 40 << 10;

/// Checks that `keys` are short enough to become region bounds.
///
/// # Errors
/// The text for the client.
pub fn check_bounds(keys: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Result<(), String> {
    let Some(len) = keys.into_iter().map(|key| key.as_ref().len()).find(|len| *len > BOUND_BYTES_MAX) else {
        return Ok(());
    };
    Err(format!("a region bound would have {len} bytes, and the limit is {BOUND_BYTES_MAX}; use a prefix of the key"))
}

/// Returns the engine key for `key`.
pub fn data_key(key: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(key.len() + 1);
    out.push(DATA_PREFIX);
    out.extend_from_slice(key);
    out
}

/// Returns the exclusive engine bound for a region that ends at `end`. An empty `end` is unbounded.
pub fn data_end_key(end: &[u8]) -> Vec<u8> {
    if end.is_empty() { DATA_MAX.to_vec() } else { data_key(end) }
}

/// Returns the key without its `z`, or `None` if it is not a data key.
#[inline]
pub fn origin_key(key: &[u8]) -> Option<&[u8]> {
    key.split_first().filter(|(first, _)| **first == DATA_PREFIX).map(|(_, rest)| rest)
}

fn local(kind: u8, region: RegionId, suffix: u8) -> [u8; 11] {
    let mut out = [0; 11];
    out[0] = 0x01;
    out[1] = kind;
    out[2..10].copy_from_slice(&region.0.to_be_bytes());
    out[10] = suffix;
    out
}

/// Returns the key of a peer's `raft_serverpb.RaftApplyState` in the raft CF.
pub fn apply_state(region: RegionId) -> [u8; 11] {
    local(0x02, region, 0x03)
}

/// Returns the key of a peer's `raft_serverpb.RegionLocalState` in the raft CF.
pub fn region_state(region: RegionId) -> [u8; 11] {
    local(0x03, region, 0x01)
}

/// Returns the region of a [`region_state`] key, or `None` for any other key.
pub fn decode_region_state(key: &[u8]) -> Option<RegionId> {
    match key {
        [0x01, 0x03, id @ .., 0x01] => Some(RegionId(u64::from_be_bytes(id.try_into().ok()?))),
        _ => None,
    }
}

/// Returns whether `key` lies in `[start, end)`. An empty `end` is unbounded.
pub fn contains(start: &[u8], end: &[u8], key: &[u8]) -> bool {
    key >= start && (end.is_empty() || key < end)
}

/// Returns whether `[a_start, a_end)` and `[b_start, b_end)` share a key. An empty end is unbounded.
pub fn overlaps(a_start: &[u8], a_end: &[u8], b_start: &[u8], b_end: &[u8]) -> bool {
    (a_end.is_empty() || b_start < a_end) && (b_end.is_empty() || a_start < b_end)
}

/// Returns whether the range end `first` is below the range end `second`. An empty end is unbounded.
pub fn ends_before(first: &[u8], second: &[u8]) -> bool {
    !first.is_empty() && (second.is_empty() || first < second)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_keys_match_known_vectors() {
        assert_eq!(region_state(RegionId(1)), [1, 3, 0, 0, 0, 0, 0, 0, 0, 1, 1]);
        assert_eq!(apply_state(RegionId(1)), [1, 2, 0, 0, 0, 0, 0, 0, 0, 1, 3]);
        assert_eq!(decode_region_state(&region_state(RegionId(9))), Some(RegionId(9)));
        assert_eq!(decode_region_state(&apply_state(RegionId(9))), None);
    }

    #[test]
    fn empty_end_key_is_unbounded() {
        assert_eq!(data_end_key(b""), DATA_MAX);
        assert!(contains(b"a", b"", b"zzz"));
        assert!(!contains(b"a", b"b", b"b"));
        assert!(overlaps(b"a", b"c", b"b", b""));
        assert!(!overlaps(b"a", b"b", b"b", b"c"));
    }
}
