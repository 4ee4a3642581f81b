//! Whether a region meets its placement rules, and if not, whether it can. TiDB shows this in `SHOW PLACEMENT`.

use super::fit::{Fit, Layout, LeaderRank, Member, RuleFit};
use super::placement::PlanContext;
use super::replica;
use super::slot::Slot;
use super::view::is_joint;
use crate::region_tree::Region;

/// The state of a region's placement, best first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, strum::IntoStaticStr)]
#[strum(serialize_all = "UPPERCASE")]
pub enum PlacementState {
    /// The rules are met, and no operator is running.
    Replicated,
    /// The rules are not met yet.
    InProgress,
    /// The rules cannot be met with the stores that are available.
    Pending,
}

impl PlacementState {
    /// Returns PD's name for the state.
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// Returns the state of a region's placement.
pub(super) fn state(ctx: &PlanContext<'_>, region: &Region) -> PlacementState {
    if ctx.cluster.rules.divides(region) || is_joint(region) {
        return PlacementState::InProgress;
    }
    let (fit, has_operator) = (ctx.cluster.fit(region), ctx.controller.is_running(region.meta.id));
    let stays = |(fit, member): (&RuleFit<'_>, &Member<'_>)| !must_move(fit, member);
    if fit.is_satisfied() && fit.assigned().all(stays) && region.pending_peers.is_empty() && !has_operator {
        PlacementState::Replicated
    } else if fit.rules.iter().any(|rule| lacks_stores(ctx, region, &fit, rule))
        || !has_operator && lacks_leader(ctx, region, &fit)
    {
        PlacementState::Pending
    } else {
        PlacementState::InProgress
    }
}

/// Returns whether a peer is lost, or breaks the isolation level of its rule.
fn must_move(fit: &RuleFit<'_>, member: &Member<'_>) -> bool {
    member.is_lost() || member.store.is_some_and(|store| !Slot::vacant(fit, Some(store.id)).is_isolated(store))
}

/// Returns whether a rule needs another store, and there is none for it.
fn lacks_stores<'a>(ctx: &PlanContext<'a>, region: &Region, fit: &Fit<'a>, rule: &RuleFit<'a>) -> bool {
    let can_replace = |member: &Member<'_>| {
        let slot = Slot::vacant(rule, Some(member.peer.store_id));
        let takes_over = |orphan: &Member<'_>| !orphan.is_lost() && orphan.store.is_some_and(|s| slot.accepts(s));
        fit.orphans.iter().any(takes_over) || ctx.candidates(region, &slot).next().is_some()
    };
    (rule.is_short() && replica::vacancy(ctx, region, fit, rule).is_none())
        || rule.members.iter().any(|member| must_move(rule, member) && !can_replace(member))
}

/// Returns whether all that the region lacks is its leader, and no peer that the rules ask for can take over.
fn lacks_leader(ctx: &PlanContext<'_>, region: &Region, fit: &Fit<'_>) -> bool {
    let Some(leader) = region.leader else { return false };
    let layout = Layout::of(&ctx.cluster, region);
    let can_lead = |(_, member): (&RuleFit<'_>, &Member<'_>)| {
        let store = member.peer.store_id;
        let is_available = ctx.cluster.is_reachable(region, &member.peer);
        is_available && !ctx.cluster.is_evicted(store) && layout.leader_rank(store) == LeaderRank::Wanted
    };
    fit.leader_rank(leader.store_id) != LeaderRank::Wanted
        && fit.rules.iter().all(|rule| !rule.is_short() && !rule.members.iter().any(Member::is_lost))
        && !fit.assigned().any(can_lead)
}
