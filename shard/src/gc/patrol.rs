//! Slowly sweeps the regions that seem to have too little garbage to be due.
//!
//! Estimates use the average size of a row, so they miss a few large dead values among many small rows. An estimate
//! therefore decides only how soon a region is swept.

use base::{Instant, RegionId};
use engine::SafePoints;

use crate::gc::due::safe_point_for_sweep;
use crate::peer::PeerState;
use crate::state::Shard;

/// The shortest pause, as a share of the interval. Each search may visit all peers twice.
const PAUSE_SHARE_MIN: f64 = 1.0 / 16.0;

/// A shard's position in its round over the regions.
pub(super) struct Patrol {
    from: RegionId,
    next_at: Instant,
}

impl Patrol {
    pub(super) fn new(shard: &Shard) -> Patrol {
        Patrol { from: RegionId(0), next_at: executor::now() + shard.ctx.config.gc.patrol_interval }
    }

    /// Returns the next region that may have any garbage, unless the pause after the last one is still running.
    pub(super) fn next_region(&mut self, shard: &Shard, safe_points: &SafePoints) -> Option<RegionId> {
        let (now, config, peers) = (executor::now(), shard.ctx.settings(), shard.peers.borrow());
        if now < self.next_at {
            return None;
        }
        let has_garbage = |peer: &&PeerState| {
            let known = peer.meta.stats.garbage.as_ref().zip(safe_point_for_sweep(shard, peer, safe_points));
            known.is_some_and(|(forecast, safe_point)| forecast.bytes_at(safe_point) > 0)
        };
        let found = peers.range(self.from..).chain(peers.range(RegionId(0)..)).map(|(_, peer)| peer).find(has_garbage);
        let share =
            found.map_or(0, |peer| peer.meta.approximate_bytes) as f64 / config.region_split_bytes.max(1) as f64;
        self.next_at = now + config.gc.patrol_interval.mul_f64(share.clamp(PAUSE_SHARE_MIN, 1.0));
        let region = found?.meta.region_id();
        self.from = RegionId(region.0.saturating_add(1));
        Some(region)
    }
}
