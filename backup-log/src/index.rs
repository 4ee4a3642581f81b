//! The index of a native log: which moments it can restore, and which files that takes.

use std::collections::BTreeMap;

use base::keys;
use bytes::Bytes;
use proto::kvrpcpb::KeyRange;

/// Reserves a place for one native log. A node that does not see it writes nothing there.
pub const LOCK_FILE: &str = "log.lock";
/// The directory of the index files.
pub const INDEX_DIR: &str = "v1/basalt/";
/// Each store that has advanced the checkpoint has an index. The one with the highest checkpoint counts.
pub const INDEX_SUFFIX: &str = ".index";
/// A truncation is an index of what was removed: the `flushes` that have no commit after `since`.
pub const TRUNCATION_SUFFIX: &str = ".truncated";

/// A store with more gaps merges some, which refuses more restores.
const GAPS_MAX: usize = 64;
const GAP_KEY_BYTES: usize = 128;

/// An index file, or the part of one that a store records in PD.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Index {
    /// The log has all commits after this timestamp.
    #[prost(uint64, tag = "1")]
    pub since: u64,
    /// The log has all commits up to this timestamp.
    #[prost(uint64, tag = "2")]
    pub checkpoint: u64,
    /// The number of flushes of each writer.
    #[prost(btree_map = "fixed64, uint64", tag = "3")]
    pub flushes: BTreeMap<u64, u64>,
    /// The changes that the log lacks.
    #[prost(message, repeated, tag = "4")]
    pub gaps: Vec<Gap>,
    /// The stores that record their gaps.
    #[prost(uint64, repeated, tag = "5")]
    pub stores: Vec<u64>,
    /// The source cluster.
    #[prost(uint64, tag = "6")]
    pub cluster_id: u64,
    /// Whether that has API V2.
    #[prost(bool, tag = "7")]
    pub is_api_v2: bool,
    /// The user keys in the log.
    #[prost(message, repeated, tag = "8")]
    pub ranges: Vec<KeyRange>,
    /// The names of the source's keyspaces.
    #[prost(btree_map = "uint32, string", tag = "9")]
    pub keyspaces: BTreeMap<u32, String>,
    /// The highest timestamp in the flushes of each writer.
    #[prost(btree_map = "fixed64, uint64", tag = "10")]
    pub highest: BTreeMap<u64, u64>,
}

/// Imports or range deletions in the encoded range `[start, end)`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Gap {
    /// The first key.
    #[prost(bytes = "bytes", tag = "1")]
    pub start: Bytes,
    /// Empty if unbounded.
    #[prost(bytes = "bytes", tag = "2")]
    pub end: Bytes,
    /// The global checkpoint before them. A range deletion may destroy later commits before they are logged.
    #[prost(uint64, tag = "3")]
    pub checkpoint: u64,
    /// A timestamp before them.
    #[prost(uint64, tag = "4")]
    pub started: u64,
    /// A timestamp after them.
    #[prost(uint64, tag = "5")]
    pub finished: u64,
    /// It is one operation without a known outcome, so `finished` is far in the future.
    #[prost(bool, tag = "6")]
    pub is_open: bool,
}

impl Index {
    /// Adds the newest gap of a store.
    pub fn open_gap(&mut self, mut gap: Gap) {
        gap.start.truncate(GAP_KEY_BYTES);
        if gap.end.len() > GAP_KEY_BYTES {
            let last = gap.end[..GAP_KEY_BYTES].iter().rposition(|byte| *byte != 0xFF);
            gap.end = last.map(|at| [&gap.end[..at], &[gap.end[at] + 1]].concat()).unwrap_or_default().into();
        }
        // Merge those that are closest for their age, since recent backups matter most.
        let cost = |at: &usize| {
            let pair = &self.gaps[at - 1..=*at];
            let (distance, age) =
                (pair[1].started.saturating_sub(pair[0].finished), gap.started.saturating_sub(pair[1].started));
            (
                pair.iter().any(|other| other.is_open && other.finished > gap.started),
                (u128::from(distance) << 32) / u128::from(age.max(1)),
            )
        };
        if let Some(at) = (1..self.gaps.len()).min_by_key(cost).filter(|_| self.gaps.len() >= GAPS_MAX) {
            let later = self.gaps.remove(at);
            self.gaps[at - 1].absorb(later);
        }
        self.gaps.push(Gap { is_open: true, ..gap });
    }

    /// Records when the operation that began at `started` has finished, or with `None` that it had no effect.
    pub fn close_gap(&mut self, started: u64, finished: Option<u64>) {
        let Some(at) = self.gaps.iter().position(|gap| gap.is_open && gap.started == started) else { return };
        match finished {
            Some(finished) => (self.gaps[at].finished, self.gaps[at].is_open) = (finished, false),
            None => drop(self.gaps.remove(at)),
        }
    }
}

impl Gap {
    fn absorb(&mut self, other: Gap) {
        *self = Gap {
            start: other.start.min(self.start.clone()),
            end: if keys::ends_before(&self.end, &other.end) { other.end } else { self.end.clone() },
            checkpoint: self.checkpoint.min(other.checkpoint),
            started: self.started.min(other.started),
            finished: self.finished.max(other.finished),
            is_open: false,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merged_gaps_cover_every_operation_that_may_have_had_an_effect() {
        let (mut prng, mut index, mut expected) = (base::Prng::new(1), Index::default(), Vec::new());
        for started in (10..5000).step_by(10) {
            let start = Bytes::from(vec![0xFF - prng.below(4) as u8; prng.range(1, 300) as usize]);
            let end = [&start[..], &[0]].concat().into();
            let gap = Gap { start, end, checkpoint: started - 5, started, finished: started + 900, is_open: true };
            index.open_gap(gap.clone());
            match prng.below(3) {
                0 => index.close_gap(started, None),
                1 => expected.push(gap),
                _ => {
                    index.close_gap(started, Some(started + 1));
                    expected.push(Gap { finished: started + 1, ..gap });
                }
            }
            assert!(index.gaps.len() <= GAPS_MAX);
        }
        for gap in expected {
            let covers = |kept: &Gap| {
                keys::contains(&kept.start, &kept.end, &gap.start)
                    && kept.checkpoint <= gap.checkpoint
                    && kept.finished >= gap.finished
            };
            assert!(index.gaps.iter().any(covers), "{gap:?}");
        }
    }
}
