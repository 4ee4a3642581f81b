//! Scans a list of key ranges at a timestamp into a reusable buffer, for the coprocessor.
//!
//! Unlike [`Scan`](super::Scan), it fails at the first blocking lock. It first reads the
//! write records of a *span*: as many consecutive keys as one step allows. It then reads the locks of that span only,
//! so it passes each tombstone of the lock CF once.

use std::collections::VecDeque;

use bytes::Bytes;

use super::pairs::Pairs;
use super::read::LockAction;
use super::span::{Span, SpanLimit};
use super::{Isolation, KeyLocks, LockKind, ReadOptions, Reader, Stats, TimeStamp, TxnError, find, key};
use crate::runs::RunUsage;
use crate::{Cf, Cursor, Cursors, ReadView};

/// In a step's limit on entries, a seek counts as this many.
const SEEK_COST: u64 = 8;

/// A range of user keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScanRange {
    /// The start key, inclusive.
    pub start: Bytes,
    /// The end key, exclusive. Empty means the end of the region.
    pub end: Bytes,
    /// Whether `start` is the only key that the range can hold, so that a point get can replace the scan.
    pub is_point: bool,
}

/// A scan in progress. It holds no view, so it can resume on another view of the same engine snapshot.
#[derive(Debug)]
pub struct RangeScan {
    /// The remaining ranges in scan order.
    ranges: VecDeque<ScanRange>,
    options: ReadOptions,
    reverse: bool,
    key_only: bool,
    needs_commit_ts: bool,
    is_latest: bool,
    stats: Stats,
    work: u64,
    run_usage: RunUsage,
}

impl RangeScan {
    /// Creates a scan of ranges that lie within the view's region. `reverse` reverses the list and each range.
    pub fn new(mut ranges: Vec<ScanRange>, options: ReadOptions, reverse: bool, key_only: bool) -> RangeScan {
        ranges.retain(|range| range.end.is_empty() || range.start < range.end);
        if reverse {
            ranges.reverse();
        }
        let is_latest = options.isolation == Isolation::Snapshot;
        let (stats, run_usage) = Default::default();
        let (ranges, needs_commit_ts) = (ranges.into(), false);
        RangeScan { ranges, options, reverse, key_only, needs_commit_ts, is_latest, stats, work: 0, run_usage }
    }

    /// Makes the scan report the commit timestamp of each pair, at the cost of a seek for each.
    #[must_use]
    pub fn with_commit_ts(self) -> RangeScan {
        RangeScan { needs_commit_ts: true, options: self.options.needing_commit_ts(), ..self }
    }

    /// Appends the next visible pairs to `out`: about `rows` of them, from about `entries` engine entries. Every call
    /// that succeeds advances the scan.
    ///
    /// # Errors
    /// After [`ReadError::NotCached`](crate::ReadError::NotCached), the pairs in `out` are valid and the next call
    /// continues after them. Any other error ends the scan.
    pub fn step(&mut self, view: &impl ReadView, rows: usize, entries: u64, out: &mut Pairs) -> Result<(), TxnError> {
        self.step_with(view, &mut Cursors::default(), rows, entries, out)
    }

    /// Like [`step`](Self::step), but continues with the cursors of the previous step, and leaves its own.
    pub fn step_with<V: ReadView>(
        &mut self,
        view: &V,
        cursors: &mut Cursors<V::Cursor>,
        rows: usize,
        entries: u64,
        out: &mut Pairs,
    ) -> Result<(), TxnError> {
        let reader = Reader::new(view);
        let limit = SpanLimit::new(out, rows, entries);
        let work = || reader.work() + reader.stats().seeks * SEEK_COST;
        let mut result = Ok(());
        while let Some(range) = self.ranges.front().cloned() {
            let (before, bytes_before) = (out.len(), out.bytes());
            result = if range.is_point {
                self.get(&reader, &range, out)
            } else {
                self.scan(&reader, cursors, range, limit, out)
            };
            if result.is_err() {
                out.truncate(before);
            }
            self.stats.bytes += (out.bytes() - bytes_before) as u64;
            if result.is_err() || limit.is_reached(out, work()) {
                break;
            }
        }
        self.work += work();
        self.stats.seeks += reader.stats().seeks;
        self.stats.entries_visited += reader.stats().entries_visited;
        result
    }

    fn get<V: ReadView>(&mut self, reader: &Reader<'_, V>, range: &ScanRange, out: &mut Pairs) -> Result<(), TxnError> {
        let found = find(reader, &range.start, &self.options)?;
        self.is_latest &= found.valid_from.is_some();
        if let Some(value) = found.value {
            out.push(&key::encode(&range.start), if self.key_only { &[] } else { &value });
            if self.needs_commit_ts {
                out.push_commit_ts(found.commit_ts);
            }
        }
        self.ranges.pop_front();
        Ok(())
    }

    /// Reads one span at the front of `range`.
    fn scan<V: ReadView>(
        &mut self,
        reader: &Reader<'_, V>,
        cursors: &mut Cursors<V::Cursor>,
        mut range: ScanRange,
        limit: SpanLimit,
        out: &mut Pairs,
    ) -> Result<(), TxnError> {
        let ((lower, upper), first) = (encode(&range), out.len());
        let mut open = std::mem::take(cursors);
        let mut span = Span::new(reader, &self.options, self.key_only, limit, out);
        let mut last = span.read(&mut open, &mut self.run_usage, (&lower, &upper), self.reverse)?;
        self.is_latest &= !span.met_newer_version();
        if self.options.isolation != Isolation::ReadCommitted {
            let (lower, upper) = match &last {
                None => (&lower[..], upper),
                Some(last) if self.reverse => (&last[..], upper),
                Some(last) => (&lower[..], key::after(last).into()),
            };
            let mut changes = Vec::new();
            if let Some(cut) = self.check_locks(reader, (lower, &upper), limit, &mut changes)? {
                let is_beyond = |key: &[u8]| if self.reverse { *key < *cut } else { *key > *cut };
                out.truncate((first..out.len()).find(|row| is_beyond(out.key(*row))).unwrap_or(out.len()));
                // The cursors are beyond the cut.
                (last, open) = (Some(cut.into()), Cursors::default());
            }
            out.overlay(first, changes, self.reverse);
        }
        if self.needs_commit_ts {
            for row in first..out.len() {
                let (found, _) = reader.versions(out.key(row))?.newest_data(self.options.ts)?;
                // Only GC can have removed the record, and the caller then rejects the read.
                out.push_commit_ts(found.map_or(TimeStamp::ZERO, |(commit_ts, _)| commit_ts));
            }
        }
        let has_rest = match last.map(|last| key::decode(&last)).transpose()? {
            None => false,
            Some(last) if self.reverse => {
                range.end = last;
                range.start < range.end
            }
            Some(last) => {
                range.start = [&last[..], &[0]].concat().into();
                range.start < range.end || range.end.is_empty()
            }
        };
        if has_rest {
            (self.ranges[0], *cursors) = (range, open);
        } else {
            self.ranges.pop_front();
        }
        Ok(())
    }

    /// Checks the locks in an encoded range in scan order. Adds to `changes` the puts and deletes in the locks of
    /// transactions that are known to have committed. Returns the key of the last checked lock if it stops at the
    /// limit.
    fn check_locks<V: ReadView>(
        &mut self,
        reader: &Reader<'_, V>,
        (lower, upper): (&[u8], &[u8]),
        limit: SpanLimit,
        changes: &mut Vec<(Bytes, Option<Bytes>)>,
    ) -> Result<Option<Bytes>, TxnError> {
        let (mut locks, mut count, mut bytes) = (reader.view().cursor(Cf::Lock, lower, upper)?, 0, 0);
        reader.count_seek();
        while let Some((encoded, stored)) = if self.reverse { locks.prev_entry()? } else { locks.next_entry()? } {
            reader.step()?;
            self.is_latest = false;
            if let Some(lock) = KeyLocks::decode(&stored)?.exclusive()
                && self.options.check_lock(&lock, &key::decode(&encoded)?)? == LockAction::ReadThrough
            {
                let value = match lock.kind {
                    LockKind::Put if self.key_only => Some(Bytes::new()),
                    LockKind::Put => Some(reader.value(&encoded, lock.short_value.as_ref(), lock.start_ts)?),
                    _ => None,
                };
                bytes += value.as_ref().map_or(0, Bytes::len);
                changes.push((encoded.clone(), value));
            }
            count += 1;
            if limit.is_reached_by_locks(count, bytes) {
                return Ok(Some(encoded));
            }
        }
        Ok(None)
    }

    /// Moves about the second half of what remains to a new scan. Returns `None` if the scan is in reverse, or too little
    /// remains. A list of ranges is halved by their number, and a single range midway between its start and its last key.
    ///
    /// # Errors
    /// If the view fails. The scan is then unchanged.
    pub fn split_off(&mut self, view: &impl ReadView) -> Result<Option<RangeScan>, TxnError> {
        let rest = match self.ranges.make_contiguous() {
            _ if self.reverse => return Ok(None),
            [] | [ScanRange { is_point: true, .. }] => return Ok(None),
            [range] => {
                let (lower, upper) = encode(range);
                let Some((last, _)) = view.cursor(Cf::Write, &lower, &upper)?.prev_entry()? else { return Ok(None) };
                let Some(middle) = midpoint(&range.start, &key::decode(key::split(&last)?.0)?) else { return Ok(None) };
                let end = std::mem::replace(&mut range.end, middle.clone());
                vec![ScanRange { start: middle, end, is_point: false }]
            }
            _ => self.ranges.split_off(self.ranges.len() / 2).into(),
        };
        let rest = RangeScan::new(rest, self.options.clone(), false, self.key_only);
        Ok(Some(RangeScan { needs_commit_ts: self.needs_commit_ts, ..rest }))
    }

    /// Returns the user key that divides the scanned keys from the remaining ones, or `None` if the scan is complete.
    pub fn position(&self) -> Option<&Bytes> {
        self.ranges.front().map(|range| if self.reverse { &range.end } else { &range.start })
    }

    /// Returns whether a later timestamp would have given the same pairs: the scan met no lock and no newer version.
    pub fn is_latest(&self) -> bool {
        self.is_latest
    }

    /// Returns the work so far in entries. A seek counts as several, and so does a large record that is not returned.
    pub fn work(&self) -> u64 {
        self.work
    }

    /// Returns the scan's use of cached runs so far.
    pub fn run_usage(&self) -> &RunUsage {
        &self.run_usage
    }

    /// Returns the statistics so far.
    pub fn stats(&self) -> Stats {
        self.stats
    }
}

/// Returns a key in `(low, high]` that is about midway. The eight bytes after the common prefix count as a number.
fn midpoint(low: &[u8], high: &[u8]) -> Option<Bytes> {
    let common = low.iter().zip(high).take_while(|(a, b)| a == b).count();
    let number = |key: &[u8]| u64::from_be_bytes(std::array::from_fn(|at| key.get(common + at).copied().unwrap_or(0)));
    let middle = [&low[..common], &number(low).midpoint(number(high)).to_be_bytes()].concat();
    (*low < *middle && *middle <= *high).then(|| middle.into())
}

fn encode(range: &ScanRange) -> (Bytes, Bytes) {
    (key::encode(&range.start), if range.end.is_empty() { Bytes::new() } else { key::encode(&range.end) })
}
