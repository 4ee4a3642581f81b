//! Scattering: spreads the regions of a *group*, which the client names in its requests. The peers and the leader of
//! each region move to the stores that so far have the fewest peers and leaders of that group, as far as
//! the placement rules allow.

use super::fit::{Layout, LeaderRank};
use super::operator::{Kind, Plan};
use super::placement::{PlanContext, new_peer};
use super::slot::Slot;
use super::step::Step;
use super::view::StoreView;
use crate::region_tree::Region;
use base::Instant;
use proto::metapb::{Peer, PeerRole};
use std::collections::BTreeMap;

/// Maximum number of groups. The least recently used one is evicted.
const GROUPS_MAX: usize = 64;
/// Only this many bytes of a name are kept. Groups whose names differ later are spread as one.
const NAME_BYTES_MAX: usize = 1024;

/// The placements of each scatter group so far.
#[derive(Debug, Default)]
pub struct Groups(BTreeMap<Vec<u8>, Group>);

/// Peer and leader counts of one group, by store.
#[derive(Clone, Debug, Default)]
struct Group {
    peers: BTreeMap<u64, u64>,
    leaders: BTreeMap<u64, u64>,
    used: Instant,
}

/// What a client asks of a scatter.
#[derive(Clone, Copy, Debug)]
pub struct ScatterOptions<'a> {
    /// The name of the group.
    pub group: &'a str,
    /// Whether the moves neither heed the store limits nor count against them. BR and Lightning ask for that, because
    /// they scatter thousands of empty regions at once.
    pub skips_store_limit: bool,
}

impl ScatterOptions<'_> {
    /// Returns the options of a scatter within the store limits.
    pub fn of(group: &str) -> ScatterOptions<'_> {
        ScatterOptions { group, skips_store_limit: false }
    }
}

/// The placement chosen for one region.
#[derive(Clone, Debug, PartialEq)]
pub struct ScatterPlacement {
    /// The plan, or `None` if the region stays in place.
    pub plan: Option<Plan>,
    stores: Vec<u64>,
    leader: Option<u64>,
}

impl Groups {
    /// Plans the placement of one region of a group. Call [`Groups::record`] once the plan is admitted.
    pub fn plan(&self, ctx: &PlanContext<'_>, region: &Region, options: ScatterOptions<'_>) -> ScatterPlacement {
        let ScatterOptions { group, skips_store_limit } = options;
        let group = self.0.get(kept_name(group)).cloned().unwrap_or_default();
        let may_move = ctx.cluster.config.enable_joint_consensus && super::merge::is_fully_replicated(ctx, region);
        let pairs = if may_move { pick_moves(ctx, region, &group, skips_store_limit) } else { Vec::new() };
        let (mut steps, from) = ctx.replace_all(region, &pairs).unwrap_or_default();
        let layout = ctx.layout_after(region, &pairs).unwrap_or_else(|| Layout::of(&ctx.cluster, region));
        let after = |old: &Peer| pairs.iter().find(|(moved, _)| moved.id == old.id).map_or(*old, |(_, new)| *new);
        let stores = region.meta.peers.iter().map(|old| after(old).store_id).collect();
        let final_voters = region.meta.peers.iter().filter(|old| old.role() != PeerRole::Learner).map(after);
        let is_eligible = |peer: &Peer| {
            let store = ctx.cluster.stores.get(&peer.store_id);
            (peer.id == 0 || ctx.cluster.is_healthy(region, peer))
                && !ctx.cluster.is_evicted(peer.store_id)
                && store.is_some_and(StoreView::is_up)
                && layout.leader_rank(peer.store_id) == LeaderRank::Wanted
        };
        let leader_count = |peer: &Peer| group.leaders.get(&peer.store_id).copied().unwrap_or(0);
        // On a tie, the current leader stays.
        let transferee =
            final_voters.filter(is_eligible).min_by_key(|peer| (leader_count(peer), peer.store_id != from));
        if let Some(to) = transferee.filter(|to| to.store_id != from) {
            steps.push(Step::TransferLeader { from, to });
        }
        let leader = transferee.map(|peer| peer.store_id);
        let plan = (!steps.is_empty()).then(|| Plan {
            is_admin: true,
            is_charged: !skips_store_limit,
            ..Plan::new(region.meta.id, "scatter-region", Kind::Scatter, steps)
        });
        ScatterPlacement { plan, stores, leader }
    }

    /// Adds a region's placement to its group's counts.
    pub fn record(&mut self, group: &str, scattered: &ScatterPlacement, now: Instant) {
        let group = kept_name(group);
        if self.0.len() >= GROUPS_MAX && !self.0.contains_key(group) {
            let oldest = self.0.iter().min_by_key(|(_, group)| group.used).map(|(name, _)| name.clone());
            oldest.and_then(|name| self.0.remove(&name));
        }
        let group = self.0.entry(group.to_owned()).or_default();
        group.used = now;
        scattered.stores.iter().for_each(|store| *group.peers.entry(*store).or_default() += 1);
        scattered.leader.iter().for_each(|store| *group.leaders.entry(*store).or_default() += 1);
    }
}

fn kept_name(group: &str) -> &[u8] {
    &group.as_bytes()[..group.len().min(NAME_BYTES_MAX)]
}

/// Pairs each peer that should move with its replacement, on a store that has fewer peers of the group and does not
/// worsen the fit.
fn pick_moves(ctx: &PlanContext<'_>, region: &Region, group: &Group, skips_store_limit: bool) -> Vec<(Peer, Peer)> {
    let count = |store: u64| group.peers.get(&store).copied().unwrap_or(0);
    let mut pairs: Vec<(Peer, Peer)> = Vec::new();
    let mut fit = ctx.cluster.fit(region);
    for old in &region.meta.peers {
        let Some(slot) = ctx.cluster.stores.get(&old.store_id).and_then(|store| Slot::occupied(&fit, store)) else {
            continue;
        };
        let is_lighter = |store: &&StoreView| {
            count(store.id) < count(old.store_id)
                && pairs.iter().all(|(_, new)| new.store_id != store.id)
                && if skips_store_limit { ctx.keeps_up(store) } else { ctx.is_ready_for_peer(region, store) }
        };
        let Some(store) = ctx.candidates(region, &slot).filter(is_lighter).min_by_key(|store| count(store.id)) else {
            continue;
        };
        pairs.push((*old, new_peer(store.id)));
        // Later peers are isolated from this one at its new store.
        let members = fit.rules.iter_mut().flat_map(|rule| &mut rule.members);
        members.filter(|member| member.peer == *old).for_each(|member| member.store = Some(store));
    }
    pairs
}

#[cfg(test)]
mod tests {
    use super::super::testing::{NOW, TestCluster, heartbeat, voter};
    use super::*;

    #[test]
    fn peers_and_leaders_of_a_group_are_spread_evenly() {
        let mut env = TestCluster::new(6);
        let mut groups = Groups::default();
        for id in 1..=6 {
            let range = (format!("{id}"), format!("{}", id + 1));
            env.report(heartbeat(id, (&range.0, &range.1), 1, &[voter(1), voter(2), voter(3)]));
            let region = env.region_tree.by_id(id).expect("a region");
            let scattered = groups.plan(&env.context(), region, ScatterOptions::of("g"));
            groups.record("g", &scattered, NOW);
        }
        let group = &groups.0[kept_name("g")];
        assert_eq!(group.peers.values().sum::<u64>(), 18);
        assert!((1..=6).all(|store| group.peers[&store] == 3), "{group:?}");
        assert!(group.leaders.values().all(|leaders| *leaders <= 2), "{group:?}");
    }

    #[test]
    fn single_store_needs_no_plan() {
        let mut env = TestCluster::new(1);
        env.region(1, &[voter(1)]);
        let region = env.region_tree.by_id(1).expect("a region");
        assert_eq!(Groups::default().plan(&env.context(), region, ScatterOptions::of("")).plan, None);
    }

    #[test]
    fn least_recently_used_group_is_evicted() {
        let (mut groups, unmoved) =
            (Groups::default(), ScatterPlacement { plan: None, stores: vec![1], leader: Some(1) });
        for index in 0..=GROUPS_MAX {
            groups.record(&format!("{index}"), &unmoved, NOW + std::time::Duration::from_secs(index as u64));
        }
        assert!(groups.0.len() == GROUPS_MAX && !groups.0.contains_key(kept_name("0")));
        groups.record(&"g".repeat(1 << 20), &unmoved, NOW);
        assert_eq!(groups.0.keys().map(Vec::len).max(), Some(NAME_BYTES_MAX));
    }
}
