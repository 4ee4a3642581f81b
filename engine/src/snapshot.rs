//! The engine snapshot, which dispatches each read to its backend.

use bytes::Bytes;
use mvcc::{Cf, ReadError};

use super::rocks::RocksSnapshot;
use super::sim::TwinSnapshot;
use super::{EngineIter, Tier, versions_range};

/// A frozen state of an engine. Clones share it; it can go to a helper while the core keeps one.
/// Its iterators keep the state alive by themselves.
#[derive(Clone)]
pub enum EngineSnapshot {
    /// A snapshot of RocksDB.
    Rocks(RocksSnapshot),
    /// A snapshot of the simulated engine.
    Twin(TwinSnapshot),
}

impl EngineSnapshot {
    /// Sequence number of the last write it sees.
    #[inline]
    pub fn sequence(&self) -> u64 {
        match self {
            EngineSnapshot::Rocks(snapshot) => snapshot.sequence(),
            EngineSnapshot::Twin(snapshot) => snapshot.sequence(),
        }
    }

    /// The value of `key`.
    #[inline]
    pub fn get(&self, cf: Cf, key: &[u8], tier: Tier) -> Result<Option<Bytes>, ReadError> {
        match self {
            EngineSnapshot::Rocks(snapshot) => snapshot.get(cf, key, tier),
            EngineSnapshot::Twin(snapshot) => snapshot.get(cf, key, tier),
        }
    }

    /// The values of `keys`, in their order. Each key has its own answer.
    pub fn multi_get<K: AsRef<[u8]>>(&self, cf: Cf, keys: &[K], tier: Tier) -> Vec<Result<Option<Bytes>, ReadError>> {
        match self {
            EngineSnapshot::Rocks(snapshot) => snapshot.multi_get(cf, keys, tier),
            EngineSnapshot::Twin(snapshot) => snapshot.multi_get(cf, keys, tier),
        }
    }

    /// An iterator over `[lower, upper)`; an empty bound is none. `fill_cache` says whether blocks that it reads from
    /// disk stay in the block cache; long scans say no.
    #[inline]
    pub fn iter(&self, cf: Cf, lower: &[u8], upper: &[u8], tier: Tier, fill_cache: bool) -> EngineIter {
        match self {
            EngineSnapshot::Rocks(snapshot) => EngineIter::Rocks(snapshot.iter(cf, lower, upper, tier, fill_cache)),
            EngineSnapshot::Twin(snapshot) => {
                EngineIter::Twin(Box::new(snapshot.iter(cf, lower, upper, tier, fill_cache)))
            }
        }
    }

    /// An iterator over the entries of family `write` that are `key` and a timestamp. It goes forwards only, and seeks only to such
    /// places; for that it need not read the files that have none of them.
    pub fn versions(&self, key: &[u8], tier: Tier, fill_cache: bool) -> EngineIter {
        match self {
            EngineSnapshot::Rocks(snapshot) => EngineIter::Rocks(snapshot.versions(key, tier, fill_cache)),
            EngineSnapshot::Twin(_) => {
                let (lower, upper) = versions_range(key);
                self.iter(Cf::Write, &lower, &upper, tier, fill_cache)
            }
        }
    }
}
