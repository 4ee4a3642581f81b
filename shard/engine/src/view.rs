//! A region's view of an engine snapshot: keys have no `z` prefix and are limited to the region's range.

use std::sync::Arc;

use base::keys;
use bytes::Bytes;
use mvcc::runs::RunView;
use mvcc::txn::{TimeStamp, key};
use mvcc::{Cf, Cursor, ReadError, ReadView};

use super::{EngineIter, EngineSnapshot, NewerKeys, Tier};

/// Keys up to this length are prefixed on the stack.
const STACK_KEY: usize = 256;

/// A cursor in the cache tier reports a miss after this many raw keys in a row, so that it cannot hold its core.
const SKIPS_ON_CORE_MAX: usize = 256;

/// A cursor in the cache tier asks the core's budget before it returns a value of this size.
const LARGE_VALUE_BYTES: usize = 4096;

/// One region's data in an engine snapshot, as the `mvcc` crate reads it.
///
/// It is `Send`, so a read that gets [`ReadError::NotCached`] can resume on the blocking pool, using
/// [`RegionView::with_tier`] and [`Tier::Disk`].
#[derive(Clone)]
pub struct RegionView {
    snapshot: EngineSnapshot,
    tier: Tier,
    start: Bytes,
    end: Bytes,
    fill_cache: bool,
    runs: Option<Arc<RunView>>,
    raw_ts: Option<TimeStamp>,
    skips_raw_keys: bool,
}

impl RegionView {
    /// Creates a view of the region `[start, end)`; an empty `end` is unbounded. Cursors stop at these bounds, but the
    /// caller of `get` must check the key.
    pub fn new(snapshot: EngineSnapshot, tier: Tier, start: Bytes, end: Bytes) -> RegionView {
        RegionView { snapshot, tier, start, end, fill_cache: true, runs: None, raw_ts: None, skips_raw_keys: false }
    }

    /// Returns whether a stored key is in the region.
    pub fn contains(&self, key: &[u8]) -> bool {
        base::keys::contains(&self.start, &self.end, key)
    }

    /// Changes the read tier.
    pub fn with_tier(self, tier: Tier) -> RegionView {
        RegionView { tier, ..self }
    }

    /// Sets whether cursors add the blocks that they read from disk to the block cache. Default true.
    pub fn fill_cache(self, fill_cache: bool) -> RegionView {
        RegionView { fill_cache, ..self }
    }

    /// Lets scans read `runs`, which must agree with the snapshot.
    pub fn with_runs(self, runs: Option<Arc<RunView>>) -> RegionView {
        RegionView { runs, ..self }
    }

    /// Makes cursors skip the versions above `raw_ts`, for a raw read of the past under API V2.
    pub fn with_raw_ts(self, raw_ts: Option<TimeStamp>) -> RegionView {
        RegionView { raw_ts, ..self }
    }

    /// Sets whether cursors over the lock CF and the write CF skip the raw keys that API V1 allows there. Default false.
    pub fn skip_raw_keys(self, skips_raw_keys: bool) -> RegionView {
        RegionView { skips_raw_keys, ..self }
    }

    /// Returns the read tier.
    pub fn tier(&self) -> Tier {
        self.tier
    }

    /// Returns the underlying engine snapshot.
    pub fn snapshot(&self) -> &EngineSnapshot {
        &self.snapshot
    }

    /// Lists the stored keys in `[lower, upper)` with a timestamp above `ts`, and skips the SSTs that have none. Each
    /// other key that is read gives a `None`. Blocks from the first step on.
    ///
    /// The caller must look each key up: it may be newer than the snapshot, or have a tombstone in a skipped SST. A key
    /// that was removed after the snapshot may be left out.
    pub fn keys_after(&self, cf: Cf, lower: &[u8], upper: &[u8], ts: u64) -> NewerKeys {
        NewerKeys::new(self.snapshot.clone(), cf, super::data_range(lower, upper), ts)
    }

    /// Returns the values of `keys`, in order, with one result per key.
    pub fn get_many(&self, cf: Cf, keys: &[Bytes]) -> Vec<Result<Option<Bytes>, ReadError>> {
        let keys: Vec<Vec<u8>> = keys.iter().map(|key| keys::data_key(key)).collect();
        self.snapshot.multi_get(cf, &keys, self.tier)
    }
}

impl ReadView for RegionView {
    type Cursor = RegionCursor;

    fn get(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>, ReadError> {
        with_data_key(key, |key| match cf {
            Cf::Lock if self.snapshot.locks().is_unlocked(key) => Ok(None),
            _ => self.snapshot.get(cf, key, self.tier),
        })
    }

    fn cursor(&self, cf: Cf, lower: &[u8], upper: &[u8]) -> Result<Self::Cursor, ReadError> {
        let lower = lower.max(&self.start);
        let upper = match (upper.is_empty(), self.end.is_empty()) {
            (true, _) => self.end.as_ref(),
            (false, true) => upper,
            (false, false) => upper.min(&self.end),
        };
        let (lower, mut upper) = super::data_range(lower, upper);
        if upper < lower {
            upper.clone_from(&lower);
        }
        let iter = match cf {
            Cf::Lock if self.snapshot.locks().is_range_unlocked(&lower, &upper) => EngineIter::Empty,
            _ => self.snapshot.iter(cf, &lower, &upper, self.tier, self.fill_cache),
        };
        let suffix =
            (self.skips_raw_keys && cf != Cf::Default).then_some(if cf == Cf::Lock { 0 } else { key::TS_BYTES });
        Ok(RegionCursor { iter, tier: self.tier, state: CursorState::Unpositioned, raw_ts: self.raw_ts, suffix })
    }

    fn versions(&self, encoded: &[u8]) -> Result<Self::Cursor, ReadError> {
        // The keys of a raw API split are not encoded, so a region boundary can lie among the versions of a key. Only
        // an ordinary cursor stops at that boundary.
        if !keys::contains(&self.start, &self.end, encoded) || self.end.starts_with(encoded) {
            return self.cursor(Cf::Write, encoded, &mvcc::txn::key::after(encoded));
        }
        let iter = with_data_key(encoded, |key| Ok(self.snapshot.versions(key, self.tier, self.fill_cache)))?;
        Ok(RegionCursor { iter, tier: self.tier, state: CursorState::Unpositioned, raw_ts: None, suffix: None })
    }

    fn runs(&self) -> Option<&RunView> {
        self.runs.as_deref()
    }
}

/// A [`Cursor`] over one CF of one region.
pub struct RegionCursor {
    iter: EngineIter,
    tier: Tier,
    state: CursorState,
    raw_ts: Option<TimeStamp>,
    /// If set, the cursor skips the keys that are not an encoded key and this many more bytes.
    suffix: Option<usize>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum CursorState {
    /// No seek has happened yet.
    Unpositioned,
    /// At an entry that no step has returned yet.
    Pending,
    /// At the entry that the last step returned.
    Consumed,
    /// Past either end.
    End,
    /// A read failed. Only a seek clears the error.
    Failed,
}

impl RegionCursor {
    fn finish_seek(&mut self, found: Result<bool, ReadError>) -> Result<(), ReadError> {
        self.state = match &found {
            Ok(true) => CursorState::Pending,
            Ok(false) => CursorState::End,
            Err(_) => CursorState::Failed,
        };
        found.map(|_| ())
    }

    fn seek_any(&mut self, key: &[u8]) -> Result<(), ReadError> {
        let iter = &mut self.iter;
        let found = with_data_key(key, |key| Ok(iter.seek(key)?.is_some()));
        self.finish_seek(found)
    }

    /// Moves to the next entry at or below `ts`, and leaves it for the next step.
    #[cold]
    fn skip_newer(&mut self, forward: bool, ts: TimeStamp) -> Result<(), ReadError> {
        let if_newer = |stored_key: &[u8], _: &[u8]| {
            key::split(stored_key).ok().filter(|(_, version)| *version > ts).map(|(encoded, _)| encoded.to_vec())
        };
        loop {
            match self.step_any(forward, if_newer)? {
                Some(Some(encoded)) if forward => self.seek_any(&key::versioned(&encoded, ts))?,
                Some(Some(encoded)) => self.seek_for_prev(&encoded)?,
                Some(None) => return self.finish_seek(Ok(true)),
                None => return Ok(()),
            }
        }
    }

    #[inline]
    fn step<T>(&mut self, forward: bool, take: impl FnOnce(&[u8], &[u8]) -> T) -> Result<Option<T>, ReadError> {
        if let Some(ts) = self.raw_ts {
            self.skip_newer(forward, ts)?;
        }
        self.step_any(forward, take)
    }

    #[inline]
    fn step_any<T>(&mut self, forward: bool, take: impl FnOnce(&[u8], &[u8]) -> T) -> Result<Option<T>, ReadError> {
        let mut found = match (self.state, forward) {
            (CursorState::Pending, _) => Ok(self.iter.entry()),
            (CursorState::End, _) => Ok(None),
            (CursorState::Unpositioned, true) => self.iter.first(),
            (CursorState::Unpositioned, false) => self.iter.last(),
            (CursorState::Consumed | CursorState::Failed, true) => self.iter.next(),
            (CursorState::Consumed | CursorState::Failed, false) => self.iter.prev(),
        };
        let mut skipped = 0;
        while let (Ok(Some((key, _))), Some(suffix)) = (&found, self.suffix)
            && !keys::origin_key(key).is_some_and(|key| mvcc::kinds::may_end_encoded(key, suffix))
        {
            skipped += 1;
            found = match forward {
                _ if skipped > SKIPS_ON_CORE_MAX && self.tier == Tier::Cache => Err(ReadError::NotCached),
                true => self.iter.next(),
                false => self.iter.prev(),
            };
        }
        if let Ok(Some((_, value))) = found
            && value.len() >= LARGE_VALUE_BYTES
            && self.tier == Tier::Cache
            && !crate::rocks::may_copy(value.len())
        {
            // Another step must not skip the entry.
            self.state = CursorState::Pending;
            return Err(ReadError::NotCached);
        }
        let found = found.map(|entry| {
            entry.map(|(key, value)| {
                let key = keys::origin_key(key).expect("the bounds admit data keys only");
                take(key, value)
            })
        });
        self.state = match &found {
            Ok(Some(_)) => CursorState::Consumed,
            Ok(None) => CursorState::End,
            Err(_) => CursorState::Failed,
        };
        found
    }
}

impl Cursor for RegionCursor {
    fn seek(&mut self, key: &[u8]) -> Result<(), ReadError> {
        self.seek_any(key)?;
        self.raw_ts.map_or(Ok(()), |ts| self.skip_newer(true, ts))
    }

    fn seek_for_prev(&mut self, key: &[u8]) -> Result<(), ReadError> {
        let iter = &mut self.iter;
        let found = with_data_key(key, |key| Ok(iter.seek_for_prev(key)?.is_some()));
        self.finish_seek(found)
    }

    fn next_entry(&mut self) -> Result<Option<(Bytes, Bytes)>, ReadError> {
        self.step(true, copy_entry)
    }

    fn next_with<T>(&mut self, take: impl FnOnce(&[u8], &[u8]) -> T) -> Result<Option<T>, ReadError> {
        self.step(true, take)
    }

    fn prev_entry(&mut self) -> Result<Option<(Bytes, Bytes)>, ReadError> {
        self.step(false, copy_entry)
    }

    fn prev_with<T>(&mut self, take: impl FnOnce(&[u8], &[u8]) -> T) -> Result<Option<T>, ReadError> {
        self.step(false, take)
    }
}

fn copy_entry(key: &[u8], value: &[u8]) -> (Bytes, Bytes) {
    (Bytes::copy_from_slice(key), Bytes::copy_from_slice(value))
}

/// Calls `read` with the `z`-prefixed form of `key`. Keys of common length need no allocation.
fn with_data_key<T>(key: &[u8], read: impl FnOnce(&[u8]) -> Result<T, ReadError>) -> Result<T, ReadError> {
    if key.len() < STACK_KEY {
        let mut buffer = [0; STACK_KEY];
        buffer[0] = keys::DATA_PREFIX;
        buffer[1..=key.len()].copy_from_slice(key);
        read(&buffer[..=key.len()])
    } else {
        read(&keys::data_key(key))
    }
}
