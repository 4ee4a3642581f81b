//! The region map: the shard that holds each region of this node, and the migrations and snapshots in progress.
//!
//! A pure state machine. Core 0 owns the only instance, and the other cores hold copies of the routes.
//!
//! ```text
//!   stable ──reserve──▶ migrating ──commit──▶ migrating, placed at the target ──release──▶ stable
//!      ▲                   │
//!      └─────release───────┘
//! ```

use std::collections::{BTreeMap, BTreeSet};

use base::{PeerId, RegionId, ShardId};
use bytes::Bytes;
use proto::metapb;

use crate::types::{RangeIndex, Tombstones};

/// The location and range of a region on this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Placement {
    /// The shard that holds the region's peer.
    pub shard: ShardId,
    /// Counts the region's migrations on this node. A copy with a lower number is stale.
    pub migration_number: u64,
    /// The `RegionEpoch.version` of the range.
    pub version: u64,
    /// First key, inclusive.
    pub start: Bytes,
    /// End key, exclusive; empty means unbounded.
    pub end: Bytes,
    /// Estimated size.
    pub bytes: u64,
}

/// A reserved migration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MigrationTicket {
    /// The region to migrate.
    pub region: RegionId,
    /// The shard that it leaves.
    pub source: ShardId,
    /// The shard that receives it.
    pub target: ShardId,
    /// The migration number of the copy at the target.
    pub migration_number: u64,
}

/// Maximum number of concurrent incoming snapshots, as in TiKV (`server.concurrent-recv-snap-limit`). Each buffers one
/// SST's entries, so this also bounds their memory. A refused sender retries.
const INCOMING_SNAPSHOTS_MAX: usize = 32;

/// Why an incoming snapshot is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SnapshotRefusal {
    /// The region's peer is migrating.
    #[error("the region is migrating to another shard")]
    Migrating,
    /// Another region on this node overlaps the range.
    #[error("the range overlaps another region")]
    OverlapsRegion,
    /// Another incoming snapshot overlaps the range.
    #[error("the range overlaps an incoming snapshot of region {0}")]
    OverlapsSnapshot(RegionId),
    /// The node has reached its limit of incoming snapshots.
    #[error("too many snapshots are being received")]
    TooMany,
    /// All shards are excluded from placement.
    #[error("no shard accepts new regions")]
    NoShard,
}

/// A peer that a shard found during recovery. Several shards may claim the same region.
#[derive(Clone, Debug)]
pub struct Claim {
    /// The region.
    pub region: RegionId,
    /// The region's peer on that shard.
    pub peer: PeerId,
    /// The region's placement if this claim wins.
    pub placement: Placement,
}

/// The reservation for a region's incoming snapshots.
#[derive(Debug)]
struct IncomingSnapshot {
    start: Bytes,
    end: Bytes,
    shard: ShardId,
    /// The term of the latest sender.
    term: u64,
    /// The number of open transfers. One whose sender has failed may stay open for a while.
    count: usize,
}

/// The node's region map. See the module documentation.
#[derive(Debug)]
pub struct RegionMap {
    regions: BTreeMap<RegionId, Placement>,
    ranges: RangeIndex<(RegionId, Bytes, Bytes)>,
    migrations: BTreeMap<RegionId, MigrationTicket>,
    snapshots: BTreeMap<RegionId, IncomingSnapshot>,
    /// Regions whose peer was destroyed at the target before their migration finished.
    destroyed: BTreeSet<RegionId>,
    shards: BTreeSet<ShardId>,
}

impl RegionMap {
    /// Builds the map from the claims of all shards. The latest peer's copy with the highest migration number wins. A
    /// peer with a tombstone on any shard loses, because a migration left that copy behind. Only `shards` take part in
    /// migrations. Also returns the copies that must be erased before their shards serve.
    pub fn from_claims(
        shards: impl IntoIterator<Item = ShardId>,
        mut claims: Vec<Claim>,
        tombstones: &Tombstones,
    ) -> (RegionMap, Vec<(ShardId, RegionId)>) {
        let mut map = RegionMap {
            regions: BTreeMap::new(),
            ranges: RangeIndex::default(),
            migrations: BTreeMap::new(),
            snapshots: BTreeMap::new(),
            destroyed: BTreeSet::new(),
            shards: shards.into_iter().collect(),
        };
        let mut erase = Vec::new();
        claims.sort_by_key(|claim| std::cmp::Reverse((claim.peer, claim.placement.migration_number)));
        for claim in claims {
            let is_destroyed = tombstones.get(&claim.region).is_some_and(|last| last.peer >= claim.peer);
            if is_destroyed || map.regions.contains_key(&claim.region) {
                erase.push((claim.placement.shard, claim.region));
            } else {
                map.set(claim.region, Some(claim.placement));
            }
        }
        (map, erase)
    }

    /// Returns the placement of `region`.
    pub fn placement(&self, region: RegionId) -> Option<&Placement> {
        self.regions.get(&region)
    }

    /// Returns all regions with their shards, ordered by region id.
    pub fn routes(&self) -> impl ExactSizeIterator<Item = (RegionId, ShardId)> + '_ {
        self.regions.iter().map(|(region, placement)| (*region, placement.shard))
    }

    /// Returns all regions with their versions.
    pub fn versions(&self) -> impl Iterator<Item = (RegionId, u64)> + '_ {
        self.regions.iter().map(|(region, placement)| (*region, placement.version))
    }

    /// Records a new region or a region's new range. Ignores an older version or migration number. A migrating region
    /// stays at its source until the migration commits.
    pub fn update(&mut self, region: RegionId, placement: Placement) {
        self.destroyed.remove(&region);
        let is_newer = |current: &Placement| {
            current.version > placement.version || current.migration_number > placement.migration_number
        };
        if !self.regions.get(&region).is_some_and(is_newer) {
            self.set(region, Some(placement));
        }
    }

    fn set(&mut self, region: RegionId, placement: Option<Placement>) {
        if let Some(old) = self.regions.remove(&region) {
            self.ranges.remove(region, &old.start);
        }
        if let Some(placement) = placement {
            self.ranges.insert((region, placement.start.clone(), placement.end.clone()));
            self.regions.insert(region, placement);
        }
    }

    /// Removes a region whose peer was destroyed. A migrating region is removed when its migration is released.
    pub fn remove(&mut self, region: RegionId) {
        if self.migrations.contains_key(&region) {
            self.destroyed.insert(region);
        } else {
            self.set(region, None);
        }
    }

    /// Records a region's size, for balancing.
    pub fn set_size(&mut self, region: RegionId, bytes: u64) {
        if let Some(current) = self.regions.get_mut(&region) {
            current.bytes = bytes;
        }
    }

    /// Returns whether `region` is migrating.
    pub fn is_migrating(&self, region: RegionId) -> bool {
        self.migrations.contains_key(&region)
    }

    /// Returns whether a region other than `region` overlaps `[start, end)`.
    pub fn overlaps(&self, region: RegionId, start: &[u8], end: &[u8]) -> bool {
        self.ranges.find(start, end).any(|id| id != region)
    }

    /// Returns the regions other than `region` that overlap `[start, end)`, with their shards.
    pub fn overlapping(&self, region: RegionId, start: &[u8], end: &[u8]) -> Vec<(RegionId, ShardId)> {
        let others: BTreeSet<RegionId> = self.ranges.find(start, end).filter(|id| *id != region).collect();
        others.into_iter().map(|id| (id, self.regions[&id].shard)).collect()
    }

    /// Returns whether a local region may still create `target` by a split: it overlaps `target` and its version is not
    /// higher. Ignores `region` and the regions in `merged`, which were merged away on other nodes.
    pub fn may_split_into(&self, region: RegionId, target: &metapb::Region, merged: &BTreeSet<RegionId>) -> bool {
        let version = target.region_epoch.as_ref().map_or(0, |epoch| epoch.version);
        self.overlapping(region, &target.start_key, &target.end_key).iter().any(|(id, _)| {
            id.0 != target.id
                && !merged.contains(id)
                && self.regions.get(id).is_some_and(|placement| placement.version <= version)
        })
    }

    /// Returns the shard with the fewest regions and incoming ones, among those that take part in migrations.
    pub fn emptiest(&self) -> Option<ShardId> {
        let mut counts = self.region_counts();
        for (_, snapshot) in self.snapshots.iter().filter(|(region, _)| !self.regions.contains_key(region)) {
            *counts.entry(snapshot.shard).or_default() += 1;
        }
        let eligible = counts.iter().filter(|(shard, _)| self.shards.contains(shard));
        eligible.min_by_key(|(shard, count)| (**count, **shard)).map(|(shard, _)| *shard)
    }

    /// Reserves the range of `region` for a snapshot from its leader of `term`, and returns the receiving shard. Until
    /// the release, the region does not migrate and overlapping snapshots are refused, so that no key ends up on two
    /// shards. A later leader may share the reservation, since the earlier one may have failed.
    pub fn reserve_snapshot(&mut self, region: &metapb::Region, term: u64) -> Result<ShardId, SnapshotRefusal> {
        let id = RegionId(region.id);
        if self.is_migrating(id) {
            return Err(SnapshotRefusal::Migrating);
        }
        if self.overlaps(id, &region.start_key, &region.end_key) {
            return Err(SnapshotRefusal::OverlapsRegion);
        }
        let is_taken = |(other, current): (&RegionId, &IncomingSnapshot)| {
            *other != id && base::keys::overlaps(&current.start, &current.end, &region.start_key, &region.end_key)
        };
        if let Some((other, _)) = self.snapshots.iter().find(|taken| is_taken(*taken)) {
            return Err(SnapshotRefusal::OverlapsSnapshot(*other));
        }
        if let Some(current) = self.snapshots.get_mut(&id) {
            if current.term >= term || current.start != region.start_key || current.end != region.end_key {
                return Err(SnapshotRefusal::OverlapsSnapshot(id));
            }
            (current.term, current.count) = (term, current.count + 1);
            return Ok(current.shard);
        }
        if self.snapshots.len() >= INCOMING_SNAPSHOTS_MAX {
            return Err(SnapshotRefusal::TooMany);
        }
        let current = self.placement(id).map(|current| current.shard);
        let shard = current.or_else(|| self.emptiest()).ok_or(SnapshotRefusal::NoShard)?;
        let (start, end) = (region.start_key.clone(), region.end_key.clone());
        self.snapshots.insert(id, IncomingSnapshot { start, end, shard, term, count: 1 });
        Ok(shard)
    }

    /// Releases the reservation of a snapshot that was installed or aborted.
    pub fn release_snapshot(&mut self, region: RegionId) {
        if let Some(current) = self.snapshots.get_mut(&region) {
            current.count -= 1;
            if current.count == 0 {
                self.snapshots.remove(&region);
            }
        }
    }

    /// Returns the number of regions with an incoming snapshot.
    pub fn snapshots_in_progress(&self) -> usize {
        self.snapshots.len()
    }

    /// Returns whether a migration or a snapshot of `region` is in progress.
    fn is_reserved(&self, region: RegionId) -> bool {
        self.migrations.contains_key(&region) || self.snapshots.contains_key(&region)
    }

    /// Reserves a migration to `target`. Returns `None` if `region` is unknown, already there, or already reserved.
    pub fn reserve(&mut self, region: RegionId, target: ShardId) -> Option<MigrationTicket> {
        let current = self.regions.get(&region)?;
        if current.shard == target || self.is_reserved(region) || !self.shards.contains(&target) {
            return None;
        }
        let ticket =
            MigrationTicket { region, source: current.shard, target, migration_number: current.migration_number + 1 };
        self.migrations.insert(region, ticket.clone());
        Some(ticket)
    }

    /// Places the region at the target, which holds it durably. It cannot migrate again until the ticket is released.
    pub fn commit(&mut self, ticket: &MigrationTicket) {
        if self.migrations.get(&ticket.region) == Some(ticket)
            && let Some(current) = self.regions.get_mut(&ticket.region)
        {
            current.shard = ticket.target;
            current.migration_number = ticket.migration_number;
        }
    }

    /// Finishes a migration: the source has durably erased its copy, or the migration has failed.
    pub fn release(&mut self, ticket: &MigrationTicket) {
        if self.migrations.get(&ticket.region) == Some(ticket) {
            self.migrations.remove(&ticket.region);
            if self.destroyed.remove(&ticket.region) {
                self.set(ticket.region, None);
            }
        }
    }

    /// Returns the number of migrations in progress.
    pub fn migrations_in_progress(&self) -> usize {
        self.migrations.len()
    }

    /// Returns the number of regions on each shard. A migrating region counts at its target.
    pub fn region_counts(&self) -> BTreeMap<ShardId, usize> {
        let mut counts: BTreeMap<ShardId, usize> = self.shards.iter().map(|shard| (*shard, 0)).collect();
        for (region, placement) in &self.regions {
            let shard = self.migrations.get(region).map_or(placement.shard, |ticket| ticket.target);
            *counts.entry(shard).or_default() += 1;
        }
        counts
    }

    /// Reserves a migration from the shard with the most regions to the one with the fewest, if they differ by at least
    /// two. `cost` returns the load that a region would add to the target, or `None` to exclude it. Picks the region
    /// with the lowest cost, then the smallest.
    pub fn next_balancing_migration(
        &mut self,
        cost: impl Fn(RegionId, ShardId) -> Option<u64>,
    ) -> Option<MigrationTicket> {
        if self.shards.len() < 2 {
            return None;
        }
        let mut counts = self.region_counts();
        // Regions on an excluded shard stay there.
        counts.retain(|shard, _| self.shards.contains(shard));
        let (&emptiest, &low) = counts.iter().min_by_key(|(shard, count)| (**count, **shard))?;
        let (&fullest, &high) = counts.iter().max_by_key(|(shard, count)| (**count, std::cmp::Reverse(**shard)))?;
        if high < low + 2 {
            return None;
        }
        let candidates =
            self.regions.iter().filter(|(region, placement)| placement.shard == fullest && !self.is_reserved(**region));
        let costs = candidates
            .filter_map(|(region, placement)| cost(*region, emptiest).map(|cost| (cost, placement.bytes, *region)));
        let (_, _, region) = costs.min()?;
        self.reserve(region, emptiest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::tombstone::Tombstone;

    fn placement(shard: u32, migration_number: u64) -> Placement {
        Placement {
            shard: ShardId(shard),
            migration_number,
            version: 1,
            start: Bytes::new(),
            end: Bytes::new(),
            bytes: 0,
        }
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
    fn balancing_ends_when_no_shard_has_two_regions_more_than_another() {
        let claims = (1..=10).map(|region| claim(region, 0, 0)).collect();
        let (mut map, _) = RegionMap::from_claims([ShardId(0), ShardId(1), ShardId(2)], claims, &BTreeMap::new());
        let mut migrations = 0;
        while let Some(ticket) = map.next_balancing_migration(|_, _| Some(0)) {
            map.commit(&ticket);
            map.release(&ticket);
            migrations += 1;
            assert!(migrations <= 10, "balancing must end");
        }
        let counts: Vec<usize> = map.region_counts().into_values().collect();
        assert_eq!(counts.iter().sum::<usize>(), 10);
        assert!(counts.iter().max().zip(counts.iter().min()).is_some_and(|(high, low)| high - low < 2));
    }

    #[test]
    fn an_excluded_shard_keeps_its_regions() {
        let claims = (1..=10).map(|region| claim(region, u32::from(region > 2), 0)).chain([claim(11, 2, 0)]).collect();
        let (mut map, _) = RegionMap::from_claims([ShardId(0), ShardId(2)], claims, &BTreeMap::new());
        assert_eq!(map.reserve(RegionId(1), ShardId(1)), None);
        assert_eq!(
            map.next_balancing_migration(|_, _| Some(0)),
            None,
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
}
