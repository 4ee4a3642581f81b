//! The pending effect of running operators on each store. Planners add it to the reported state.

use super::step::Step;
use std::collections::BTreeMap;

/// Pending changes by store id.
#[derive(Debug, Default)]
pub struct Influence(BTreeMap<u64, Change>);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Change {
    leaders: i64,
    leader_mib: i64,
    load_mib: i64,
}

impl Influence {
    /// Returns the pending change of a store's leader count.
    pub fn leaders(&self, store: u64) -> i64 {
        self.0.get(&store).map_or(0, |change| change.leaders)
    }

    /// Returns the pending change of the size of a store's leaders, in MiB.
    pub fn leader_mib(&self, store: u64) -> i64 {
        self.0.get(&store).map_or(0, |change| change.leader_mib)
    }

    /// Returns the pending change of a store's load, in MiB.
    pub fn load_mib(&self, store: u64) -> i64 {
        self.0.get(&store).map_or(0, |change| change.load_mib)
    }

    /// Adds the effect of a step on a region of `load_mib`.
    pub fn add_step(&mut self, step: &Step, load_mib: u64) {
        self.change(step, load_mib, 1);
    }

    /// Removes the effect of a finished or abandoned step.
    pub fn remove_step(&mut self, step: &Step, load_mib: u64) {
        self.change(step, load_mib, -1);
    }

    fn change(&mut self, step: &Step, load_mib: u64, sign: i64) {
        let load = i64::try_from(load_mib).unwrap_or(i64::MAX) * sign;
        match step {
            Step::AddLearner(peer) => self.add(peer.store_id, (0, 0), load),
            Step::RemovePeer(peer) => self.add(peer.store_id, (0, 0), -load),
            Step::TransferLeader { from, to } => {
                self.add(*from, (-sign, -load), 0);
                self.add(to.store_id, (sign, load), 0);
            }
            _ => {}
        }
    }

    fn add(&mut self, store: u64, (leaders, leader_mib): (i64, i64), load_mib: i64) {
        let change = self.0.entry(store).or_default();
        change.leaders += leaders;
        change.leader_mib += leader_mib;
        change.load_mib += load_mib;
        if *change == Change::default() {
            self.0.remove(&store);
        }
    }

    /// Returns whether no change is pending.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}
