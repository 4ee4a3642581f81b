//! The cluster's minimum resolved timestamp: no region will commit at or below it.
//!
//! Each store reports one value for its regions. The minimum is taken over the stores that lead a region, so a dead
//! store stops counting once its leaders have moved. Two rules ensure that no region is left out:
//!
//! - While a region's leader is unknown, the stores of all its peers count.
//! - When a region's leader moves, the last report of the new leader's store may be older than that store's peer, and
//!   then does not include the region. Until that store reports again, the region counts with the value reported by the
//!   previous leader's store.

use super::{LeaderState, Regions};
use pd_core::region_tree::RegionTree;
use proto::metapb;
use std::collections::{BTreeMap, BTreeSet};

/// A region whose leader has moved to a store that has not reported since.
#[derive(Clone, Copy, Debug)]
pub(super) struct LeaderMove {
    store: u64,
    /// The region's resolved timestamp, or 0 if unknown.
    resolved_ts: u64,
}

/// Tracks the minimum resolved timestamp. Its size is bounded by the numbers of stores and regions.
#[derive(Debug, Default)]
pub(crate) struct ResolvedTsTracker {
    /// Each store's latest report. It decreases when the store gets a region with an old lock.
    reports: BTreeMap<u64, u64>,
    leader_moves: BTreeMap<u64, LeaderMove>,
    /// Their timestamps and regions, by store. In a new term, every region's first heartbeat counts as a move.
    moves_by_store: BTreeMap<u64, BTreeSet<(u64, u64)>>,
    min: Option<u64>,
}

impl ResolvedTsTracker {
    /// Resumes from the minimum that the previous leader persisted.
    pub(super) fn resume(min: Option<u64>) -> ResolvedTsTracker {
        ResolvedTsTracker { min, ..ResolvedTsTracker::default() }
    }

    pub(super) fn forget_regions(&mut self, ids: &[u64]) {
        for id in ids {
            if let Some(LeaderMove { store, resolved_ts }) = self.leader_moves.remove(id) {
                self.moves_by_store.entry(store).or_default().remove(&(resolved_ts, *id));
            }
        }
    }

    /// Detects a move of the leader of `region` to `store`; call it before the region tree is updated. Returns `None`
    /// if the store's last report already includes every known region in the range of `region`.
    pub(super) fn detect_leader_move(
        &self,
        region_tree: &RegionTree,
        region: &metapb::Region,
        store: u64,
    ) -> Option<LeaderMove> {
        let uncovered = region_tree.scan(&region.start_key, &region.end_key).filter_map(|before| {
            match (self.leader_moves.get(&before.meta.id), before.leader) {
                (Some(leader_move), _) => Some(leader_move.resolved_ts),
                (None, Some(leader)) if leader.store_id == store => None,
                (None, leader) => {
                    Some(leader.and_then(|leader| self.reports.get(&leader.store_id)).map_or(0, |ts| *ts))
                }
            }
        });
        uncovered.min().map(|resolved_ts| LeaderMove { store, resolved_ts })
    }

    /// Returns a region's pending leader move, which the regions split from it inherit.
    pub(super) fn leader_move(&self, region: u64) -> Option<LeaderMove> {
        self.leader_moves.get(&region).copied()
    }

    /// Records a leader move after the region tree has accepted the region.
    pub(super) fn record_leader_move(&mut self, region: u64, leader_move: Option<LeaderMove>) {
        let Some(leader_move) = leader_move else { return };
        self.forget_regions(&[region]);
        self.leader_moves.insert(region, leader_move);
        self.moves_by_store.entry(leader_move.store).or_default().insert((leader_move.resolved_ts, region));
    }

    fn report(&mut self, store: u64, ts: u64) {
        self.reports.insert(store, ts);
        for (_, region) in self.moves_by_store.remove(&store).unwrap_or_default() {
            self.leader_moves.remove(&region);
        }
    }

    /// Returns the minimum. It never decreases, and does not advance while one of `stores` has not reported.
    fn min(&mut self, stores: &BTreeSet<u64>) -> Option<u64> {
        let reported = stores.iter().map(|store| self.reports.get(store).copied().unwrap_or(0));
        let min = reported.chain(self.moves_by_store.values().filter_map(|moves| Some(moves.first()?.0))).min();
        // 0 stands for an unknown value, and `u64::MAX` is not a real timestamp.
        self.min = self.min.max(min.filter(|min| !matches!(*min, 0 | u64::MAX)));
        self.min
    }
}

impl Regions {
    pub(crate) fn report_resolved_ts(&self, store: u64, ts: u64) {
        self.resolved_ts.borrow_mut().report(store, ts);
    }

    pub(crate) fn forget_store(&self, store: u64) {
        self.resolved_ts.borrow_mut().reports.remove(&store);
    }
}

/// Returns the cluster's minimum resolved timestamp, or `None` while it is unknown.
pub(crate) fn min_resolved_ts(leader_state: &LeaderState) -> Option<u64> {
    leader_state.regions.resolved_ts.borrow_mut().min(&resolving_stores(leader_state))
}

/// Returns the latest reports of the stores that count towards the minimum.
pub(crate) fn resolved_ts_by_store(leader_state: &LeaderState) -> BTreeMap<u64, u64> {
    let resolved = leader_state.regions.resolved_ts.borrow();
    resolving_stores(leader_state)
        .into_iter()
        .filter_map(|store| Some((store, *resolved.reports.get(&store)?)))
        .collect()
}

/// Returns the stores that lead a region or may lead one.
fn resolving_stores(leader_state: &LeaderState) -> BTreeSet<u64> {
    let region_tree = leader_state.regions.tree();
    let may_lead =
        |store: &u64| region_tree.store_totals(*store).is_some_and(|totals| totals.leaders() + totals.leaderless > 0);
    let stores =
        leader_state.peek().stores().into_iter().filter(|store| store.state() != metapb::StoreState::Tombstone);
    stores.map(|store| store.id).filter(may_lead).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_move_counts_until_its_latest_store_reports_or_its_region_is_gone() {
        let (mut tracker, stores) = (ResolvedTsTracker::default(), BTreeSet::from([1]));
        for (region, store, resolved_ts) in [(7, 1, 10), (7, 2, 10), (8, 2, 20), (9, 1, 5)] {
            tracker.record_leader_move(region, Some(LeaderMove { store, resolved_ts }));
        }
        tracker.report(1, 30);
        assert_eq!((tracker.min(&stores), tracker.leader_moves.len()), (Some(10), 2));
        tracker.forget_regions(&[7]);
        assert_eq!(tracker.min(&stores), Some(20));
        tracker.report(2, 40);
        assert_eq!((tracker.min(&stores), tracker.leader_moves.len()), (Some(30), 0));
    }
}
