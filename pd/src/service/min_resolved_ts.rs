//! The cluster's minimum resolved timestamp: no region commits anything at or below it any more.
//!
//! It is the minimum over the reports of the stores that lead a region, so a dead store ceases to count when its leaders
//! have moved. Two rules keep every region covered:
//!
//! - While a region's leader is not known, all stores of its peers count.
//! - A store's last report may be older than its peer of a region that it now leads. Until its next report, the region
//!   counts with what the previous leader's store had reported.

use super::Core;
use crate::directory::Directory;
use proto::metapb;
use std::collections::{BTreeMap, BTreeSet};

/// A region whose leader's store has not reported since it leads.
#[derive(Clone, Copy, Debug)]
pub(super) struct Moved {
    store: u64,
    /// The region is resolved up to this; 0 if that is not known.
    resolved_ts: u64,
}

/// See the module. Bounded by the numbers of stores and regions.
#[derive(Debug, Default)]
pub(crate) struct Resolved {
    /// Each store's latest report. It falls when the store gets a region with an old lock.
    reports: BTreeMap<u64, u64>,
    moved: BTreeMap<u64, Moved>,
    min: Option<u64>,
}

impl Resolved {
    /// Goes on from the minimum that a former leader saved.
    pub(super) fn resume(min: Option<u64>) -> Resolved {
        Resolved { min, ..Resolved::default() }
    }

    pub(super) fn report(&mut self, store: u64, ts: u64) {
        self.reports.insert(store, ts);
        self.moved.retain(|_, moved| moved.store != store);
    }

    pub(super) fn forget_store(&mut self, store: u64) {
        self.reports.remove(&store);
    }

    pub(super) fn forget_regions(&mut self, ids: &[u64]) {
        for id in ids {
            self.moved.remove(id);
        }
    }

    /// What it means that `store` leads `region`, judged before the directory takes that in. `None` if the store's last
    /// report covers all of the region's keys.
    pub(super) fn judge(&self, directory: &Directory, region: &metapb::Region, store: u64) -> Option<Moved> {
        let uncovered = directory.scan(&region.start_key, &region.end_key).filter_map(|before| {
            match (self.moved.get(&before.meta.id), before.leader) {
                (Some(moved), _) => Some(moved.resolved_ts),
                (None, Some(leader)) if leader.store_id == store => None,
                (None, leader) => {
                    Some(leader.and_then(|leader| self.reports.get(&leader.store_id)).map_or(0, |ts| *ts))
                }
            }
        });
        uncovered.min().map(|resolved_ts| Moved { store, resolved_ts })
    }

    /// What holds for a region, and so for those that are split from it.
    pub(super) fn moved(&self, region: u64) -> Option<Moved> {
        self.moved.get(&region).copied()
    }

    /// The directory has taken the region in.
    pub(super) fn note(&mut self, region: u64, moved: Option<Moved>) {
        self.moved.extend(moved.map(|moved| (region, moved)));
    }

    /// The minimum never falls, and stays while a store that counts has not reported.
    fn min(&mut self, directory: &Directory, stores: &BTreeSet<u64>) -> Option<u64> {
        self.moved.retain(|id, _| directory.by_id(*id).is_some());
        let reported = stores.iter().map(|store| self.reports.get(store).copied().unwrap_or(0));
        let min = reported.chain(self.moved.values().map(|moved| moved.resolved_ts)).min();
        self.min = self.min.max(min.filter(|min| !matches!(*min, 0 | u64::MAX)));
        self.min
    }
}

impl Core {
    /// The cluster's minimum resolved timestamp; `None` while it is unknown.
    pub(crate) fn min_resolved_ts(&self) -> Option<u64> {
        self.resolved.borrow_mut().min(&self.directory.borrow(), &self.resolving_stores())
    }

    /// The latest reports of the stores that count.
    pub(crate) fn resolved_ts_by_store(&self) -> BTreeMap<u64, u64> {
        let resolved = self.resolved.borrow();
        self.resolving_stores().into_iter().filter_map(|store| Some((store, *resolved.reports.get(&store)?))).collect()
    }

    /// The stores that lead a region, or may.
    ///
    /// Cost: a pass over all regions while some leader is not known.
    fn resolving_stores(&self) -> BTreeSet<u64> {
        let directory = self.directory.borrow();
        let mut candidates = BTreeSet::new();
        if directory.led() < directory.len() {
            let unled = directory.iter().filter(|region| region.leader.is_none());
            candidates.extend(unled.flat_map(|region| &region.meta.peers).map(|peer| peer.store_id));
        }
        let leads = |store: &u64| directory.tally(*store).is_some_and(|tally| tally.leaders() > 0);
        let stores = self.peek().stores().into_iter().filter(|store| store.state() != metapb::StoreState::Tombstone);
        stores.map(|store| store.id).filter(|store| leads(store) || candidates.contains(store)).collect()
    }
}
