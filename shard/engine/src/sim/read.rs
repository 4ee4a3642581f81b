//! Snapshots and iterators of the simulated engine.

use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use mvcc::{Cf, ReadError};

use super::Shared;
use crate::lock_index::LockView;
use crate::{Entry, GetResult, Tier};

/// A snapshot of a [`super::SimEngine`].
#[derive(Clone, Debug)]
pub struct SimSnapshot {
    open: Arc<PinnedSequence>,
}

/// Pins the versions that the snapshot sees.
#[derive(Debug)]
struct PinnedSequence {
    shared: Arc<Shared>,
    sequence: u64,
    locks: LockView,
}

impl Drop for PinnedSequence {
    fn drop(&mut self) {
        self.shared.lock().close_snapshot(self.sequence);
    }
}

impl SimSnapshot {
    pub(super) fn new(shared: Arc<Shared>) -> SimSnapshot {
        let locks = shared.lock_index.view();
        let sequence = shared.lock().open_snapshot();
        SimSnapshot { open: Arc::new(PinnedSequence { shared, sequence, locks }) }
    }
}

/// The backend of [`EngineSnapshot`](crate::EngineSnapshot), which documents these methods.
impl SimSnapshot {
    pub(crate) fn locks(&self) -> &LockView {
        &self.open.locks
    }

    pub(crate) fn sequence(&self) -> u64 {
        self.open.sequence
    }

    pub(crate) fn get(&self, cf: Cf, key: &[u8], tier: Tier) -> GetResult {
        self.open.shared.lock().read(cf, key, self.open.sequence, tier)
    }

    pub(crate) fn multi_get<K: AsRef<[u8]>>(&self, cf: Cf, keys: &[K], tier: Tier) -> Vec<GetResult> {
        let mut store = self.open.shared.lock();
        keys.iter().map(|key| store.read(cf, key.as_ref(), self.open.sequence, tier)).collect()
    }

    pub(crate) fn iter(&self, cf: Cf, lower: &[u8], upper: &[u8], tier: Tier, _fill_cache: bool) -> SimIter {
        let (lower, upper) = (Bytes::copy_from_slice(lower), Bytes::copy_from_slice(upper));
        SimIter { snapshot: self.clone(), cf, lower, upper, tier, position: Ok(None) }
    }
}

/// An iterator over a [`SimSnapshot`].
pub struct SimIter {
    snapshot: SimSnapshot,
    cf: Cf,
    lower: Bytes,
    upper: Bytes,
    tier: Tier,
    position: Result<Option<(Bytes, Bytes)>, ReadError>,
}

impl SimIter {
    fn find(&mut self, from: Bound<&[u8]>, to: Bound<&[u8]>, forward: bool) -> Result<Option<Entry<'_>>, ReadError> {
        let open = &self.snapshot.open;
        self.position = open.shared.lock().find(self.cf, (from, to), forward, open.sequence, self.tier);
        self.current()
    }

    fn current(&self) -> Result<Option<Entry<'_>>, ReadError> {
        match &self.position {
            Ok(Some((key, value))) => Ok(Some((key, value))),
            Ok(None) => Ok(None),
            Err(error) => Err(error.clone()),
        }
    }
}

fn upper_bound(upper: &[u8]) -> Bound<&[u8]> {
    if upper.is_empty() { Bound::Unbounded } else { Bound::Excluded(upper) }
}

/// The backend of [`EngineIter`](crate::EngineIter), which documents these methods.
impl SimIter {
    pub(crate) fn first(&mut self) -> Result<Option<Entry<'_>>, ReadError> {
        self.seek(&[])
    }

    pub(crate) fn last(&mut self) -> Result<Option<Entry<'_>>, ReadError> {
        let (lower, upper) = (self.lower.clone(), self.upper.clone());
        self.find(Bound::Included(&lower), upper_bound(&upper), false)
    }

    pub(crate) fn seek(&mut self, key: &[u8]) -> Result<Option<Entry<'_>>, ReadError> {
        let (lower, upper) = (self.lower.clone(), self.upper.clone());
        self.find(Bound::Included(key.max(&lower)), upper_bound(&upper), true)
    }

    pub(crate) fn seek_for_prev(&mut self, key: &[u8]) -> Result<Option<Entry<'_>>, ReadError> {
        let (lower, upper) = (self.lower.clone(), self.upper.clone());
        let to = if upper.is_empty() || key < &upper[..] { Bound::Included(key) } else { upper_bound(&upper) };
        self.find(Bound::Included(&lower), to, false)
    }

    pub(crate) fn next(&mut self) -> Result<Option<Entry<'_>>, ReadError> {
        let Ok(Some((key, _))) = self.position.clone() else { return self.current() };
        let upper = self.upper.clone();
        self.find(Bound::Excluded(&key), upper_bound(&upper), true)
    }

    pub(crate) fn prev(&mut self) -> Result<Option<Entry<'_>>, ReadError> {
        let Ok(Some((key, _))) = self.position.clone() else { return self.current() };
        let lower = self.lower.clone();
        self.find(Bound::Included(&lower), Bound::Excluded(&key), false)
    }

    pub(crate) fn entry(&self) -> Option<Entry<'_>> {
        self.current().ok().flatten()
    }
}
