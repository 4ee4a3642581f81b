//! Keeps the data of large regions in SSTs of their own, which a migration can link.

use std::collections::BTreeSet;

use base::RegionId;
use engine::data_range;

use crate::state::Shard;
use crate::types::{CommittedEntries, ShardConfig};

/// A smaller region shares its SSTs with its neighbours.
const REGION_BYTES_MIN: u64 = 8 << 20;

/// Returns whether splits should fall between SSTs, because their parts are large and may migrate.
pub(crate) fn aligns_splits(config: &ShardConfig) -> bool {
    executor::cores() > 1 && config.region_split_bytes >= REGION_BYTES_MIN
}

/// Tells the engine where compactions should end their SSTs.
pub(super) async fn publish_bounds(shard: &Shard) {
    let mut bounds = BTreeSet::new();
    let visited = shard.peers.visit_all(|_, peer| {
        if peer.meta.approximate_bytes >= REGION_BYTES_MIN {
            bounds.extend(<[Vec<u8>; 2]>::from(data_range(&peer.meta.region.start_key, &peer.meta.region.end_key)));
        }
    });
    visited.await;
    shard.ctx.engine.set_sst_bounds(bounds);
}

/// The regions that have written to the memtables.
///
/// A flush writes one SST, whatever the bounds. While one region has the memtables to itself, as in a bulk load, they
/// are flushed shortly before it reaches the split size. With ascending keys, its split falls at the end of that SST.
#[derive(Clone, Copy, Default)]
pub(super) enum Writers {
    #[default]
    None,
    /// `bytes` is the region's least size before a write. A split lowers it.
    One {
        region: RegionId,
        bytes: u64,
    },
    Several,
}

impl Writers {
    /// Records entries that are about to be applied.
    pub(super) fn record(&mut self, shard: &Shard, committed: &CommittedEntries) {
        for (next, _) in committed.iter().filter(|(_, entries)| entries.iter().any(|next| !next.entry.data.is_empty()))
        {
            *self = match *self {
                Writers::None => Writers::One { region: *next, bytes: size_of(shard, *next) },
                Writers::One { region, bytes } if region == *next => {
                    Writers::One { region, bytes: bytes.min(size_of(shard, region)) }
                }
                _ => Writers::Several,
            };
        }
    }

    pub(super) fn is_flush_due(self, shard: &Shard) -> bool {
        let Writers::One { region, bytes } = self else { return false };
        let config = shard.ctx.settings();
        let mark = config.region_split_bytes - config.region_split_bytes / 12;
        aligns_splits(&config) && bytes < mark && mark <= size_of(shard, region)
    }
}

fn size_of(shard: &Shard, region: RegionId) -> u64 {
    shard.peers.find(region).map_or(0, |peer| peer.meta.approximate_bytes)
}
