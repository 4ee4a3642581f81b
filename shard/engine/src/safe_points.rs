//! GC safe points by key: the cluster's, and those of keyspaces that manage their own.

use std::collections::BTreeMap;

use bytes::Bytes;

/// The safe points that PD last reported. A safe point of 0 disables GC.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SafePoints {
    /// Applies to all keys outside of `keyspaces`.
    pub cluster: u64,
    /// By keyspace id. Empty except under API V2.
    pub keyspaces: BTreeMap<u32, u64>,
}

impl From<u64> for SafePoints {
    fn from(cluster: u64) -> SafePoints {
        SafePoints { cluster, keyspaces: BTreeMap::new() }
    }
}

/// Returns the first four bytes of an API V2 key as one number: the mode (`r` for raw, `x` for transactional) and the
/// 24-bit keyspace id.
fn prefix(key: &[u8]) -> Option<u32> {
    key.first_chunk().map(|prefix| u32::from_be_bytes(*prefix)).filter(|_| matches!(key[0], b'r' | b'x'))
}

impl SafePoints {
    /// Returns the safe point of an encoded key.
    pub fn for_key(&self, key: &[u8]) -> u64 {
        prefix(key).and_then(|prefix| self.keyspaces.get(&(prefix & 0xFF_FFFF))).copied().unwrap_or(self.cluster)
    }

    /// Returns the lowest safe point that applies to the encoded range `[start, end)`.
    pub fn for_range(&self, start: &[u8], end: &[u8]) -> u64 {
        let ends_inside = |prefix: u32| {
            let bound = mvcc::txn::key::encode(&(prefix + 1).to_be_bytes());
            !end.is_empty() && end <= &bound[..]
        };
        if self.keyspaces.is_empty() || prefix(start).is_some_and(ends_inside) {
            return self.for_key(start);
        }
        let has_keys_of = |id: u32| {
            b"rx".iter().any(|&mode| {
                let bounds = base::keyspace::prefixes(mode, id).map(|bound| mvcc::txn::key::encode(&bound));
                base::keys::overlaps(&bounds[0], &bounds[1], start, end)
            })
        };
        self.keyspaces.iter().filter(|(id, _)| has_keys_of(**id)).map(|(_, ts)| *ts).fold(self.cluster, u64::min)
    }

    /// Returns whether it is certain that one safe point applies to two encoded keys and to all between them.
    pub(crate) fn are_shared(&self, first: &[u8], last: &[u8]) -> bool {
        self.keyspaces.is_empty() || (first.first() == last.first() && prefix(first) == prefix(last))
    }

    /// Cuts the encoded range `[start, end)` at the bounds of `keyspaces`, so that each part has one safe point.
    pub fn split_range(&self, start: &[u8], end: &[u8]) -> Vec<(Bytes, Bytes)> {
        let mut bounds = vec![Bytes::copy_from_slice(start)];
        for mode in *b"rx" {
            let prefixes = self.keyspaces.keys().flat_map(|id| base::keyspace::prefixes(mode, *id));
            let near = prefixes.filter(|prefix| prefix[..] >= start[..start.len().min(4)]);
            let encoded = near.map(|prefix| mvcc::txn::key::encode(&prefix)).filter(|bound| bound[..] > *start);
            bounds.extend(encoded.take_while(|bound| end.is_empty() || bound[..] < *end));
        }
        bounds.dedup();
        bounds.push(Bytes::copy_from_slice(end));
        bounds.windows(2).map(|pair| (pair[0].clone(), pair[1].clone())).collect()
    }

    /// Returns the lower of the two safe points of every key.
    pub(crate) fn limited_to(&self, limits: &SafePoints) -> SafePoints {
        let of = |points: &SafePoints, id: &u32| points.keyspaces.get(id).copied().unwrap_or(points.cluster);
        let ids = self.keyspaces.keys().chain(limits.keyspaces.keys());
        let keyspaces = ids.map(|id| (*id, of(self, id).min(of(limits, id)))).collect();
        SafePoints { cluster: self.cluster.min(limits.cluster), keyspaces }
    }

    /// Returns the highest safe point of the cluster and all keyspaces.
    pub fn highest(&self) -> u64 {
        self.keyspaces.values().copied().fold(self.cluster, u64::max)
    }
}

#[cfg(test)]
mod tests {
    use mvcc::txn::key::encode;

    use super::*;

    #[test]
    fn each_keyspace_follows_its_own_safe_point() {
        let points = SafePoints { cluster: 50, keyspaces: BTreeMap::from([(1, 10), (2, 90), (0xFF_FFFF, 70)]) };
        let safe_point = |start: &[u8], end: &[u8]| points.for_range(&encode(start), &encode(end));
        assert_eq!(safe_point(b"x\0\0\0", b"x\0\0\x01"), 50);
        assert_eq!(safe_point(b"x\0\0\x01", b"x\0\0\x02"), 10);
        assert_eq!(safe_point(b"r\0\0\x02a", b"r\0\0\x02b"), 90);
        assert_eq!(safe_point(b"x\xFF\xFF\xFF", b"y\0\0\0"), 70);
        assert_eq!(safe_point(b"x\0\0\x02", b"x\0\0\x04"), 50, "the lowest of two keyspaces");
        assert_eq!((safe_point(b"t", b"u"), points.for_range(b"", b"")), (50, 10));
    }

    #[test]
    fn a_range_is_cut_where_its_safe_point_changes() {
        let points = SafePoints { cluster: 50, keyspaces: BTreeMap::from([(1, 10), (2, 90)]) };
        let parts = |start: &[u8], end: &[u8]| -> Vec<u64> {
            points.split_range(start, end).iter().map(|(start, end)| points.for_range(start, end)).collect()
        };
        assert_eq!(parts(b"", b""), [50, 10, 90, 50, 10, 90, 50]);
        assert_eq!(parts(&encode(b"x\0\0\x01"), &encode(b"x\0\0\x02")), [10]);
        assert_eq!(parts(&encode(b"x\0\0\x01a"), &encode(b"x\0\0\x02a")), [10, 90]);
    }
}
