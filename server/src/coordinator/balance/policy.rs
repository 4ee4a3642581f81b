//! The policy that balances load between a node's cores if PD does not.
//!
//! ```text
//!  every round: each region's load ─▶ moving average (half old, half new)
//!  the same core is overloaded for several rounds
//!     └▶ migrate one of its regions to the idlest core ─▶ that region stays in place for a cooldown
//! ```
//!
//! A region's *load* is counted per round, in units of about one request: one per read, write or applied Raft entry,
//! plus one per 16 keys and per 4 KiB. A core's load is the sum over its regions, plus the load of its connections.
//!
//! The policy is pure: the caller passes in the load and the time. It proposes one migration at a time, and only if the
//! higher load of the two cores drops by at least 10%, so a single hot region stays in place.
//!
//! The region map balances region *counts*. It uses [`BalancePolicy::migration_cost`] to pick the least loaded region
//! that does not overload the target, so neither balancer undoes the other's work.

use std::collections::BTreeMap;
use std::time::Duration;

use base::{CoreId, Instant, RegionId, ShardId};

use crate::config::BalanceConfig;

/// Cooldown after a failed migration. An election finishes within this time.
const FAILURE_COOLDOWN: Duration = Duration::from_secs(2);

/// The load of one region in one round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RegionLoad {
    /// The shard that served the region.
    pub shard: ShardId,
    /// The region.
    pub region: RegionId,
    /// The load in units.
    pub load: u64,
}

/// A proposed migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the field names say it all")]
pub struct MigrationPlan {
    pub region: RegionId,
    pub target: ShardId,
}

/// Tracks the load of a node's cores and proposes migrations.
#[derive(Debug, Default)]
pub struct BalancePolicy {
    config: BalanceConfig,
    /// The shards that take part in migrations, with their cores.
    shard_cores: BTreeMap<ShardId, CoreId>,
    /// Each active region's shard, and the moving average of its load.
    regions: BTreeMap<RegionId, (ShardId, u64)>,
    /// The load per core.
    loads: BTreeMap<CoreId, u64>,
    /// The part of it that comes from connections, indexed by core.
    connection_loads: Vec<u64>,
    /// The load of all regions.
    total: u64,
    /// The overloaded core, and for how many rounds it has been overloaded.
    overloaded: Option<(CoreId, u32)>,
    /// When each region's cooldown ends.
    cooldowns: BTreeMap<RegionId, Instant>,
}

impl BalancePolicy {
    /// Creates a policy without history. `shard_cores` lists the shards that take part in migrations, with their cores.
    pub fn new(config: BalanceConfig, shard_cores: impl IntoIterator<Item = (ShardId, CoreId)>) -> BalancePolicy {
        BalancePolicy { config, shard_cores: shard_cores.into_iter().collect(), ..BalancePolicy::default() }
    }

    /// Adds the load since the last round, and returns a migration if one is due. `may_migrate` returns false for
    /// regions that are pinned to their shard.
    ///
    /// Runs on core 0, in time linear in the number of recently active regions.
    pub fn run_round(
        &mut self,
        now: Instant,
        samples: &[RegionLoad],
        may_migrate: impl Fn(RegionId) -> bool,
    ) -> Option<MigrationPlan> {
        self.update_loads(samples);
        self.cooldowns.retain(|_, until| now < *until);
        let Some(core) = self.overloaded_core() else {
            self.overloaded = None;
            return None;
        };
        let rounds = self.overloaded.filter(|(before, _)| *before == core).map_or(1, |(_, rounds)| rounds + 1);
        self.overloaded = Some((core, rounds));
        if rounds < self.config.rounds {
            return None;
        }
        let plan = self.best_migration(core, may_migrate)?;
        self.overloaded = None;
        self.record_migration(now, plan.region);
        Some(plan)
    }

    /// Divides the load of a region among the `parts` of its split, so that they do not pass for idle. While a core is
    /// overloaded they should: evening out the region counts then spreads the load at once.
    pub(super) fn record_split(&mut self, parts: &[RegionId]) {
        if self.total < self.config.load_min || self.overloaded_core().is_some() {
            return;
        }
        if let Some((shard, load)) = parts.iter().find_map(|region| self.regions.get(region)).copied() {
            self.regions.extend(parts.iter().map(|region| (*region, (shard, load.div_ceil(parts.len() as u64)))));
        }
    }

    /// Starts the cooldown of a region that migrates for any reason.
    pub fn record_migration(&mut self, now: Instant, region: RegionId) {
        self.start_cooldown(now, region, self.config.cooldown);
    }

    /// Starts a short cooldown after a failed migration, so that other regions are tried first.
    /// `factor` lengthens the cooldown.
    pub fn record_failure(&mut self, now: Instant, region: RegionId, factor: u32) {
        self.start_cooldown(now, region, FAILURE_COOLDOWN * factor);
    }

    pub(super) fn start_cooldown(&mut self, now: Instant, region: RegionId, cooldown: Duration) {
        self.cooldowns.retain(|_, until| now < *until);
        self.cooldowns.insert(region, now + cooldown);
    }

    /// Returns the load that `region` would add to `target`, or `None` if it is cooling down or would overload it.
    pub fn migration_cost(&self, now: Instant, region: RegionId, target: ShardId) -> Option<u64> {
        if self.is_cooling_down(now, region) {
            return None;
        }
        let region_load = self.regions.get(&region).map_or(0, |(_, region_load)| *region_load);
        let is_idle = self.is_idle(region);
        let Some(load) = self.shard_cores.get(&target).and_then(|core| self.loads.get(core)).filter(|_| !is_idle)
        else {
            return Some(region_load);
        };
        (!self.is_overloaded(load + region_load)).then_some(region_load)
    }

    pub(super) fn is_cooling_down(&self, now: Instant, region: RegionId) -> bool {
        self.cooldowns.get(&region).is_some_and(|until| now < *until)
    }

    pub(super) fn is_node_idle(&self) -> bool {
        self.total < self.config.load_min
    }

    /// Sets the load that its connections add to each core in the next round.
    pub(super) fn set_connection_loads(&mut self, loads: Vec<u64>) {
        self.connection_loads = loads;
    }

    /// Returns whether the place of `region` does not matter for the load: it has none, or the node has little.
    pub(super) fn is_idle(&self, region: RegionId) -> bool {
        !self.regions.contains_key(&region) || self.is_node_idle()
    }

    /// Averages each region's old and new load. A region without history takes its new load.
    fn update_loads(&mut self, samples: &[RegionLoad]) {
        let mut sums: BTreeMap<RegionId, (ShardId, u64)> = BTreeMap::new();
        for sample in samples {
            // A region that has migrated during the round is counted on both shards.
            let sum = sums.entry(sample.region).or_default();
            *sum = (sample.shard, sum.1 + sample.load);
        }
        let known = std::mem::take(&mut self.regions);
        for (region, (shard, before)) in &known {
            let (shard, new) = sums.get(region).copied().unwrap_or((*shard, 0));
            sums.insert(*region, (shard, (before + new) / 2));
        }
        sums.retain(|_, (_, region_load)| *region_load > 0);
        self.regions = sums;
        self.loads = self.shard_cores.values().map(|core| (*core, 0)).collect();
        for (shard, region_load) in self.regions.values() {
            if let Some(load) = self.shard_cores.get(shard).and_then(|core| self.loads.get_mut(core)) {
                *load += region_load;
            }
        }
        self.total = self.loads.values().sum();
        for (core, load) in &mut self.loads {
            *load += self.connection_loads.get(usize::from(core.0)).unwrap_or(&0);
        }
    }

    fn is_overloaded(&self, load: u64) -> bool {
        let (load, total, cores) = (u128::from(load), u128::from(self.total), self.loads.len() as u128);
        load * cores * 100 > total * u128::from(self.config.overload_percent)
    }

    /// Returns the busiest core that has active regions, if it is overloaded.
    fn overloaded_core(&self) -> Option<CoreId> {
        let has_regions = |(core, load): &(&CoreId, &u64)| Some(*load) > self.connection_loads.get(usize::from(core.0));
        let (core, load) =
            self.loads.iter().filter(has_regions).max_by_key(|(core, load)| (**load, std::cmp::Reverse(**core)))?;
        (self.total >= self.config.load_min && self.is_overloaded(*load)).then_some(*core)
    }

    /// Picks the region of `from` whose migration to the idlest core leaves the lowest load on the busier of the two.
    /// Returns `None` if that load is not at least 10% below the current load of `from`.
    fn best_migration(&self, from: CoreId, may_migrate: impl Fn(RegionId) -> bool) -> Option<MigrationPlan> {
        let (to, low) = self.loads.iter().min_by_key(|(core, load)| (**load, **core))?;
        let high = self.loads.get(&from)?;
        let after = |region_load: u64| (high - region_load).max(low + region_load);
        let candidates = self.regions.iter().filter(|(region, (shard, region_load))| {
            *region_load > 0
                && self.shard_cores.get(shard) == Some(&from)
                && !self.cooldowns.contains_key(region)
                && may_migrate(**region)
        });
        let (region, (_, region_load)) =
            candidates.min_by_key(|(region, (_, region_load))| (after(*region_load), **region))?;
        if after(*region_load) * 10 > high * 9 {
            return None;
        }
        Some(MigrationPlan { region: *region, target: self.idlest_shard(*to)? })
    }

    /// Returns the least loaded shard of `core`.
    pub(super) fn idlest_shard(&self, core: CoreId) -> Option<ShardId> {
        let load_of = |id: ShardId| -> u64 {
            self.regions.values().filter(|(shard, _)| *shard == id).map(|(_, load)| load).sum()
        };
        let shards = self.shard_cores.iter().filter(|(_, owner)| **owner == core).map(|(shard, _)| *shard);
        shards.min_by_key(|shard| (load_of(*shard), *shard))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_of_an_active_region_are_active_unless_a_core_is_overloaded() {
        for (other_load, is_part_idle) in [(9000, false), (1000, true)] {
            let mut policy =
                BalancePolicy::new(BalanceConfig::default(), [0, 1].map(|id| (ShardId(id), CoreId(id as u16))));
            let load = |shard, region, load| RegionLoad { shard: ShardId(shard), region: RegionId(region), load };
            policy.run_round(Instant(0), &[load(0, 1, 10_000), load(1, 9, other_load)], |_| true);
            policy.record_split(&[RegionId(3), RegionId(1)]);
            policy.record_split(&[RegionId(4), RegionId(2)]);
            assert_eq!([1, 2, 3, 4].map(|id| policy.is_idle(RegionId(id))), [false, true, is_part_idle, true]);
        }
    }

    #[test]
    fn regions_leave_a_core_that_its_connections_keep_busy() {
        for (connections, source) in [(0, None), (6000, Some(1))] {
            let config = BalanceConfig { rounds: 1, ..BalanceConfig::default() };
            let mut policy = BalancePolicy::new(config, (0..4).map(|id| (ShardId(id), CoreId(id as u16))));
            let loads: Vec<_> = (0..8)
                .map(|id| RegionLoad { shard: ShardId(id % 4), region: RegionId(id.into()), load: 2000 })
                .collect();
            policy.set_connection_loads(vec![0, connections, 0, 0]);
            assert_eq!(policy.run_round(Instant(0), &loads, |_| true).map(|plan| plan.region.0 % 4), source);
        }
    }
}
