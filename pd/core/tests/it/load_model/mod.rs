//! Runs all schedulers against a model cluster with all load on one small range. The load must spread over the cores,
//! and scheduling must then stop.

mod world;

use pd_core::schedule::ScheduleConfig;
use pd_core::schedule::rules::PlacementRules;
use serde_json::json;
use std::time::Duration;
use world::{Setup, World};

const SEEDS: u64 = 5;
const MINUTE: Duration = Duration::from_secs(60);
/// The load of the busiest core over the mean that counts as balanced.
const IMBALANCE_MAX: f64 = 1.3;

const READS: Setup = Setup { cores: &[2, 2, 2], idle_regions: 0, reads: 100_000.0, writes: 0.0, is_one_key: false };

fn config() -> ScheduleConfig {
    // Only their load keeps the split regions from being merged.
    ScheduleConfig { split_merge_interval: Duration::from_secs(5), ..ScheduleConfig::default() }
}

/// Asserts that the load is balanced after `limit`, and that no operator follows after `quiet_from`.
fn assert_spreads(setup: Setup, limit: Duration, quiet_from: Duration) -> World {
    let run = |seed| {
        let mut world = World::new(seed, setup, config());
        world.run_for(limit);
        let context = |world: &World| {
            format!("seed {seed}, {setup:?}: {:.0?}, {:?}", world.core_loads(), world.scheduler.controller().counts())
        };
        assert!(world.imbalance() <= IMBALANCE_MAX, "{:.2} in {}", world.imbalance(), context(&world));
        world.run_for(quiet_from - limit);
        let created = world.created("");
        world.run_for(3 * MINUTE);
        assert_eq!(world.created(""), created, "scheduling continues in {}", context(&world));
        assert!(world.imbalance() <= IMBALANCE_MAX, "finally {:.2} in {}", world.imbalance(), context(&world));
        world
    };
    (1..SEEDS).for_each(|seed| drop(run(seed)));
    run(0)
}

#[test]
fn load_on_one_range_spreads_over_six_cores_within_a_minute() {
    let writes = Setup { reads: 0.0, writes: 50_000.0, ..READS };
    let mixed = Setup { writes: 20_000.0, ..READS };
    for setup in [READS, writes, mixed, Setup { idle_regions: 60, ..READS }] {
        assert_spreads(setup, MINUTE, MINUTE);
    }
}

#[test]
fn replicas_move_to_stores_that_have_no_peer_of_the_hot_range() {
    let world =
        assert_spreads(Setup { cores: &[2; 6], idle_regions: 30, reads: 300_000.0, ..READS }, 4 * MINUTE, 7 * MINUTE);
    assert!(world.created("move-hot-leader") > 0);
    let writes = Setup { cores: &[2; 6], idle_regions: 30, reads: 0.0, writes: 100_000.0, ..READS };
    assert!(assert_spreads(writes, 4 * MINUTE, 7 * MINUTE).created("move-hot-peer") > 0);
}

#[test]
fn a_store_gets_load_in_proportion_to_its_cores() {
    assert_spreads(Setup { cores: &[1, 2, 8], reads: 300_000.0, ..READS }, 3 * MINUTE, 5 * MINUTE);
}

#[test]
fn a_single_hot_key_and_a_light_load_stay_in_place() {
    for setup in [Setup { is_one_key: true, ..READS }, Setup { reads: 1000.0, ..READS }] {
        let mut world = World::new(0, setup, config());
        world.run_for(5 * MINUTE);
        assert_eq!(world.created(""), 0, "{setup:?}");
    }
}

#[test]
fn each_scheduler_is_needed_and_obeys_its_settings() {
    type Change = fn(&mut ScheduleConfig);
    let cases: [(&str, Change); 3] = [
        ("hot", |config| config.hot_region_schedule_limit = 0),
        ("hot", |config| config.schedulers.hot_region = false),
        ("core", |config| config.schedulers.balance_core = false),
    ];
    for (name, change) in cases {
        let mut config = config();
        config.schedulers.balance_leader = false;
        change(&mut config);
        let mut world = World::new(0, Setup { writes: 20_000.0, ..READS }, config);
        world.run_for(2 * MINUTE);
        assert!(world.created(name) == 0 && world.imbalance() > IMBALANCE_MAX, "{name}: {:.2}", world.imbalance());
    }
}

#[test]
fn each_threshold_and_a_halt_can_keep_hot_regions_in_place() {
    let moves = |change: &dyn Fn(&mut ScheduleConfig)| {
        let mut config = config();
        config.schedulers.balance_leader = false;
        change(&mut config);
        let mut world = World::new(0, READS, config);
        world.run_for(MINUTE);
        [world.created("hot"), world.created("core")].map(|count| count > 0)
    };
    let with = |items: &[(&str, f64)]| {
        moves(&|config| items.iter().for_each(|(name, n)| config.hot_thresholds.set(name, &json!(n)).expect(name)))[0]
    };
    assert!(with(&[]) && with(&[("min-hot-byte-rate", 1e12)]));
    assert!(with(&[("min-hot-byte-rate", 0.0), ("min-hot-query-rate", 1e9)]));
    assert!(!with(&[("min-hot-byte-rate", 1e12), ("min-hot-query-rate", 1e9)]));
    assert!(!with(&[("src-tolerance-ratio", 4.0)]) && !with(&[("dst-tolerance-ratio", 1e4)]));
    assert!(!moves(&|config| config.schedulers.grant_leader = [1, 2, 3].into())[0]);
    assert_eq!(moves(&|config| config.halt_scheduling = true), [false; 2]);
}

#[test]
fn hot_leaders_avoid_a_store_that_evicts_its_leaders() {
    let mut config = config();
    config.schedulers.evict_leader.insert(3);
    let mut world = World::new(0, READS, config);
    world.run_for(5 * MINUTE);
    assert!(world.created("transfer-hot-leader") > 0);
    assert_eq!(world.created("evict-leader"), 0);
}

#[test]
fn hot_leaders_avoid_a_store_whose_rule_forbids_them() {
    let mut world = World::new(0, READS, ScheduleConfig { max_replicas: 2, ..config() });
    let constraints = json!([{ "key": "zone", "op": "in", "values": ["z3"] }]);
    let rule =
        json!({ "group_id": "pd", "id": "far", "role": "follower", "count": 1, "label_constraints": constraints });
    let mut rules = world.scheduler.rules().set().clone();
    rules.set_rule(serde_json::from_value(rule).expect("a rule")).expect("a valid rule");
    world.scheduler.set_rules(PlacementRules::new(rules));
    world.run_for(3 * MINUTE);
    // The four other cores share the load, and the checker had nothing to repair.
    assert!((1.5..1.5 * IMBALANCE_MAX).contains(&world.imbalance()), "{:.2}", world.imbalance());
    assert_eq!(world.created(""), world.created("hot") + world.created("balance"));
}
