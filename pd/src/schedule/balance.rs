//! The schedulers: balance-leader, balance-region and evict-leader.
//!
//! A store's *score* is its leader count (leader score) or the size of its peers (region score), divided by its weight.
//! The region score is also scaled by the store's capacity.
//!
//! Each call plans at most one operator and checks a bounded number of regions. A balance plan always narrows the gap
//! between two stores, so the sum of squared scores falls and balancing terminates.

use super::merge::is_fully_replicated;
use super::operator::{Kind, Plan};
use super::placement::{PlanContext, StorePreference, new_peer, other_stores};
use super::step::Step;
use super::view::{StoreView, peer_on, voters};
use crate::region_tree::{Region, StoreTotals};
use base::Prng;

/// Regions sampled per store in one call.
const SAMPLE_SIZE: usize = 8;
/// Stores are balanced if their scores differ by less than `mean / TOLERANCE`.
const TOLERANCE: f64 = 50.0;

/// Plans a leader transfer away from a store whose leader score is at or above the mean.
pub fn balance_leader(ctx: &PlanContext<'_>, prng: &mut Prng) -> Option<Plan> {
    let stores = by_score(ctx, |store| ctx.leader_score(store.id));
    let mean = mean(&stores);
    stores.iter().filter(|(score, _)| *score >= mean).find_map(|(score, source)| {
        // The floor on weights prevents a division by zero.
        let weight = ctx.cluster.config.weight(source.id).leader.max(0.01);
        // The source's score after it has given up one leader and the tolerance. The target must not end up above it.
        let target_score_max = score - (1.0 + (mean / TOLERANCE).floor()) / weight;
        let pick_transferee = |region: &Region| {
            let to = ctx.pick_transferee(region, &[source.id]).filter(|_| ctx.cluster.labels.may_balance(region))?;
            let target = ctx.cluster.stores.get(&to.store_id).filter(|store| is_target(ctx, store))?;
            let share = 1.0 / ctx.cluster.config.weight(target.id).leader.max(0.01);
            (ctx.leader_score(target.id) + share <= target_score_max).then_some(to)
        };
        let totals = ctx.cluster.region_tree.store_totals(source.id);
        pick(ctx, totals, StoreTotals::leaders_from, prng, |region| {
            let steps = vec![Step::TransferLeader { from: source.id, to: pick_transferee(region)? }];
            Some(Plan::new(region.meta.id, "balance-leader", Kind::Leader, steps))
        })
    })
}

/// Plans a peer move away from a store whose region score is at or above the mean.
pub fn balance_region(ctx: &PlanContext<'_>, prng: &mut Prng) -> Option<Plan> {
    if !ctx.cluster.has_stores_for_replicas() {
        return None;
    }
    let capacity = ctx.mean_capacity();
    let stores = by_score(ctx, |store| ctx.region_score(store, capacity));
    let mean = mean(&stores);
    stores.iter().filter(|(score, _)| *score >= mean).find_map(|(score, source)| {
        let totals = ctx.cluster.region_tree.store_totals(source.id);
        pick(ctx, totals, StoreTotals::peers_from, prng, |region| {
            let old = peer_on(region, source.id)
                .filter(|_| ctx.cluster.labels.may_balance(region))
                .filter(|_| is_fully_replicated(ctx, region) && !ctx.is_colocating(region))?;
            // The target must be isolated from the other peers at least as well as the source is.
            let limit = ctx.crowding(source, &other_stores(region, Some(old)));
            let target = ctx.best_store(region, Some(old), StorePreference::LeastLoaded(&limit))?;
            let load = region.load_mib() as f64;
            let (source_delta, target_delta) = (ctx.scale(source, load, capacity), ctx.scale(target, load, capacity));
            // How far the source's score would still be above the target's after the move.
            let gap = score - source_delta - ctx.region_score(target, capacity) - target_delta;
            if gap < (mean / TOLERANCE).max(source_delta.min(target_delta)) {
                return None;
            }
            let steps = ctx.replace(region, old, new_peer(target.id))?;
            Some(Plan::new(region.meta.id, "balance-region", Kind::Region, steps))
        })
    })
}

/// Plans a leader transfer away from `store`.
pub fn evict_leader(ctx: &PlanContext<'_>, store: u64, prng: &mut Prng) -> Option<Plan> {
    pick(ctx, ctx.cluster.region_tree.store_totals(store), StoreTotals::leaders_from, prng, |region| {
        let to = ctx.pick_transferee(region, &[store]).filter(|to| !ctx.cluster.is_evicted(to.store_id))?;
        let steps = vec![Step::TransferLeader { from: store, to }];
        Some(Plan::new(region.meta.id, "evict-leader", Kind::Leader, steps))
    })
}

fn is_target(ctx: &PlanContext<'_>, store: &StoreView) -> bool {
    store.is_up() && !store.is_busy && !store.is_slow() && !ctx.cluster.is_evicted(store.id)
}

/// Returns the stores that take part in balancing, by descending score.
fn by_score<'a>(ctx: &PlanContext<'a>, score: impl Fn(&StoreView) -> f64) -> Vec<(f64, &'a StoreView)> {
    let is_eligible = |store: &&StoreView| store.is_up() && store.is_tikv() && store.is_connected(ctx.cluster.now);
    let mut stores: Vec<_> =
        ctx.cluster.stores.values().filter(is_eligible).map(|store| (score(store), store)).collect();
    stores.sort_by(|(a, _), (b, _)| b.total_cmp(a));
    stores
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
