//! The region map: the shard that holds each region of this node, and the migrations and snapshots in progress.
//!
//! A pure state machine. Core 0 owns the only instance, and the other cores hold copies of the routes.
//!
//! ```text
//!   stable ──reserve──▶ migrating ──commit──▶ migrating, placed at the target ──release──▶ stable
//!      ▲                   │
//!      └─────release───────┘
//! ```

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};

use base::{PeerId, RegionId, ShardId};
use bytes::Bytes;
use proto::metapb;

use crate::shared::region_directory::RegionRanges;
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

/// A region below this size is cheap enough to move for a slight imbalance.
const SMALL_REGION_BYTES: u64 = 2 << 20;

/// The limits of a group of migrations. Its regions are all frozen until their data is copied.
const GROUP_REGIONS_MAX: usize = 32;
const GROUP_BYTES_MAX: u64 = 2 * SMALL_REGION_BYTES;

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
    /// The same ranges, in the form that other cores get.
    directory: RegionRanges,
    migrations: BTreeMap<RegionId, MigrationTicket>,
    snapshots: BTreeMap<RegionId, IncomingSnapshot>,
    /// Regions whose peer was destroyed at the target before their migration finished.
    destroyed: BTreeSet<RegionId>,
    /// The shards that take part in migrations.
    shards: BTreeSet<ShardId>,
    /// The shards that give up their regions, and get one only for a merge.
    draining: BTreeSet<ShardId>,
    /// The last region that was told to leave one. Regions take turns, because some may fail every time.
    last_drained: RegionId,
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
            directory: RegionRanges::default(),
            migrations: BTreeMap::new(),
            snapshots: BTreeMap::new(),
            destroyed: BTreeSet::new(),
            shards: shards.into_iter().collect(),
            draining: BTreeSet::new(),
            last_drained: RegionId(0),
        };
        let mut erase = Vec::new();
        claims.sort_by_key(|claim| Reverse((claim.peer, claim.placement.migration_number)));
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

    /// Returns a copy of the regions' ranges, in constant time.
    pub fn directory(&self) -> RegionRanges {
        self.directory.clone()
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
            self.directory.remove(region, old.start);
        }
        if let Some(placement) = placement {
            self.ranges.insert((region, placement.start.clone(), placement.end.clone()));
            self.directory.insert(region, placement.start.clone(), placement.end.clone());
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
        if current.shard == target
            || self.is_reserved(region)
            || !(self.shards.contains(&target) || self.draining.contains(&target))
        {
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

    /// Starts draining the shards from `first` on.
    pub fn drain_from(&mut self, first: ShardId) {
        self.draining = self.shards.split_off(&first);
    }

    /// Reserves the migration of a region that `may_migrate`, away from a draining shard.
    pub fn next_draining_migration(&mut self, may_migrate: impl Fn(RegionId) -> bool) -> Option<MigrationTicket> {
        self.draining.first()?;
        let is_due = |(region, shard): &(RegionId, ShardId)| {
            self.draining.contains(shard) && may_migrate(*region) && !self.is_reserved(*region)
        };
        let (region, _) = self.routes().filter(is_due).min_by_key(|(region, _)| *region <= self.last_drained)?;
        self.last_drained = region;
        self.reserve(region, self.emptiest()?)
    }

    /// If a draining shard has no region and expects none, makes sure that none arrives, and returns true.
    pub fn exclude_if_empty(&mut self, shard: ShardId) -> bool {
        let is_used = self.regions.values().any(|placement| placement.shard == shard)
            || self.migrations.values().any(|ticket| ticket.source == shard || ticket.target == shard)
            || self.snapshots.values().any(|snapshot| snapshot.shard == shard);
        !is_used && self.draining.remove(&shard)
    }

    /// Undoes [`exclude_if_empty`](Self::exclude_if_empty).
    pub fn resume_draining(&mut self, shard: ShardId) {
        self.draining.insert(shard);
    }

    /// Reserves migrations from the shard with the most regions to the one with the fewest, if they differ by at least
    /// two. `cost` returns the load that a region would add to the target, or `None` to exclude it. Picks the region
    /// with the lowest cost, then the smallest. A difference of up to a tenth moves only small regions, and only while
    /// the node `is_idle`.
    ///
    /// The flushes are most of a small region's migration, so those without load go in groups, which share them.
    pub fn next_balancing_migrations(
        &mut self,
        is_idle: bool,
        cost: impl Fn(RegionId, ShardId) -> Option<u64>,
    ) -> Vec<MigrationTicket> {
        if self.shards.len() < 2 {
            return Vec::new();
        }
        let mut counts = self.region_counts();
        // Regions on an excluded shard stay there.
        counts.retain(|shard, _| self.shards.contains(shard));
        let lowest = counts.iter().min_by_key(|(shard, count)| (**count, **shard));
        let highest = counts.iter().max_by_key(|(shard, count)| (**count, Reverse(**shard)));
        let Some(((&emptiest, &low), (&fullest, &high))) =
            lowest.zip(highest).filter(|((_, low), (_, high))| **high >= **low + 2)
        else {
            return Vec::new();
        };
        let pays =
            |moved: usize, bytes| high - moved > (low + moved) * 11 / 10 || (is_idle && bytes < SMALL_REGION_BYTES);
        let mut candidates: BinaryHeap<_> = self
            .regions
            .iter()
            .filter(|(region, placement)| placement.shard == fullest && !self.is_reserved(**region))
            .filter(|(_, placement)| pays(0, placement.bytes))
            .filter_map(|(region, placement)| Some(Reverse((cost(*region, emptiest)?, placement.bytes, *region))))
            .collect();
        // A group takes neither shard past the mean, or regions would move twice.
        let total: usize = counts.values().sum();
        let wanted = (high - total.div_ceil(counts.len())).min(total / counts.len() - low).clamp(1, GROUP_REGIONS_MAX);
        let (mut tickets, mut group_bytes) = (Vec::new(), 0);
        while tickets.len() < wanted
            && let Some(Reverse((cost, bytes, region))) = candidates.pop()
        {
            group_bytes += bytes;
            let is_light = bytes < SMALL_REGION_BYTES && (cost == 0 || is_idle);
            let fits = is_light && group_bytes <= GROUP_BYTES_MAX && pays(tickets.len(), bytes);
            if fits || tickets.is_empty() {
                tickets.extend(self.reserve(region, emptiest));
            }
            if !fits {
                break;
            }
        }
        tickets
    }
}

#[cfg(test)]
mod tests;
