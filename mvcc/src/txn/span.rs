//! Reads the committed values of consecutive keys, for [`Scan`](super::Scan) and [`RangeScan`](super::RangeScan).

use bytes::Bytes;

use super::long_values::LongValues;
use super::read::read_committed_value;
use super::reader::STEPS_BEFORE_SEEK;
use super::version_steps::VersionSteps;
use super::write::plain_put;
use super::{ReadOptions, Reader, TimeStamp, TxnError, WriteKind, WriteRecord, key};
use crate::runs::{Piece, Rows, RunUsage};
use crate::step::{Lookahead, step_bytes};
use crate::{Cf, Cursor, Cursors, ReadError, ReadView};

/// For this many long values or fewer, point reads are cheaper than a new cursor.
const POINT_READS_MAX: usize = 2;

/// Receives the pairs of a span.
pub(crate) trait Sink {
    /// Adds the value of an encoded key.
    fn push(&mut self, encoded: &[u8], value: &[u8]) -> Result<(), ReadError>;
    /// Returns the number of pairs.
    fn len(&self) -> usize;
    /// Returns the size of the keys and values that were pushed.
    fn bytes(&self) -> usize;
}

/// When a step ends.
#[derive(Clone, Copy)]
pub(crate) struct SpanLimit {
    pairs: usize,
    bytes: usize,
    entries: u64,
}

impl SpanLimit {
    pub(super) fn new(out: &impl Sink, rows: usize, entries: u64) -> SpanLimit {
        SpanLimit { pairs: out.len().saturating_add(rows), bytes: out.bytes() + step_bytes(entries), entries }
    }

    /// Returns a limit of `bytes` more in `out`, in any number of pairs.
    pub(crate) fn of_bytes(out: &impl Sink, bytes: usize, entries: u64) -> SpanLimit {
        SpanLimit { pairs: usize::MAX, bytes: out.bytes().saturating_add(bytes), entries }
    }

    #[inline]
    pub(super) fn is_reached(self, out: &impl Sink, entries: u64) -> bool {
        out.len() >= self.pairs || out.bytes() >= self.bytes || entries >= self.entries
    }

    /// Returns whether the lock check of a span must stop. The number of locks and the bytes of their values are
    /// counted separately from the write records, against limits of the same size.
    pub(super) fn is_reached_by_locks(self, count: u64, bytes: usize) -> bool {
        count >= self.entries || bytes >= step_bytes(self.entries)
    }
}

/// What a forward scan does after an entry.
enum Next {
    /// The entry was an older version of a finished key.
    Skip,
    /// The entry finished its key.
    Finished,
    /// The entry is a visible Put of this transaction, with a long value.
    ReadValue(TimeStamp),
    /// The entry is not a visible, plain Put.
    Examine(TimeStamp, Bytes),
    /// The previous key had no visible record, and the step ends with it.
    Stop,
}

/// One pass over the write CF, for a span: as many consecutive keys as one step allows. It ignores locks.
pub(crate) struct Span<'a, V: ReadView, S> {
    reader: &'a Reader<'a, V>,
    options: &'a ReadOptions,
    key_only: bool,
    limit: SpanLimit,
    out: &'a mut S,
    /// A read at a later timestamp might return other pairs.
    met_newer_version: bool,
    newest_ts: TimeStamp,
    steps: VersionSteps,
}

impl<'a, V: ReadView, S: Sink> Span<'a, V, S> {
    pub(crate) fn new(
        reader: &'a Reader<'a, V>,
        options: &'a ReadOptions,
        key_only: bool,
        limit: SpanLimit,
        out: &'a mut S,
    ) -> Span<'a, V, S> {
        let (newest_ts, steps) = Default::default();
        Span { reader, options, key_only, limit, out, met_newer_version: false, newest_ts, steps }
    }

    pub(crate) fn met_newer_version(&self) -> bool {
        self.met_newer_version
    }

    /// Returns the highest timestamp among the records of the keys that a forward span has read from the engine.
    pub(crate) fn newest_ts(&self) -> TimeStamp {
        self.newest_ts
    }

    /// Reads from one end of an encoded range. Returns the last key that it finished, or `None` if it finished the
    /// range. `cursors` are those of the preceding span, if any. After an error they must be dropped.
    pub(super) fn read(
        &mut self,
        cursors: &mut Cursors<V::Cursor>,
        usage: &mut RunUsage,
        range: (&[u8], &[u8]),
        reverse: bool,
    ) -> Result<Option<Vec<u8>>, TxnError> {
        let Some(runs) = self.reader.view().runs() else { return self.read_engine(cursors, range, reverse) };
        let (mut lower, mut upper) = range;
        loop {
            let piece = runs.piece((lower, upper), reverse, self.options.ts);
            cursors.enter(&piece);
            let (entries_before, bytes_before) = (self.reader.stats().entries_visited, self.out.bytes());
            let last = match piece.rows {
                Some(rows) => self.read_rows(rows, &piece)?,
                None => self.read_engine(cursors, (piece.lower, piece.upper), reverse)?,
            };
            let entries = self.reader.stats().entries_visited - entries_before;
            if piece.rows.is_some() {
                usage.rows += entries;
            } else {
                let cut = last.as_ref().map(|last| if reverse { last.clone() } else { key::after(last) });
                usage.record(runs, &piece, cut.as_deref(), entries, (self.out.bytes() - bytes_before) as u64);
            }
            if last.is_some() || piece.is_last {
                return Ok(last);
            }
            *(if reverse { &mut upper } else { &mut lower }) = piece.end();
        }
    }

    /// Like [`read`](Self::read), for a piece that has a run.
    fn read_rows(&mut self, rows: &Rows, piece: &Piece<'_>) -> Result<Option<Vec<u8>>, ReadError> {
        let mut indexes = rows.find(piece.lower, piece.upper);
        while let Some(index) = if piece.reverse { indexes.next_back() } else { indexes.next() } {
            let (encoded, value) = rows.get_and_prefetch(index, piece.reverse);
            self.reader.step()?;
            self.push(encoded, value)?;
            if self.limit.is_reached(self.out, self.reader.work()) {
                return Ok(Some(encoded.to_vec()));
            }
        }
        Ok(None)
    }

    /// Like [`read`](Self::read), but uses no runs.
    pub(crate) fn read_engine(
        &mut self,
        cursors: &mut Cursors<V::Cursor>,
        (lower, upper): (&[u8], &[u8]),
        reverse: bool,
    ) -> Result<Option<Vec<u8>>, TxnError> {
        let is_new = cursors.entries.is_none();
        let mut writes = match cursors.entries.take() {
            Some(writes) => writes,
            None => {
                self.reader.count_seek();
                self.reader.view().cursor(Cf::Write, lower, upper)?
            }
        };
        let mut values = LongValues::new(&mut cursors.values, reverse, if reverse { lower } else { upper });
        if !reverse {
            let mut writes = Some(writes);
            let has_rest = self.forward(&mut writes, &mut values, &mut cursors.finished)?;
            cursors.entries = writes;
            return Ok(has_rest.then(|| cursors.finished.clone()));
        }
        if is_new {
            cursors.lookahead.back(&mut writes)?;
        }
        self.backward(cursors.entries.insert(writes), &mut values, &mut cursors.lookahead)
    }

    /// Reads the keys after `current`, and leaves the last finished key in it. Returns false at the end of the range.
    /// Closes `cursor` if it has moved beyond that key.
    fn forward(
        &mut self,
        cursor: &mut Option<V::Cursor>,
        values: &mut LongValues<'_, V::Cursor>,
        current: &mut Vec<u8>,
    ) -> Result<bool, TxnError> {
        // Whether the key of the last entry is finished, and how many of its entries have been read.
        let (mut is_finished, mut versions) = (!current.is_empty(), 0);
        while let Some(writes) = cursor {
            self.reader.step()?;
            let next = writes.next_with(|stored_key, stored| {
                let (encoded, commit_ts) = key::split(stored_key)?;
                if *encoded != **current {
                    if !is_finished && versions > 0 && self.is_full(values) {
                        return Ok(Next::Stop);
                    }
                    encoded.clone_into(current);
                    (is_finished, versions) = (false, 0);
                    self.newest_ts = self.newest_ts.max(commit_ts);
                }
                versions += 1;
                // A value that is returned counts against the limit on bytes.
                if is_finished || self.key_only {
                    self.reader.count_bytes(stored);
                }
                if is_finished { Ok(Next::Skip) } else { self.visit(encoded, commit_ts, stored) }
            })?;
            let Some(next) = next else { return Ok(false) };
            match next? {
                Next::Skip if self.steps.should_seek(versions) => {
                    self.reader.count_seek();
                    writes.seek(&key::after(current))?;
                    continue;
                }
                Next::Skip => continue,
                Next::Finished => {}
                Next::ReadValue(start_ts) => self.push_long_value(current, start_ts, values)?,
                Next::Examine(commit_ts, stored) => match self.visible_data(current, commit_ts, &stored)? {
                    Some(record) => self.push_record(current, &record, values)?,
                    None if versions >= STEPS_BEFORE_SEEK => self.push_by_point_get(current)?,
                    None => continue,
                },
                Next::Stop => *cursor = None,
            }
            is_finished = true;
            if self.is_full(values) {
                break;
            }
        }
        Ok(true)
    }

    /// Handles a record of an unfinished key as far as that needs neither a copy nor another read.
    #[inline]
    fn visit(&mut self, encoded: &[u8], commit_ts: TimeStamp, stored: &[u8]) -> Result<Next, ReadError> {
        match plain_put(stored).filter(|_| commit_ts <= self.options.ts) {
            Some((_, Some(value))) => self.push(encoded, value).map(|()| Next::Finished),
            Some((start_ts, None)) => Ok(Next::ReadValue(start_ts)),
            None => Ok(Next::Examine(commit_ts, Bytes::copy_from_slice(stored))),
        }
    }

    /// Reads downwards from `entry`. Returns the last key that it finished, or `None` at the start of the range.
    fn backward(
        &mut self,
        writes: &mut V::Cursor,
        values: &mut LongValues<'_, V::Cursor>,
        entry: &mut Lookahead,
    ) -> Result<Option<Vec<u8>>, TxnError> {
        // The current key, and its newest visible Put or Delete so far.
        let (mut encoded, mut newest) = (Vec::new(), Vec::new());
        while entry.exists {
            key::split(&entry.key)?.0.clone_into(&mut encoded);
            newest.clear();
            // The versions of a key come from the oldest to the newest.
            let mut versions = 0;
            while entry.exists && entry.key.starts_with(&encoded) {
                self.reader.step()?;
                versions += 1;
                if versions > 1 && self.steps.should_seek(versions) {
                    newest.clear();
                    self.push_by_point_get(&encoded)?;
                    self.reader.count_seek();
                    writes.seek_for_prev(&encoded)?;
                    entry.back(writes)?;
                    break;
                }
                if self.is_visible_data(&encoded, key::split(&entry.key)?.1, &entry.value)? {
                    std::mem::swap(&mut newest, &mut entry.value);
                }
                entry.back(writes)?;
            }
            match plain_put(&newest) {
                Some((_, Some(value))) => self.push(&encoded, value)?,
                Some((start_ts, None)) => self.push_long_value(&encoded, start_ts, values)?,
                None if newest.is_empty() => {}
                None => self.push_record(&encoded, &WriteRecord::decode_borrowed(&newest)?, values)?,
            }
            if self.is_full(values) {
                return Ok(Some(encoded));
            }
        }
        Ok(None)
    }

    /// Like [`visible_data`](Self::visible_data), but does not copy a plain Put.
    #[inline]
    fn is_visible_data(&mut self, encoded: &[u8], ts: TimeStamp, stored: &[u8]) -> Result<bool, TxnError> {
        let is_visible = ts <= self.options.ts;
        if plain_put(stored).is_none() || (!is_visible && self.options.checks_newer()) {
            return Ok(self.visible_data(encoded, ts, &Bytes::copy_from_slice(stored))?.is_some());
        }
        self.reader.count_bytes(stored);
        self.met_newer_version |= !is_visible;
        Ok(is_visible)
    }

    #[inline]
    fn is_full(&self, values: &LongValues<'_, V::Cursor>) -> bool {
        let limit = SpanLimit { bytes: self.limit.bytes.saturating_sub(values.skipped_bytes()), ..self.limit };
        limit.is_reached(self.out, self.reader.work())
    }

    /// Returns the record if it is a Put or a Delete at or before the read timestamp.
    fn visible_data(&mut self, encoded: &[u8], ts: TimeStamp, stored: &Bytes) -> Result<Option<WriteRecord>, TxnError> {
        self.reader.count_bytes(stored);
        let record = WriteRecord::decode(stored)?;
        if ts <= self.options.ts {
            // A record with a GC fence is hidden from reads at or above the fence, so a later read may differ.
            self.met_newer_version |= !record.passes_fence(TimeStamp::MAX);
            return Ok(record.kind.is_data().then_some(record));
        }
        self.met_newer_version = true;
        if self.options.checks_newer() && record.kind != WriteKind::Rollback {
            return Err(self.options.rc_check_conflict(&key::decode(encoded)?, record.start_ts, ts));
        }
        Ok(None)
    }

    #[inline]
    fn push(&mut self, encoded: &[u8], value: &[u8]) -> Result<(), ReadError> {
        self.out.push(encoded, if self.key_only { &[] } else { value })
    }

    fn push_record(
        &mut self,
        encoded: &[u8],
        record: &WriteRecord,
        values: &mut LongValues<'_, V::Cursor>,
    ) -> Result<(), ReadError> {
        match &record.short_value {
            _ if record.kind != WriteKind::Put || !record.passes_fence(self.options.ts) => Ok(()),
            Some(value) => self.push(encoded, value),
            None => self.push_long_value(encoded, record.start_ts, values),
        }
    }

    fn push_long_value(
        &mut self,
        encoded: &[u8],
        start_ts: TimeStamp,
        values: &mut LongValues<'_, V::Cursor>,
    ) -> Result<(), ReadError> {
        if self.key_only {
            return self.push(encoded, &[]);
        }
        let uses_cursor = values.is_open() || self.limit.pairs.saturating_sub(self.out.len()) > POINT_READS_MAX;
        let (reader, out) = (self.reader, &mut *self.out);
        if uses_cursor
            && let Some(pushed) = values.read(reader, (encoded, start_ts), |value| out.push(encoded, value))?
        {
            return pushed;
        }
        // The point read also reports a value that the cursor has not found.
        out.push(encoded, &reader.value(encoded, None, start_ts)?)
    }

    /// Reads a key that has many versions. A point get seeks, and can skip runs of rollbacks.
    fn push_by_point_get(&mut self, encoded: &[u8]) -> Result<(), TxnError> {
        let found = read_committed_value(self.reader, &key::decode(encoded)?, encoded, self.options)?;
        self.met_newer_version |= found.valid_from.is_none();
        Ok(found.value.map_or(Ok(()), |value| self.push(encoded, &value))?)
    }
}
