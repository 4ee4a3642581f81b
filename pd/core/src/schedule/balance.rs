//! The schedulers: balance-leader, balance-region and evict-leader.
//!
//! A store's *score* is the count or size of its leaders (leader score) or the size of its peers (region score), divided
//! by its weight. The region score is also scaled by the store's capacity.
//!
//! Each call plans at most one operator and checks a bounded number of regions. A balance plan always narrows the gap
//! between two stores, so the sum of squared scores falls and balancing terminates. It never worsens a region's fit.
//! Any store can be a source, because rules and zones may confine its regions to stores that are all below the mean.
//! Free space goes before scores: peers leave a store that is low on it, and none moves from ample space to less.

use super::config::LeaderPolicy;
use super::fit::{Layout, LeaderRank};
use super::merge::is_fully_replicated;
use super::operator::{Kind, Plan};
use super::placement::{PlanContext, new_peer};
use super::step::Step;
use super::store_limit::{LimitType, cost};
use super::view::{StoreView, peer_on, voters};
use crate::region_tree::{Region, StoreTotals};
use base::Prng;
use proto::metapb::Peer;

/// Regions sampled per store in one call.
const SAMPLE_SIZE: usize = 8;
/// Source stores per call: this many with the highest scores, and as many of the others.
const SOURCES: usize = 6;
/// Without `tolerant-size-ratio`, stores are balanced if their scores differ by less than `mean / TOLERANCE`.
const TOLERANCE: f64 = 50.0;
/// A store sheds peers below this multiple of the free space at `low-space-ratio`. The margin keeps them from returning.
const SHEDDING_SPACE: f64 = 0.75;

/// Plans a leader transfer to a store with a lower leader score.
pub fn balance_leader(ctx: &PlanContext<'_>, prng: &mut Prng) -> Option<Plan> {
    let stores = by_score(ctx, |store| ctx.leader_score(store.id));
    let by_size = ctx.cluster.config.leader_schedule_policy == LeaderPolicy::Size;
    let tolerance = tolerance(ctx, &stores, by_size);
    let mut sources = sources(&stores, tolerance, prng);
    sources.retain(|(_, source)| !ctx.is_granted(source.id));
    sources.into_iter().find_map(|(score, source)| {
        // The floor on weights prevents a division by zero.
        let weight = ctx.cluster.config.weight(source.id).leader.max(0.01);
        let pick_transferee = |region: &Region| {
            let amount = if by_size { region.size_mib() as f64 } else { 1.0 };
            if amount <= 0.0 || ctx.is_placed_by_load(region, source.id) {
                return None;
            }
            // The source's score without this leader and the tolerance. The target must not end up above it.
            let target_score_max = score - (amount + tolerance.floor()) / weight;
            let has_room = |peer: &Peer| {
                let share = amount / ctx.cluster.config.weight(peer.store_id).leader.max(0.01);
                ctx.leader_score(peer.store_id) + share <= target_score_max && ctx.accepts_leaders(peer.store_id)
            };
            // The scores are tested first, because ranking the peers costs a fit for each.
            let is_worthwhile = region.meta.peers.iter().any(has_room) && ctx.may_balance(region);
            is_worthwhile.then(|| ctx.pick_transferee(region, &[source.id]))?.filter(has_room)
        };
        let totals = ctx.cluster.region_tree.store_totals(source.id);
        pick(ctx, totals, StoreTotals::leaders_from, prng, |region| {
            let steps = vec![Step::TransferLeader { from: source.id, to: pick_transferee(region)? }];
            Some(Plan::new(region.meta.id, "balance-leader", Kind::Leader, steps))
        })
    })
}

/// Plans a peer move to a store with a lower region score, or away from a store that is low on space.
pub fn balance_region(ctx: &PlanContext<'_>, prng: &mut Prng) -> Option<Plan> {
    let capacity = ctx.mean_capacity();
    let stores = by_score(ctx, |store| ctx.region_score(store, capacity));
    if let Some(plan) = relieve_full_store(ctx, &stores, prng) {
        return Some(plan);
    }
    let tolerance = tolerance(ctx, &stores, true);
    sources(&stores, tolerance, prng).into_iter().find_map(|(score, source)| {
        let totals = ctx.cluster.region_tree.store_totals(source.id);
        pick(ctx, totals, StoreTotals::peers_from, prng, |region| {
            let load = region.load_mib() as f64;
            let narrows_gap = |(target_score, target): &&(f64, &StoreView)| {
                let (source_delta, target_delta) =
                    (ctx.scale(source, load, capacity), ctx.scale(target, load, capacity));
                // How far the source's score would still be above the target's after the move.
                let gap = score - source_delta - target_score - target_delta;
                gap >= tolerance.max(source_delta.min(target_delta))
            };
            let lighter = stores.iter().rev().take_while(|(other, _)| score - other > tolerance);
            let has_space = |store: &&&StoreView| ctx.has_ample_space(store) || !ctx.has_ample_space(source);
            let mut targets = lighter.filter(narrows_gap).map(|(_, store)| store).filter(has_space).peekable();
            targets.peek()?;
            let old = peer_on(region, source.id)
                .filter(|_| ctx.may_balance(region) && !ctx.is_placed_by_load(region, source.id))
                .filter(|_| is_fully_replicated(ctx, region) && !ctx.is_colocating(region))?;
            let slot = ctx.slot_of(region, old)?;
            let target = targets.find(|store| {
                slot.accepts(store) && ctx.may_hold(region, store) && ctx.is_ready_for_peer(region, store)
            })?;
            let steps = ctx.replace(region, old, new_peer(target.id))?;
            Some(Plan::new(region.meta.id, "balance-region", Kind::Region, steps))
        })
    })
}

/// Plans a peer move from a store that is low on space to one with ample space, whatever their scores.
fn relieve_full_store(ctx: &PlanContext<'_>, stores: &[(f64, &StoreView)], prng: &mut Prng) -> Option<Plan> {
    let (stores, config) = (stores.iter().rev().map(|(_, store)| *store), ctx.cluster.config);
    let is_full = |store: &StoreView| {
        (store.available as f64) < store.capacity as f64 * (1.0 - config.low_space_ratio) * SHEDDING_SPACE
    };
    let targets = Vec::from_iter(stores.clone().filter(|store| ctx.has_ample_space(store)));
    let mut sources = Vec::from_iter(stores.filter(|store| !targets.is_empty() && is_full(store)));
    prng.shuffle(&mut sources);
    sources.into_iter().take(SOURCES).find_map(|source| {
        pick(ctx, ctx.cluster.region_tree.store_totals(source.id), StoreTotals::peers_from, prng, |region| {
            let (rates, cost) = (config.rates(source.id), cost(region.size_mib()));
            let old = peer_on(region, source.id)
                .filter(|_| {
                    ctx.controller.limits.is_available(ctx.cluster.now, source.id, LimitType::Remove, rates, cost)
                })
                .filter(|_| ctx.cluster.labels.may_balance(region) && is_fully_replicated(ctx, region))?;
            let slot = ctx.slot_of(region, old)?;
            let target = targets.iter().find(|store| {
                slot.accepts(store) && ctx.may_hold(region, store) && ctx.is_ready_for_peer(region, store)
            })?;
            let steps = ctx.replace(region, old, new_peer(target.id))?;
            Some(Plan::new(region.meta.id, "balance-region", Kind::Region, steps))
        })
    })
}

/// Plans a leader transfer away from `store`. If no other peer meets a rule for the leader, any voter takes over that
/// its rule allows to lead.
pub fn evict_leader(ctx: &PlanContext<'_>, store: u64, prng: &mut Prng) -> Option<Plan> {
    pick(ctx, ctx.cluster.region_tree.store_totals(store), StoreTotals::leaders_from, prng, |region| {
        let layout = Layout::of(&ctx.cluster, region);
        let best = ctx.best_leader(region, &layout, |other| other != store && !ctx.cluster.is_evicted(other));
        let (_, to) = best.filter(|(rank, _)| *rank <= layout.leader_rank(store).max(LeaderRank::Substitute))?;
        let steps = vec![Step::TransferLeader { from: store, to }];
        Some(Plan::new(region.meta.id, "evict-leader", Kind::Leader, steps))
    })
}

/// Samples the stores whose scores exceed the lowest by more than `margin`. `stores` and the result are by descending
/// score.
fn sources<'a>(stores: &[(f64, &'a StoreView)], margin: f64, prng: &mut Prng) -> Vec<(f64, &'a StoreView)> {
    let lowest = stores.last().map_or(0.0, |(score, _)| *score);
    let mut sources: Vec<_> = stores.iter().copied().take_while(|(score, _)| score - lowest > margin).collect();
    if sources.len() > 2 * SOURCES {
        prng.shuffle(&mut sources[SOURCES..]);
        sources.truncate(2 * SOURCES);
        sources.sort_by(|(a, _), (b, _)| b.total_cmp(a));
    }
    sources
}

/// Returns the stores that take part in balancing, by descending score.
fn by_score<'a>(ctx: &PlanContext<'a>, score: impl Fn(&StoreView) -> f64) -> Vec<(f64, &'a StoreView)> {
    let is_eligible = |store: &&StoreView| store.is_up() && store.is_tikv() && store.is_connected(ctx.cluster.now);
    let mut stores: Vec<_> =
        ctx.cluster.stores.values().filter(is_eligible).map(|store| (score(store), store)).collect();
    stores.sort_by(|(a, _), (b, _)| b.total_cmp(a));
    stores
}

/// Returns the difference of scores within which stores count as balanced. The scores are in MiB if `by_size` is set.
fn tolerance(ctx: &PlanContext<'_>, stores: &[(f64, &StoreView)], by_size: bool) -> f64 {
    let ratio = ctx.cluster.config.tolerant_size_ratio;
    if ratio <= 0.0 {
        return mean(stores) / TOLERANCE;
    }
    let totals = stores.iter().filter_map(|(_, store)| ctx.cluster.region_tree.store_totals(store.id));
    let (mib, peers) = totals.fold((0, 0), |(mib, peers), totals| (mib + totals.load_mib, peers + totals.regions()));
    if by_size { ratio * mib as f64 / peers.max(1) as f64 } else { ratio }
}

fn mean(stores: &[(f64, &StoreView)]) -> f64 {
    let sum: f64 = stores.iter().map(|(score, _)| score).sum();
    if stores.is_empty() { 0.0 } else { sum / stores.len() as f64 }
}

/// Samples a store's regions, starting at a random id, and returns the first plan.
fn pick<'a, I: Iterator<Item = u64> + 'a>(
    ctx: &PlanContext<'a>,
    totals: Option<&'a StoreTotals>,
    from: impl Fn(&'a StoreTotals, u64) -> I,
    prng: &mut Prng,
    plan: impl Fn(&Region) -> Option<Plan>,
) -> Option<Plan> {
    let totals = totals?;
    let (first, last) = totals.bounds()?;
    let regions = from(totals, prng.range(first, last + 1)).take(SAMPLE_SIZE);
    regions
        .filter_map(|id| ctx.cluster.region(id))
        .filter(|region| ctx.is_schedulable(region) && ctx.cluster.has_quorum(region, &voters(region)))
        .find_map(plan)
}

#[cfg(test)]
mod tests {
    use super::super::testing::{TestCluster, heartbeat, voter};
    use super::*;

    /// Returns the stores that gain and lose a peer, if all `regions` are on the first three of four.
    fn planned(regions: u64, free_gib: [u64; 4]) -> Option<(u64, u64)> {
        let mut env = TestCluster::new(4);
        for id in 10..10 + regions {
            env.report(heartbeat(id, (&id.to_string(), &(id + 1).to_string()), 1, &[1, 2, 3].map(voter)));
        }
        for (store, free) in env.stores.values_mut().zip(free_gib) {
            (store.capacity, store.available) = (100 << 30, free << 30);
        }
        match &balance_region(&env.context(), &mut Prng::new(1))?.steps[..] {
            [Step::AddLearner(new), .., Step::RemovePeer(old)] => Some((new.store_id, old.store_id)),
            steps => panic!("{steps:?}"),
        }
    }

    #[test]
    fn high_space_ratio_decides_which_stores_get_peers() {
        let gains = |high_space_ratio, free: u64| {
            let mut env = TestCluster::new(4);
            env.config.high_space_ratio = high_space_ratio;
            for id in 10..30_u64 {
                env.report(heartbeat(id, (&id.to_string(), &(id + 1).to_string()), 1, &[1, 2, 3].map(voter)));
            }
            for (store, free) in env.stores.values_mut().zip([90, 90, 90, free]) {
                (store.capacity, store.available) = (100 << 30, free << 30);
            }
            balance_region(&env.context(), &mut Prng::new(1)).is_some()
        };
        assert_eq!([gains(0.0, 40), gains(0.5, 40), gains(0.0, 25), gains(0.78, 25)], [true, false, false, true]);
    }

    #[test]
    fn peers_leave_a_full_store_and_do_not_return_while_it_is_nearly_full() {
        assert_eq!(planned(1, [90, 3, 90, 90]), Some((4, 2)));
        assert_eq!(planned(1, [90, 18, 90, 90]), None);
        assert_eq!(planned(1, [90, 3, 90, 25]), None);
        assert_eq!(planned(20, [90, 90, 90, 25]), None);
        assert!(planned(20, [25; 4]).is_some() && planned(20, [90; 4]).is_some());
    }
}
