//! Picks leaders by the rules, and builds the steps that move, demote and remove peers.

use super::fit::{Layout, LeaderRank};
use super::placement::PlanContext;
use super::step::Step;
use super::view::{is_leader_peer, voters};
use crate::region_tree::Region;
use proto::metapb::{Peer, PeerRole};

impl<'a> PlanContext<'a> {
    /// Returns whether a store should take leaders: it is not offline, slow, busy or evicting its leaders.
    pub fn accepts_leaders(&self, store: u64) -> bool {
        let view = self.cluster.stores.get(&store);
        view.is_some_and(|view| view.is_up() && !view.is_slow() && !view.is_busy) && !self.cluster.is_evicted(store)
    }

    /// Returns whether the peer on `store` would suit the rules as the leader no worse than the present leader.
    pub fn may_lead(&self, region: &Region, store: u64) -> bool {
        let layout = Layout::of(&self.cluster, region);
        region.leader.is_none_or(|leader| layout.leader_rank(store) <= layout.leader_rank(leader.store_id))
    }

    /// Picks the next leader among the healthy voters that [may lead](Self::may_lead) and are not on one of the stores
    /// `without`.
    pub fn pick_transferee(&self, region: &Region, without: &[u64]) -> Option<Peer> {
        let layout = Layout::of(&self.cluster, region);
        let (_, best) = self.best_leader(region, &layout, |store| !without.contains(&store))?;
        self.may_lead(region, best.store_id).then_some(best)
    }

    /// Returns the best leader in `layout` among a region's healthy voters on the stores that `is_eligible` selects:
    /// by its rank, then by whether its store accepts leaders, then by the leader score.
    pub fn best_leader(
        &self,
        region: &Region,
        layout: &Layout<'_>,
        is_eligible: impl Fn(u64) -> bool,
    ) -> Option<(LeaderRank, Peer)> {
        let eligible = voters(region).into_iter().filter(|peer| is_eligible(peer.store_id));
        let healthy = eligible.filter(|peer| self.cluster.is_healthy(region, peer));
        let class = |store: u64| (layout.leader_rank(store), !self.accepts_leaders(store));
        let ranked = healthy.map(|peer| (class(peer.store_id), self.leader_score(peer.store_id), peer));
        let best = ranked.min_by(|(a, a_score, _), (b, b_score, _)| a.cmp(b).then(a_score.total_cmp(b_score)));
        best.map(|((rank, _), _, peer)| (rank, peer))
    }

    /// Returns a region's layout after each old peer of `pairs` has been replaced by the new one.
    pub fn layout_after(&self, region: &Region, pairs: &[(Peer, Peer)]) -> Option<Layout<'a>> {
        pairs.iter().try_fold(Layout::of(&self.cluster, region), |layout, (old, new)| {
            Some(layout.without(old.store_id).with(self.cluster.stores.get(&new.store_id)?, old.role()))
        })
    }

    /// Returns the steps that replace `old` with `new`, which takes its role. The id of `new` is 0 if the peer must be
    /// created.
    pub fn replace(&self, region: &Region, old: &Peer, new: Peer) -> Option<Vec<Step>> {
        self.replace_all(region, &[(*old, new)]).map(|(steps, _)| steps)
    }

    /// Returns the steps that replace several peers, and the store of the resulting leader. Returns `None` if the
    /// leader or a new store is unknown.
    pub fn replace_all(&self, region: &Region, pairs: &[(Peer, Peer)]) -> Option<(Vec<Step>, u64)> {
        let leader = region.leader?.store_id;
        let (last, first): (Vec<_>, Vec<_>) = pairs.iter().partition(|(old, _)| old.store_id == leader);
        let Some(&(old, new)) = last.first() else { return Some((self.swap(pairs, None), leader)) };
        let layout = self.layout_after(region, pairs)?;
        let staying = self.best_leader(region, &layout, |store| pairs.iter().all(|(old, _)| old.store_id != store));
        let incoming = first.iter().chain(&last).filter(|(old, _)| old.role() != PeerRole::Learner);
        let incoming = incoming.map(|(_, new)| (layout.leader_rank(new.store_id), *new));
        // On a tie a voter that stays wins, because it can take over before any voter changes.
        let (_, to) = staying.into_iter().chain(incoming).min_by_key(|(rank, _)| *rank)?;
        let transfer = Step::TransferLeader { from: leader, to };
        let steps = if staying.is_some_and(|(_, staying)| staying == to) {
            self.swap(pairs, Some(transfer))
        } else if to == new {
            [self.swap(&first, None), swap_singly(old, new, Some(transfer))].concat()
        } else {
            [self.swap(&first, None), self.swap(&last, Some(transfer))].concat()
        };
        Some((steps, to.store_id))
    }

    /// Returns the steps that replace peers, with an optional leader transfer before any voter leaves. Voters change
    /// in one joint configuration if that is enabled.
    fn swap(&self, pairs: &[(Peer, Peer)], mut transfer: Option<Step>) -> Vec<Step> {
        let is_joint =
            |(old, _): &&(Peer, Peer)| self.cluster.config.enable_joint_consensus && old.role() != PeerRole::Learner;
        let (mut singly, jointly): (Vec<(Peer, Peer)>, Vec<_>) = pairs.iter().partition(|p| !is_joint(p));
        let mut steps = if jointly.is_empty() { Vec::new() } else { swap_jointly(&jointly, transfer.take()) };
        singly.sort_by_key(|(old, _)| old.role() == PeerRole::Learner);
        steps.extend(singly.into_iter().flat_map(|(old, new)| swap_singly(old, new, transfer.take())));
        steps
    }

    /// Returns the steps that remove a peer, or `None` if it is the leader and there is no transferee.
    pub fn remove(&self, region: &Region, peer: &Peer) -> Option<Vec<Step>> {
        self.after_resigning(region, peer, Step::RemovePeer(*peer))
    }

    /// Returns the steps that make a voter a learner, or `None` if it is the leader and there is no transferee.
    pub fn demote(&self, region: &Region, peer: &Peer) -> Option<Vec<Step>> {
        self.after_resigning(region, peer, Step::Demote(*peer))
    }

    fn after_resigning(&self, region: &Region, peer: &Peer, step: Step) -> Option<Vec<Step>> {
        if !is_leader_peer(region, peer) {
            return Some(vec![step]);
        }
        let (from, layout) = (peer.store_id, Layout::of(&self.cluster, region).without(peer.store_id));
        let (_, to) = self.best_leader(region, &layout, |store| store != from)?;
        Some(vec![Step::TransferLeader { from, to }, step])
    }
}

fn swap_jointly(pairs: &[(Peer, Peer)], transfer: Option<Step>) -> Vec<Step> {
    let (demote, promote): (Vec<Peer>, Vec<Peer>) = pairs.iter().copied().unzip();
    let mut steps: Vec<Step> = promote.iter().filter_map(create).chain(transfer).collect();
    steps.push(Step::EnterJoint { promote, demote });
    // Each pair changes the roles of two peers.
    steps.push(Step::LeaveJoint(2 * pairs.len() as u64));
    steps.extend(pairs.iter().map(|(old, _)| Step::RemovePeer(*old)));
    steps
}

fn swap_singly(old: Peer, new: Peer, transfer: Option<Step>) -> Vec<Step> {
    let promotion = (old.role() != PeerRole::Learner).then_some(Step::Promote(new));
    [create(&new), promotion, transfer, Some(Step::RemovePeer(old))].into_iter().flatten().collect()
}

fn create(peer: &Peer) -> Option<Step> {
    (peer.id == 0).then_some(Step::AddLearner(*peer))
}
