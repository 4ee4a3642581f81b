//! Raw reads: point gets, and resumable forward and reverse scans.

use base::TimeStamp;
use bytes::Bytes;

use super::codec::{RawMode, RawValue, ValueError};
use crate::kinds::{is_transactional, may_be_transactional};
use crate::runs::{Piece, Rows, RunUsage, RunView};
use crate::step::{Step, step_bytes};
use crate::{Cf, Cursor, Cursors, EncodedPairs, ReadError, ReadView};

/// The parameters of a raw read.
#[derive(Clone, Copy, Debug)]
pub struct RawReader {
    /// The stored format.
    pub mode: RawMode,
    /// The CF: `default` unless the request names another.
    pub cf: Cf,
    /// The current time in Unix seconds, for TTL checks.
    pub now: u64,
}

impl RawReader {
    /// Returns whether scans can read cached runs.
    pub fn can_use_runs(self) -> bool {
        self.cf == Cf::Default
    }
}

/// Returns the newest value of `key`, unless it is deleted or expired.
///
/// Cost: one point read; with V2, one seek.
///
/// # Errors
/// If the view fails. A malformed value is [`ReadError::Failed`].
pub fn get(view: &impl ReadView, reader: RawReader, key: &[u8]) -> Result<Option<RawValue>, ReadError> {
    let RawReader { mode, cf, now } = reader;
    let stored = match mode {
        RawMode::V1 | RawMode::V1Ttl => view.get(cf, key)?,
        RawMode::V2 => {
            let prefix = mode.prefix(key);
            let mut cursor = view.cursor(cf, &prefix, &[&prefix, mode.past_versions()].concat())?;
            cursor.seek(&prefix)?;
            cursor.next_entry()?.map(|(_, value)| value)
        }
    };
    let Some(stored) = stored else { return Ok(None) };
    let value = mode.decode_value(stored).map_err(malformed)?;
    Ok(value.is_alive(now).then_some(value))
}

fn malformed(error: ValueError) -> ReadError {
    ReadError::Failed(error.to_string())
}

/// A range of user keys. The bounds are ascending for both scan directions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RawRange {
    /// The start key, inclusive.
    pub start: Bytes,
    /// The end key, exclusive. Empty means the end of the region.
    pub end: Bytes,
}

/// The options of a raw scan.
#[derive(Clone, Copy, Debug)]
pub struct ScanOptions {
    /// Scans in descending order.
    pub reverse: bool,
    /// Omits the values.
    pub key_only: bool,
    /// The maximum number of pairs.
    pub limit: usize,
}

/// Old versions of one key that a scan steps over before it seeks past the rest.
const VERSIONS_BEFORE_SEEK: u32 = 8;

/// A scan in progress. It holds no view, so it can resume on another view of the same engine snapshot: later, or on the
/// blocking pool after [`ReadError::NotCached`].
#[derive(Clone, Debug)]
pub struct ScanState {
    reader: RawReader,
    options: ScanOptions,
    lower: Vec<u8>,
    upper: Vec<u8>,
    done: bool,
    skips_transactions: bool,
    /// The newest version so far of the current key. A reverse scan sees older versions first.
    candidate: Option<(Bytes, Bytes)>,
    pairs: EncodedPairs,
    entries_visited: u64,
    run_usage: RunUsage,
}

impl ScanState {
    /// Creates a scan of `range`, clipped to the region `[region_start, region_end)` (engine keys without the `z`).
    pub fn new(
        reader: RawReader,
        options: ScanOptions,
        range: &RawRange,
        region_start: &[u8],
        region_end: &[u8],
    ) -> ScanState {
        let mode = reader.mode;
        let lower = mode.prefix(&range.start).max(region_start.to_vec());
        let end = if range.end.is_empty() { Vec::new() } else { mode.prefix(&range.end) };
        let upper = match (end.is_empty(), region_end.is_empty()) {
            (true, _) => region_end.to_vec(),
            (false, true) => end,
            (false, false) => end.min(region_end.to_vec()),
        };
        let done = options.limit == 0 || (!upper.is_empty() && lower >= upper);
        let pairs = EncodedPairs::new(options.limit);
        let run_usage = RunUsage::default();
        ScanState {
            reader,
            options,
            lower,
            upper,
            done,
            skips_transactions: false,
            candidate: None,
            pairs,
            entries_visited: 0,
            run_usage,
        }
    }

    /// Leaves out the records and values of transactions, which only API V1 stores among raw keys.
    #[must_use]
    pub fn without_transactions(self) -> ScanState {
        ScanState { skips_transactions: self.reader.mode == RawMode::V1, ..self }
    }

    /// Reads between one and `entries` entries, including old versions. Stops early if they are large.
    ///
    /// # Errors
    /// If the view fails. Earlier results are kept, and the next call resumes after them.
    pub fn step(&mut self, view: &impl ReadView, entries: usize) -> Result<Step, ReadError> {
        self.step_with(view, &mut Cursors::default(), entries)
    }

    /// Like [`step`](Self::step), but continues with the cursor of the previous step, and leaves its own.
    pub fn step_with<V: ReadView>(
        &mut self,
        view: &V,
        cursors: &mut Cursors<V::Cursor>,
        entries: usize,
    ) -> Result<Step, ReadError> {
        if self.done {
            return Ok(Step::Done);
        }
        let (entries, bytes_max) = (entries.max(1), self.bytes() + step_bytes(entries as u64) as u64);
        let is_at_end = match view.runs().filter(|_| self.reader.can_use_runs()) {
            Some(runs) => self.read_pieces(view, runs, cursors, entries, bytes_max)?,
            None => self.read_engine(view, cursors, None, entries, bytes_max)?,
        };
        self.done = is_at_end || self.pairs.remaining() == 0;
        Ok(if self.done { Step::Done } else { Step::More })
    }

    /// Reads up to `entries` entries of `piece`, or of the whole range. Returns true at its end.
    fn read_engine<V: ReadView>(
        &mut self,
        view: &V,
        cursors: &mut Cursors<V::Cursor>,
        piece: Option<&Piece<'_>>,
        entries: usize,
        bytes_max: u64,
    ) -> Result<bool, ReadError> {
        let mut cursor = match (cursors.entries.take(), piece) {
            (Some(cursor), _) => cursor,
            (None, Some(piece)) => view.cursor(self.reader.cf, piece.lower, piece.upper)?,
            (None, None) => view.cursor(self.reader.cf, &self.lower, &self.upper)?,
        };
        let is_at_end = match (self.reader.mode, self.options.reverse) {
            (RawMode::V1 | RawMode::V1Ttl, _) => self.read_unversioned(view, &mut cursor, entries, bytes_max)?,
            (RawMode::V2, false) => self.forward(&mut cursor, entries, bytes_max)?,
            (RawMode::V2, true) => self.backward(&mut cursor, entries, bytes_max)?,
        };
        cursors.entries = Some(cursor);
        Ok(is_at_end)
    }

    /// Reads up to `entries` entries from runs and from the gaps between them. Returns true at the end of the range.
    fn read_pieces<V: ReadView>(
        &mut self,
        view: &V,
        runs: &RunView,
        cursors: &mut Cursors<V::Cursor>,
        mut entries: usize,
        bytes_max: u64,
    ) -> Result<bool, ReadError> {
        let reverse = self.options.reverse;
        loop {
            let (lower, upper) = (self.lower.clone(), self.upper.clone());
            let piece = runs.piece((&lower, &upper), reverse, TimeStamp::MAX);
            cursors.enter(&piece);
            let (entries_before, bytes_before) = (self.entries_visited, self.bytes());
            let is_at_end = match piece.rows {
                Some(rows) => self.read_rows(view, rows, &piece, entries, bytes_max)?,
                None => self.read_engine(view, cursors, Some(&piece), entries, bytes_max)?,
            };
            let (read, bytes) = (self.entries_visited - entries_before, self.bytes() - bytes_before);
            let position = if reverse { &mut self.upper } else { &mut self.lower };
            self.run_usage.rows += if piece.rows.is_some() { read } else { 0 };
            // A reverse scan may stop among the versions of a key, where no run can start.
            let cut = self.candidate.as_ref().map_or(&position[..], |(key, _)| self.reader.mode.version_prefix(key));
            self.run_usage.record(runs, &piece, (!is_at_end).then_some(cut), read, bytes);
            if !is_at_end || piece.is_last {
                return Ok(is_at_end);
            }
            piece.end().clone_into(position);
            entries = entries.saturating_sub(read.max(1) as usize);
            if entries == 0 || self.is_full(bytes_max) {
                return Ok(false);
            }
        }
    }

    /// Reads up to `entries` rows of a piece that has a run. Returns true at its end.
    fn read_rows(
        &mut self,
        view: &impl ReadView,
        rows: &Rows,
        piece: &Piece<'_>,
        entries: usize,
        bytes_max: u64,
    ) -> Result<bool, ReadError> {
        let (mut indexes, entries_max) =
            (rows.find(piece.lower, piece.upper), self.entries_visited.saturating_add(entries as u64));
        while let Some(index) = if piece.reverse { indexes.next_back() } else { indexes.next() } {
            let (key, stored) = rows.get_and_prefetch(index, piece.reverse);
            self.entries_visited += 1;
            if !self.is_skipped(view, key)?
                && let Some(user_key) = self.reader.mode.decode_key(key)
            {
                self.push_if_alive(&user_key, stored)?;
            }
            if !indexes.is_empty() && (self.is_full(bytes_max) || self.entries_visited >= entries_max) {
                self.pass(key);
                return Ok(false);
            }
        }
        Ok(true)
    }

    #[inline]
    fn is_skipped(&mut self, view: &impl ReadView, stored_key: &[u8]) -> Result<bool, ReadError> {
        if self.skips_transactions && may_be_transactional(stored_key) {
            self.look_up(view, stored_key)
        } else {
            Ok(false)
        }
    }

    /// Returns whether a key is transactional. After a failure, the scan resumes at that key.
    #[cold]
    fn look_up(&mut self, view: &impl ReadView, stored_key: &[u8]) -> Result<bool, ReadError> {
        is_transactional(view, self.reader.cf, stored_key).inspect_err(|_| match self.options.reverse {
            true => self.upper = [stored_key, &[0]].concat(),
            false => self.lower = stored_key.to_vec(),
        })
    }

    /// Takes all versions of a key, and the keys that precede it in scan order, out of the remaining range.
    #[inline]
    fn pass(&mut self, stored_key: &[u8]) {
        let mode = self.reader.mode;
        if self.options.reverse {
            mode.version_prefix(stored_key).clone_into(&mut self.upper);
        } else {
            mode.version_prefix(stored_key).clone_into(&mut self.lower);
            self.lower.extend(mode.past_versions());
        }
    }

    /// Returns whether the step must end.
    #[inline]
    fn is_full(&self, bytes_max: u64) -> bool {
        self.pairs.remaining() == 0 || self.bytes() >= bytes_max
    }

    /// Reads up to `entries` keys that are stored unchanged. Returns true at the end of the range.
    fn read_unversioned(
        &mut self,
        view: &impl ReadView,
        cursor: &mut impl Cursor,
        entries: usize,
        bytes_max: u64,
    ) -> Result<bool, ReadError> {
        let reverse = self.options.reverse;
        for _ in 0..entries {
            let visit = |key: &[u8], stored: &[u8]| {
                self.entries_visited += 1;
                self.pass(key);
                if self.is_skipped(view, key)? { Ok(()) } else { self.push_if_alive(key, stored) }
            };
            let visited = if reverse { cursor.prev_with(visit)? } else { cursor.next_with(visit)? };
            // No key sorts below the empty one, and an empty upper bound would mean unbounded.
            if visited.transpose()?.is_none() || (reverse && self.upper.is_empty()) {
                return Ok(true);
            }
            if self.is_full(bytes_max) {
                break;
            }
        }
        Ok(false)
    }

    /// Reads up to `entries` versions in ascending order. Returns true at the end of the range.
    fn forward(&mut self, cursor: &mut impl Cursor, entries: usize, bytes_max: u64) -> Result<bool, ReadError> {
        let mut versions = 0;
        for _ in 0..entries {
            if versions == VERSIONS_BEFORE_SEEK {
                cursor.seek(&self.lower)?;
                versions = 0;
            }
            let visited = cursor.next_with(|key, stored| {
                versions = if *key < *self.lower { versions + 1 } else { 0 };
                self.visit(key, stored)
            })?;
            if visited.transpose()?.is_none() {
                return Ok(true);
            }
            if self.is_full(bytes_max) {
                break;
            }
        }
        Ok(false)
    }

    /// Processes one entry of a forward scan.
    fn visit(&mut self, key: &[u8], stored: &[u8]) -> Result<(), ReadError> {
        let mode = self.reader.mode;
        self.entries_visited += 1;
        // The first version of a key is its newest. Skip the others.
        if *key < *self.lower {
            return Ok(());
        }
        let Some(user_key) = mode.decode_key(key) else {
            self.lower = [key, &[0]].concat();
            return Ok(());
        };
        self.pass(key);
        self.push_if_alive(&user_key, stored)
    }

    /// Reads up to `entries` versions in descending order. Returns true at the end of the range.
    fn backward(&mut self, cursor: &mut impl Cursor, entries: usize, bytes_max: u64) -> Result<bool, ReadError> {
        let mode = self.reader.mode;
        let mut versions = 0;
        for _ in 0..entries {
            if versions == VERSIONS_BEFORE_SEEK
                && let Some((candidate, _)) = &self.candidate
                && mode.decode_key(candidate).is_some()
            {
                // The key has many versions, so seek to its newest one, which sorts first. The seek may find the
                // current candidate again.
                cursor.seek(mode.version_prefix(candidate))?;
            }
            let entry = cursor.prev_entry()?;
            let same = match (&self.candidate, &entry) {
                (Some((candidate, _)), Some((key, _))) => mode.version_prefix(candidate) == mode.version_prefix(key),
                _ => false,
            };
            versions = if same { versions + 1 } else { 0 };
            if !same
                && let Some((key, stored)) = self.candidate.take()
                && let Some(user_key) = mode.decode_key(&key)
            {
                self.push_if_alive(&user_key, &stored)?;
            }
            // The empty key is not in this format, and no key sorts lower.
            let Some((key, stored)) = entry.filter(|(key, _)| !key.is_empty()) else { return Ok(true) };
            self.entries_visited += 1;
            key[..].clone_into(&mut self.upper);
            self.candidate = Some((key, stored));
            if self.is_full(bytes_max) {
                break;
            }
        }
        Ok(false)
    }

    /// Copies a pair into the results, unless it is deleted or expired.
    #[inline]
    fn push_if_alive(&mut self, key: &[u8], stored: &[u8]) -> Result<(), ReadError> {
        let found = self.reader.mode.borrow_value(stored).map_err(malformed)?;
        if found.is_alive(self.reader.now) {
            self.pairs.push(key, if self.options.key_only { &[] } else { found.value });
        }
        Ok(())
    }

    /// Returns the number of engine entries read, including old versions and deleted or expired values.
    pub fn entries_visited(&self) -> u64 {
        self.entries_visited
    }

    /// Returns the size of the buffered keys and values.
    #[inline]
    pub fn bytes(&self) -> u64 {
        self.pairs.bytes()
    }

    /// Returns the scan's use of cached runs so far.
    pub fn run_usage(&self) -> &RunUsage {
        &self.run_usage
    }

    /// Returns the results in scan order.
    pub fn into_pairs(self) -> EncodedPairs {
        self.pairs
    }

    /// Takes the results so far. They still count toward the limit.
    pub fn drain_pairs(&mut self) -> EncodedPairs {
        let rest = EncodedPairs::new(self.pairs.remaining());
        std::mem::replace(&mut self.pairs, rest)
    }
}

/// Returns the ranges of a `RawBatchScan` with ascending bounds. An empty end means the next range's start.
///
/// # Errors
/// TiKV's `Invalid KeyRanges` if a range is empty or inverted.
pub fn batch_ranges(ranges: &[(Bytes, Bytes)], reverse: bool) -> Result<Vec<RawRange>, String> {
    let mut out = Vec::with_capacity(ranges.len());
    for (i, (start, end)) in ranges.iter().enumerate() {
        let next = ranges.get(i + 1).map(|(start, _)| start.clone()).unwrap_or_default();
        let end = if end.is_empty() { next } else { end.clone() };
        let range =
            if reverse { RawRange { start: end, end: start.clone() } } else { RawRange { start: start.clone(), end } };
        if !range.end.is_empty() && range.start >= range.end {
            return Err("Invalid KeyRanges".into());
        }
        out.push(range);
    }
    Ok(out)
}
