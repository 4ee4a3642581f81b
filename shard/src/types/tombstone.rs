//! The tombstones of destroyed peers.

use std::collections::BTreeMap;
use std::sync::Arc;

use base::{PeerId, RegionId};
use proto::metapb;

/// The record of a peer that was destroyed on this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tombstone {
    /// The destroyed peer. The node never again creates a peer of its region with this or a lower id.
    pub peer: PeerId,
    /// Set if the region was merged into another.
    pub merged: Option<Arc<Merged>>,
}

impl Tombstone {
    /// Returns the tombstone of a peer that was destroyed without a merge.
    pub fn of(peer: PeerId) -> Tombstone {
        Tombstone { peer, merged: None }
    }
}

/// The merge that destroyed a region.
#[derive(Clone, Debug, PartialEq)]
pub struct Merged {
    /// The region's version when the local peer started to apply its log.
    pub initial_version: u64,
    /// The merge target, as it was before the merge.
    pub target: metapb::Region,
}

impl Eq for Merged {}

/// The latest tombstone of each region.
pub type Tombstones = BTreeMap<RegionId, Tombstone>;

/// Adds one shard's tombstones to `all`, keeping the latest of each region.
pub fn merge_tombstones(all: &mut Tombstones, more: &Tombstones) {
    for (&region, tombstone) in more {
        let last = all.entry(region).or_insert_with(|| tombstone.clone());
        let is_later = tombstone.peer > last.peer;
        if is_later || (tombstone.peer == last.peer && tombstone.merged.is_some()) {
            *last = tombstone.clone();
        }
    }
}

/// Builds a tombstone's record of a merge. `target` is the region before the merge.
pub(crate) fn merged_away(initial_version: u64, target: &metapb::Region) -> Arc<Merged> {
    Arc::new(Merged { initial_version, target: target.clone() })
}
