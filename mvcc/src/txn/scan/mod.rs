//! Resumable scans at a timestamp.
//!
//! Every commit leaves a tombstone in the lock CF, and an iterator skips tombstones until it finds a live lock or its
//! bound. A step therefore first reads only write records, and then checks the locks in the *span*, the key range that
//! it has just read. If one of them affects the read, the step reads the span again together with its locks.

mod results;
mod with_locks;

use bytes::Bytes;

use self::results::Results;
use super::read::LockAction;
use super::span::{Span, SpanLimit};
use super::{Isolation, KeyLocks, ReadOptions, Reader, Stats, TxnError, key};
use crate::runs::RunUsage;
use crate::step::Step;
use crate::{Cf, Cursor, Cursors, EncodedPairs, ReadError, ReadView};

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
#[derive(Clone, Debug)]
pub struct Scan {
    request: ScanRequest,
    options: ReadOptions,
    /// The remaining encoded range.
    lower: Vec<u8>,
    upper: Vec<u8>,
    done: bool,
    results: Results,
    stats: Stats,
    run_usage: RunUsage,
}

impl Scan {
    /// Creates a scan, clipped to the region `[region_start, region_end)` (encoded keys).
    pub fn new(request: ScanRequest, options: ReadOptions, region_start: &[u8], region_end: &[u8]) -> Scan {
        let (lower, upper) = clip(&request.start, &request.end, region_start, region_end);
        let done = request.limit == 0 || (!upper.is_empty() && lower >= upper);
        let results = Results::new(request.limit, request.sample_step);
        Scan { request, options, lower, upper, done, results, stats: Stats::default(), run_usage: RunUsage::default() }
    }

    /// Returns the remaining encoded range, which the caller checks against `MemoryLocks` for writes in flight.
    pub fn bounds(&self) -> (&[u8], &[u8]) {
        (&self.lower, &self.upper)
    }

    /// Reads about `entries` engine entries, or fewer if they are large. It may exceed them to finish a key.
    ///
    /// # Errors
    /// If the view fails, the results of earlier steps are kept and the next call resumes after them. Any other error
    /// ends the scan. A locked key is returned as a pair with an error.
    pub fn step(&mut self, view: &impl ReadView, entries: u64) -> Result<Step, TxnError> {
        self.step_with(view, &mut Cursors::default(), entries)
    }

    /// Like [`step`](Self::step), but continues with the cursors of the previous step, and leaves its own.
    pub fn step_with<V: ReadView>(
        &mut self,
        view: &V,
        cursors: &mut Cursors<V::Cursor>,
        entries: u64,
    ) -> Result<Step, TxnError> {
        if !self.done {
            let reader = Reader::new(view);
            let result = self.read_span(&reader, cursors, entries.max(1));
            self.stats.seeks += reader.stats().seeks;
            self.stats.entries_visited += reader.stats().entries_visited;
            self.done = result? || self.results.is_full();
        }
        Ok(if self.done { Step::Done } else { Step::More })
    }

    /// Reads write records, and keeps the result if no lock affects it. Returns true at the end of the range.
    fn read_span<V: ReadView>(
        &mut self,
        reader: &Reader<'_, V>,
        cursors: &mut Cursors<V::Cursor>,
        entries: u64,
    ) -> Result<bool, TxnError> {
        let (mut open, before) = (std::mem::take(cursors), self.results.checkpoint());
        let ScanRequest { reverse, key_only, .. } = self.request;
        let limit = SpanLimit::new(&self.results, self.results.pairs.remaining(), entries);
        let mut span = Span::new(reader, &self.options, key_only, limit, &mut self.results);
        let last = span.read(&mut open, &mut self.run_usage, (&self.lower, &self.upper), reverse);
        // The bound between the span and the rest of the range, if there is a rest.
        let cut = last.map(|last| last.map(|last| if reverse { last } else { key::after(&last) }));
        let checked = cut.and_then(|cut| Ok((self.meets_lock(reader, cut.as_deref(), limit)?, cut)));
        if !matches!(checked, Ok((false, _))) {
            self.results.restore(before);
        }
        match checked {
            Ok((false, None)) => Ok(true),
            Ok((false, Some(cut))) => {
                *(if reverse { &mut self.upper } else { &mut self.lower }) = cut;
                *cursors = open;
                Ok(false)
            }
            Ok((true, cut)) => self.read_with_locks(reader, cut, entries),
            Err(error @ TxnError::Read(ReadError::NotCached)) => Err(error),
            Err(error) if self.options.isolation == Isolation::ReadCommitted => Err(error),
            // The error may be spurious: with locks, the scan may reach its limit before the key that failed, or take
            // that key's value from its lock.
            Err(_) => self.read_with_locks(reader, None, entries),
        }
    }

    /// Returns whether the span up to `cut` has a lock that the read cannot bypass, or too many locks to tell.
    fn meets_lock<V: ReadView>(
        &self,
        reader: &Reader<'_, V>,
        cut: Option<&[u8]>,
        limit: SpanLimit,
    ) -> Result<bool, ReadError> {
        if self.options.isolation == Isolation::ReadCommitted {
            return Ok(false);
        }
        let (lower, upper) = match self.request.reverse {
            true => (cut.unwrap_or(&self.lower), &self.upper[..]),
            false => (&self.lower[..], cut.unwrap_or(&self.upper)),
        };
        reader.count_seek();
        let (mut locks, mut count, mut bytes) = (reader.view().cursor(Cf::Lock, lower, upper)?, 0, 0);
        while let Some((encoded, stored)) = locks.next_entry()? {
            if limit.is_reached_by_locks(count, bytes) {
                return Ok(true);
            }
            (count, bytes) = (count + 1, bytes + stored.len());
            if let Some(lock) = KeyLocks::decode(&stored)?.exclusive()
                && self.options.check_lock(&lock, &key::decode(&encoded)?) != Ok(LockAction::Bypass)
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the statistics so far.
    pub fn stats(&self) -> Stats {
        Stats { bytes: self.results.pairs.bytes(), ..self.stats }
    }

    /// Returns the scan's use of cached runs so far.
    pub fn run_usage(&self) -> &RunUsage {
        &self.run_usage
    }

    /// Returns the results in scan order.
    pub fn into_pairs(self) -> EncodedPairs {
        self.results.pairs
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
