//! Scenarios with placement rules.

use super::checks::{is_empty, leaders_are_even};
use super::world::{Checked, Fault, Region, World};
use super::{HOUR, MINUTE, assert_fails, assert_passes, no_merges};
use base::Prng;
use pd_core::schedule::rules::{Bundle, Constraint, ConstraintOp, PlacementRules, Role, Rule};
use pd_core::schedule::{PlacementState, ScheduleConfig};
use proto::metapb::{PeerRole, StoreState};

const REGIONS: u64 = 12;
/// The range of the policy. Both bounds are inside regions.
const START: &str = "00002x";
const END: &str = "00009x";

/// A role, a count, and the allowed zones; none means any.
type Wish<'a> = (Role, usize, &'a [u64]);

const PINNED: [Wish<'static>; 3] = [(Role::Leader, 1, &[1]), (Role::Voter, 2, &[2]), (Role::Learner, 1, &[3])];

fn rule(id: usize, (role, count, zones): Wish<'_>) -> Rule {
    let values: Vec<String> = zones.iter().map(|zone| format!("z{zone}")).collect();
    let constraint = (!zones.is_empty()).then(|| Constraint { key: "zone".into(), op: ConstraintOp::In, values });
    let (start_key, end_key, label_constraints) = (START.into(), END.into(), constraint.into_iter().collect());
    Rule { id: id.to_string(), start_key, end_key, role, count, label_constraints, ..Rule::default() }
}

/// Overrides the default rule from `START` to `END`.
fn set_rules(world: &mut World, rules: Vec<Rule>) -> Checked {
    let mut set = world.scheduler.rules().set().clone();
    let bundle = Bundle { group_id: "policy".into(), group_index: 1, group_override: true, rules };
    set.set_bundle(bundle).map_err(|error| error.to_string())?;
    let rules = PlacementRules::new(set);
    rules.validate().map_err(|error| error.to_string())?;
    world.scheduler.set_rules(rules);
    Ok(())
}

fn apply(world: &mut World, wishes: &[Wish<'_>]) -> Checked {
    set_rules(world, wishes.iter().enumerate().map(|(id, wish)| rule(id, *wish)).collect())?;
    world.run_until_quiet(HOUR)
}

/// Returns stores 1 to 6, two in each of three zones.
fn three_zones(seed: u64, regions: u64, config: ScheduleConfig, fault: Option<Fault>) -> World {
    let mut world = World::new(seed, regions, 10, config, fault);
    (2..=6).for_each(|store| world.join(store, store.div_ceil(2)));
    world
}

fn in_policy(region: &Region) -> bool {
    region.meta.start_key >= START && region.meta.start_key < END
}

/// Checks the policy's regions against wishes that no peer can meet twice, and the others against the default rule.
fn holds(world: &World, wishes: &[Wish<'_>]) -> Checked {
    if let Some(bound) = [START, END].iter().find(|key| world.regions.values().all(|r| r.meta.start_key != **key)) {
        return Err(format!("no region starts at {bound}"));
    }
    for (id, region) in &world.regions {
        let wishes = if in_policy(region) { wishes } else { &[(Role::Voter, 3, &[][..])] };
        let is_met = |(role, count, zones): &Wish<'_>| {
            let meeting = region.meta.peers.iter().filter(|peer| {
                let (votes, leads) = (peer.role() == PeerRole::Voter, region.leader == Some(peer.id));
                let has_role = match role {
                    Role::Voter => votes,
                    Role::Leader => leads,
                    Role::Follower => votes && !leads,
                    Role::Learner => !votes,
                };
                has_role && (zones.is_empty() || zones.contains(&world.stores[&peer.store_id].zone))
            });
            meeting.count() == *count
        };
        if !wishes.iter().all(is_met) || wishes.iter().map(|wish| wish.1).sum::<usize>() != region.meta.peers.len() {
            return Err(format!("region {id} breaks its rules: {:?} led by {:?}", region.meta.peers, region.leader));
        }
    }
    state_is(world, PlacementState::Replicated)
}

fn states(world: &World) -> impl Iterator<Item = PlacementState> {
    world.region_tree.iter().map(|region| world.scheduler.placement_state(world.now, &world.region_tree, region))
}

fn state_is(world: &World, expected: PlacementState) -> Checked {
    let worst = states(world).max();
    if worst == Some(expected) { Ok(()) } else { Err(format!("the state is {worst:?}, not {expected:?}")) }
}

/// The policy changes, so that peers move, lose their votes and regain them. With odd seeds, messages are lost and
/// joint consensus is off.
fn policies(seed: u64, fault: Option<Fault>) -> Checked {
    let config = ScheduleConfig { enable_joint_consensus: seed.is_multiple_of(2), ..no_merges() };
    let mut world = three_zones(seed, REGIONS, config, fault);
    world.loss = seed % 2 * 10;
    let swapped = [(Role::Learner, 2, &[2][..]), (Role::Follower, 2, &[1]), (Role::Voter, 1, &[3])];
    for wishes in [&PINNED[..], &swapped, &[(Role::Voter, 1, &[2])]] {
        apply(&mut world, wishes)?;
        holds(&world, wishes)?;
    }
    if world.created("fix-demote-voter") > 0 { Ok(()) } else { Err("no voter was demoted".into()) }
}

#[test]
fn regions_follow_a_changing_policy() {
    assert_passes(policies);
    assert_fails(policies, Fault::NoLabels, "breaks its rules");
}

/// The leaders' zone fails, briefly or beyond `max-store-down-time`, and returns.
fn lost_site(seed: u64, fault: Option<Fault>) -> Checked {
    let config = ScheduleConfig { max_store_down_time: 5 * MINUTE, ..no_merges() };
    let mut world =
        three_zones(seed, REGIONS, ScheduleConfig { location_labels: vec!["zone".into()], ..config }, fault);
    apply(&mut world, &PINNED)?;
    [1, 2].into_iter().for_each(|store| world.kill(store));
    world.run_for(if seed.is_multiple_of(2) { 2 * MINUTE } else { 10 * MINUTE })?;
    state_is(&world, PlacementState::Pending)?;
    [1, 2].into_iter().for_each(|store| world.revive(store));
    world.run_until_quiet(HOUR)?;
    holds(&world, &PINNED)
}

#[test]
fn rules_hold_again_after_a_lost_site_returns() {
    assert_passes(lost_site);
}

/// Stores join, are scattered over, evicted and drained. No scheduler may leave anything for the checker to repair.
fn schedulers(seed: u64, fault: Option<Fault>) -> Checked {
    let mut world = three_zones(seed, REGIONS, no_merges(), fault);
    apply(&mut world, &PINNED)?;
    let repairs =
        |world: &World| ["make-up-replica", "fix-leader-role", "remove-extra-replica"].map(|name| world.created(name));
    let before = repairs(&world);
    (7..=9).for_each(|store| world.join(store, store - 6));
    world.run_until_quiet(HOUR)?;
    world.scatter()?;
    world.run_until_quiet(HOUR)?;
    world.stores.get_mut(&1).expect("a store").state = StoreState::Offline;
    world.run_until_quiet(HOUR)?;
    is_empty(&world, 1)?;
    holds(&world, &PINNED)?;
    if repairs(&world) != before {
        return Err(format!("a scheduler broke the rules: {:?}", world.scheduler.controller().counts()));
    }
    world.configure(|config| config.schedulers.evict_leader.extend([2, 7, 5, 6, 9, 8]));
    world.run_until_quiet(HOUR)?;
    let leads_on_evicted = |region: &Region| {
        region.meta.peers.iter().any(|peer| region.leader == Some(peer.id) && [2, 7].contains(&peer.store_id))
    };
    let has_substitute = |region: &Region| region.meta.peers.iter().any(|peer| [3, 4].contains(&peer.store_id));
    if world.regions.values().any(|region| leads_on_evicted(region) && has_substitute(region)) {
        return Err("a pinned leader is not evicted".into());
    }
    world.configure(|config| config.schedulers.evict_leader.clear());
    world.run_until_quiet(HOUR)?;
    holds(&world, &PINNED)
}

#[test]
fn schedulers_obey_the_rules() {
    assert_passes(schedulers);
}

#[test]
fn pinned_leaders_are_balanced_within_their_zone() {
    let mut world = three_zones(1, REGIONS, no_merges(), None);
    let everywhere = |(id, wish)| Rule { start_key: "".into(), end_key: "".into(), ..rule(id, wish) };
    let wishes = [(Role::Voter, 2, &[2][..]), (Role::Follower, 2, &[1, 3])];
    set_rules(&mut world, wishes.into_iter().enumerate().map(everywhere).collect()).expect("valid");
    world.run_until_quiet(HOUR).expect("terminates");
    leaders_are_even(&world, &[3, 4]).expect("even");
}

#[test]
fn merges_stop_at_the_bounds_of_rules() {
    let config = ScheduleConfig { split_merge_interval: MINUTE, max_merge_region_size: 500, ..no_merges() };
    let mut world = three_zones(1, REGIONS, config, None);
    apply(&mut world, &PINNED).expect("terminates");
    holds(&world, &PINNED).expect("the rules hold");
    assert_eq!((world.regions.len(), world.created("rule-split-region")), (3, 2));
}

fn draw_rule(id: usize, prng: &mut Prng) -> Rule {
    let role = [Role::Voter, Role::Voter, Role::Leader, Role::Follower, Role::Learner][prng.below(5) as usize];
    let count = if role == Role::Leader { 1 } else { prng.range(1, 4) as usize };
    let zones: Vec<u64> = (1..=3).filter(|_| prng.one_in(3)).collect();
    let location_labels: Vec<String> = prng.one_in(2).then(|| "zone".into()).into_iter().collect();
    let isolation_level = location_labels.first().filter(|_| prng.one_in(3)).cloned().unwrap_or_default();
    Rule { location_labels, isolation_level, ..rule(id, (role, count, &zones)) }
}

/// Rules may compete for stores or be impossible. Scheduling must end, and then no region may claim to be in progress.
#[test]
fn random_rules_end_up_met_or_pending() {
    let mut seen = std::collections::BTreeSet::new();
    for seed in 0..100 {
        let (mut world, mut prng) = (three_zones(seed, 1, no_merges(), None), Prng::new(seed));
        for _ in 0..5 {
            let rules: Vec<Rule> = (0..prng.range(1, 4) as usize).map(|id| draw_rule(id, &mut prng)).collect();
            if set_rules(&mut world, rules.clone()).is_ok() {
                world.run_until_quiet(HOUR).unwrap_or_else(|error| panic!("seed {seed}: {error}: {rules:?}"));
                seen.extend(states(&world));
                let region = world.regions.values().find(|region| in_policy(region)).expect("a region");
                let (peers, leader) = (&region.meta.peers, region.leader);
                assert!(!seen.contains(&PlacementState::InProgress), "seed {seed}: {rules:?}: {peers:?} {leader:?}");
            }
        }
    }
    assert_eq!(seen.len(), 2, "some rules are met, and some are not");
}
