//! Divides the memory of one kind of cache among the shards of a node, by their load.
//!
//! Each shard starts with an equal part. It publishes a [`Claim`] once a round, and derives its next capacity from all
//! claims. Nothing moves until some shard is *hungry*. A shard grows only into memory that others have given up.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use base::ShardId;

/// A shard with a higher id keeps its equal part.
const SHARDS_MAX: usize = 1024;
/// A shard keeps at least this fraction of its equal part.
const KEPT_DIVISOR: u64 = 32;

/// What one shard has and needs.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Claim {
    /// Its equal part.
    pub(crate) part: u64,
    pub(crate) capacity: u64,
    /// What it can use, or [`Claim::HUNGRY`].
    pub(crate) need: u64,
    /// Its recent lookups.
    pub(crate) load: u64,
}

impl Claim {
    /// The need of a shard whose misses a larger cache could serve.
    pub(crate) const HUNGRY: u64 = u64::MAX;

    fn kept(&self) -> u64 {
        self.part / KEPT_DIVISOR
    }
}

pub(crate) struct CachePool {
    /// The fields of each shard's claim. A reader may see those of two rounds, which the next round corrects.
    claims: Box<[[AtomicU64; 4]]>,
    len: AtomicUsize,
}

impl Default for CachePool {
    fn default() -> CachePool {
        CachePool { claims: (0..SHARDS_MAX).map(|_| Default::default()).collect(), len: AtomicUsize::new(0) }
    }
}

impl CachePool {
    /// Publishes the claim of `shard`. The default one withdraws it.
    pub(crate) fn publish(&self, shard: ShardId, Claim { part, capacity, need, load }: Claim) {
        let Some(fields) = self.claims.get(shard.0 as usize) else { return };
        fields.iter().zip([part, capacity, need, load]).for_each(|(field, value)| field.store(value, Ordering::SeqCst));
        self.len.fetch_max(shard.0 as usize + 1, Ordering::SeqCst);
    }

    fn claims(&self) -> Vec<Claim> {
        let read = |fields: &[AtomicU64; 4]| {
            let [part, capacity, need, load] = fields.each_ref().map(|field| field.load(Ordering::SeqCst));
            Claim { part, capacity, need, load }
        };
        self.claims[..self.len.load(Ordering::SeqCst)].iter().map(read).collect()
    }

    /// Publishes `claim`, and returns the capacity that `shard` takes now.
    pub(crate) fn next_capacity(&self, shard: ShardId, claim: Claim) -> u64 {
        self.publish(shard, claim);
        let capacity = choose(&self.claims(), shard.0 as usize).unwrap_or(claim.capacity);
        self.publish(shard, Claim { capacity, ..claim });
        // Two shards may have seen the same free memory. At least the later one notices.
        if capacity > claim.capacity && free(&self.claims()).is_none() {
            self.publish(shard, claim);
            return claim.capacity;
        }
        capacity
    }
}

/// Returns the memory that no shard has, or `None` if they have too much.
fn free(claims: &[Claim]) -> Option<u64> {
    claims.iter().map(|claim| claim.part).sum::<u64>().checked_sub(claims.iter().map(|claim| claim.capacity).sum())
}

/// Returns a new capacity for the shard at `index`. A change may cost a cache its contents, so small ones are left out.
fn choose(claims: &[Claim], index: usize) -> Option<u64> {
    let (own, Some(free)) = (claims.get(index)?, free(claims)) else {
        // A shard has left, or the setting has fallen.
        return Some(claims[index].capacity.min(claims[index].part));
    };
    if claims.iter().all(|claim| claim.need != Claim::HUNGRY) {
        return None;
    }
    let targets = divide(claims);
    let is_short = |(claim, target): (&Claim, &u64)| claim.need == Claim::HUNGRY && claim.capacity < target / 4 * 3;
    let (target, grown) = (targets[index], targets[index].min(own.capacity + free));
    if own.need > own.capacity && grown > own.capacity + own.capacity / 32 {
        return Some(grown);
    }
    (target < own.capacity / 16 * 15 && claims.iter().zip(&targets).any(is_short)).then_some(target)
}

/// Returns what each shard should have: what it always keeps, and of the rest a share by its load, up to its need.
fn divide(claims: &[Claim]) -> Vec<u64> {
    let mut targets: Vec<u64> = claims.iter().map(Claim::kept).collect();
    let mut left: u64 = claims.iter().map(|claim| claim.part - claim.kept()).sum();
    let (wanted, weight) = (|claim: &Claim| claim.need.saturating_sub(claim.kept()), |claim: &Claim| claim.load + 1);
    let mut order: Vec<usize> = (0..claims.len()).collect();
    // The modest ones come first, so that the others get what those leave.
    order.sort_by_key(|index| wanted(&claims[*index]) / weight(&claims[*index]));
    let mut weights: u64 = claims.iter().map(weight).sum();
    for index in order {
        let claim = &claims[index];
        let share = wanted(claim).min((u128::from(left) * u128::from(weight(claim)) / u128::from(weights)) as u64);
        targets[index] += share;
        (left, weights) = (left - share, weights - weight(claim));
    }
    targets
}

#[cfg(test)]
mod tests {
    use super::*;

    const PART: u64 = 16 << 20;

    /// Runs ten rounds of shards with these working sets and loads. The total is never exceeded.
    fn settle(pool: &CachePool, capacities: &mut [u64], work: impl Fn(usize) -> (u64, u64)) {
        for index in (0..10).flat_map(|_| 0..capacities.len()).collect::<Vec<_>>() {
            let ((bytes, load), capacity) = (work(index), capacities[index]);
            let need = if bytes > capacity && load > 0 { Claim::HUNGRY } else { 2 * bytes.min(capacity) };
            capacities[index] = pool.next_capacity(ShardId(index as _), Claim { part: PART, capacity, need, load });
            assert!(capacities.iter().sum::<u64>() <= PART * capacities.len() as u64);
        }
    }

    #[test]
    fn memory_follows_a_hot_shard_also_from_full_idle_caches() {
        let (pool, mut capacities) = (CachePool::default(), [PART; 16]);
        for hot in [3, 12] {
            settle(&pool, &mut capacities, |index| (100 * PART, if index == hot { 1_000_000 } else { 0 }));
            assert!(capacities[hot] > 15 * PART, "{capacities:?}");
            assert!(capacities.iter().all(|capacity| *capacity >= PART / KEPT_DIVISOR));
        }
        settle(&pool, &mut capacities, |_| (100 * PART, 1000));
        assert!(capacities.iter().all(|capacity| *capacity >= PART / 4 * 3), "{capacities:?}");
    }

    #[test]
    fn nothing_moves_while_all_fit_or_all_are_about_as_busy() {
        let (pool, mut capacities) = (CachePool::default(), [PART; 16]);
        settle(&pool, &mut capacities, |index| (PART / 2, 1000 * index as u64));
        settle(&pool, &mut capacities, |index| (100 * PART, 1000 + 20 * index as u64));
        assert_eq!(capacities, [PART; 16]);
    }

    #[test]
    fn a_hungry_shard_leaves_a_busier_one_what_it_uses() {
        let (pool, mut capacities) = (CachePool::default(), [PART; 2]);
        settle(&pool, &mut capacities, |index| [(PART / 4, 1_000_000), (100 * PART, 10)][index]);
        assert_eq!(capacities, [PART / 2, PART / 2 * 3]);
    }

    #[test]
    fn a_shard_that_leaves_takes_its_part_along() {
        let (pool, mut capacities) = (CachePool::default(), [PART; 2]);
        settle(&pool, &mut capacities, |index| (100 * PART, 1000 * (1 - index as u64)));
        pool.publish(ShardId(1), Claim::default());
        settle(&pool, &mut capacities[..1], |_| (100 * PART, 1000));
        assert_eq!(capacities[0], PART);
    }
}
