//! Applies the steps of a merge to the epochs and key ranges of the two regions.

use crate::epoch::epoch_of;
use proto::metapb::{Region, RegionEpoch};

/// Why a merge is rejected. All replicas get the same error.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the field names say it all")]
pub enum MergeError {
    /// The regions are not adjacent.
    #[error("regions {source_id} and {target_id} are not adjacent")]
    NotAdjacent { source_id: u64, target_id: u64 },
}

fn with_epoch(region: &Region, conf_ver: u64, version: u64) -> Region {
    Region { region_epoch: Some(RegionEpoch { conf_ver, version }), ..region.clone() }
}

/// Returns the source after PrepareMerge. Both epoch fields increase, which invalidates earlier proposals.
pub fn prepare(source: &Region) -> Region {
    let epoch = epoch_of(source);
    with_epoch(source, epoch.conf_ver + 1, epoch.version + 1)
}

/// Returns the source after RollbackMerge.
pub fn rollback(source: &Region) -> Region {
    let epoch = epoch_of(source);
    with_epoch(source, epoch.conf_ver, epoch.version + 1)
}

/// Returns the target after CommitMerge. It covers both ranges, and its version exceeds both versions.
///
/// # Errors
/// [`MergeError::NotAdjacent`] if neither region ends where the other starts.
pub fn commit(source: &Region, target: &Region) -> Result<Region, MergeError> {
    let version = epoch_of(source).version.max(epoch_of(target).version) + 1;
    let mut merged = with_epoch(target, epoch_of(target).conf_ver, version);
    // An empty end key is unbounded, so it must not match an empty start key.
    if !source.end_key.is_empty() && source.end_key == target.start_key {
        merged.start_key = source.start_key.clone();
    } else if !target.end_key.is_empty() && target.end_key == source.start_key {
        merged.end_key = source.end_key.clone();
    } else {
        return Err(MergeError::NotAdjacent { source_id: source.id, target_id: target.id });
    }
    Ok(merged)
}
