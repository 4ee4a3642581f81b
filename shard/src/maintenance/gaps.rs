//! The key ranges of a shard that belong to no region.

use base::keys;
use engine::{EncodedBatch, Tier, data_range};
use mvcc::Cf;

use crate::state::{EngineRange, Shard};

/// Returns the ranges that belong to no local or incoming peer, in ascending order.
pub(crate) fn gaps(shard: &Shard) -> Vec<EngineRange> {
    let (peers, arrivals) = (shard.peers.borrow(), shard.incoming_ranges.borrow());
    let regions = peers.values().map(|peer| data_range(&peer.meta.region.start_key, &peer.meta.region.end_key));
    let mut taken: Vec<EngineRange> =
        regions.chain(arrivals.values().map(|(start, end)| data_range(start, end))).collect();
    taken.sort();
    taken.push((keys::DATA_MAX.to_vec(), Vec::new()));
    let (mut gaps, mut at) = (Vec::new(), keys::DATA_MIN.to_vec());
    for (start, end) in taken {
        if at < start {
            gaps.push((at.clone(), start));
        }
        at = at.max(end);
    }
    gaps
}

/// Deletes data outside all regions, which an incomplete migration leaves behind.
pub(crate) fn erase_gaps(shard: &Shard, batch: &mut EncodedBatch) {
    let snapshot = shard.ctx.engine.snapshot();
    for (start, end) in gaps(shard) {
        for cf in Cf::DATA {
            // A corrupt SST must not keep the shard from starting.
            if !matches!(snapshot.iter(cf, &start, &end, Tier::Disk, false).first(), Ok(None)) {
                batch.delete_range(cf, &start, &end);
            }
        }
    }
}
