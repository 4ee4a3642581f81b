//! The policy that balances load between a node's cores by migrating regions.
//!
//! ```text
//!  every round: each region's load ─▶ moving average (half old, half new)
//!  the same core is overloaded for several rounds
//!     └▶ migrate the region to the idlest core that most lowers the higher of both loads; then cool down
//! ```
//!
//! The policy is pure: the caller passes in the load and the time. It proposes one migration at a time, and only for a
//! gain of at least 10%, so a single hot region stays in place.
//!
//! The region map balances region *counts*. It uses [`BalancePolicy::migration_cost`] to pick the least loaded region
//! that does not overload the target, so neither balancer undoes the other's work.

use std::collections::BTreeMap;
use std::time::Duration;

use base::{CoreId, Instant, RegionId, ShardId};

use super::work::RegionWork;

/// Cooldown after a failed migration. An election finishes within this time.
//RENAME STAYS_FOR FAILURE_COOLDOWN
const STAYS_FOR: Duration = Duration::from_secs(2);

/// Settings of [`BalancePolicy`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
//RENAME SpreadConfig BalanceConfig
pub struct SpreadConfig {
    /// Interval between rounds; zero disables load balancing. Each round visits the regions of every core.
    //RENAME beat interval
    pub beat: Duration,
    /// Consecutive rounds for which the same core must be overloaded. Shorter bursts end before a migration would.
    //RENAME beats rounds
    pub beats: u32,
    /// Overload threshold in percent of the mean core load. Latency suffers from saturation, not from imbalance, so a
    /// small excess is not worth a copy.
    //RENAME above_percent overload_percent
    pub above_percent: u64,
    /// Node load per round below which nothing migrates. The default is about 1,000 requests per second.
    //RENAME work_min load_min
    pub work_min: u64,
    /// How long a migrated region stays in place.
    //RENAME rest cooldown
    pub rest: Duration,
}

impl Default for SpreadConfig {
    fn default() -> SpreadConfig {
        SpreadConfig {
            beat: Duration::from_secs(2),
            beats: 5,
            above_percent: 130,
            work_min: 2000,
            rest: Duration::from_secs(60),
        }
    }
}

/// A proposed migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
//RENAME Wish MigrationPlan
pub struct Wish {
    /// The region to migrate.
    pub region: RegionId,
    /// The destination shard.
    pub target: ShardId,
}

/// Tracks the load of a node's cores and proposes migrations.
#[derive(Debug, Default)]
//RENAME Spread BalancePolicy
pub struct Spread {
    config: SpreadConfig,
    /// The shards that take part in migrations, with their cores.
    //RENAME homes shard_cores
    homes: BTreeMap<ShardId, CoreId>,
    regions: BTreeMap<RegionId, (ShardId, u64)>,
    /// The load per core, and in total.
    loads: BTreeMap<CoreId, u64>,
    total: u64,
    /// The overloaded core, and for how many rounds it has been overloaded.
    //RENAME above overloaded
    above: Option<(CoreId, u32)>,
    /// When each region's cooldown ends.
    //RENAME rests cooldowns
    rests: BTreeMap<RegionId, Instant>,
}

impl Spread {
    /// Creates a policy without history. `shard_cores` lists the shards that take part in migrations, with their cores.
    pub fn new(config: SpreadConfig, shard_cores: impl IntoIterator<Item = (ShardId, CoreId)>) -> Spread {
        Spread { config, homes: shard_cores.into_iter().collect(), ..Spread::default() }
    }

    /// Adds the load since the last round, and returns a migration if one is due. `may_migrate` returns false for
    /// regions that are pinned to their shard.
    ///
    /// Runs on core 0, in time linear in the number of recently active regions.
    //RENAME beat run_round
    pub fn beat(
        &mut self,
        now: Instant,
        samples: &[RegionWork],
        may_migrate: impl Fn(RegionId) -> bool,
    ) -> Option<Wish> {
        self.learn(samples);
        self.rests.retain(|_, until| now < *until);
        let Some(core) = self.core_above() else {
            self.above = None;
            return None;
        };
        let rounds = self.above.filter(|(before, _)| *before == core).map_or(1, |(_, rounds)| rounds + 1);
        self.above = Some((core, rounds));
        if rounds < self.config.beats {
            return None;
        }
        let plan = self.best_move(core, may_migrate)?;
        self.above = None;
        self.moves(now, plan.region);
        Some(plan)
    }

    /// Starts the cooldown of a region that migrates for any reason.
    //RENAME moves record_migration
    pub fn moves(&mut self, now: Instant, region: RegionId) {
        self.rests_for(now, region, self.config.rest);
    }

    /// Starts a short cooldown after a failed migration, so that other regions are tried first.
    //RENAME stays record_failure
    pub fn stays(&mut self, now: Instant, region: RegionId) {
        self.rests_for(now, region, STAYS_FOR);
    }

    //RENAME rests_for start_cooldown
    fn rests_for(&mut self, now: Instant, region: RegionId, cooldown: Duration) {
        self.rests.retain(|_, until| now < *until);
        self.rests.insert(region, now + cooldown);
    }

    /// Returns the load that `region` would add to `target`, or `None` if it is cooling down or would overload it.
    //RENAME price migration_cost
    pub fn price(&self, now: Instant, region: RegionId, target: ShardId) -> Option<u64> {
        if self.rests.get(&region).is_some_and(|until| now < *until) {
            return None;
        }
        let region_load = self.regions.get(&region).map_or(0, |(_, region_load)| *region_load);
        let is_idle = region_load == 0 || self.total < self.config.work_min;
        let Some(load) = self.homes.get(&target).and_then(|core| self.loads.get(core)).filter(|_| !is_idle) else {
            return Some(region_load);
        };
        (!self.is_above(load + region_load)).then_some(region_load)
    }

    /// Averages each region's old and new load. A region without history takes its new load.
    //RENAME learn update_loads
    fn learn(&mut self, samples: &[RegionWork]) {
        let mut sums: BTreeMap<RegionId, (ShardId, u64)> = BTreeMap::new();
        for sample in samples {
            // A region that has migrated during the round is counted on both shards.
            let sum = sums.entry(sample.region).or_default();
            *sum = (sample.shard, sum.1 + sample.work);
        }
        let known = std::mem::take(&mut self.regions);
        for (region, (shard, before)) in &known {
            let (shard, new) = sums.get(region).copied().unwrap_or((*shard, 0));
            sums.insert(*region, (shard, (before + new) / 2));
        }
        sums.retain(|_, (_, region_load)| *region_load > 0);
        self.regions = sums;
        self.loads = self.homes.values().map(|core| (*core, 0)).collect();
        for (shard, region_load) in self.regions.values() {
            if let Some(load) = self.homes.get(shard).and_then(|core| self.loads.get_mut(core)) {
                *load += region_load;
            }
        }
        self.total = self.loads.values().sum();
    }

    //RENAME is_above is_overloaded
    fn is_above(&self, load: u64) -> bool {
        let (load, total, cores) = (u128::from(load), u128::from(self.total), self.loads.len() as u128);
        load * cores * 100 > total * u128::from(self.config.above_percent)
    }

    /// Returns the busiest core if it is overloaded.
    //RENAME core_above overloaded_core
    fn core_above(&self) -> Option<CoreId> {
        let (core, load) = self.loads.iter().max_by_key(|(core, load)| (**load, std::cmp::Reverse(**core)))?;
        (self.total >= self.config.work_min && self.is_above(*load)).then_some(*core)
    }

    //RENAME best_move best_migration
    fn best_move(&self, from: CoreId, may_migrate: impl Fn(RegionId) -> bool) -> Option<Wish> {
        let (to, low) = self.loads.iter().min_by_key(|(core, load)| (**load, **core))?;
        let high = self.loads.get(&from)?;
        let after = |region_load: u64| (high - region_load).max(low + region_load);
        let candidates = self.regions.iter().filter(|(region, (shard, region_load))| {
            *region_load > 0
                && self.homes.get(shard) == Some(&from)
                && !self.rests.contains_key(region)
                && may_migrate(**region)
        });
        let (region, (_, region_load)) =
            candidates.min_by_key(|(region, (_, region_load))| (after(*region_load), **region))?;
        if after(*region_load) * 10 > high * 9 {
            return None;
        }
        Some(Wish { region: *region, target: self.idlest_shard(*to)? })
    }

    /// Returns the least loaded shard of `core`.
    fn idlest_shard(&self, core: CoreId) -> Option<ShardId> {
        let load_of = |id: ShardId| -> u64 {
            self.regions.values().filter(|(shard, _)| *shard == id).map(|(_, load)| load).sum()
        };
        let shards = self.homes.iter().filter(|(_, owner)| **owner == core).map(|(shard, _)| *shard);
        shards.min_by_key(|shard| (load_of(*shard), *shard))
    }
}
