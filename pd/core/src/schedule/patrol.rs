//! The patrol: selects the regions that the checkers examine on each tick, whether or not they send heartbeats.

use crate::region_tree::RegionTree;
use bytes::Bytes;
use std::collections::VecDeque;

/// Regions per tick, in the round-robin and again in the urgent ranges.
const BATCH: usize = 128;
/// The maximum number of urgent ranges. The round-robin covers any others.
const RANGES_MAX: usize = 65_536;

/// A round-robin over all regions by id, and a queue of key ranges that should not wait for it.
#[derive(Debug, Default)]
pub(super) struct Patrol {
    /// Id of the last region of the round-robin; 0 between rounds.
    cursor: u64,
    urgent: VecDeque<(Bytes, Bytes)>,
}

impl Patrol {
    /// Queues key ranges. An empty end is unbounded.
    pub(super) fn add_urgent(&mut self, ranges: impl IntoIterator<Item = (Bytes, Bytes)>) {
        let room = RANGES_MAX - self.urgent.len();
        self.urgent.extend(ranges.into_iter().take(room));
    }

    /// Returns whether a round is under way or a range is queued.
    pub(super) fn is_busy(&self) -> bool {
        self.cursor != 0 || !self.urgent.is_empty()
    }

    /// Returns the next regions of the round-robin.
    pub(super) fn next_batch(&mut self, region_tree: &RegionTree) -> Vec<u64> {
        let ids: Vec<u64> = region_tree.after_id(self.cursor).map(|region| region.meta.id).take(BATCH).collect();
        self.cursor = ids.last().filter(|_| ids.len() == BATCH).copied().unwrap_or(0);
        ids
    }

    /// Returns the next regions of the urgent ranges. A long range takes turns with the others.
    pub(super) fn next_urgent(&mut self, region_tree: &RegionTree) -> Vec<u64> {
        let mut ids = Vec::new();
        for _ in 0..BATCH {
            let Some((start, end)) = self.urgent.pop_front() else { break };
            let mut regions = region_tree.scan(&start, &end);
            ids.extend(regions.by_ref().take(BATCH - ids.len()).map(|region| region.meta.id));
            if let Some(next) = regions.next() {
                self.urgent.push_back((Ord::max(&start, &next.meta.start_key).clone(), end.clone()));
                break;
            }
        }
        ids
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::{TestCluster, heartbeat, voter};
    use super::*;

    #[test]
    fn urgent_ranges_are_visited_once_in_bounded_batches() {
        let (mut env, mut patrol) = (TestCluster::new(1), Patrol::default());
        for id in 100..500 {
            env.report(heartbeat(id, (&id.to_string(), &(id + 1).to_string()), 1, &[voter(1)]));
        }
        patrol.add_urgent([("200".into(), Bytes::new()), ("1105".into(), "112".into())]);
        let batches: Vec<Vec<u64>> = (0..4).map(|_| patrol.next_urgent(&env.region_tree)).collect();
        assert!(batches.iter().all(|batch| batch.len() <= BATCH) && !patrol.is_busy());
        assert_eq!(batches.concat(), (200..328).chain(110..112).chain(328..500).collect::<Vec<_>>());
    }
}
