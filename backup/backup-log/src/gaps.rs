//! The changes that a log lacks.
//!
//! A store keeps its latest gaps in PD. It moves older ones to a file, and leaves a *summary* that covers them and names
//! that file. A reader without the file, such as one of release 0.3.0, takes the summary for a gap.

use base::keys;
use bytes::Bytes;

use crate::{Checkpoints, Index};

/// The directory of those files. Each is an index with only gaps.
pub const GAPS_DIR: &str = "v1/gaps/";

const GAP_KEY_BYTES: usize = 128;

/// An import, or another change that the log lacks, in the encoded range `[start, end)`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Gap {
    /// The first key.
    #[prost(bytes = "bytes", tag = "1")]
    pub start: Bytes,
    /// Empty if unbounded.
    #[prost(bytes = "bytes", tag = "2")]
    pub end: Bytes,
    /// The global checkpoint before it. The destruction of a range may remove later commits before they are logged.
    #[prost(uint64, tag = "3")]
    pub checkpoint: u64,
    /// A timestamp before it.
    #[prost(uint64, tag = "4")]
    pub started: u64,
    /// A timestamp after it.
    #[prost(uint64, tag = "5")]
    pub finished: u64,
    /// It is one operation without a known outcome, so `finished` is far in the future.
    #[prost(bool, tag = "6")]
    pub is_open: bool,
    /// For a summary: the path of the file with its gaps, which may include an earlier summary.
    #[prost(string, tag = "7")]
    pub details: String,
    /// If not 0, the log has the change at this timestamp, which had already passed. Only a backup from then on can lack it.
    #[prost(uint64, tag = "8")]
    pub logged_at: u64,
    /// The log lacks nothing, but a mirror has jumped from `checkpoint` to `finished`. The moments between those never existed.
    #[prost(bool, tag = "9")]
    pub is_skipped: bool,
}

impl Index {
    /// Adds the newest gap of a store.
    pub fn add_gap(&mut self, mut gap: Gap) {
        gap.start.truncate(GAP_KEY_BYTES);
        if gap.end.len() > GAP_KEY_BYTES {
            let last = gap.end[..GAP_KEY_BYTES].iter().rposition(|byte| *byte != 0xFF);
            gap.end = last.map(|at| [&gap.end[..at], &[gap.end[at] + 1]].concat()).unwrap_or_default().into();
        }
        self.gaps.push(gap);
    }

    /// Sets `finished` and `logged_at` for the operation that began at `started`. `None` means that it had no effect.
    pub fn close_gap(&mut self, started: u64, outcome: Option<(u64, u64)>) {
        let Some(at) = self.gaps.iter().position(|gap| gap.is_open && gap.started == started) else { return };
        match outcome {
            Some((finished, logged_at)) => {
                self.gaps[at] = Gap { finished, logged_at, is_open: false, ..self.gaps[at].clone() }
            }
            None => drop(self.gaps.remove(at)),
        }
    }

    /// Records a full backup of the encoded range `[start, end)` that has all changes up to `ts`.
    pub fn add_backup(&mut self, start: &Bytes, end: &Bytes, ts: u64) {
        let mut latest = self.latest_backups();
        latest.raise(start, end, ts);
        self.backups =
            latest.iter().map(|(start, end, finished)| Gap { start, end, finished, ..Gap::default() }).collect();
    }

    /// Returns the timestamp of each key's latest full backup.
    pub fn latest_backups(&self) -> Checkpoints {
        let mut latest = Checkpoints::default();
        self.backups.iter().for_each(|backup| latest.raise(&backup.start, &backup.end, backup.finished));
        latest
    }
}

impl Gap {
    /// Returns the smallest gap that covers all of `gaps`.
    pub fn covering(gaps: impl IntoIterator<Item = Gap>) -> Option<Gap> {
        let all = gaps.into_iter().reduce(|all, other| Gap {
            start: other.start.min(all.start),
            end: if keys::ends_before(&all.end, &other.end) { other.end } else { all.end },
            checkpoint: all.checkpoint.min(other.checkpoint),
            started: all.started.min(other.started),
            finished: all.finished.max(other.finished),
            logged_at: all.logged_at.min(other.logged_at),
            is_skipped: all.is_skipped && other.is_skipped,
            ..Gap::default()
        });
        all.map(|all| Gap { is_open: false, details: String::new(), ..all })
    }

    /// Returns whether it is a summary.
    pub fn is_summary(&self) -> bool {
        !self.details.is_empty()
    }

    /// Returns the encoded bounds of the keys that have a version in the range.
    pub fn key_bounds(&self) -> (Bytes, Bytes) {
        let length = base::codec::decode_memcomparable(&self.start).map_or(self.start.len(), |(_, used)| used);
        (self.start.slice(..length), self.end.clone())
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;

    #[test]
    fn a_skipped_interval_is_stored_as_a_gap_with_one_more_field() {
        let stored = b"\x18\x05\x20\x05\x28\x09\x48\x01";
        let gap = Gap { checkpoint: 5, started: 5, finished: 9, ..Gap::default() };
        let skipped = Gap { is_skipped: true, ..gap.clone() };
        assert_eq!(skipped.encode_to_vec(), stored);
        assert_eq!(Gap::decode(&stored[..6]), Ok(gap.clone()));
        assert_eq!(Gap::covering([skipped.clone(), skipped.clone()]), Some(skipped.clone()));
        assert_eq!(Gap::covering([skipped, gap.clone()]), Some(gap));
    }

    #[test]
    fn gaps_and_their_summary_cover_every_operation_that_may_have_had_an_effect() {
        let (mut prng, mut index, mut expected) = (base::Prng::new(1), Index::default(), Vec::new());
        for started in (10..5000).step_by(10) {
            let start = Bytes::from(vec![0xFF - prng.below(4) as u8; prng.range(1, 300) as usize]);
            let (end, checkpoint, finished) = ([&start[..], &[0]].concat().into(), started - 5, started + 900);
            let gap = Gap { start, end, checkpoint, started, finished, is_open: true, ..Gap::default() };
            index.add_gap(gap.clone());
            match prng.below(3) {
                0 => index.close_gap(started, None),
                1 => expected.push(gap),
                _ => {
                    index.close_gap(started, Some((started + 1, 0)));
                    expected.push(Gap { finished: started + 1, ..gap });
                }
            }
        }
        assert_eq!(index.gaps.len(), expected.len());
        let summary = Gap::covering(index.gaps.clone()).expect("there are gaps");
        for (gap, kept) in expected.iter().zip(&index.gaps) {
            let covers = |kept: &Gap| {
                keys::contains(&kept.start, &kept.end, &gap.start)
                    && kept.checkpoint <= gap.checkpoint
                    && kept.finished >= gap.finished
            };
            assert!(covers(kept) && covers(&summary), "{gap:?}");
        }
    }
}
