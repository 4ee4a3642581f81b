//! Peer placement: prefers the best isolation by location labels, then the lowest region score.

use super::controller::Controller;
use super::operator::Kind;
use super::step::Step;
use super::store_limit::{LimitType, cost};
use super::view::{Cluster, StoreView, is_leader_peer, peer_on, voters};
use crate::region_tree::Region;
use proto::metapb::{Peer, PeerRole};

/// The input of planners: the cluster and the running operators.
#[derive(Clone, Copy)]
#[allow(missing_docs, reason = "the field names say it all")]
pub struct PlanContext<'a> {
    pub cluster: Cluster<'a>,
    pub controller: &'a Controller,
}

/// The criterion for choosing a target store.
#[derive(Clone, Copy, Debug)]
pub enum StorePreference<'a> {
    /// The best isolation from the other peers.
    MostIsolated,
    /// The lowest load among the stores that are at least this well isolated. See [`PlanContext::crowding`].
    LeastLoaded(&'a [usize]),
}

impl<'a> PlanContext<'a> {
    /// Returns whether the schedule limit allows another operator of `kind`.
    pub fn is_below_limit(&self, kind: Kind) -> bool {
        self.controller.is_below_limit(&self.cluster, kind)
    }

    /// Returns whether a region has no operator and is not in a cooldown.
    pub fn is_schedulable(&self, region: &Region) -> bool {
        self.controller.is_schedulable(region.meta.id, self.cluster.now)
    }

    /// Returns whether a region is being co-located with a neighbour for a merge.
    pub fn is_colocating(&self, region: &Region) -> bool {
        self.controller.is_colocating(region.meta.id, self.cluster.now)
    }

    /// Returns a store's leader count after the running operators, divided by its weight. The floor on the weight
    /// prevents a division by zero.
    pub fn leader_score(&self, store: u64) -> f64 {
        self.leaders(store) as f64 / self.cluster.config.weight(store).leader.max(0.01)
    }

    /// Returns a store's leader count, including the influence of running operators.
    pub fn leaders(&self, store: u64) -> i64 {
        let current = self.cluster.region_tree.store_totals(store).map_or(0, |totals| totals.leaders());
        i64::try_from(current).unwrap_or(i64::MAX) + self.controller.influence.leaders(store)
    }

    /// Returns the size of a store's peers in MiB after the running operators, normalized to the mean capacity and
    /// weight 1.
    pub fn region_score(&self, store: &StoreView, mean_capacity: f64) -> f64 {
        let current = self.cluster.region_tree.store_totals(store.id).map_or(0, |totals| totals.load_mib);
        let load = i64::try_from(current).unwrap_or(i64::MAX) + self.controller.influence.load_mib(store.id);
        self.scale(store, load.max(0) as f64, mean_capacity)
    }

    /// Converts `load_mib` to a store's score.
    pub fn scale(&self, store: &StoreView, load_mib: f64, mean_capacity: f64) -> f64 {
        let share = if store.capacity > 0 && mean_capacity > 0.0 { store.capacity as f64 / mean_capacity } else { 1.0 };
        load_mib / share / self.cluster.config.weight(store.id).region.max(0.01)
    }

    /// Returns the mean capacity of the up stores that report one, or 0 if none does.
    pub fn mean_capacity(&self) -> f64 {
        let reporting = self.cluster.stores.values().filter(|store| store.is_up() && store.capacity > 0);
        let (sum, count) = reporting.fold((0.0, 0_u32), |(sum, count), store| (sum + store.capacity as f64, count + 1));
        if count == 0 { 0.0 } else { sum / f64::from(count) }
    }

    /// Returns, for each location label, how many of `others` share the store's failure domain at that level. Results
    /// compare lexicographically, and a smaller one means better isolation.
    pub fn crowding(&self, store: &StoreView, others: &[u64]) -> Vec<usize> {
        let labels = &self.cluster.config.location_labels;
        let others: Vec<&StoreView> = others.iter().filter_map(|other| self.cluster.stores.get(other)).collect();
        let shares_domain = |other: &&&StoreView, depth: usize| {
            labels[..=depth].iter().all(|label| other.label(label).eq_ignore_ascii_case(store.label(label)))
        };
        (0..labels.len()).map(|depth| others.iter().filter(|other| shares_domain(other, depth)).count()).collect()
    }

    /// Returns whether `crowding` satisfies the isolation level.
    pub fn is_isolated(&self, crowding: &[usize]) -> bool {
        let level = &self.cluster.config.isolation_level;
        let depth = self.cluster.config.location_labels.iter().position(|label| label == level);
        depth.is_none_or(|depth| crowding[depth] == 0)
    }

    /// Returns whether a store can hold a new peer of `region`, ignoring temporary conditions.
    pub fn may_hold(&self, region: &Region, store: &StoreView) -> bool {
        self.accepts_peers(store) && peer_on(region, store.id).is_none()
    }

    /// Returns whether a store accepts new peers at all.
    pub fn accepts_peers(&self, store: &StoreView) -> bool {
        store.is_up()
            && store.is_tikv()
            && store.is_connected(self.cluster.now)
            && !store.is_low_on_space(self.cluster.config)
    }

    /// Returns whether a store can take a new peer now: it is not busy, slow or at one of its limits.
    pub fn is_ready_for_peer(&self, region: &Region, store: &StoreView) -> bool {
        let config = self.cluster.config;
        let pending = self.cluster.region_tree.store_totals(store.id).map_or(0, |totals| totals.pending);
        let (limits, rates) = (&self.controller.limits, config.rates(store.id));
        !store.is_busy
            && !store.is_slow()
            && store.snapshots <= config.max_snapshot_count
            && pending <= config.max_pending_peer_count
            && limits.is_available(self.cluster.now, store.id, LimitType::Add, rates, cost(region.size_mib()))
    }

    /// Returns the best store for a new peer of `region`, which replaces `leaving` if given. Returns `None` while the
    /// best stores are temporarily unavailable, because a peer on a worse store would have to move again.
    pub fn best_store(
        &self,
        region: &Region,
        leaving: Option<&Peer>,
        preference: StorePreference<'_>,
    ) -> Option<&'a StoreView> {
        let others = other_stores(region, leaving);
        let mean = self.mean_capacity();
        let stores = self.cluster.stores.values().filter(|store| self.may_hold(region, store));
        let mut candidates: Vec<(Vec<usize>, &StoreView)> =
            stores.map(|store| (self.crowding(store, &others), store)).collect();
        candidates.retain(|(crowding, _)| self.is_isolated(crowding));
        match preference {
            StorePreference::LeastLoaded(limit) => candidates.retain(|(crowding, _)| crowding.as_slice() <= limit),
            StorePreference::MostIsolated => {
                let best = candidates.iter().map(|(crowding, _)| crowding).min()?.clone();
                candidates.retain(|(crowding, _)| *crowding == best);
            }
        }
        let ready =
            candidates.into_iter().map(|(_, store)| store).filter(|store| self.is_ready_for_peer(region, store));
        ready.min_by(|a, b| self.region_score(a, mean).total_cmp(&self.region_score(b, mean)))
    }

    /// Picks the next leader: the healthy voter with the lowest leader score that is not on one of the stores
    /// `without`. Stores that are offline, slow, busy or evicting their leaders are chosen last.
    pub fn pick_transferee(&self, region: &Region, without: &[u64]) -> Option<Peer> {
        let is_eligible = |peer: &Peer| !without.contains(&peer.store_id) && self.cluster.is_healthy(region, peer);
        let is_preferred = |peer: &Peer| {
            let store = self.cluster.stores.get(&peer.store_id);
            store.is_some_and(|store| store.is_up() && !store.is_slow() && !store.is_busy)
                && !self.cluster.is_evicted(peer.store_id)
        };
        let score = |peer: &Peer| (!is_preferred(peer), self.leader_score(peer.store_id));
        voters(region).into_iter().filter(is_eligible).min_by(|a, b| {
            let ((a_avoided, a), (b_avoided, b)) = (score(a), score(b));
            a_avoided.cmp(&b_avoided).then(a.total_cmp(&b))
        })
    }

    /// Returns the steps that replace `old` with `new`. The id of `new` is 0 if the peer must be created.
    pub fn replace(&self, region: &Region, old: &Peer, new: Peer) -> Option<Vec<Step>> {
        let transferee = self.pick_transferee(region, &[old.store_id]);
        if self.cluster.config.enable_joint_consensus && (transferee.is_some() || !is_leader_peer(region, old)) {
            return self.replace_all(region, &[(*old, new)]).map(|(steps, _)| steps);
        }
        let mut steps = new_learners(&[(*old, new)]);
        steps.push(Step::Promote(new));
        if is_leader_peer(region, old) {
            steps.push(Step::TransferLeader { from: old.store_id, to: transferee.unwrap_or(new) });
        }
        steps.push(Step::RemovePeer(*old));
        Some(steps)
    }

    /// Returns the steps that replace several peers by joint consensus, and the store of the resulting leader. Returns
    /// `None` if no peer can lead during the change.
    pub fn replace_all(&self, region: &Region, pairs: &[(Peer, Peer)]) -> Option<(Vec<Step>, u64)> {
        let leader = region.leader?.store_id;
        let leaving: Vec<u64> = pairs.iter().map(|(old, _)| old.store_id).collect();
        if !leaving.contains(&leader) {
            return Some((swap(pairs, None), leader));
        }
        if let Some(transferee) = self.pick_transferee(region, &leaving) {
            return Some((swap(pairs, Some((leader, transferee))), transferee.store_id));
        }
        // No remaining voter can lead. Replace the leader last, once a new peer can take over.
        let (last, first): (Vec<_>, Vec<_>) = pairs.iter().partition(|(old, _)| old.store_id == leader);
        let (_, transferee) = *first.first()?;
        let mut steps = swap(&first, None);
        steps.extend(swap(&last, Some((leader, transferee))));
        Some((steps, transferee.store_id))
    }

    /// Returns the steps that remove a peer, or `None` if it is the leader and there is no transferee.
    pub fn remove(&self, region: &Region, peer: &Peer) -> Option<Vec<Step>> {
        let mut steps = Vec::new();
        if is_leader_peer(region, peer) {
            let to = self.pick_transferee(region, &[peer.store_id])?;
            steps.push(Step::TransferLeader { from: peer.store_id, to });
        }
        steps.push(Step::RemovePeer(*peer));
        Some(steps)
    }
}

/// Returns the stores of a region's peers, except that of `leaving`.
pub fn other_stores(region: &Region, leaving: Option<&Peer>) -> Vec<u64> {
    let stays = |peer: &&Peer| leaving.is_none_or(|leaving| leaving.id != peer.id);
    region.meta.peers.iter().filter(stays).map(|peer| peer.store_id).collect()
}

/// Returns a learner on `store` that has no id yet.
pub fn new_peer(store: u64) -> Peer {
    Peer { id: 0, store_id: store, role: PeerRole::Learner.into(), is_witness: false }
}

/// Returns the steps that replace peers in one joint configuration, after an optional leader transfer.
fn swap(pairs: &[(Peer, Peer)], transfer: Option<(u64, Peer)>) -> Vec<Step> {
    let (demote, promote): (Vec<Peer>, Vec<Peer>) = pairs.iter().copied().unzip();
    let mut steps = new_learners(pairs);
    steps.extend(transfer.map(|(from, to)| Step::TransferLeader { from, to }));
    steps.push(Step::EnterJoint { promote, demote });
    // Each pair changes the roles of two peers.
    steps.push(Step::LeaveJoint(2 * pairs.len() as u64));
    steps.extend(pairs.iter().map(|(old, _)| Step::RemovePeer(*old)));
    steps
}

fn new_learners(pairs: &[(Peer, Peer)]) -> Vec<Step> {
    pairs.iter().filter(|(_, new)| new.id == 0).map(|(_, new)| Step::AddLearner(*new)).collect()
}
