//! The engine snapshot, which dispatches each read to its backend.

use bytes::Bytes;
use mvcc::{Cf, ReadError};

use super::lock_index::LockView;
use super::rocks::RocksSnapshot;
use super::sim::SimSnapshot;
use super::{EngineIter, Tier, versions_range};

/// A consistent view of an engine. Clones share it and may be sent to other threads. Its iterators keep it alive.
#[derive(Clone)]
pub enum EngineSnapshot {
    /// A snapshot of RocksDB.
    Rocks(RocksSnapshot),
    /// A snapshot of the simulated engine.
    Sim(SimSnapshot),
}

impl EngineSnapshot {
    /// Returns the sequence number of the last visible write.
    #[inline]
    pub fn sequence(&self) -> u64 {
        match self {
            EngineSnapshot::Rocks(snapshot) => snapshot.sequence(),
            EngineSnapshot::Sim(snapshot) => snapshot.sequence(),
        }
    }

    pub(crate) fn locks(&self) -> &LockView {
        match self {
            EngineSnapshot::Rocks(snapshot) => snapshot.locks(),
            EngineSnapshot::Sim(snapshot) => snapshot.locks(),
        }
    }

    /// Returns the value of `key`.
    #[inline]
    pub fn get(&self, cf: Cf, key: &[u8], tier: Tier) -> Result<Option<Bytes>, ReadError> {
        match self {
            EngineSnapshot::Rocks(snapshot) => snapshot.get(cf, key, tier),
            EngineSnapshot::Sim(snapshot) => snapshot.get(cf, key, tier),
        }
    }

    /// Returns the values of `keys`, in order, with one result per key.
    pub fn multi_get<K: AsRef<[u8]>>(&self, cf: Cf, keys: &[K], tier: Tier) -> Vec<Result<Option<Bytes>, ReadError>> {
        match self {
            EngineSnapshot::Rocks(snapshot) => snapshot.multi_get(cf, keys, tier),
            EngineSnapshot::Sim(snapshot) => snapshot.multi_get(cf, keys, tier),
        }
    }

    /// Creates an iterator over `[lower, upper)`; an empty bound is unbounded. `fill_cache` adds the blocks that it
    /// reads from disk to the block cache, which long scans should avoid.
    #[inline]
    pub fn iter(&self, cf: Cf, lower: &[u8], upper: &[u8], tier: Tier, fill_cache: bool) -> EngineIter {
        match self {
            EngineSnapshot::Rocks(snapshot) => EngineIter::Rocks(snapshot.iter(cf, lower, upper, tier, fill_cache)),
            EngineSnapshot::Sim(snapshot) => {
                EngineIter::Sim(Box::new(snapshot.iter(cf, lower, upper, tier, fill_cache)))
            }
        }
    }

    /// Creates an iterator over the MVCC versions of `key` in the write CF. It must start with `first` or a seek, and
    /// may only step forwards and seek to versions of `key`. In return, prefix filters let it skip SSTs without the key.
    pub fn versions(&self, key: &[u8], tier: Tier, fill_cache: bool) -> EngineIter {
        match self {
            EngineSnapshot::Rocks(snapshot) => EngineIter::Rocks(snapshot.versions(key, tier, fill_cache)),
            EngineSnapshot::Sim(_) => {
                let (lower, upper) = versions_range(key);
                self.iter(Cf::Write, &lower, &upper, tier, fill_cache)
            }
        }
    }
}

/// A snapshot whose cache-tier reads of [versions](EngineSnapshot::versions) reuse one iterator while this value exists.
/// That iterator pins memtables and SSTs, so drop the value soon. Clones of the snapshot may outlive it.
pub struct SharedSnapshot(EngineSnapshot);

impl SharedSnapshot {
    /// Starts the reuse.
    pub fn new(snapshot: EngineSnapshot) -> SharedSnapshot {
        if let EngineSnapshot::Rocks(snapshot) = &snapshot {
            snapshot.set_reuses_iterator(true);
        }
        SharedSnapshot(snapshot)
    }

    /// Returns the snapshot.
    pub fn snapshot(&self) -> &EngineSnapshot {
        &self.0
    }
}

impl Drop for SharedSnapshot {
    fn drop(&mut self) {
        if let EngineSnapshot::Rocks(snapshot) = &self.0 {
            snapshot.set_reuses_iterator(false);
        }
    }
}
