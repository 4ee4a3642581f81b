//! Counts what each store holds of a job's ranges, and compares the counts.
//!
//! A move is *useful* if it lowers the sum of `count² / weight`, so a job terminates. With equal weights, that means
//! that the source holds at least two more than the target.

use super::jobs::ScatterRule;
use crate::region_tree::Region;
use crate::schedule::step::Step;
use crate::schedule::view::{Cluster, StoreView};
use proto::metapb::PeerRole;
use std::collections::BTreeMap;

/// Prevents a division by zero.
const WEIGHT_MIN: f64 = 0.01;

/// Returns the stores that count for a region once the remaining `steps` of its operator are done.
pub(super) fn holders(rule: ScatterRule, region: &Region, steps: &[Step]) -> Vec<u64> {
    let mut leader = region.leader.map(|leader| leader.store_id);
    let mut is_learner: BTreeMap<u64, bool> = BTreeMap::new();
    if rule != ScatterRule::Leaders {
        is_learner.extend(region.meta.peers.iter().map(|peer| (peer.store_id, peer.role() == PeerRole::Learner)));
    }
    for step in steps {
        match step {
            Step::AddLearner(peer) | Step::Demote(peer) => _ = is_learner.insert(peer.store_id, true),
            Step::Promote(peer) => _ = is_learner.insert(peer.store_id, false),
            Step::EnterJoint { promote, .. } => is_learner.extend(promote.iter().map(|peer| (peer.store_id, false))),
            Step::RemovePeer(peer) => _ = is_learner.remove(&peer.store_id),
            Step::TransferLeader { to, .. } => leader = Some(to.store_id),
            Step::LeaveJoint(_) | Step::Merge { .. } | Step::Split { .. } => {}
        }
    }
    match rule {
        ScatterRule::Leaders => leader.into_iter().collect(),
        ScatterRule::Peers => is_learner.into_keys().collect(),
        ScatterRule::Learners => is_learner.into_iter().filter(|(_, is)| *is).map(|(store, _)| store).collect(),
    }
}

/// What one eligible store holds.
#[derive(Clone, Copy, Debug)]
pub(super) struct Share {
    pub(super) store: u64,
    count: u64,
    weight: f64,
    /// The count in an even distribution.
    even: f64,
}

impl Share {
    /// Returns by how much `count² / weight` falls if the store gives up one.
    pub(super) fn relief(&self) -> f64 {
        (2.0 * self.count as f64 - 1.0) / self.weight
    }

    /// Returns by how much `count² / weight` rises if the store gets one more.
    fn burden(&self) -> f64 {
        (2.0 * self.count as f64 + 1.0) / self.weight
    }

    /// Returns how many the store can give up before it is at or below its even count.
    pub(super) fn surplus(&self) -> u64 {
        (self.count as f64 - self.even).ceil() as u64
    }

    /// Returns whether the store is below its even count.
    pub(super) fn is_short(&self) -> bool {
        (self.count as f64) < self.even
    }
}

/// The shares of the eligible stores, by ascending burden.
#[derive(Debug, Default)]
pub(super) struct Shares(Vec<Share>);

impl Shares {
    /// Selects the eligible stores. `counts` is by store id.
    pub(super) fn new(cluster: &Cluster<'_>, rule: ScatterRule, counts: &BTreeMap<u64, u64>) -> Shares {
        let is_eligible = |store: &&StoreView| {
            let may_lead = !store.is_slow() && !cluster.is_evicted(store.id);
            let is_live = store.is_up() && store.is_tikv() && store.is_connected(cluster.now);
            is_live && (may_lead || rule != ScatterRule::Leaders)
        };
        let share = |store: &StoreView| {
            let weights = cluster.config.weight(store.id);
            let weight = if rule == ScatterRule::Leaders { weights.leader } else { weights.region };
            let count = counts.get(&store.id).copied().unwrap_or(0);
            Share { store: store.id, count, weight: weight.max(WEIGHT_MIN), even: 0.0 }
        };
        let mut shares: Vec<Share> = cluster.stores.values().filter(is_eligible).map(share).collect();
        let total: u64 = shares.iter().map(|share| share.count).sum();
        let weight: f64 = shares.iter().map(|share| share.weight).sum();
        shares.iter_mut().for_each(|share| share.even = total as f64 * share.weight / weight);
        shares.sort_by(|a, b| a.burden().total_cmp(&b.burden()));
        Shares(shares)
    }

    /// Returns a store's share, if the store is eligible.
    pub(super) fn of(&self, store: u64) -> Option<&Share> {
        self.0.iter().find(|share| share.store == store)
    }

    /// Returns the stores to which a move from `source` is useful, best first.
    pub(super) fn targets(&self, source: &Share) -> impl Iterator<Item = &Share> + use<'_> {
        let relief = source.relief();
        self.0.iter().take_while(move |target| target.burden() < relief)
    }

    /// Returns whether there are eligible stores, and no move between them is useful.
    pub(super) fn are_even(&self) -> bool {
        !self.0.is_empty() && self.0.iter().all(|source| self.targets(source).next().is_none())
    }
}
