//! Read-only access to an engine's contents, for comparing replicas. These calls block and must not run on a core.

use std::collections::BTreeSet;

use base::{StoreId, keys};
use bytes::Bytes;
use engine::{Engine, RegionView, Tier};
use mvcc::raw::Step;
use mvcc::txn::{Sweep, TimeStamp};
use mvcc::{Cf, Modify};
use proto::metapb;

use crate::apply::load;
use crate::types::TaskError;

/// A peer as stored in the engine.
#[derive(Clone, Debug, PartialEq)]
pub struct StoredPeer {
    /// The region.
    pub region: metapb::Region,
    /// Index of the last entry whose effects are in the engine.
    pub applied_index: u64,
    /// The number of its last migration.
    pub migration_number: u64,
}

/// A CF index, an engine key and its value.
pub type StoredPair = (usize, Bytes, Bytes);

/// Returns the peers of `store` in this engine, ordered by region.
pub fn stored_peers(engine: &Engine, store: StoreId) -> Result<Vec<StoredPeer>, TaskError> {
    let metas = load(engine, store)?.metas.into_iter();
    let stored = metas.map(|meta| StoredPeer {
        region: (*meta.region).clone(),
        applied_index: meta.applied_index,
        migration_number: meta.migration_number,
    });
    Ok(stored.collect())
}

/// Returns all pairs of the data CFs in `[start, end)`, ordered by CF and key.
pub fn stored_data(engine: &Engine, start: &[u8], end: &[u8]) -> Result<Vec<StoredPair>, TaskError> {
    let snapshot = engine.snapshot();
    let mut pairs = Vec::new();
    for cf in Cf::DATA {
        let mut iter = snapshot.iter(cf, start, end, Tier::Disk, false);
        let mut entry = iter.first()?;
        while let Some((key, value)) = entry {
            pairs.push((cf.index(), Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
            entry = iter.next()?;
        }
    }
    Ok(pairs)
}

/// Like [`stored_data`], without the versions that are garbage at `safe_point`.
pub fn live_data(engine: &Engine, start: &[u8], end: &[u8], safe_point: u64) -> Result<Vec<StoredPair>, TaskError> {
    let bound = |key: &[u8]| Bytes::copy_from_slice(keys::origin_key(key).unwrap_or_default());
    let (lower, upper) = (bound(start), bound(end));
    let mut sweep = Sweep::new(TimeStamp(safe_point), &lower, &upper);
    let view = RegionView::new(engine.snapshot(), Tier::Disk, lower, upper);
    while sweep.step(&view, u64::MAX)? == Step::More {}
    let garbage = sweep.drain().into_iter().filter_map(|change| match change {
        Modify::Delete { cf, key } => Some((cf.index(), Bytes::from(keys::data_key(&key)))),
        Modify::Put { .. } | Modify::DeleteRange { .. } => None,
    });
    let garbage: BTreeSet<(usize, Bytes)> = garbage.collect();
    let mut pairs = stored_data(engine, start, end)?;
    pairs.retain(|(cf, key, _)| !garbage.contains(&(*cf, key.clone())));
    Ok(pairs)
}
