//! Runs the scheduler against a model cluster. It must reach the desired placement, keep every quorum and terminate.
//!
//! Faults injected into the model show that each check can fail.

mod checks;
mod range_jobs;
mod rules;
mod settings;
mod world;

use checks::*;
use pd_core::schedule::ScheduleConfig;
use proto::metapb::StoreState;
use std::time::Duration;
use world::{Checked, Fault, World};

const SEEDS: u64 = 4;
const REGIONS: u64 = 60;
const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3600);

/// A scenario, run with a seed and an optional injected fault.
type Scenario = fn(u64, Option<Fault>) -> Checked;

fn assert_passes(scenario: Scenario) {
    for seed in 0..SEEDS {
        scenario(seed, None).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    }
}

/// Asserts that, with the fault, at least one seed fails with an error that contains `expected`.
fn assert_fails(scenario: Scenario, fault: Fault, expected: &str) {
    let mut found = Vec::new();
    for seed in 0..SEEDS {
        match scenario(seed, Some(fault)) {
            Err(error) if error.contains(expected) => return,
            other => found.push(other),
        }
    }
    panic!("{fault:?} should fail with {expected:?}: {found:?}");
}

fn no_merges() -> ScheduleConfig {
    ScheduleConfig { max_merge_region_size: 0, ..ScheduleConfig::default() }
}

/// Returns a balanced cluster of `stores` stores, each in its own zone.
fn spread(seed: u64, stores: u64, fault: Option<Fault>) -> Result<World, String> {
    let mut world = World::new(seed, REGIONS, 10, no_merges(), None);
    (2..=stores).for_each(|store| world.join(store, store));
    world.run_until_quiet(2 * HOUR)?;
    replicas_are(&world, 3)?;
    world.fault = fault;
    Ok(world)
}

/// Two stores join a one-store cluster. With odd seeds, one message in ten is lost.
fn grow(seed: u64, fault: Option<Fault>) -> Checked {
    let mut world = World::new(seed, REGIONS, 10, no_merges(), fault);
    world.loss = if seed.is_multiple_of(2) { 0 } else { 10 };
    world.run_for(5 * MINUTE)?;
    operators_are_at_most(&world, 0)?;
    world.join(2, 2);
    world.run_for(5 * MINUTE)?;
    operators_are_at_most(&world, 0)?;
    world.join(3, 3);
    world.run_until_quiet(2 * HOUR)?;
    replicas_are(&world, 3)?;
    leaders_are_even(&world, &[1, 2, 3])?;
    // Each region needs two new peers and 2/3 of a leader transfer, plus retries for lost messages.
    operators_are_at_most(&world, 5 * REGIONS)
}

#[test]
fn one_node_becomes_three() {
    assert_passes(grow);
}

#[test]
fn ignored_transfers_ignored_adds_and_disabled_balancing_are_detected() {
    assert_fails(grow, Fault::IgnoreTransfers, "scheduling does not terminate");
    assert_fails(grow, Fault::NoBalance, "the leaders are not even");
    assert_fails(grow, Fault::IgnoreAdds, "scheduling does not terminate");
}

/// A store is set offline.
fn drain(seed: u64, fault: Option<Fault>) -> Checked {
    let mut world = spread(seed, 4, fault)?;
    world.stores.get_mut(&2).expect("a store").state = StoreState::Offline;
    let before = world.created("");
    world.run_until_quiet(2 * HOUR)?;
    is_empty(&world, 2)?;
    replicas_are(&world, 3)?;
    leaders_are_even(&world, &[1, 3, 4])?;
    operators_are_at_most(&world, before + 3 * REGIONS)
}

#[test]
fn offline_store_is_drained() {
    assert_passes(drain);
}

#[test]
fn ignored_removals_are_detected() {
    assert_fails(drain, Fault::IgnoreRemovals, "scheduling does not terminate");
}

fn die(seed: u64, fault: Option<Fault>) -> Checked {
    let mut world = spread(seed, 4, None)?;
    world.kill(3);
    let down_time = world.scheduler.config().max_store_down_time;
    if fault == Some(Fault::ShortTimeouts) {
        world.configure(|config| config.max_store_down_time = MINUTE);
    }
    world.run_for(down_time - MINUTE)?;
    if world.created("replace-down-replica") > 0 {
        return Err("peers were replaced too early".into());
    }
    world.run_for(2 * MINUTE)?;
    world.run_until_quiet(2 * HOUR)?;
    is_empty(&world, 3)?;
    replicas_are(&world, 3)?;
    leaders_are_even(&world, &[1, 2, 4])
}

#[test]
fn dead_stores_peers_are_replaced_after_the_down_time() {
    assert_passes(die);
}

#[test]
fn early_replacement_is_detected() {
    assert_fails(die, Fault::ShortTimeouts, "too early");
}

/// `max-replicas` drops from five to three while two stores are dead.
fn shrink(seed: u64, fault: Option<Fault>) -> Checked {
    let mut world = World::new(seed, REGIONS, 10, ScheduleConfig { max_replicas: 5, ..no_merges() }, None);
    (2..=5).for_each(|store| world.join(store, store));
    world.run_until_quiet(2 * HOUR)?;
    replicas_are(&world, 5)?;
    world.fault = fault;
    world.kill(2);
    world.kill(4);
    world.run_for(2 * MINUTE)?;
    world.configure(|config| config.max_replicas = 3);
    world.run_until_quiet(2 * HOUR)?;
    replicas_are(&world, 3)?;
    is_empty(&world, 2)?;
    is_empty(&world, 4)
}

#[test]
fn unhealthy_peers_are_removed_first() {
    assert_passes(shrink);
}

#[test]
fn lost_quorum_is_detected() {
    assert_fails(shrink, Fault::DeadStoresSendHeartbeats, "lost its quorum");
}

/// Six stores in four zones.
fn zones(seed: u64, fault: Option<Fault>) -> Checked {
    let config = ScheduleConfig { location_labels: vec!["zone".into()], ..no_merges() };
    let mut world = World::new(seed, REGIONS, 10, config, fault);
    // The second store shares the first one's zone, so replicas cannot be isolated yet.
    world.join(2, 1);
    world.join(3, 2);
    world.run_until_quiet(2 * HOUR)?;
    (4..=6).for_each(|store| world.join(store, 1 + store / 2));
    world.join(4, 2);
    world.run_until_quiet(2 * HOUR)?;
    replicas_are(&world, 3)?;
    zones_differ(&world)?;
    // With the isolation level set, an offline store's replicas do not move into an occupied zone.
    world.configure(|config| config.isolation_level = "zone".into());
    world.stores.get_mut(&5).expect("a store").state = StoreState::Offline;
    world.run_until_quiet(2 * HOUR)?;
    zones_differ(&world)?;
    // Only two zones remain, so the replicas stay on the offline store.
    world.stores.get_mut(&6).expect("a store").state = StoreState::Offline;
    world.run_until_quiet(2 * HOUR)?;
    replicas_are(&world, 3)?;
    zones_differ(&world)?;
    operators_are_at_most(&world, 12 * REGIONS)
}

#[test]
fn replicas_go_to_different_zones() {
    assert_passes(zones);
}

#[test]
fn missing_labels_are_detected() {
    assert_fails(zones, Fault::NoLabels, "two peers in one zone");
}

/// Two empty stores join three loaded ones.
fn balance(seed: u64, fault: Option<Fault>) -> Checked {
    let mut world = spread(seed, 3, fault)?;
    world.join(4, 4);
    world.join(5, 5);
    if fault == Some(Fault::NoBalance) {
        world.configure(|config| config.schedulers.balance_region = false);
    }
    let before = world.created("");
    world.run_until_quiet(2 * HOUR)?;
    replicas_are(&world, 3)?;
    data_are_even(&world, &[1, 2, 3, 4, 5], 40)?;
    leaders_are_even(&world, &[1, 2, 3, 4, 5])?;
    operators_are_at_most(&world, before + 4 * REGIONS)
}

#[test]
fn data_spread_over_new_nodes() {
    assert_passes(balance);
}

#[test]
fn endless_or_disabled_balancing_is_detected() {
    assert_fails(balance, Fault::RandomSizes, "scheduling does not terminate");
    assert_fails(balance, Fault::NoBalance, "the data are not even");
}

fn merge(seed: u64, fault: Option<Fault>) -> Checked {
    let config = ScheduleConfig { split_merge_interval: 20 * MINUTE, ..ScheduleConfig::default() };
    let mut world = World::new(seed, REGIONS, 10, config, fault);
    (2..=4).for_each(|store| world.join(store, store));
    world.run_for(19 * MINUTE)?;
    if world.regions.len() as u64 != REGIONS {
        return Err("regions were merged too early".into());
    }
    world.run_for(2 * MINUTE)?;
    world.run_until_quiet(4 * HOUR)?;
    replicas_are(&world, 3)?;
    let sizes: Vec<u64> = world.regions.values().map(|region| region.size_mib).collect();
    // A merge may produce twice the default `max-merge-region-size` of 54 MiB.
    if world.regions.len() as u64 > REGIONS / 5 || sizes.iter().any(|size| *size > 108) {
        return Err(format!("unexpected region sizes: {sizes:?}"));
    }
    operators_are_at_most(&world, 20 * REGIONS)
}

#[test]
fn small_neighbours_are_merged() {
    assert_passes(merge);
    assert_fails(merge, Fault::ShortTimeouts, "merged too early");
}

/// Messages are lost, leaders change, stores go down for a while and one goes offline. The cluster must converge.
fn chaos(seed: u64, fault: Option<Fault>) -> Checked {
    let mut world = spread(seed, 5, fault)?;
    (world.loss, world.leader_churn) = (4, 2_000);
    for _ in 0..6 {
        let store = 1 + world.prng.below(5);
        world.kill(store);
        let down_s = world.prng.below(2_400);
        world.run_for(Duration::from_secs(down_s))?;
        world.revive(store);
        let up_s = world.prng.below(600);
        world.run_for(Duration::from_secs(20 + up_s))?;
    }
    world.stores.get_mut(&5).expect("a store").state = StoreState::Offline;
    world.run_for(30 * MINUTE)?;
    (world.loss, world.leader_churn) = (0, 0);
    world.run_until_quiet(2 * HOUR)?;
    replicas_are(&world, 3)?;
    is_empty(&world, 5)?;
    leaders_are_even(&world, &[1, 2, 3, 4])
}

#[test]
fn cluster_converges_after_mixed_faults() {
    assert_passes(chaos);
}

/// A store's leaders are evicted, and later balanced back.
fn restart(seed: u64, fault: Option<Fault>) -> Checked {
    let mut world = spread(seed, 3, fault)?;
    world.configure(|config| config.schedulers.evict_leader.extend([2]));
    world.run_until_quiet(HOUR)?;
    leaders_are_even(&world, &[1, 3])?;
    world.configure(|config| config.schedulers.evict_leader.clear());
    world.run_until_quiet(HOUR)?;
    leaders_are_even(&world, &[1, 2, 3])
}

#[test]
fn evicted_store_loses_and_regains_its_leaders() {
    assert_passes(restart);
    assert_fails(restart, Fault::IgnoreTransfers, "scheduling does not terminate");
}

/// All regions are scattered over six stores, three of which were empty.
fn scatter(seed: u64, fault: Option<Fault>) -> Checked {
    let mut world = spread(seed, 3, fault)?;
    world.configure(|config| {
        (config.schedulers.balance_leader, config.schedulers.balance_region) = (false, false);
        config.default_store_limit.add_peer = 10_000.0;
    });
    (4..=6).for_each(|store| world.join(store, store));
    world.run_for(MINUTE)?;
    world.scatter()?;
    world.run_until_quiet(HOUR)?;
    replicas_are(&world, 3)?;
    data_are_even(&world, &[1, 2, 3, 4, 5, 6], 60)?;
    leaders_are_even(&world, &[1, 2, 3, 4, 5, 6])
}

#[test]
fn scatter_spreads_regions_over_all_stores() {
    assert_passes(scatter);
    assert_fails(scatter, Fault::IgnoreAdds, "the data are not even");
}

/// With fewer stores than `max-replicas`, there are no operators and no commands.
#[test]
fn a_small_cluster_is_left_alone() {
    for nodes in 1..=2 {
        let mut world = World::new(1, REGIONS, 10, ScheduleConfig::default(), None);
        (2..=nodes).for_each(|store| world.join(store, store));
        world.run_for(HOUR).expect("no check fails");
        assert_eq!((world.commands_sent, world.created("")), (0, 0), "{nodes} nodes");
    }
}

/// Shows that the checks that never fail in the scenarios can fail.
#[test]
fn wrong_expectations_are_detected() {
    let world = spread(1, 3, None).expect("spreads");
    assert!(operators_are_at_most(&world, 2 * REGIONS - 1).is_err(), "each region got two new peers");
    assert!(replicas_are(&world, 2).is_err() && is_empty(&world, 3).is_err());
    assert!(leaders_are_even(&world, &[1, 2]).is_err());
}

#[test]
fn runs_are_deterministic() {
    let run = || {
        let mut world = spread(3, 4, None).expect("spreads");
        (world.loss, world.leader_churn) = (5, 1_000);
        world.run_for(20 * MINUTE).expect("runs");
        (world.commands_sent, world.scheduler.controller().counts().clone(), world.prng.next_u64())
    };
    assert_eq!(run(), run());
}
