//! Applies a split to region metadata.

use crate::epoch::epoch_of;
use proto::metapb::{Peer, Region, RegionEpoch};
use proto::raft_cmdpb::{BatchSplitRequest, SplitRequest};
use std::collections::BTreeSet;

/// Why a split is rejected. All replicas get the same error.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the field names say it all")]
pub enum SplitError {
    /// There is no split key.
    #[error("no split keys")]
    NoKeys,
    /// A key is not greater than the previous key, or not strictly inside the region.
    #[error("split key {0:?} is out of order or outside of the region")]
    BadKey(bytes::Bytes),
    /// A new region does not have one id for each peer.
    #[error("expected {expected} new peer ids, got {found}")]
    PeerCount { expected: usize, found: usize },
    /// An id is 0 or already in use.
    #[error("id {0} is zero or already in use")]
    BadId(u64),
}

/// Splits `region` and returns the resulting regions in key order. The derived region keeps the old id.
///
/// The derived region is the rightmost with `right_derive`, and the leftmost otherwise. All regions get the old version
/// plus the number of keys, and the old `conf_ver`. New peers mirror the old ones in order, with new ids.
///
/// Follows `exec_batch_split` of TiKV 8.5.
pub fn split_region(region: &Region, request: &BatchSplitRequest) -> Result<Vec<Region>, SplitError> {
    check_keys(region, &request.requests)?;
    check_ids(region, &request.requests)?;

    let old = epoch_of(region);
    let epoch = RegionEpoch { conf_ver: old.conf_ver, version: old.version + request.requests.len() as u64 };
    let keys = request.requests.iter().map(|split| &split.split_key);
    let starts = std::iter::once(&region.start_key).chain(keys.clone());
    let ends = keys.chain(std::iter::once(&region.end_key));
    let derived_at = if request.right_derive { request.requests.len() } else { 0 };

    let mut new = request.requests.iter();
    let parts = starts.zip(ends).enumerate().map(|(at, (start, end))| {
        let mut part = if at == derived_at {
            region.clone()
        } else {
            let split = new.next().expect("one request for each part but the derived one");
            child(region, split)
        };
        // A split key is a slice of a network buffer, which the region would otherwise keep allocated.
        part.start_key = bytes::Bytes::copy_from_slice(start);
        part.end_key = bytes::Bytes::copy_from_slice(end);
        part.region_epoch = Some(epoch);
        part
    });
    Ok(parts.collect())
}

fn child(region: &Region, split: &SplitRequest) -> Region {
    let peers = region.peers.iter().zip(&split.new_peer_ids);
    Region {
        id: split.new_region_id,
        peers: peers.map(|(peer, id)| Peer { id: *id, ..*peer }).collect(),
        ..Default::default()
    }
}

fn check_keys(region: &Region, splits: &[SplitRequest]) -> Result<(), SplitError> {
    if splits.is_empty() {
        return Err(SplitError::NoKeys);
    }
    let mut previous = &region.start_key;
    for split in splits {
        let key = &split.split_key;
        let inside = region.end_key.is_empty() || *key < region.end_key;
        if key <= previous || !inside {
            return Err(SplitError::BadKey(key.clone()));
        }
        previous = key;
    }
    Ok(())
}

fn check_ids(region: &Region, splits: &[SplitRequest]) -> Result<(), SplitError> {
    let mut regions = BTreeSet::from([region.id]);
    let mut peers: BTreeSet<u64> = region.peers.iter().map(|peer| peer.id).collect();
    for split in splits {
        if split.new_peer_ids.len() != region.peers.len() {
            return Err(SplitError::PeerCount { expected: region.peers.len(), found: split.new_peer_ids.len() });
        }
        if split.new_region_id == 0 || !regions.insert(split.new_region_id) {
            return Err(SplitError::BadId(split.new_region_id));
        }
        for id in &split.new_peer_ids {
            if *id == 0 || !peers.insert(*id) {
                return Err(SplitError::BadId(*id));
            }
        }
    }
    Ok(())
}
