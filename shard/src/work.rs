//! Counts the load that each region puts on its core.

use std::cell::Cell;

use base::{RegionId, ShardId};

/// The number of keys, and of bytes, that cost about as much as one request.
//RENAME KEYS_OF_ONE KEYS_PER_UNIT
const KEYS_OF_ONE: u64 = 16;
//RENAME BYTES_OF_ONE BYTES_PER_UNIT
const BYTES_OF_ONE: u64 = 4096;

/// A peer's load since it was last taken: one unit per read or applied entry, plus units for their keys and bytes.
/// Followers count too, because they apply the same entries.
#[derive(Debug, Default)]
//RENAME Work LoadCounter
pub(crate) struct Work(Cell<u64>);

impl Work {
    /// Counts one read or applied entry.
    //RENAME begin count_operation
    pub(crate) fn begin(&self) {
        self.add(1);
    }

    /// Counts an operation's keys and bytes.
    //RENAME carry count_data
    pub(crate) fn carry(&self, keys: u64, bytes: u64) {
        self.add(keys / KEYS_OF_ONE + bytes / BYTES_OF_ONE);
    }

    /// Returns and resets the load.
    pub(crate) fn take(&self) -> u64 {
        self.0.take()
    }

    /// Counts reads that shared another read's snapshot.
    //RENAME share count_shared_reads
    pub(crate) fn share(&self, reads: u64) {
        self.add(reads);
    }

    fn add(&self, units: u64) {
        self.0.set(self.0.get().saturating_add(units));
    }
}

/// The load of one region in one round of [`BalancePolicy`](super::spread::BalancePolicy).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
//RENAME RegionWork RegionLoad
pub struct RegionWork {
    /// The shard that served the region.
    pub shard: ShardId,
    /// The region.
    pub region: RegionId,
    /// The load in units.
    //RENAME work load
    pub work: u64,
}
