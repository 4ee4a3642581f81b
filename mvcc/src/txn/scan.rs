//! Resumable scans at a timestamp.
//!
//! ```text
//!  lock   ──●────────●──▶      the next key is the lower one of the two CFs;
//!  write  ●●●●──●●●●●●●●▶      its other versions are skipped, with a seek if there are many
//! ```
//!
//! Every commit leaves a tombstone in the lock CF, and an iterator skips tombstones until it finds a live lock or its
//! bound. A step therefore first reads only write records, and then checks for locks in the *span*, the key range that
//! it has just read. If the span has a lock, the step reads it again with both cursors.

use base::codec::decode_memcomparable;
use bytes::Bytes;
use proto::kvrpcpb as kv;

use super::read::{LockAction, read_committed_value};
use super::reader::{STEPS_BEFORE_SEEK, Stats};
use super::write::plain_value;
use super::{
    Isolation, KeyLocks, Lock, LockKind, ReadOptions, Reader, TimeStamp, TxnError, WriteKind, WriteRecord, key,
};
use crate::pair_arena::PairArena;
use crate::raw::Step;
use crate::{Cf, Cursor, ReadError, ReadView};

/// A step ends after this many bytes of keys and values, so that the caller can charge its memory quota in time.
const STEP_BYTES: u64 = 256 << 10;

/// The parameters of a scan.
#[derive(Clone, Debug, Default)]
pub struct ScanRequest {
    /// The start user key, inclusive.
    pub start: Bytes,
    /// The end user key, exclusive. Empty means the end of the region.
    pub end: Bytes,
    /// Scans in descending order.
    pub reverse: bool,
    /// Omits the values.
    pub key_only: bool,
    /// The maximum number of pairs. A locked key counts as one.
    pub limit: usize,
    /// Returns only every n-th pair; 0 and 1 return all.
    pub sample_step: usize,
}

/// A scan in progress. It holds no view, so it can resume on another view of the same engine snapshot.
#[derive(Clone, Debug, Default)]
pub struct Scan {
    request: ScanRequest,
    options: ReadOptions,
    /// The remaining encoded range.
    lower: Vec<u8>,
    upper: Vec<u8>,
    done: bool,
    /// The number of keys with a value so far, including those that sampling has left out.
    found: usize,
    pairs: Vec<kv::KvPair>,
    arena: PairArena,
    stats: Stats,
}

impl Scan {
    /// Creates a scan, clipped to the region `[region_start, region_end)` (encoded keys).
    pub fn new(request: ScanRequest, options: ReadOptions, region_start: &[u8], region_end: &[u8]) -> Scan {
        let (lower, upper) = clip(&request.start, &request.end, region_start, region_end);
        let done = request.limit == 0 || (!upper.is_empty() && lower >= upper);
        Scan { request, options, lower, upper, done, ..Scan::default() }
    }

    /// Returns the remaining encoded range, which the caller checks against `MemoryLocks` for writes in flight.
    pub fn bounds(&self) -> (&[u8], &[u8]) {
        (&self.lower, &self.upper)
    }

    /// Reads about `entries` engine entries. It may exceed them to finish a key.
    ///
    /// # Errors
    /// If the view fails, earlier results are kept and the next call resumes after them. Any other error ends the scan.
    /// A locked key is returned as a pair with an error.
    pub fn step(&mut self, view: &impl ReadView, entries: u64) -> Result<Step, TxnError> {
        if self.done {
            return Ok(Step::Done);
        }
        self.done = match self.options.isolation {
            Isolation::ReadCommitted => self.pass(view, entries, Locks::Ignore)?,
            Isolation::Snapshot | Isolation::ReadCommittedCheckTs => self.pass_and_check(view, entries)?,
        };
        Ok(if self.done { Step::Done } else { Step::More })
    }

    /// Reads write records, and keeps the result if their span has no lock. Returns true if the scan is complete.
    fn pass_and_check(&mut self, view: &impl ReadView, entries: u64) -> Result<bool, TxnError> {
        let before = self.checkpoint();
        let result = self.pass(view, entries, Locks::Ignore);
        if !matches!(result, Ok(_) | Err(TxnError::Read(ReadError::NotCached))) {
            // The error may be spurious: with locks, the scan may reach its limit before the key that failed, or take
            // that key's value from its lock. Repeat the pass with locks.
            self.restore(before);
            return self.pass(view, entries, Locks::Check);
        }
        let is_exhausted = matches!(result, Ok(true)) && !self.is_full();
        let (lower, upper) = if is_exhausted {
            (before.lower.clone(), before.upper.clone())
        } else if self.lower == before.lower && self.upper == before.upper {
            return result;
        } else if self.request.reverse {
            (self.upper.clone(), before.upper.clone())
        } else {
            (before.lower.clone(), self.lower.clone())
        };
        self.stats.seeks += 1;
        let has_lock = view.cursor(Cf::Lock, &lower, &upper).and_then(|mut locks| {
            locks.seek(&lower)?;
            Ok(locks.next_with(|_, _| ())?.is_some())
        });
        if has_lock == Ok(false) {
            return result;
        }
        self.restore(before);
        has_lock?;
        let is_span_done = self.pass_within(view, entries, lower, upper)?;
        Ok(self.is_full() || (is_span_done && is_exhausted))
    }

    /// Reads locks and write records in the next span, `[lower, upper)`. Returns true if the span or scan is complete.
    fn pass_within(
        &mut self,
        view: &impl ReadView,
        entries: u64,
        lower: Vec<u8>,
        upper: Vec<u8>,
    ) -> Result<bool, TxnError> {
        if self.request.reverse {
            let end = std::mem::replace(&mut self.lower, lower);
            let result = self.pass(view, entries, Locks::Check);
            self.lower = end;
            result
        } else {
            let end = std::mem::replace(&mut self.upper, upper);
            let result = self.pass(view, entries, Locks::Check);
            self.upper = end;
            result
        }
    }

    fn checkpoint(&self) -> Checkpoint {
        let (lower, upper) = (self.lower.clone(), self.upper.clone());
        Checkpoint { lower, upper, found: self.found, pairs: self.pairs.len(), bytes: self.stats.bytes }
    }

    fn restore(&mut self, checkpoint: Checkpoint) {
        let Checkpoint { lower, upper, found, pairs, bytes } = checkpoint;
        (self.lower, self.upper, self.found, self.stats.bytes) = (lower, upper, found, bytes);
        self.pairs.truncate(pairs);
    }

    /// Reads about `entries` entries. Returns true if the limit or the bound is reached.
    fn pass(&mut self, view: &impl ReadView, entries: u64, locks: Locks) -> Result<bool, TxnError> {
        let reader = Reader::new(view);
        let step_limit = StepLimit { entries_visited: entries.max(1), bytes: self.stats.bytes + STEP_BYTES };
        let locks = match locks {
            Locks::Ignore => None,
            Locks::Check => Some(Peeked::new(view.cursor(Cf::Lock, &self.lower, &self.upper)?)),
        };
        let result = if self.request.reverse {
            self.backward(&reader, locks, step_limit)
        } else {
            self.forward(&reader, locks, step_limit)
        };
        let stats = reader.stats();
        self.stats.seeks += stats.seeks;
        self.stats.entries_visited += stats.entries_visited;
        result
    }

    fn forward<V: ReadView>(
        &mut self,
        reader: &Reader<'_, V>,
        mut locks: Option<Peeked<V::Cursor>>,
        step_limit: StepLimit,
    ) -> Result<bool, TxnError> {
        let mut writes = Peeked::new(reader.view().cursor(Cf::Write, &self.lower, &self.upper)?);
        if let Some(locks) = &mut locks {
            locks.seek(reader, &self.lower)?;
        }
        writes.seek(reader, &self.lower)?;
        loop {
            let Some(next) = self.next_key(reader, &mut locks, writes.entry.as_ref())? else { return Ok(true) };
            let found = match self.value_from_lock(reader, &next) {
                Ok(None) if next.has_records => self.value_from_records(reader, &mut writes, &next),
                other => other.map(Option::flatten),
            };
            let NextKey { encoded, user_key, .. } = next;
            self.add_result(user_key, found)?;
            // The key is done, even if advancing to the next key fails.
            self.lower = key::after(&encoded);
            if writes.is_at(&encoded) {
                let locked = locks.as_ref().and_then(|locks| locks.entry.as_ref()).map(|(key, _)| &key[..]);
                self.scan_plain(reader, &mut writes, locked, step_limit)?;
            }
            if self.is_full() {
                return Ok(true);
            }
            if step_limit.is_reached(reader, self.stats.bytes) {
                return Ok(false);
            }
        }
    }

    /// The fast path after a finished key. Reads *plain* keys: they precede `locked`, the next key that has a lock, and
    /// their newest record is a visible Put with a short value. Unless the step ends, it leaves `writes` at the first
    /// key that is not plain.
    fn scan_plain<V: ReadView>(
        &mut self,
        reader: &Reader<'_, V>,
        writes: &mut Peeked<V::Cursor>,
        locked: Option<&[u8]>,
        step_limit: StepLimit,
    ) -> Result<(), ReadError> {
        // The number of consecutive older versions of a finished key that the loop has skipped.
        let mut older = 0;
        while !self.is_full() && !step_limit.is_reached(reader, self.stats.bytes) {
            if older == STEPS_BEFORE_SEEK {
                return writes.seek(reader, &self.lower);
            }
            reader.step()?;
            let other = writes.cursor.next_with(|stored_key, stored| {
                older = if *stored_key < *self.lower { older + 1 } else { 0 };
                let is_consumed = older > 0 || self.add_if_plain(stored_key, stored, locked).is_some();
                (!is_consumed).then(|| (Bytes::copy_from_slice(stored_key), Bytes::copy_from_slice(stored)))
            })?;
            if other != Some(None) {
                writes.entry = other.flatten();
                break;
            }
        }
        Ok(())
    }

    /// Adds the key of this newest record if it is plain. Otherwise returns `None` and changes nothing.
    fn add_if_plain(&mut self, stored_key: &[u8], stored: &[u8], locked: Option<&[u8]>) -> Option<()> {
        let (encoded, commit_ts) = key::split(stored_key).ok()?;
        if commit_ts > self.options.ts || locked.is_some_and(|locked| locked <= encoded) {
            return None;
        }
        let value = plain_value(stored)?;
        let (user_key, _) = decode_memcomparable(encoded).ok().filter(|(_, used)| *used == encoded.len())?;
        if self.sample() {
            let value = if self.request.key_only { &[] } else { value };
            let [key, value] = self.arena.copy([&user_key, value], self.stats.bytes);
            self.push(kv::KvPair { key, value, ..Default::default() });
        }
        encoded.clone_into(&mut self.lower);
        self.lower.extend(key::PAST_VERSIONS);
        Some(())
    }

    /// A reverse cursor returns keys in descending order, but the versions of each key from oldest to newest.
    /// PERF: two seeks per key. Stepping back would be cheaper for keys with few versions.
    fn backward<V: ReadView>(
        &mut self,
        reader: &Reader<'_, V>,
        mut locks: Option<Peeked<V::Cursor>>,
        step_limit: StepLimit,
    ) -> Result<bool, TxnError> {
        if let Some(locks) = &mut locks {
            locks.back(reader)?;
        }
        loop {
            let mut last = reader.view().cursor(Cf::Write, &self.lower, &self.upper)?;
            reader.count_seek();
            let oldest = last.prev_entry()?;
            reader.step()?;
            let Some(next) = self.next_key(reader, &mut locks, oldest.as_ref())? else { return Ok(true) };
            let found = match self.value_from_lock(reader, &next) {
                Ok(None) => {
                    read_committed_value(reader, &next.user_key, &next.encoded, &self.options).map(|found| found.value)
                }
                other => other.map(Option::flatten),
            };
            self.add_result(next.user_key, found)?;
            self.upper = next.encoded.to_vec();
            if self.is_full() {
                return Ok(true);
            }
            if step_limit.is_reached(reader, self.stats.bytes) {
                return Ok(false);
            }
        }
    }

    /// Returns the next key in scan order with its lock, and advances `locks`. `record` is the next write CF entry.
    fn next_key<V: ReadView>(
        &self,
        reader: &Reader<'_, V>,
        locks: &mut Option<Peeked<V::Cursor>>,
        record: Option<&(Bytes, Bytes)>,
    ) -> Result<Option<NextKey>, TxnError> {
        let written = match record {
            Some((stored_key, _)) => Some(stored_key.slice_ref(key::split(stored_key)?.0)),
            None => None,
        };
        let locked = locks.as_ref().and_then(|locks| locks.entry.as_ref()).map(|(key, _)| key.clone());
        let encoded = match (&locked, &written) {
            (None, None) => return Ok(None),
            (Some(locked), Some(written)) if self.request.reverse => locked.max(written).clone(),
            (Some(locked), Some(written)) => locked.min(written).clone(),
            (Some(key), None) | (None, Some(key)) => key.clone(),
        };
        let user_key = key::decode(&encoded)?;
        let mut lock = None;
        if locked.as_ref() == Some(&encoded)
            && let Some(locks) = locks
        {
            if let Some((_, stored)) = &locks.entry {
                lock = KeyLocks::decode(stored)?.exclusive();
            }
            if self.request.reverse { locks.back(reader)? } else { locks.advance(reader)? }
        }
        let has_records = written.as_ref() == Some(&encoded);
        Ok(Some(NextKey { encoded, user_key, lock, has_records }))
    }

    /// Returns the value according to the key's lock: `Some(None)` for a delete, or `None` if the write records decide.
    fn value_from_lock<V: ReadView>(
        &self,
        reader: &Reader<'_, V>,
        next: &NextKey,
    ) -> Result<Option<Option<Bytes>>, TxnError> {
        let Some(lock) = &next.lock else { return Ok(None) };
        match self.options.check_lock(lock, &next.user_key)? {
            LockAction::Bypass => Ok(None),
            LockAction::ReadThrough if lock.kind != LockKind::Put => Ok(Some(None)),
            LockAction::ReadThrough => {
                self.value(reader, &next.encoded, lock.short_value.as_ref(), lock.start_ts).map(Some)
            }
        }
    }

    fn value<V: ReadView>(
        &self,
        reader: &Reader<'_, V>,
        encoded: &[u8],
        short: Option<&Bytes>,
        start_ts: TimeStamp,
    ) -> Result<Option<Bytes>, TxnError> {
        if self.request.key_only {
            return Ok(Some(Bytes::new()));
        }
        Ok(Some(reader.value(encoded, short, start_ts)?))
    }

    /// Returns the value of the key whose newest record `writes` points to.
    fn value_from_records<V: ReadView>(
        &self,
        reader: &Reader<'_, V>,
        writes: &mut Peeked<V::Cursor>,
        next: &NextKey,
    ) -> Result<Option<Bytes>, TxnError> {
        let NextKey { encoded, user_key, .. } = next;
        let mut steps = 0;
        while let Some((commit_ts, record)) = writes.record_of(encoded)? {
            if commit_ts > self.options.ts {
                if self.options.checks_newer() && record.kind != WriteKind::Rollback {
                    return Err(self.options.rc_check_conflict(user_key, record.start_ts, commit_ts));
                }
            } else if record.kind == WriteKind::Put && record.passes_fence(self.options.ts) {
                return self.value(reader, encoded, record.short_value.as_ref(), record.start_ts);
            } else if record.kind.is_data() {
                return Ok(None);
            }
            steps += 1;
            if steps >= STEPS_BEFORE_SEEK {
                // The key has many versions. A point get seeks, and can also skip runs of rollbacks.
                let value = read_committed_value(reader, user_key, encoded, &self.options)?.value;
                return Ok(if self.request.key_only { value.map(|_| Bytes::new()) } else { value });
            }
            writes.advance(reader)?;
        }
        Ok(None)
    }

    fn add_result(&mut self, user_key: Bytes, found: Result<Option<Bytes>, TxnError>) -> Result<(), TxnError> {
        let pair = match found {
            Ok(None) => return Ok(()),
            Ok(Some(value)) => {
                let value = if self.request.key_only { Bytes::new() } else { value };
                if !self.sample() {
                    return Ok(());
                }
                kv::KvPair { key: user_key, value, ..Default::default() }
            }
            Err(error @ TxnError::KeyIsLocked(_)) => {
                kv::KvPair { error: Some(Box::new(error.key_error())), ..Default::default() }
            }
            Err(error) => return Err(error),
        };
        self.push(pair);
        Ok(())
    }

    /// Counts a key that has a value, and returns whether it is part of the sample.
    fn sample(&mut self) -> bool {
        self.found += 1;
        self.request.sample_step <= 1 || (self.found - 1).is_multiple_of(self.request.sample_step)
    }

    fn push(&mut self, pair: kv::KvPair) {
        self.stats.bytes += (pair.key.len() + pair.value.len()) as u64;
        self.pairs.push(pair);
    }

    fn is_full(&self) -> bool {
        self.pairs.len() >= self.request.limit
    }

    /// Returns the statistics so far.
    pub fn stats(&self) -> Stats {
        self.stats
    }

    /// Returns the results in scan order.
    pub fn into_pairs(self) -> Vec<kv::KvPair> {
        self.pairs
    }
}

/// Encodes a range of user keys and clips it to a region's encoded bounds.
pub(super) fn clip(start: &[u8], end: &[u8], region_start: &[u8], region_end: &[u8]) -> (Vec<u8>, Vec<u8>) {
    let lower = if start.is_empty() { Vec::new() } else { key::encode(start).to_vec() };
    let lower = lower.max(region_start.to_vec());
    let upper = match (end.is_empty(), region_end.is_empty()) {
        (true, _) => region_end.to_vec(),
        (false, true) => key::encode(end).to_vec(),
        (false, false) => key::encode(end).to_vec().min(region_end.to_vec()),
    };
    (lower, upper)
}

/// Skips the remaining records of a key.
pub(super) fn skip<V: ReadView>(
    reader: &Reader<'_, V>,
    writes: &mut Peeked<V::Cursor>,
    encoded: &[u8],
) -> Result<(), ReadError> {
    for _ in 0..STEPS_BEFORE_SEEK {
        if !writes.is_at(encoded) {
            return Ok(());
        }
        writes.advance(reader)?;
    }
    if writes.is_at(encoded) {
        writes.seek(reader, &key::after(encoded))?;
    }
    Ok(())
}

/// Whether a pass reads the lock CF.
#[derive(Clone, Copy)]
enum Locks {
    Ignore,
    Check,
}

/// The position and results of a scan before a pass that may have to be undone.
struct Checkpoint {
    lower: Vec<u8>,
    upper: Vec<u8>,
    found: usize,
    pairs: usize,
    bytes: u64,
}

struct NextKey {
    encoded: Bytes,
    user_key: Bytes,
    lock: Option<Lock>,
    has_records: bool,
}

#[derive(Clone, Copy)]
struct StepLimit {
    entries_visited: u64,
    bytes: u64,
}

impl StepLimit {
    fn is_reached<V: ReadView>(self, reader: &Reader<'_, V>, bytes: u64) -> bool {
        reader.stats().entries_visited >= self.entries_visited || bytes >= self.bytes
    }
}

/// A cursor and its current entry.
pub(super) struct Peeked<C> {
    cursor: C,
    pub(super) entry: Option<(Bytes, Bytes)>,
}

impl<C: Cursor> Peeked<C> {
    pub(super) fn new(cursor: C) -> Peeked<C> {
        Peeked { cursor, entry: None }
    }

    pub(super) fn seek<V: ReadView>(&mut self, reader: &Reader<'_, V>, stored_key: &[u8]) -> Result<(), ReadError> {
        reader.count_seek();
        self.cursor.seek(stored_key)?;
        self.advance(reader)
    }

    pub(super) fn advance<V: ReadView>(&mut self, reader: &Reader<'_, V>) -> Result<(), ReadError> {
        reader.step()?;
        self.entry = self.cursor.next_entry()?;
        Ok(())
    }

    fn back<V: ReadView>(&mut self, reader: &Reader<'_, V>) -> Result<(), ReadError> {
        reader.step()?;
        self.entry = self.cursor.prev_entry()?;
        Ok(())
    }

    fn is_at(&self, encoded: &[u8]) -> bool {
        // No encoded key is a prefix of another.
        self.entry.as_ref().is_some_and(|(stored_key, _)| stored_key.starts_with(encoded))
    }

    fn record_of(&self, encoded: &[u8]) -> Result<Option<(TimeStamp, WriteRecord)>, ReadError> {
        match &self.entry {
            Some((stored_key, stored)) if stored_key.starts_with(encoded) => {
                Ok(Some((key::split(stored_key)?.1, WriteRecord::decode(stored)?)))
            }
            _ => Ok(None),
        }
    }
}
