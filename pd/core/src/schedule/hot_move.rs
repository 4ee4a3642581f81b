//! Turns a move of the hot-region scheduler into an operator, within the placement rules and the store limits.

use super::merge::is_fully_replicated;
use super::operator::{Kind, Plan};
use super::placement::{PlanContext, new_peer};
use super::step::Step;
use super::view::{is_joint, is_leader_peer, peer_on};
use crate::region_tree::Region;
use proto::metapb::{Peer, PeerRole};

/// How a hot peer's load gets to another store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Method {
    TransferLeader,
    /// The leader's peer is replaced by one on the target, which then takes the leadership.
    MoveLeader,
    MoveFollower,
}

/// The move of a region's load between two stores.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct HotMove {
    pub(super) region: u64,
    pub(super) from: u64,
    pub(super) to: u64,
    pub(super) method: Method,
}

impl HotMove {
    /// Returns the operator, or `None` if the move is not allowed now.
    pub(super) fn plan(&self, ctx: &PlanContext<'_>) -> Option<Plan> {
        let is_free = |region: &&Region| ctx.is_schedulable(region) && ctx.may_balance(region) && !is_joint(region);
        let region = ctx.cluster.region(self.region).filter(is_free)?;
        let leads = self.method != Method::MoveFollower;
        let old = peer_on(region, self.from).filter(|old| is_leader_peer(region, old) == leads)?;
        if leads && (!ctx.accepts_leaders(self.to) || ctx.is_granted(self.from)) {
            return None;
        }
        let (desc, steps) = match self.method {
            Method::TransferLeader => ("transfer-hot-leader", self.transfer_leader(ctx, region)?),
            Method::MoveLeader => ("move-hot-leader", self.move_leader(ctx, region, old)?),
            Method::MoveFollower => ("move-hot-peer", self.move_peer(ctx, region, old)?.0),
        };
        Some(Plan::new(self.region, desc, Kind::Hot, steps))
    }

    fn transfer_leader(&self, ctx: &PlanContext<'_>, region: &Region) -> Option<Vec<Step>> {
        let to = *peer_on(region, self.to)?;
        let is_allowed =
            to.role() == PeerRole::Voter && ctx.cluster.is_healthy(region, &to) && ctx.may_lead(region, self.to);
        is_allowed.then(|| vec![Step::TransferLeader { from: self.from, to }])
    }

    /// The new peer takes the old one's place in its rule, so it may lead like the old one.
    fn move_leader(&self, ctx: &PlanContext<'_>, region: &Region, old: &Peer) -> Option<Vec<Step>> {
        let (mut steps, leader) = self.move_peer(ctx, region, old)?;
        steps.extend((leader != self.to).then(|| Step::TransferLeader { from: leader, to: new_peer(self.to) }));
        Some(steps)
    }

    /// Returns the steps that replace `old`, and the store that leads afterwards.
    fn move_peer(&self, ctx: &PlanContext<'_>, region: &Region, old: &Peer) -> Option<(Vec<Step>, u64)> {
        let target = ctx.cluster.stores.get(&self.to)?;
        let is_allowed = region.size_mib() <= ctx.cluster.config.max_movable_hot_peer_size
            && !ctx.is_colocating(region)
            && ctx.is_ready_for_peer(region, target)
            && ctx.may_move(region, old, target)
            && is_fully_replicated(ctx, region);
        if is_allowed { ctx.replace_all(region, &[(*old, new_peer(self.to))]) } else { None }
    }
}
