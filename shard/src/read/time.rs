//! The node's knowledge of the time, on which leases and TTLs rest.

use std::time::Duration;

pub use crate::beacon::cluster_time::{ClockOffset, ClusterTime, RecentVotes, TimeBounds};
use crate::shared::NodeResources;

/// A store that has sent no beacon for this long has no vote on the time.
const SILENCE_MAX: Duration = Duration::from_secs(3);

/// Returns what the node knows of the time.
#[inline]
pub fn cluster_time(resources: &NodeResources) -> &ClusterTime {
    &resources.liveness.time
}

/// Returns the wall clocks of the other stores, from their beacons.
pub fn store_clocks(resources: &NodeResources) -> Vec<ClockOffset> {
    resources.liveness.store_clocks(SILENCE_MAX, executor::now())
}
