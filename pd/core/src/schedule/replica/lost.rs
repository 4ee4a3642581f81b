//! Replaces the peers of rules that are down or on offline stores.

use super::super::fit::{Fit, Health, Member, RuleFit};
use super::super::operator::Plan;
use super::super::placement::{PlanContext, new_peer};
use super::super::slot::Slot;
use super::super::view::{peer_on, voters};
use super::{Repair, is_disabled, is_usable, plan};
use crate::region_tree::Region;
use proto::metapb::Peer;

/// The number of other regions in which to look for a sign that two stores can reach each other.
const PROBED_REGIONS_MAX: usize = 1024;

/// Plans the replacement or the removal of one lost peer.
pub(super) fn check(ctx: &PlanContext<'_>, region: &Region, fit: &Fit<'_>) -> Option<Plan> {
    let is_due = |(_, member): &(&RuleFit<'_>, &Member<'_>)| {
        let repair = if member.health == Health::Down { Repair::Down } else { Repair::Offline };
        member.is_lost() && !is_disabled(ctx, repair)
    };
    fit.assigned().filter(is_due).find_map(|(rule, old)| repair(ctx, region, fit, rule, old))
}

/// Returns PD's name for the removal of a lost peer that needs no replacement.
pub(super) fn removal_name(member: &Member<'_>) -> &'static str {
    if member.health == Health::Down { "remove-extra-down-replica" } else { "remove-extra-offline-replica" }
}

fn repair(ctx: &PlanContext<'_>, region: &Region, fit: &Fit<'_>, rule: &RuleFit<'_>, old: &Member<'_>) -> Option<Plan> {
    let remove = |desc| Some(plan(region, desc, ctx.remove(region, &old.peer)?));
    let desc = if old.health == Health::Down { "replace-down-replica" } else { "replace-offline-replica" };
    let replace = |new| Some(plan(region, desc, ctx.replace(region, &old.peer, new)?));
    if rule.rule.votes() && !old.votes() {
        return remove("remove-orphan-peer");
    }
    let slot = Slot::vacant(rule, Some(old.peer.store_id));
    // Reuse a peer that an abandoned operator left behind before creating a new one.
    let can_take_over =
        |orphan: &&Member<'_>| is_usable(ctx, region, orphan) && orphan.store.is_some_and(|store| slot.accepts(store));
    match fit.orphans.iter().find(can_take_over) {
        Some(orphan) if orphan.health != Health::Healthy => None,
        Some(orphan) if old.votes() && !orphan.votes() => replace(orphan.peer),
        Some(_) => remove(removal_name(old)),
        None if should_recreate_in_place(ctx, region, &slot, old) => remove("remove-broken-replica"),
        None => replace(new_peer(ctx.best_store(region, &slot)?.id)),
    }
}

/// Returns whether to remove a down peer, such as a corrupt one, so that it can be recreated on the same store. This
/// requires that no other store can take the peer and that all other voters are healthy. The peer's store must also
/// have a healthy peer in another region whose leader is on the same store as this region's leader. Otherwise the
/// network between the two stores may be at fault, and a new peer would be unreachable too.
fn should_recreate_in_place(ctx: &PlanContext<'_>, region: &Region, slot: &Slot<'_>, old: &Member<'_>) -> bool {
    let voters = voters(region);
    old.store.is_some_and(|store| ctx.accepts_peers(store) && slot.accepts(store))
        && (voters.len() > 2 || !old.votes())
        && voters.iter().all(|peer| peer.id == old.peer.id || ctx.cluster.is_healthy(region, peer))
        && ctx.candidates(region, slot).next().is_none()
        && responds_in_another_region(ctx, region, &old.peer)
}

fn responds_in_another_region(ctx: &PlanContext<'_>, region: &Region, peer: &Peer) -> bool {
    let totals = region.leader.and_then(|leader| ctx.cluster.region_tree.store_totals(leader.store_id));
    let led = totals.into_iter().flat_map(|totals| totals.leaders_from(region.meta.id)).take(PROBED_REGIONS_MAX);
    let mut others = led.filter(|id| *id != region.meta.id).filter_map(|id| ctx.cluster.region(id));
    others.any(|other| peer_on(other, peer.store_id).is_some_and(|sibling| ctx.cluster.is_healthy(other, sibling)))
}
