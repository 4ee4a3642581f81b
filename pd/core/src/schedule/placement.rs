//! Peer placement: among the stores that a rule accepts, prefers the best isolation, then ample free space, then the
//! lowest region score.

use super::config::LeaderPolicy;
use super::controller::Controller;
use super::operator::Kind;
use super::slot::Slot;
use super::store_limit::{LimitType, cost};
use super::view::{Cluster, StoreView, peer_on};
use crate::region_tree::Region;
use proto::metapb::{Peer, PeerRole};

/// The input of planners: the cluster and the running operators.
#[derive(Clone, Copy)]
#[allow(missing_docs, reason = "the field names say it all")]
pub struct PlanContext<'a> {
    pub cluster: Cluster<'a>,
    pub controller: &'a Controller,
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

    /// Returns the count or the size of a store's leaders after the running operators, divided by its weight. The floor
    /// on the weight prevents a division by zero.
    pub fn leader_score(&self, store: u64) -> f64 {
        let held = match self.cluster.config.leader_schedule_policy {
            LeaderPolicy::Count => self.leaders(store) as f64,
            LeaderPolicy::Size => {
                let current = self.cluster.region_tree.store_totals(store).map_or(0, |totals| totals.leader_size_mib);
                current as f64 + self.controller.influence.leader_mib(store) as f64
            }
        };
        held / self.cluster.config.weight(store).leader.max(0.01)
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

    /// Returns whether moving `old` to `store` leaves the fit no worse, ignoring temporary conditions. To test many
    /// stores, compute the peer's [`Slot`] once instead.
    pub fn may_move(&self, region: &Region, old: &Peer, store: &StoreView) -> bool {
        self.may_hold(region, store) && self.slot_of(region, old).is_some_and(|slot| slot.accepts(store))
    }

    /// Returns the place of a peer in its rule, or `None` if it is an orphan.
    pub fn slot_of(&self, region: &Region, peer: &Peer) -> Option<Slot<'a>> {
        Slot::occupied(&self.cluster.fit(region), self.cluster.stores.get(&peer.store_id)?)
    }

    /// Returns whether a store can hold a new peer of `region`, ignoring its labels and temporary conditions.
    pub fn may_hold(&self, region: &Region, store: &StoreView) -> bool {
        self.accepts_peers(store) && peer_on(region, store.id).is_none()
    }

    /// Returns whether a store accepts new peers at all.
    pub fn accepts_peers(&self, store: &StoreView) -> bool {
        store.is_up() && store.is_connected(self.cluster.now) && !store.is_low_on_space(self.cluster.config)
    }

    /// Returns whether a store stays below `high-space-ratio` with the peers that are on their way to it.
    pub fn has_ample_space(&self, store: &StoreView) -> bool {
        let arriving = self.controller.influence.load_mib(store.id).max(0) as f64 * f64::from(1 << 20);
        let wanted = store.capacity as f64 * self.cluster.config.ample_space();
        store.capacity == 0 || store.available as f64 - arriving >= wanted
    }

    /// Returns whether a store can take a new peer now: it is not busy, slow or at one of its limits.
    pub fn is_ready_for_peer(&self, region: &Region, store: &StoreView) -> bool {
        let (limits, rates) = (&self.controller.limits, self.cluster.config.rates(store.id));
        self.keeps_up(store)
            && limits.is_available(self.cluster.now, store.id, LimitType::Add, rates, cost(region.size_mib()))
    }

    /// Like [`is_ready_for_peer`](Self::is_ready_for_peer), but ignores the store limit.
    pub fn keeps_up(&self, store: &StoreView) -> bool {
        let config = self.cluster.config;
        let pending = self.cluster.region_tree.store_totals(store.id).map_or(0, |totals| totals.pending);
        !store.is_busy
            && !store.is_slow()
            && store.snapshots <= config.max_snapshot_count
            && pending <= config.max_pending_peer_count
    }

    /// Returns the stores that could fill `slot`, ignoring temporary conditions.
    pub fn candidates(&self, region: &Region, slot: &Slot<'_>) -> impl Iterator<Item = &'a StoreView> {
        self.cluster.stores.values().filter(|store| self.may_hold(region, store) && slot.accepts(store))
    }

    /// Returns the least loaded of the best isolated stores for `slot`. Returns `None` while those are temporarily
    /// unavailable, because a peer on a worse store would have to move again.
    pub fn best_store(&self, region: &Region, slot: &Slot<'_>) -> Option<&'a StoreView> {
        let candidates: Vec<_> = self.candidates(region, slot).map(|store| (slot.isolation(store), store)).collect();
        let (best, mean) = (candidates.iter().map(|(isolation, _)| *isolation).max()?, self.mean_capacity());
        let is_ready =
            |(isolation, store): &(u128, &StoreView)| *isolation == best && self.is_ready_for_peer(region, store);
        let scored = candidates.into_iter().filter(is_ready).map(|(_, store)| (self.region_score(store, mean), store));
        let is_tight = |store| !self.has_ample_space(store);
        scored.min_by(|a, b| is_tight(a.1).cmp(&is_tight(b.1)).then(a.0.total_cmp(&b.0))).map(|(_, store)| store)
    }
}

/// Returns a learner on `store` that has no id yet.
pub fn new_peer(store: u64) -> Peer {
    Peer { id: 0, store_id: store, role: PeerRole::Learner.into(), is_witness: false }
}
