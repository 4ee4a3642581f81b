//! The ranges of recent `UnsafeDestroyRange` requests, as all cores see them. The server records and stores them.

use std::sync::Arc;

use arc_swap::ArcSwap;
use proto::metapb;

/// A destroyed range, on disk and in Raft snapshots. The encoded keys are in hexadecimal, which keeps their order.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, prost::Message, serde::Serialize, serde::Deserialize)]
pub struct DestroyedRange {
    /// The first key.
    #[prost(string, tag = "1")]
    pub start_key: String,
    /// The key after the range.
    #[prost(string, tag = "2")]
    pub end_key: String,
    /// The Unix time of the last request.
    #[prost(uint64, tag = "3")]
    pub destroyed_at_s: u64,
    /// A timestamp above all that PD had allocated before the last request; 0 in a record of release 0.3.0.
    #[prost(uint64, tag = "4")]
    #[serde(default)]
    pub destroyed_ts: u64,
}

impl DestroyedRange {
    /// Returns `destroyed_ts`, or else an estimate by the node's clock.
    pub fn ts(&self) -> u64 {
        if self.destroyed_ts > 0 {
            self.destroyed_ts
        } else {
            self.destroyed_at_s.saturating_mul(1000 << base::LOGICAL_BITS)
        }
    }

    /// Returns whether the range overlaps `[start, end)`, given in hexadecimal.
    pub fn overlaps(&self, start: &str, end: &str) -> bool {
        base::keys::overlaps(self.start_key.as_bytes(), self.end_key.as_bytes(), start.as_bytes(), end.as_bytes())
    }
}

/// The most key bytes that one snapshot carries, so that its last chunk always fits in a message. The ranges of 4,096
/// dropped indexes take half as much.
const SNAPSHOT_BYTES_MAX: usize = 1 << 20;

/// A node's destroyed ranges.
#[derive(Default)]
pub struct DestroyedRanges(ArcSwap<Vec<DestroyedRange>>);

impl DestroyedRanges {
    /// Replaces all ranges.
    pub fn publish(&self, ranges: &[DestroyedRange]) {
        self.0.store(Arc::new(ranges.into()));
    }

    /// Returns whether an encoded key is in one of the ranges.
    pub fn contains(&self, key: &[u8]) -> bool {
        let key = hex::encode_upper(key);
        self.0.load().iter().any(|range| range.start_key <= key && key < range.end_key)
    }

    /// Returns the ranges whose data a snapshot of `region` may lack.
    pub(crate) fn for_snapshot(&self, region: &metapb::Region) -> Vec<DestroyedRange> {
        let all = self.0.load();
        let (start, end) = (hex::encode_upper(&region.start_key), hex::encode_upper(&region.end_key));
        let mut room = SNAPSHOT_BYTES_MAX;
        let fits = |range: &&DestroyedRange| {
            room.checked_sub(range.start_key.len() + range.end_key.len()).inspect(|left| room = *left).is_some()
        };
        all.iter().filter(|range| range.overlaps(&start, &end)).filter(fits).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_carries_the_overlapping_ranges_that_fit() {
        let range = |start: &str, end: &str| DestroyedRange {
            start_key: start.into(),
            end_key: end.into(),
            ..Default::default()
        };
        let all = DestroyedRanges::default();
        all.publish(&[range("61", "6A"), range("6A", &"6B".repeat(SNAPSHOT_BYTES_MAX)), range("6C", "6D")]);
        let region = metapb::Region { start_key: "j".into(), ..Default::default() };
        assert_eq!(all.for_snapshot(&region), [range("6C", "6D")]);
    }
}
