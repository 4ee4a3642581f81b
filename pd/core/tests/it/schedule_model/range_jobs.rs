//! Scenarios with the jobs of the balance-range scheduler.

use super::checks::{is_empty, replicas_are, zones_differ};
use super::world::{Checked, Fault, Region, World};
use super::{HOUR, MINUTE, assert_fails, assert_passes, no_merges};
use pd_core::schedule::config::Weight;
use pd_core::schedule::key_ranges::{KeyRange, KeyRanges};
use pd_core::schedule::range::{JobResult, JobSpec, ScatterRule};
use pd_core::schedule::rules::{Bundle, Constraint, ConstraintOp, PlacementRules, Role, Rule};
use pd_core::schedule::{BALANCE_RANGE, LabelRule, ScheduleConfig};
use proto::metapb::{Peer, PeerRole};
use std::time::Duration;

const SECOND: Duration = Duration::from_secs(1);
/// The table has 36 of the 48 regions.
const REGIONS: u64 = 48;
const START: &str = "00006";
const END: &str = "00042";
const ALL: [u64; 6] = [1, 2, 3, 4, 5, 6];

/// Returns a cluster whose regions are on stores 1 to 3, and are led by store 1. Stores 4 to 6 are empty, and share
/// the zones of the others. The other balancers are off.
fn skewed(seed: u64, config: ScheduleConfig, rules: Vec<Rule>) -> Result<World, String> {
    let mut world = World::new(seed, REGIONS, 10, config, None);
    set_balancers(&mut world, false);
    if !rules.is_empty() {
        let mut set = world.scheduler.rules().set().clone();
        let bundle = Bundle { group_id: "policy".into(), group_index: 1, group_override: true, rules };
        set.set_bundle(bundle).map_err(|error| error.to_string())?;
        world.scheduler.set_rules(PlacementRules::new(set));
    }
    (2..=3).for_each(|store| world.join(store, store));
    world.run_until_quiet(HOUR)?;
    (4..=6).for_each(|store| world.join(store, store - 3));
    Ok(world)
}

fn set_balancers(world: &mut World, on: bool) {
    world.configure(|config| (config.schedulers.balance_leader, config.schedulers.balance_region) = (on, on));
}

fn start(world: &mut World, rule: ScatterRule) {
    let ranges = KeyRanges::try_from(vec![KeyRange { start: START.into(), end: END.into() }]).expect("a range");
    world.scheduler.set_range_job(world.now, Some((1, &JobSpec { alias: "t".into(), rule, ranges, timeout_ns: 0 })));
}

fn finish(world: &mut World, expected: JobResult) -> Checked {
    let end = world.now + HOUR;
    while world.scheduler.range_result().is_none() && world.now < end {
        world.run_for(SECOND)?;
    }
    match world.scheduler.range_result() {
        Some(result) if result == expected => Ok(()),
        other => Err(format!("the job's result is {other:?}: {:?}", world.scheduler.controller().counts())),
    }
}

fn in_table(region: &Region) -> bool {
    region.meta.end_key > START && region.meta.start_key < END
}

fn counts(world: &World, rule: ScatterRule, is_selected: impl Fn(&Region) -> bool) -> [usize; 6] {
    let counts = |region: &Region, peer: &Peer| match rule {
        ScatterRule::Leaders => region.leader == Some(peer.id),
        ScatterRule::Peers => true,
        ScatterRule::Learners => peer.role() == PeerRole::Learner,
    };
    let holds = |region: &Region, store| region.meta.peers.iter().any(|it| it.store_id == store && counts(region, it));
    ALL.map(|store| world.regions.values().filter(|region| is_selected(region) && holds(region, store)).count())
}

fn table_has(world: &World, rule: ScatterRule, expected: [usize; 6]) -> Checked {
    let found = counts(world, rule, in_table);
    if found == expected { Ok(()) } else { Err(format!("the table has {found:?} {rule:?}, not {expected:?}")) }
}

fn table_is_even(world: &World, rule: ScatterRule, stores: &[u64]) -> Checked {
    let all = counts(world, rule, in_table);
    let found = Vec::from_iter(stores.iter().map(|store| all[*store as usize - 1]));
    let is_even = found.iter().all(|a| found.iter().all(|b| a.abs_diff(*b) <= 1));
    if is_even { Ok(()) } else { Err(format!("the table has {all:?} {rule:?}")) }
}

fn moves_are_at_most(world: &World, most: u64) -> Checked {
    let moves = world.created("balance-range");
    if moves <= most { Ok(()) } else { Err(format!("{moves} operators, more than {most}")) }
}

fn rule(role: Role, count: usize, zones: &[&str]) -> Rule {
    let values = zones.iter().map(|zone| (*zone).to_owned()).collect();
    let label_constraints = vec![Constraint { key: "zone".into(), op: ConstraintOp::In, values }];
    Rule { id: format!("{role:?}"), role, count, label_constraints, ..Rule::default() }
}

/// With odd seeds, one message in ten is lost.
fn spread_leaders(seed: u64, fault: Option<Fault>) -> Checked {
    let mut world = skewed(seed, no_merges(), Vec::new())?;
    (world.loss, world.fault) = (seed % 2 * 10, fault);
    start(&mut world, ScatterRule::Leaders);
    finish(&mut world, JobResult::Even)?;
    table_has(&world, ScatterRule::Leaders, [6; 6])?;
    replicas_are(&world, 3)?;
    assert_eq!(counts(&world, ScatterRule::Leaders, |region| !in_table(region)), [12, 0, 0, 0, 0, 0]);
    // Only the 18 leaders of the empty stores need new peers.
    assert_eq!(counts(&world, ScatterRule::Peers, in_table)[3..], [6; 3]);
    moves_are_at_most(&world, 48)
}

#[test]
fn leaders_are_spread_also_to_stores_without_peers() {
    assert_passes(spread_leaders);
}

#[test]
fn a_job_whose_operators_fail_does_not_finish() {
    assert_fails(spread_leaders, Fault::IgnoreTransfers, "the job's result is None");
}

#[test]
fn peers_are_spread_within_their_zones_by_the_fewest_moves() {
    assert_passes(|seed, _| {
        let config = ScheduleConfig { location_labels: vec!["zone".into()], ..no_merges() };
        let mut world = skewed(seed, config, Vec::new())?;
        start(&mut world, ScatterRule::Peers);
        finish(&mut world, JobResult::Even)?;
        table_has(&world, ScatterRule::Peers, [18; 6])?;
        zones_differ(&world)?;
        // The moved peers are not just those of the first regions.
        let in_last_part = |region: &Region| in_table(region) && region.meta.start_key >= "00030";
        assert!(counts(&world, ScatterRule::Peers, in_last_part)[3..].iter().all(|count| *count > 0));
        moves_are_at_most(&world, 54)
    });
}

#[test]
fn learners_are_spread_over_the_stores_of_their_rule() {
    assert_passes(|seed, _| {
        let rules = vec![rule(Role::Voter, 2, &["z1", "z2"]), rule(Role::Learner, 1, &["z3"])];
        let mut world = skewed(seed, no_merges(), rules)?;
        start(&mut world, ScatterRule::Learners);
        finish(&mut world, JobResult::Constrained)?;
        table_has(&world, ScatterRule::Learners, [0, 0, 18, 0, 0, 18])?;
        table_has(&world, ScatterRule::Peers, [36, 36, 18, 0, 0, 18])
    });
}

#[test]
fn leaders_obey_rules_evictions_and_weights() {
    assert_passes(|seed, _| {
        let rules = vec![rule(Role::Voter, 2, &["z1", "z2"]), rule(Role::Follower, 1, &["z3"])];
        let mut world = skewed(seed, no_merges(), rules)?;
        world.configure(|config| {
            config.schedulers.evict_leader.insert(2);
            config.store_weight.insert(4, Weight { leader: 2.0, region: 1.0 });
        });
        start(&mut world, ScatterRule::Leaders);
        finish(&mut world, JobResult::Constrained)?;
        assert_eq!(world.created("evict-leader"), 0);
        table_has(&world, ScatterRule::Leaders, [9, 0, 0, 18, 9, 0])
    });
}

#[test]
fn limits_pauses_and_labels_hold_a_job_back() {
    assert_passes(|seed, _| {
        let mut world = skewed(seed, no_merges(), Vec::new())?;
        world.configure(|config| (config.leader_schedule_limit, config.region_schedule_limit) = (0, 0));
        start(&mut world, ScatterRule::Leaders);
        world.run_for(5 * MINUTE)?;
        world.scheduler.set_range_job(world.now, None);
        start(&mut world, ScatterRule::Peers);
        world.run_for(5 * MINUTE)?;
        world.configure(|config| (config.region_schedule_limit, config.default_store_limit.add_peer) = (100, 0.2));
        world.pause(BALANCE_RANGE, 5 * MINUTE);
        world.run_for(5 * MINUTE - SECOND)?;
        moves_are_at_most(&world, 0)?;
        // Each of the three empty stores may now add one small peer a minute.
        world.run_for(5 * MINUTE)?;
        assert!(world.created("balance-range") >= 12 && world.scheduler.range_result().is_none());
        moves_are_at_most(&world, 18)?;

        let deny = r#"{"id":"a","labels":[{"key":"schedule","value":"deny"}],"rule_type":"key-range",
            "data":[{"start_key":"","end_key":""}]}"#;
        world.scheduler.labels_mut().update(&[], vec![LabelRule::decode(deny.as_bytes()).expect("a rule")]);
        let moves = world.created("balance-range");
        finish(&mut world, JobResult::Constrained)?;
        moves_are_at_most(&world, moves)
    });
}

#[test]
fn other_balancers_leave_the_table_alone_until_the_job_ends() {
    assert_passes(|seed, _| {
        let mut world = skewed(seed, no_merges(), Vec::new())?;
        set_balancers(&mut world, true);
        start(&mut world, ScatterRule::Learners);
        world.run_until_quiet(HOUR)?;
        assert!(world.created("balance-region") > 0 && world.created("balance-leader") > 0);
        table_has(&world, ScatterRule::Leaders, [36, 0, 0, 0, 0, 0])?;
        table_has(&world, ScatterRule::Peers, [36, 36, 36, 0, 0, 0])?;
        world.scheduler.set_range_job(world.now, None);
        world.run_until_quiet(HOUR)?;
        assert!(counts(&world, ScatterRule::Leaders, in_table)[0] < 36);
        Ok(())
    });
}

/// The other balancers run too.
fn spread_despite_changes(seed: u64, rule: ScatterRule) -> Checked {
    let mut world = skewed(seed, ScheduleConfig { max_store_down_time: 5 * MINUTE, ..no_merges() }, Vec::new())?;
    world.loss = 10;
    world.configure(|config| config.default_store_limit.add_peer = 2.0);
    start(&mut world, rule);
    set_balancers(&mut world, true);
    world.run_for(10 * SECOND)?;
    (10..20).for_each(|index| world.split(index + 1, &format!("{index:05}x").into()));
    world.run_for(5 * SECOND)?;
    world.change_pd_leader();
    start(&mut world, rule);
    // Regions of 10 MiB merge in pairs.
    world.configure(|config| (config.max_merge_region_size, config.split_merge_interval) = (10, SECOND));
    world.run_for(40 * SECOND)?;
    world.kill(2);
    assert_eq!(world.scheduler.range_result(), None);
    finish(&mut world, JobResult::Even)?;
    assert!(world.created("merge-region") > 0);
    table_is_even(&world, rule, &[1, 3, 4, 5, 6])
}

#[test]
fn a_job_converges_despite_splits_merges_a_new_pd_leader_and_a_dead_store() {
    assert_passes(|seed, _| spread_despite_changes(seed, ScatterRule::Leaders));
    assert_passes(|seed, _| spread_despite_changes(seed, ScatterRule::Peers));
}

#[test]
fn peers_are_spread_once_those_of_a_dead_store_are_replaced() {
    assert_passes(|seed, _| {
        let mut world = skewed(seed, ScheduleConfig { max_store_down_time: 5 * MINUTE, ..no_merges() }, Vec::new())?;
        world.kill(3);
        world.run_for(MINUTE)?;
        start(&mut world, ScatterRule::Peers);
        world.run_for(3 * MINUTE)?;
        moves_are_at_most(&world, 0)?;
        finish(&mut world, JobResult::Even)?;
        world.run_until_quiet(HOUR)?;
        is_empty(&world, 3)?;
        table_is_even(&world, ScatterRule::Peers, &[1, 2, 4, 5, 6])
    });
}
