use super::*;
use crate::types::tombstone::Tombstone;

fn placement(shard: u32, migration_number: u64) -> Placement {
    Placement { shard: ShardId(shard), migration_number, version: 1, start: Bytes::new(), end: Bytes::new(), bytes: 0 }
}

fn claim(region: u64, shard: u32, migration_number: u64) -> Claim {
    Claim { region: RegionId(region), peer: PeerId(region + 100), placement: placement(shard, migration_number) }
}

#[test]
fn the_highest_migration_number_wins_in_any_order() {
    for claims in [[claim(1, 0, 1), claim(1, 1, 2)], [claim(1, 1, 2), claim(1, 0, 1)]] {
        let (map, erase) = RegionMap::from_claims([ShardId(0), ShardId(1)], claims.to_vec(), &BTreeMap::new());
        assert_eq!(map.placement(RegionId(1)), Some(&placement(1, 2)));
        assert_eq!(erase, vec![(ShardId(0), RegionId(1))]);
    }
}

/// A corrupt log may have lost the destruction of the earlier peer.
#[test]
fn a_later_peer_wins_over_a_higher_migration_number() {
    let claims = vec![claim(1, 0, 5), Claim { peer: PeerId(200), ..claim(1, 1, 0) }];
    let (_, erase) = RegionMap::from_claims([ShardId(0), ShardId(1)], claims, &BTreeMap::new());
    assert_eq!(erase, [(ShardId(0), RegionId(1))]);
}

#[test]
fn a_tombstone_erases_the_copy_left_by_a_migration() {
    let shards = [ShardId(0), ShardId(1)];
    // Region 1 migrated from shard 0 to shard 1 and was destroyed there before shard 0 erased its copy.
    let claims = || vec![claim(1, 0, 1), claim(2, 0, 0)];
    let tombstone = Tombstone::of(PeerId(101));
    let tombstones = BTreeMap::from([(RegionId(1), tombstone.clone()), (RegionId(2), tombstone)]);
    let (map, erase) = RegionMap::from_claims(shards, claims(), &tombstones);
    assert_eq!(map.routes().collect::<Vec<_>>(), [(RegionId(2), ShardId(0))], "a later peer of region 2");
    assert_eq!(erase, [(ShardId(0), RegionId(1))]);
}

#[test]
fn a_migration_is_exclusive_and_changes_the_placement_on_commit() {
    let (mut map, _) = RegionMap::from_claims([ShardId(0), ShardId(1)], vec![claim(1, 0, 0)], &BTreeMap::new());
    let ticket = map.reserve(RegionId(1), ShardId(1)).expect("the region is not reserved");
    assert_eq!(map.reserve(RegionId(1), ShardId(1)), None);
    assert_eq!(map.placement(RegionId(1)).map(|p| p.shard), Some(ShardId(0)));
    map.commit(&ticket);
    assert_eq!(map.placement(RegionId(1)).map(|p| (p.shard, p.migration_number)), Some((ShardId(1), 1)));
    assert_eq!(map.reserve(RegionId(1), ShardId(0)), None, "the source still has to erase its copy");
    map.release(&ticket);
    assert_eq!(map.migrations_in_progress(), 0);
}

#[test]
fn a_region_does_not_migrate_while_it_receives_a_snapshot() {
    let (mut map, _) = RegionMap::from_claims([ShardId(0), ShardId(1)], vec![claim(1, 0, 0)], &BTreeMap::new());
    let region = |id: u64| metapb::Region { id, ..Default::default() };
    assert_eq!(map.reserve_snapshot(&region(2), 7), Err(SnapshotRefusal::OverlapsRegion));
    assert_eq!(map.reserve_snapshot(&region(1), 7), Ok(ShardId(0)), "the shard of the existing peer");
    assert_eq!(map.reserve_snapshot(&region(1), 7), Err(SnapshotRefusal::OverlapsSnapshot(RegionId(1))));
    assert_eq!(map.reserve_snapshot(&region(1), 8), Ok(ShardId(0)), "a later leader may send too");
    map.release_snapshot(RegionId(1));
    assert_eq!(map.reserve(RegionId(1), ShardId(1)), None);
    map.release_snapshot(RegionId(1));
    assert!(map.reserve(RegionId(1), ShardId(1)).is_some());
    assert_eq!(map.reserve_snapshot(&region(1), 9), Err(SnapshotRefusal::Migrating));
}

#[test]
fn concurrent_snapshots_of_a_new_range_never_go_to_two_shards() {
    let (mut map, _) = RegionMap::from_claims([ShardId(0), ShardId(1)], Vec::new(), &BTreeMap::new());
    let region = |id: u64| metapb::Region { id, end_key: "m".into(), ..Default::default() };
    assert_eq!(map.reserve_snapshot(&region(1), 7), Ok(ShardId(0)));
    map.update(RegionId(3), Placement { start: "m".into(), ..placement(0, 0) });
    assert_eq!(map.emptiest(), Some(ShardId(1)));
    for id in [1, 2] {
        assert_eq!(map.reserve_snapshot(&region(id), 7), Err(SnapshotRefusal::OverlapsSnapshot(RegionId(1))));
    }
    assert_eq!(map.reserve_snapshot(&region(1), 8), Ok(ShardId(0)));
}

#[test]
fn incoming_snapshots_are_spread_and_limited() {
    let (mut map, _) = RegionMap::from_claims((0..4).map(ShardId), Vec::new(), &BTreeMap::new());
    let region = |id: u64| metapb::Region {
        id,
        start_key: id.to_be_bytes().to_vec().into(),
        end_key: (id + 1).to_be_bytes().to_vec().into(),
        ..Default::default()
    };
    let limit = INCOMING_SNAPSHOTS_MAX as u64;
    assert!((0..limit).all(|id| map.reserve_snapshot(&region(id), 7) == Ok(ShardId(id as u32 % 4))));
    assert_eq!(map.reserve_snapshot(&region(limit), 7), Err(SnapshotRefusal::TooMany));
    map.release_snapshot(RegionId(0));
    assert_eq!(map.reserve_snapshot(&region(limit), 7), Ok(ShardId(0)));
}

#[test]
fn a_region_destroyed_during_its_migration_is_removed_on_release() {
    let (mut map, _) = RegionMap::from_claims([ShardId(0), ShardId(1)], vec![claim(1, 0, 0)], &BTreeMap::new());
    let ticket = map.reserve(RegionId(1), ShardId(1)).expect("the region is not reserved");
    map.commit(&ticket);
    map.remove(RegionId(1));
    map.release(&ticket);
    assert_eq!(map.placement(RegionId(1)), None);
}

#[test]
fn balancing_evens_out_the_counts_and_moves_no_region_twice() {
    let mut prng = base::Prng::new(1);
    for _ in 0..200 {
        let (shards, regions) = (2 + prng.below(15), prng.below(600));
        let mut skewed = || prng.below(shards).min(prng.below(shards)).min(prng.below(3)) as u32;
        let claims = (1..=regions).map(|region| claim(region, skewed(), 0)).collect();
        let (mut map, _) = RegionMap::from_claims((0..shards as u32).map(ShardId), claims, &BTreeMap::new());
        while let group @ [_, ..] = &map.next_balancing_migrations(true, |_, _| Some(0))[..] {
            for ticket in group {
                assert_eq!(ticket.migration_number, 1, "{regions} regions on {shards} shards");
                map.commit(ticket);
                map.release(ticket);
            }
        }
        let counts: Vec<usize> = map.region_counts().into_values().collect();
        assert_eq!(counts.iter().sum::<usize>() as u64, regions);
        assert!(counts.iter().max().zip(counts.iter().min()).is_some_and(|(high, low)| high - low < 2));
    }
}

#[test]
fn only_small_regions_without_load_migrate_in_groups() {
    for (first, bytes, cost, is_idle, expected) in [
        (100, 0, 0, false, 32),
        (60, 0, 0, true, 10),
        (60, 0, 0, false, 8),
        (100, 1 << 20, 0, false, 4),
        (100, 2 << 20, 0, true, 1),
        (100, 0, 5, false, 1),
        (100, 0, 5, true, 32),
    ] {
        let claims = (1..=100).map(|region| claim(region, u32::from(region > first), 0)).collect();
        let (mut map, _) = RegionMap::from_claims([ShardId(0), ShardId(1)], claims, &BTreeMap::new());
        (1..=100).for_each(|region| map.set_size(RegionId(region), bytes));
        let group = map.next_balancing_migrations(is_idle, |_, _| Some(cost));
        assert_eq!(group.len(), expected, "{first}, {bytes}, {cost}, {is_idle}");
    }
}

#[test]
fn an_excluded_shard_keeps_its_regions() {
    let claims = (1..=10).map(|region| claim(region, u32::from(region > 2), 0)).chain([claim(11, 2, 0)]).collect();
    let (mut map, _) = RegionMap::from_claims([ShardId(0), ShardId(2)], claims, &BTreeMap::new());
    assert_eq!(map.reserve(RegionId(1), ShardId(1)), None);
    assert_eq!(
        map.next_balancing_migrations(true, |_, _| Some(0)),
        [],
        "shards 0 and 2 are balanced, and shard 1 is excluded"
    );
    assert_eq!(map.placement(RegionId(5)).map(|p| p.shard), Some(ShardId(1)));
}

#[test]
fn a_stale_update_changes_nothing() {
    let (mut map, _) = RegionMap::from_claims([ShardId(0)], vec![claim(1, 0, 3)], &BTreeMap::new());
    map.update(RegionId(1), placement(0, 2));
    assert_eq!(map.placement(RegionId(1)).map(|p| p.migration_number), Some(3));
}

#[test]
fn a_tenth_of_imbalance_moves_only_small_regions_of_an_idle_node() {
    for (first, bytes, is_idle, moves) in
        [(52, 0, true, true), (52, 0, false, false), (52, 1 << 28, true, false), (53, 1 << 28, false, true)]
    {
        let claims = (1..=100).map(|region| claim(region, u32::from(region > first), 0)).collect();
        let (mut map, _) = RegionMap::from_claims([ShardId(0), ShardId(1)], claims, &BTreeMap::new());
        (1..=100).for_each(|region| map.set_size(RegionId(region), bytes));
        assert_eq!(
            !map.next_balancing_migrations(is_idle, |_, _| Some(0)).is_empty(),
            moves,
            "{first}, {bytes}, {is_idle}"
        );
    }
}

#[test]
fn a_draining_shard_gets_regions_only_for_merges_and_is_excluded_once_empty() {
    let (mut map, _) = RegionMap::from_claims(
        (0..3).map(ShardId),
        vec![claim(1, 0, 0), claim(2, 0, 0), claim(3, 1, 0)],
        &BTreeMap::new(),
    );
    map.drain_from(ShardId(1));
    assert_eq!((map.emptiest(), map.next_balancing_migrations(true, |_, _| Some(0))), (Some(ShardId(0)), vec![]));
    let merge = map.reserve(RegionId(1), ShardId(2)).expect("a merge may need this");
    assert!(!map.exclude_if_empty(ShardId(2)));
    map.release(&merge);
    let ticket = map.next_draining_migration(|_| true).expect("shard 1 has a region");
    map.commit(&ticket);
    assert!(!map.exclude_if_empty(ShardId(1)), "the source has yet to flush");
    map.release(&ticket);
    assert!(map.exclude_if_empty(ShardId(1)));
    assert_eq!(map.reserve(RegionId(1), ShardId(1)), None);
}

#[test]
fn regions_that_fail_to_leave_a_draining_shard_do_not_hold_up_the_others() {
    let claims = (1..=3).map(|region| claim(region, 1, 0)).collect();
    let (mut map, _) = RegionMap::from_claims((0..2).map(ShardId), claims, &BTreeMap::new());
    map.drain_from(ShardId(1));
    for expected in [1, 2, 3, 1] {
        let ticket = map.next_draining_migration(|_| true).expect("none has left");
        assert_eq!(ticket.region, RegionId(expected));
        map.release(&ticket);
    }
}
