//! Counts the load that each region puts on its core.

use std::cell::Cell;

use base::{RegionId, ShardId};

/// The number of keys that cost about as much as one request.
const KEYS_PER_UNIT: u64 = 16;

/// The number of bytes that cost about as much as one request.
const BYTES_PER_UNIT: u64 = 4096;

/// A peer's load since it was last taken: one unit per read or applied entry, plus units for their keys and bytes.
/// Followers count too, because they apply the same entries.
#[derive(Debug, Default)]
pub(crate) struct LoadCounter(Cell<u64>);

impl LoadCounter {
    /// Counts one read or applied entry.
    pub(crate) fn count_operation(&self) {
        self.add(1);
    }

    /// Counts an operation's keys and bytes.
    pub(crate) fn count_data(&self, keys: u64, bytes: u64) {
        self.add(keys / KEYS_PER_UNIT + bytes / BYTES_PER_UNIT);
    }

    /// Returns and resets the load.
    pub(crate) fn take(&self) -> u64 {
        self.0.take()
    }

    /// Counts reads that shared another read's snapshot.
    pub(crate) fn count_shared_reads(&self, reads: u64) {
        self.add(reads);
    }

    fn add(&self, units: u64) {
        self.0.set(self.0.get().saturating_add(units));
    }
}

/// The load of one region in one round of balancing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RegionLoad {
    /// The shard that served the region.
    pub shard: ShardId,
    /// The region.
    pub region: RegionId,
    /// The load in units.
    pub load: u64,
}
