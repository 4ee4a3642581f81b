//! Removes the peers that no rule needs.

use super::super::fit::{Fit, Health, Layout, Member};
use super::super::operator::Plan;
use super::super::placement::PlanContext;
use super::super::view::voters;
use super::lost::removal_name;
use super::{Repair, has_its_voters, is_disabled, plan};
use crate::region_tree::Region;
use proto::metapb::Peer;

/// Plans the removal of one orphan. A healthy voter stays until the voting rules are met by healthy peers, and a
/// learner while it may have to replace a lost peer.
pub(super) fn check(ctx: &PlanContext<'_>, region: &Region, fit: &Fit<'_>) -> Option<Plan> {
    if fit.orphans.is_empty() || is_disabled(ctx, Repair::Extra) {
        return None;
    }
    let remove = |desc, peer: &Peer| Some(plan(region, desc, ctx.remove(region, peer)?));
    let has_lost_peer = fit.assigned().any(|(_, member)| member.is_lost());
    let may_go = |orphan: &&Member<'_>| ctx.controller.verdicts.allows_removal(&region.meta, &[orphan.peer.store_id]);
    if let Some(learner) =
        fit.orphans.iter().filter(may_go).find(|orphan| !orphan.votes() && (orphan.is_lost() || !has_lost_peer))
    {
        return remove("remove-orphan-peer", &learner.peer);
    }
    let worst = fit.orphans.iter().filter(|orphan| orphan.votes()).max_by_key(|orphan| orphan.health)?;
    let (wanted, _) = ctx.cluster.rules.wanted(region);
    match worst.health {
        Health::Healthy if has_its_voters(fit) => remove("remove-extra-replica", &fullest_spare(ctx, region, fit)?),
        Health::Healthy => None,
        _ if voters(region).len() <= wanted => None,
        Health::Unhealthy => remove("remove-extra-replica", &worst.peer),
        Health::Offline | Health::Down => remove(removal_name(worst), &worst.peer),
    }
}

/// Returns the voter on the fullest store among those without which the fit is as good.
fn fullest_spare(ctx: &PlanContext<'_>, region: &Region, fit: &Fit<'_>) -> Option<Peer> {
    let (layout, mean) = (Layout::of(&ctx.cluster, region), ctx.mean_capacity());
    let is_spare = |member: &&Member<'_>| layout.clone().without(member.peer.store_id).fit().scores().ge(fit.scores());
    let spare = fit.assigned().map(|(_, member)| member).filter(is_spare).chain(&fit.orphans);
    let scored = spare.filter(|member| member.votes()).filter_map(|m| Some((ctx.region_score(m.store?, mean), m.peer)));
    scored.max_by(|(a, _), (b, _)| a.total_cmp(b)).map(|(_, peer)| peer)
}
