//! Turns a move of the hot-region scheduler into an operator, within the constraints of the balance schedulers.

use super::balance::is_target;
use super::merge::is_fully_replicated;
use super::operator::{Kind, Plan};
use super::placement::{PlanContext, new_peer, other_stores};
use super::step::Step;
use super::view::{StoreView, is_leader_peer, peer_on};
use crate::region_tree::Region;
use proto::metapb::Peer;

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
        let is_free = |region: &&Region| {
            ctx.is_schedulable(region) && ctx.cluster.labels.may_balance(region) && is_fully_replicated(ctx, region)
        };
        let region = ctx.cluster.region(self.region).filter(is_free)?;
        let leads = self.method != Method::MoveFollower;
        let old = peer_on(region, self.from).filter(|old| is_leader_peer(region, old) == leads)?;
        let target = ctx.cluster.stores.get(&self.to).filter(|target| !leads || is_target(ctx, target))?;
        let (desc, steps) = match self.method {
            Method::TransferLeader => {
                ("transfer-hot-leader", vec![Step::TransferLeader { from: self.from, to: *peer_on(region, self.to)? }])
            }
            Method::MoveLeader => ("move-hot-leader", self.with_leadership(move_peer(ctx, region, old, target)?)),
            Method::MoveFollower => ("move-hot-peer", move_peer(ctx, region, old, target)?),
        };
        Some(Plan::new(self.region, desc, Kind::Hot, steps))
    }

    /// Appends the transfer from the voter that leads during the move to the new peer.
    fn with_leadership(&self, mut steps: Vec<Step>) -> Vec<Step> {
        let interim = steps.iter().rev().find_map(|step| match step {
            Step::TransferLeader { to, .. } => Some(to.store_id),
            _ => None,
        });
        let interim = interim.filter(|store| *store != self.to);
        steps.extend(interim.map(|from| Step::TransferLeader { from, to: new_peer(self.to) }));
        steps
    }
}

fn move_peer(ctx: &PlanContext<'_>, region: &Region, old: &Peer, target: &StoreView) -> Option<Vec<Step>> {
    let others = other_stores(region, Some(old));
    let crowding = ctx.crowding(target, &others);
    let is_allowed = region.size_mib() <= ctx.cluster.config.max_movable_hot_peer_size
        && !ctx.is_colocating(region)
        && ctx.may_hold(region, target)
        && ctx.is_ready_for_peer(region, target)
        && ctx.is_isolated(&crowding)
        && crowding <= ctx.crowding(ctx.cluster.stores.get(&old.store_id)?, &others);
    if is_allowed { ctx.replace(region, old, new_peer(target.id)) } else { None }
}
