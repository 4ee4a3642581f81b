//! The key ranges of a shard that belong to no region.

use std::sync::Arc;

use base::keys;
use engine::{EncodedBatch, Tier, data_range};
use mvcc::Cf;
use proto::metapb;

use crate::state::{EngineRange, Shard};

/// The ranges of a shard's local and incoming peers.
pub(crate) struct TakenRanges {
    regions: Vec<Arc<metapb::Region>>,
    incoming: Vec<EngineRange>,
}

impl TakenRanges {
    pub(crate) fn of(shard: &Shard) -> TakenRanges {
        TakenRanges {
            regions: shard.peers.borrow().values().map(|peer| peer.meta.region.clone()).collect(),
            incoming: shard.incoming_ranges.borrow().values().map(|(start, end)| data_range(start, end)).collect(),
        }
    }

    /// Returns the ranges between them, in ascending order.
    pub(crate) fn gaps(self) -> Vec<EngineRange> {
        let mut taken = self.incoming;
        taken.extend(self.regions.iter().map(|region| data_range(&region.start_key, &region.end_key)));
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
}

/// Deletes data outside all regions, which an incomplete migration leaves behind.
pub(crate) fn erase_gaps(shard: &Shard, batch: &mut EncodedBatch) {
    let snapshot = shard.ctx.engine.snapshot();
    for (start, end) in TakenRanges::of(shard).gaps() {
        for cf in Cf::DATA {
            // A corrupt SST must not keep the shard from starting.
            if !matches!(snapshot.iter(cf, &start, &end, Tier::Disk, false).first(), Ok(None)) {
                batch.delete_range(cf, &start, &end);
            }
        }
    }
}
