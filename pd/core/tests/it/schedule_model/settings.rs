//! The effects of the settings and schedulers that an administrator uses in an incident.

use super::checks::{is_empty, leaders_are_even, replicas_are};
use super::world::{Checked, Region, World};
use super::{HOUR, MINUTE, REGIONS, no_merges, spread};
use pd_core::schedule::key_ranges::KeyRange;
use pd_core::schedule::{BALANCE_LEADER, Request, ScheduleConfig};
use proto::metapb::{PeerRole, StoreState};
use serde_json::{Value, json};

fn set(world: &mut World, name: &str, value: Value) {
    world.configure(|config| config.set(name, &value).expect(name));
}

fn led_by(world: &World, store: u64) -> impl Iterator<Item = &Region> {
    let leads =
        move |region: &&Region| region.meta.peers.iter().any(|it| (Some(it.id), it.store_id) == (region.leader, store));
    world.regions.values().filter(leads)
}

#[test]
fn a_halt_stops_repair_and_balancing_but_not_requested_operators() -> Checked {
    let mut world = spread(1, 4, None)?;
    set(&mut world, "halt-scheduling", json!("true"));
    world.change_pd_leader();
    world.join(5, 5);
    world.stores.get_mut(&2).expect("a store").state = StoreState::Offline;
    world.configure(|config| (config.max_merge_region_size, config.schedulers.grant_leader) = (54, [1].into()));
    world.configure(|config| (config.split_merge_interval, config.schedulers.evict_leader) = (MINUTE, [3].into()));
    world.run_for(5 * MINUTE)?;
    assert_eq!(world.created(""), 0);
    let progress = world.scheduler.evacuation(world.now, &world.region_tree, 2).expect("a removal");
    assert!(progress.to_string().ends_with("scheduling is halted"), "{progress}");

    let plan = world.scheduler.request(world.now, &world.region_tree, 1, &Request::AddLearner(5)).expect("a plan");
    world.scheduler.controller_mut().add_ids([1_000_000]);
    world.scheduler.start(world.now, &world.region_tree, plan).expect("admitted");
    // A region that another leader of PD has left in a joint configuration.
    let meta = &mut world.regions.get_mut(&2).expect("a region").meta;
    meta.peers[0].set_role(PeerRole::IncomingVoter);
    meta.region_epoch.as_mut().expect("an epoch").conf_ver += 1;
    world.run_for(3 * MINUTE)?;
    assert_eq!((world.regions[&1].meta.peers.len(), world.created("leave-joint-state")), (4, 1));
    Ok(())
}

#[test]
fn a_removal_continues_after_a_halt() -> Checked {
    let mut world = spread(2, 4, None)?;
    set(&mut world, "halt-scheduling", json!(true));
    world.stores.get_mut(&2).expect("a store").state = StoreState::Offline;
    world.run_for(MINUTE)?;
    assert!(is_empty(&world, 2).is_err());
    set(&mut world, "halt-scheduling", json!(false));
    world.run_until_quiet(HOUR)?;
    is_empty(&world, 2).and(replicas_are(&world, 3))
}

#[test]
fn a_granted_store_leads_unless_it_is_evicted_or_dead() -> Checked {
    let mut world = spread(1, 3, None)?;
    let mut settle = |change: fn(&mut World)| {
        change(&mut world);
        world.run_for(MINUTE)?;
        world.run_until_quiet(HOUR).map(|()| led_by(&world, 2).count() as u64)
    };
    assert_eq!(settle(|world| world.configure(|config| config.schedulers.grant_leader = [2].into()))?, REGIONS);
    assert_eq!(settle(|world| world.configure(|config| config.schedulers.evict_leader = [2].into()))?, 0);
    assert_eq!(settle(|world| world.configure(|config| config.schedulers.evict_leader.clear()))?, REGIONS);
    assert_eq!(settle(|world| world.kill(2))?, 0);
    assert_eq!(settle(|world| world.revive(2))?, REGIONS);
    settle(|world| world.configure(|config| config.schedulers.grant_leader.clear()))?;
    leaders_are_even(&world, &[1, 2, 3])
}

#[test]
fn leaders_are_evicted_from_a_slow_store_if_it_is_the_only_one() -> Checked {
    let mut world = spread(1, 3, None)?;
    world.configure(|config| config.schedulers.evict_slow_store = true);
    for (third, expected) in [(100, REGIONS / 3), (1, 0)] {
        world.stores.iter_mut().zip([1, 100, third]).for_each(|((_, store), score)| store.slow_score = score);
        world.run_for(2 * MINUTE)?;
        assert!((led_by(&world, 2).count() as u64).abs_diff(expected) <= expected.min(1));
    }
    Ok(())
}

#[test]
fn the_size_policy_evens_out_the_size_of_the_leaders() -> Checked {
    let mut world = spread(1, 3, None)?;
    let large: Vec<u64> = led_by(&world, 1).map(|region| region.meta.id).collect();
    large.iter().for_each(|id| world.regions.get_mut(id).expect("a region").size_mib = 50);
    let gap = |world: &World| {
        let sizes = [1, 2, 3].map(|store| led_by(world, store).map(|region| region.size_mib).sum::<u64>());
        sizes.iter().max().zip(sizes.iter().min()).map_or(0, |(most, least)| most - least)
    };
    world.run_for(3 * MINUTE)?;
    assert!(gap(&world) > 700);
    set(&mut world, "leader-schedule-policy", json!("size"));
    world.run_for(MINUTE)?;
    world.run_until_quiet(HOUR)?;
    assert!(gap(&world) <= 110, "{}", gap(&world));
    Ok(())
}

#[test]
fn balancing_stops_within_the_tolerant_size_ratio() -> Checked {
    let mut world = World::new(1, REGIONS, 10, ScheduleConfig { tolerant_size_ratio: 20.0, ..no_merges() }, None);
    (2..=4).for_each(|store| world.join(store, store));
    let gaps = |world: &World| {
        let totals = [1, 2, 3, 4].map(|store| world.region_tree.store_totals(store).expect("peers"));
        let gap = |counts: [u64; 4]| counts.iter().max().zip(counts.iter().min()).map_or(0, |(a, b)| a - b);
        [gap(totals.map(|it| it.leaders())), gap(totals.map(|it| it.regions()))]
    };
    world.run_until_quiet(2 * HOUR)?;
    assert!(gaps(&world).iter().all(|gap| (10..=23).contains(gap)), "{:?}", gaps(&world));
    set(&mut world, "tolerant-size-ratio", json!(0));
    world.run_for(MINUTE)?;
    world.run_until_quiet(2 * HOUR)?;
    assert!(gaps(&world).iter().all(|gap| *gap <= 3), "{:?}", gaps(&world));
    Ok(())
}

#[test]
fn a_scatter_range_stays_even_when_a_store_joins() -> Checked {
    let mut world = spread(1, 3, None)?;
    let range = KeyRange { start: "00010".into(), end: "00030".into() };
    world.configure(|config| config.scatter_ranges.extend([("t".to_owned(), range)]));
    for stores in [4, 5] {
        world.join(stores, stores);
        world.change_pd_leader();
        world.run_for(MINUTE)?;
        world.run_until_quiet(2 * HOUR)?;
        let in_range = |region: &&Region| (11..=30).contains(&region.meta.id);
        for store in 1..=stores {
            let peers = world.regions.values().filter(in_range).flat_map(|region| &region.meta.peers);
            let peers = peers.filter(|peer| peer.store_id == store).count() as u64;
            let leaders = led_by(&world, store).filter(in_range).count() as u64;
            assert!(peers == 60 / stores && leaders.abs_diff(20 / stores) <= 1, "store {store}: {peers}, {leaders}");
        }
    }
    replicas_are(&world, 3)
}

#[test]
fn a_pause_outlasts_a_change_of_leader_and_ends_on_time() -> Checked {
    let mut world = World::new(1, REGIONS, 10, no_merges(), None);
    world.pause(BALANCE_LEADER, 10 * MINUTE);
    (2..=3).for_each(|store| world.join(store, store));
    world.change_pd_leader();
    world.run_for(9 * MINUTE)?;
    assert_eq!(world.created("balance-leader"), 0);
    world.run_for(2 * MINUTE)?;
    assert!(world.created("balance-leader") > 0);
    Ok(())
}

#[test]
fn stored_settings_are_read_whole_and_written_alike() {
    let stored: Value = serde_json::from_str(include_str!("../../fixtures/settings.json")).expect("JSON");
    let mut config = ScheduleConfig::default();
    config.restore(&stored);
    assert!(config.halt_scheduling && config.scatter_ranges["t"].end == "b");
    assert_eq!(config.to_persisted(&ScheduleConfig::default()), stored);
    // The first releases stored every setting, also the fixed ones.
    let mut config = ScheduleConfig::default();
    config.restore(&json!({ "schedule": { "high-space-ratio": 0.7, "leader-schedule-policy": "count" } }));
    assert_eq!(config, ScheduleConfig::default());
}
