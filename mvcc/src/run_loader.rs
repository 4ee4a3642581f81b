//! Reads a range of the engine into runs.

use base::{TimeStamp, keys};
use bytes::Bytes;

use crate::raw::RawMode;
use crate::runs::{Rows, Run};
use crate::txn::{ReadOptions, Reader, STEPS_BEFORE_SEEK, Sink, Span, SpanLimit, TxnError, key};
use crate::view::PAST_VERSIONS;
use crate::{Cf, Cursor, Cursors, ReadError, ReadView};

/// A run with a longer pair holds no rows. Copying such a pair takes as long as finding it.
const PAIR_BYTES_MAX: usize = 16 << 10;

/// In the limits of a load, an entry counts as at least this many bytes, even if it gives no row.
const ENTRY_BYTES: usize = 16;

/// What a run holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RunKind {
    /// The newest entry of each raw key in the default CF, as it is stored. A node has only one mode.
    Raw(RawMode),
    /// Encoded transactional keys with their newest committed values.
    Txn,
}

/// How much one [`load`] reads.
#[derive(Clone, Copy, Debug)]
pub struct LoadLimits<'a> {
    /// The size of a run. The last one may be half as large again.
    pub run_bytes: usize,
    /// The load ends with the run that reaches this key. Empty means unbounded.
    pub until: &'a [u8],
    /// It goes on beyond `until` while it has read less than this.
    pub bytes_min: usize,
    /// It ends before `until` once it has read this much.
    pub bytes_max: usize,
}

/// Returns adjacent runs that start at `lower`, and end at or before `upper`. `now` is their time of loading.
///
/// If the view fails, the last run has no rows and ends at `upper`. Scans then read the engine, and report the error.
pub fn load(view: &impl ReadView, kind: RunKind, range: (&[u8], &[u8]), limits: LoadLimits<'_>, now: u32) -> Vec<Run> {
    let (lower, upper) = range;
    if matches!(kind, RunKind::Txn | RunKind::Raw(RawMode::V2)) && !divides_keys(lower) {
        return Vec::new();
    }
    let (mut runs, mut cursors, mut total) = (Vec::new(), Cursors::default(), 0);
    // PERF: two buffers take turns, and a run copies its rows out of one.
    let (mut last, mut spare): (Option<Draft>, Option<Rows>) = (None, None);
    loop {
        let start = last.as_ref().map_or_else(|| Bytes::copy_from_slice(lower), |last| last.upper.clone());
        let rows = spare.take().map_or_else(|| Rows::with_capacity(limits.run_bytes), Rows::cleared);
        let mut draft = Draft { lower: start, rows, ..Draft::default() };
        let end = draft.fill(view, kind, &mut cursors, upper, limits.run_bytes).unwrap_or_else(|_| {
            draft.is_excluded = true;
            None
        });
        let end = end.filter(|end| keys::ends_before(end, upper));
        total += draft.work;
        let is_done = end.as_ref().is_none_or(|end| {
            total >= limits.bytes_max || (total >= limits.bytes_min && !keys::ends_before(end, limits.until))
        });
        draft.upper = end.map_or_else(|| Bytes::copy_from_slice(upper), Bytes::from);
        match &mut last {
            // Otherwise each insertion into a full run would leave a run of one row.
            Some(last) if draft.work < limits.run_bytes / 2 && !last.is_excluded && !draft.is_excluded => {
                last.append(&draft);
                spare = Some(draft.rows);
            }
            _ => {
                if let Some(full) = last.replace(draft) {
                    runs.push(full.to_run(now));
                    spare = Some(full.rows);
                }
            }
        }
        if is_done {
            runs.extend(last.map(|last| last.to_run(now)));
            return runs;
        }
    }
}

/// Returns whether `run` has the rows that `view` has in its range, or that cannot be told. A raw entry with a TTL
/// may be missing from the view, because compactions remove it when it has expired.
pub fn is_current(run: &Run, view: &impl ReadView, kind: RunKind) -> bool {
    let Some((rows, valid_from)) = run.contents() else { return true };
    let mut stored = Draft { lower: run.lower().clone(), ..Draft::default() };
    if stored.fill(view, kind, &mut Cursors::default(), run.upper(), usize::MAX / 2).is_err() || stored.is_excluded {
        return true;
    }
    let is_stored = |key: &[u8]| stored.rows.iter().any(|(stored_key, _)| stored_key == key);
    let may_expire = |value: &[u8]| match kind {
        RunKind::Raw(mode) => mode.borrow_value(value).is_ok_and(|value| value.expires != 0),
        RunKind::Txn => false,
    };
    let expected = rows.iter().filter(|(key, value)| !may_expire(value) || is_stored(key));
    stored.valid_from <= valid_from && expected.eq(stored.rows.iter())
}

/// Returns whether `bound` cannot lie among the versions of a key, as that of an unencoded split key can.
fn divides_keys(bound: &[u8]) -> bool {
    let is_key = |bound: &[u8]| key::decode_to_vec(bound).is_ok();
    bound.is_empty() || is_key(bound) || bound.strip_suffix(&PAST_VERSIONS).is_some_and(is_key)
}

/// A run that is being read.
#[derive(Default)]
struct Draft {
    lower: Bytes,
    upper: Bytes,
    rows: Rows,
    valid_from: TimeStamp,
    /// The range cannot be cached.
    is_excluded: bool,
    /// The bytes read, including those that `rows` lacks.
    work: usize,
}

impl Draft {
    /// Reads about `bytes`. Returns the bound that it has reached, or `None` at `upper`.
    fn fill<V: ReadView>(
        &mut self,
        view: &V,
        kind: RunKind,
        cursors: &mut Cursors<V::Cursor>,
        upper: &[u8],
        bytes: usize,
    ) -> Result<Option<Vec<u8>>, TxnError> {
        let mut reached = self.lower.to_vec();
        loop {
            let has_rest = match kind {
                RunKind::Raw(mode) => self.read_raw(view, mode, cursors, &mut reached, upper)?,
                RunKind::Txn => self.read_txn(view, cursors, &mut reached, upper, bytes - self.work)?,
            };
            if !has_rest || self.work >= bytes {
                return Ok(has_rest.then_some(reached));
            }
        }
    }

    /// Reads the newest entry of one key, and advances `reached`. Returns false at `upper`.
    fn read_raw<V: ReadView>(
        &mut self,
        view: &V,
        mode: RawMode,
        cursors: &mut Cursors<V::Cursor>,
        reached: &mut Vec<u8>,
        upper: &[u8],
    ) -> Result<bool, ReadError> {
        let cursor = match &mut cursors.entries {
            Some(cursor) => cursor,
            closed => closed.insert(view.cursor(Cf::Default, reached, upper)?),
        };
        let mut old_versions = 0;
        loop {
            let visited = cursor.next_with(|key, stored| self.visit_raw(mode, reached, key, stored))?;
            match visited.transpose()? {
                None => return Ok(false),
                Some(true) => return Ok(true),
                Some(false) => old_versions += 1,
            }
            if old_versions == STEPS_BEFORE_SEEK {
                cursor.seek(reached)?;
            }
        }
    }

    /// Returns false for an older version of the last key.
    fn visit_raw(
        &mut self,
        mode: RawMode,
        reached: &mut Vec<u8>,
        key: &[u8],
        stored: &[u8],
    ) -> Result<bool, ReadError> {
        self.work += ENTRY_BYTES;
        if *key < **reached {
            return Ok(false);
        }
        mode.decode_key(key).ok_or_else(|| ReadError::Failed("a key is not in the raw format".into()))?;
        mode.version_prefix(key).clone_into(reached);
        reached.extend(mode.past_versions());
        if !mode.borrow_value(stored).is_ok_and(|value| value.deleted) {
            self.add(key, stored);
        }
        Ok(true)
    }

    /// Reads one span of about `bytes`, and advances `reached`. Returns false at `upper`.
    fn read_txn<V: ReadView>(
        &mut self,
        view: &V,
        cursors: &mut Cursors<V::Cursor>,
        reached: &mut Vec<u8>,
        upper: &[u8],
        bytes: usize,
    ) -> Result<bool, TxnError> {
        let (reader, options) = (Reader::new(view), ReadOptions { ts: TimeStamp::MAX, ..ReadOptions::default() });
        let limit = SpanLimit::of_bytes(self, bytes, (bytes / ENTRY_BYTES) as u64);
        let mut span = Span::new(&reader, &options, false, limit, self);
        let last = span.read_engine(cursors, (reached, upper), false)?;
        // At the highest timestamp, only a GC fence makes the result depend on the timestamp.
        let (has_fence, newest_ts) = (span.met_newer_version(), span.newest_ts());
        self.is_excluded |= has_fence;
        self.valid_from = self.valid_from.max(newest_ts);
        self.work += reader.stats().entries_visited as usize * ENTRY_BYTES;
        let Some(last) = last else { return Ok(false) };
        // A run must not end among the versions of a malformed key.
        key::decode_to_vec(&last)?;
        *reached = key::after(&last);
        Ok(keys::ends_before(reached, upper))
    }

    fn add(&mut self, key: &[u8], value: &[u8]) {
        self.work += key.len() + value.len();
        self.is_excluded |= key.len() + value.len() > PAIR_BYTES_MAX;
        if !self.is_excluded {
            self.rows.push(key, value);
        }
    }

    fn append(&mut self, next: &Draft) {
        next.rows.iter().for_each(|(key, value)| self.rows.push(key, value));
        (self.upper, self.valid_from) = (next.upper.clone(), self.valid_from.max(next.valid_from));
    }

    fn to_run(&self, now: u32) -> Run {
        let rows = (!self.is_excluded).then_some(&self.rows);
        Run::new((self.lower.clone(), self.upper.clone()), rows, self.valid_from, now)
    }
}

impl Sink for Draft {
    fn push(&mut self, encoded: &[u8], value: &[u8]) -> Result<(), ReadError> {
        self.add(encoded, value);
        Ok(())
    }

    fn len(&self) -> usize {
        self.rows.len()
    }

    fn bytes(&self) -> usize {
        self.work
    }
}
