//! Plans the operator that takes one region's leader or peer to a store with fewer of them.

use super::jobs::ScatterRule;
use crate::region_tree::Region;
use crate::schedule::fit::Layout;
use crate::schedule::merge::is_fully_replicated;
use crate::schedule::operator::{Kind, Plan};
use crate::schedule::placement::{PlanContext, new_peer};
use crate::schedule::placement_state::{self, PlacementState};
use crate::schedule::slot::Slot;
use crate::schedule::step::Step;
use crate::schedule::store_limit::{LimitType, cost};
use crate::schedule::view::{StoreView, is_joint, peer_on, voters};
use proto::metapb::Peer;

/// PD's name for the operators.
const DESC: &str = "balance-range";

/// The result of planning.
pub(super) enum Planned {
    /// An operator, and the store that gains from it.
    Now(Plan, u64),
    /// A move may be possible once a limit, an operator or an unhealthy peer no longer prevents it.
    Later,
    /// Rules, labels or free space allow no move.
    Never,
}

impl Planned {
    /// Returns the better of two results.
    pub(super) fn or_else(self, other: impl FnOnce() -> Planned) -> Planned {
        if matches!(self, Planned::Now(..)) {
            return self;
        }
        match other() {
            Planned::Never => self,
            other => other,
        }
    }
}

/// The useful moves of a region's leader or peer.
pub(super) struct Candidate<'a> {
    pub(super) ctx: PlanContext<'a>,
    pub(super) rule: ScatterRule,
    pub(super) region: &'a Region,
    pub(super) source: u64,
    /// Best first.
    pub(super) targets: Vec<&'a StoreView>,
}

impl Candidate<'_> {
    /// Plans a leader transfer if possible. Otherwise, if `moves_peers`, plans the move of a peer.
    pub(super) fn plan(&self, moves_peers: bool) -> Planned {
        if !self.ctx.cluster.labels.may_balance(self.region) {
            return Planned::Never;
        }
        if !self.ctx.is_schedulable(self.region) || is_joint(self.region) {
            return Planned::Later;
        }
        match if self.rule == ScatterRule::Leaders { self.transfer_leader() } else { Planned::Never } {
            Planned::Never if moves_peers => self.move_peer(),
            planned => planned,
        }
    }

    fn transfer_leader(&self) -> Planned {
        let (ctx, region, voters) = (&self.ctx, self.region, voters(self.region));
        let targets = self.targets.iter().filter_map(|store| voters.iter().find(|peer| peer.store_id == store.id));
        let transfer = |to: &Peer| {
            let is_healthy = ctx.cluster.is_healthy(region, to) && ctx.cluster.has_quorum(region, &voters);
            if !is_healthy || !ctx.accepts_leaders(to.store_id) {
                return Planned::Later;
            }
            let steps = vec![Step::TransferLeader { from: self.source, to: *to }];
            Planned::Now(Plan::new(region.meta.id, DESC, Kind::Leader, steps), to.store_id)
        };
        let allowed = targets.filter(|to| ctx.may_lead(region, to.store_id));
        allowed.fold(Planned::Never, |best, to| best.or_else(|| transfer(to)))
    }

    fn move_peer(&self) -> Planned {
        let (ctx, region) = (&self.ctx, self.region);
        let mut targets = self.targets.iter().filter(|store| ctx.may_hold(region, store)).peekable();
        if targets.peek().is_none() {
            return Planned::Never;
        }
        if !is_fully_replicated(ctx, region) {
            let is_hopeless = placement_state::state(ctx, region) == PlacementState::Pending;
            return if is_hopeless { Planned::Never } else { Planned::Later };
        }
        // A new leader may also replace a follower, such as the one in its own zone.
        let mut leaving = Vec::from_iter(peer_on(region, self.source).copied());
        if self.rule == ScatterRule::Leaders {
            leaving.extend(voters(region).into_iter().filter(|peer| peer.store_id != self.source));
        }
        let fit = ctx.cluster.fit(region);
        let place = |old: Peer| {
            let store = ctx.cluster.stores.get(&old.store_id)?;
            Some((old, Slot::occupied(&fit, store)?, ctx.has_ample_space(store)))
        };
        let places: Vec<_> = leaving.into_iter().filter_map(place).collect();
        let pairs = targets.flat_map(|target| places.iter().map(move |place| (*target, place)));
        pairs.fold(Planned::Never, |best, (target, (old, slot, has_ample_space))| {
            let is_allowed = || slot.accepts(target) && (!has_ample_space || ctx.has_ample_space(target));
            best.or_else(|| if is_allowed() { self.replace(old, target) } else { Planned::Never })
        })
    }

    fn replace(&self, old: &Peer, target: &StoreView) -> Planned {
        let (ctx, region, new) = (&self.ctx, self.region, new_peer(target.id));
        let (pair, moves_leader) = ([(*old, new)], self.rule == ScatterRule::Leaders);
        let may_lead = |after: Layout<'_>| {
            after.leader_rank(target.id) <= Layout::of(&ctx.cluster, region).leader_rank(self.source)
        };
        if moves_leader && !ctx.layout_after(region, &pair).is_some_and(may_lead) {
            return Planned::Never;
        }
        let (rates, cost) = (ctx.cluster.config.rates(old.store_id), cost(region.size_mib()));
        if !ctx.is_ready_for_peer(region, target)
            || !ctx.controller.limits.is_available(ctx.cluster.now, old.store_id, LimitType::Remove, rates, cost)
        {
            return Planned::Later;
        }
        let Some((mut steps, leader)) = ctx.replace_all(region, &pair) else { return Planned::Later };
        let has_new_leader = region.leader.is_some_and(|before| before.store_id != leader);
        if has_new_leader && ctx.cluster.is_evicted(leader) {
            return Planned::Never;
        }
        if moves_leader && leader != target.id {
            steps.push(Step::TransferLeader { from: leader, to: new });
        }
        Planned::Now(Plan::new(region.meta.id, DESC, Kind::Region, steps), target.id)
    }
}
