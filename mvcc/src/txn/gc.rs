//! Garbage collection: which records and values of a key no reader at or above the safe point misses.
//!
//! ```text
//!  newest                                                     oldest
//!  Put@50  Lock@40 │ Rollback@30  Put@25  Lock@20  Put@10            safe point 35
//!  ── stay ─────── │     goes      stays     goes    goes
//!
//!  Put@50          │ Delete@30  Put@10                               the Delete goes too, after all that it hides
//! ```
//!
//! Whoever advances the safe point has seen to it that no transaction which began at or before it is alive: its locks
//! are resolved, and nobody reads below it. So a commit or a rollback at or below the safe point need not be known any
//! more, and a lock is not looked at.
//!
//! Garbage stays garbage: records of data come in the order of their commits, so that what a newer one at or below the safe
//! point hides, nobody ever sees again. A plan that is carried out late, in part, twice, or in pieces over several states
//! of the data is right for that reason, if a removal goes after what it hides. Each change of a plan keeps to that order,
//! so every prefix of a plan is right as well. A reader at or above the safe point meets first the record that hides the
//! rest, or nothing at all.
//!
//! Raw keys have no records here, and what stands in family `write` without being a record of ours is left alone.

use bytes::Bytes;

use super::{TimeStamp, WriteKind, WriteRecord, key};
use crate::raw::Step;
use crate::{Cf, Cursor, GarbageForecast, Horizon, Modify, ReadError, ReadView};

/// What becomes of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Some reader needs it, now or later.
    Stays,
    /// Nobody needs it.
    Goes,
    /// Nobody needs it once all older ones of its key are gone: until then it hides them.
    GoesLast,
}

/// Judges the records of one key, newest first. It may begin anywhere and leave records out: then it says less often
/// that one goes, and is never wrong about one that does.
#[derive(Clone, Copy, Debug)]
pub struct Judge {
    safe_point: TimeStamp,
    /// A record at or below the safe point hides all older ones.
    hides: bool,
    /// The commit timestamp of that record.
    hidden_from: TimeStamp,
    horizon: Horizon,
}

impl Judge {
    /// For one key. With safe point 0 everything stays.
    pub fn new(safe_point: TimeStamp) -> Judge {
        Judge { safe_point, hides: false, hidden_from: TimeStamp::ZERO, horizon: Horizon::default() }
    }

    /// What becomes of the next older record.
    pub fn judge(&mut self, commit_ts: TimeStamp, record: &WriteRecord) -> Verdict {
        let verdict = self.verdict(commit_ts, record);
        if verdict != Verdict::Stays {
            let read_ts = if record.kind == WriteKind::Put { self.hidden_from.0 } else { 0 };
            self.horizon = self.horizon.join(Horizon { read_ts, write_ts: commit_ts.0.saturating_add(1) });
        }
        verdict
    }

    /// The timestamps that are invalidated by removing the records judged so far.
    pub fn horizon(&self) -> Horizon {
        self.horizon
    }

    fn verdict(&mut self, commit_ts: TimeStamp, record: &WriteRecord) -> Verdict {
        if self.safe_point.is_zero() || commit_ts > self.safe_point {
            return Verdict::Stays;
        }
        if self.hides {
            return Verdict::Goes;
        }
        (self.hides, self.hidden_from) = (record.kind.is_data(), commit_ts);
        match record.kind {
            WriteKind::Lock | WriteKind::Rollback => Verdict::Goes,
            WriteKind::Put if record.passes_fence(self.safe_point) => Verdict::Stays,
            // A fenced value was written again after it had been collected: to every reader it is a removal.
            WriteKind::Put | WriteKind::Delete => Verdict::GoesLast,
        }
    }
}

/// What a sweep has looked at.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SweepStats {
    /// Entries of family `write`.
    pub records: u64,
    /// Bytes of their keys and values.
    pub bytes: u64,
    /// Records that go.
    pub garbage: u64,
}

/// A walk over a range that plans what to remove. It can stop anywhere and go on with another view, of another state
/// too: it holds none.
#[derive(Clone, Debug)]
pub struct Sweep {
    safe_point: TimeStamp,
    lower: Vec<u8>,
    upper: Vec<u8>,
    key: Option<Swept>,
    removals: Vec<Modify>,
    stats: SweepStats,
    forecast: GarbageForecast,
    horizon: Horizon,
    long_value_bytes: u64,
    done: bool,
}

/// The key under way.
#[derive(Clone, Debug)]
struct Swept {
    encoded: Bytes,
    judge: Judge,
    /// The removals of its record that goes last.
    last: Vec<Modify>,
    /// The commit timestamp of the last Put or Delete that stays.
    newer: Option<TimeStamp>,
}

impl Sweep {
    /// Of the encoded keys `[lower, upper)`; an empty `upper` is infinity. With safe point 0 nothing goes.
    pub fn new(safe_point: TimeStamp, lower: &[u8], upper: &[u8]) -> Sweep {
        Sweep {
            safe_point,
            lower: lower.to_vec(),
            upper: upper.to_vec(),
            key: None,
            removals: Vec::new(),
            stats: SweepStats::default(),
            forecast: GarbageForecast::default(),
            horizon: Horizon::default(),
            long_value_bytes: 0,
            done: !upper.is_empty() && lower >= upper,
        }
    }

    /// Sets the size that the forecast assumes for a value in the default CF, which the sweep does not read.
    #[must_use]
    pub fn with_long_value_bytes(self, long_value_bytes: u64) -> Sweep {
        Sweep { long_value_bytes, ..self }
    }

    /// Looks at `entries` entries at most, one at least.
    ///
    /// # Errors
    /// What the view said. What was planned before stays, and the next call goes on behind it.
    pub fn step(&mut self, view: &impl ReadView, entries: u64) -> Result<Step, ReadError> {
        if self.done {
            return Ok(Step::Done);
        }
        let mut cursor = view.cursor(Cf::Write, &self.lower, &self.upper)?;
        for _ in 0..entries.max(1) {
            let Some((place, stored)) = cursor.next_entry()? else {
                self.end_key();
                self.done = true;
                return Ok(Step::Done);
            };
            self.stats.records += 1;
            self.stats.bytes += (place.len() + stored.len()) as u64;
            self.lower.clear();
            self.lower.extend_from_slice(&place);
            self.lower.push(0);
            self.look(&place, &stored);
        }
        Ok(Step::More)
    }

    fn look(&mut self, place: &Bytes, stored: &Bytes) {
        let Some((commit_ts, record)) = self.record(place, stored) else { return };
        let Some(key) = &mut self.key else { return };
        let verdict = key.judge.judge(commit_ts, &record);
        self.horizon = self.horizon.join(key.judge.horizon());
        match verdict {
            Verdict::Stays => {
                let is_plain = record.kind == WriteKind::Put && record.passes_fence(TimeStamp::MAX);
                if let Some(due) = if is_plain { key.newer } else { Some(commit_ts) } {
                    let value_bytes = if record.has_long_value() { self.long_value_bytes } else { 0 };
                    // A fenced value can stay below the safe point.
                    let due = due.0.max(self.safe_point.0.saturating_add(1));
                    self.forecast.add(due, (place.len() + stored.len()) as u64 + value_bytes);
                }
                if record.kind.is_data() {
                    key.newer = Some(commit_ts);
                }
            }
            Verdict::Goes => {
                self.stats.garbage += 1;
                self.removals.extend(removals(&key.encoded, place, &record));
            }
            Verdict::GoesLast => {
                self.stats.garbage += 1;
                key.last = removals(&key.encoded, place, &record).collect();
            }
        }
    }

    /// The record, with its key as the one under way; `None` for what no transaction wrote.
    fn record(&mut self, place: &Bytes, stored: &Bytes) -> Option<(TimeStamp, WriteRecord)> {
        let (encoded, commit_ts) = key::split(place).ok()?;
        if self.key.as_ref().is_none_or(|key| key.encoded != encoded) {
            // What is not ours may stand between two records of one key.
            key::decode(encoded).ok()?;
            self.end_key();
            self.key = Some(Swept {
                encoded: place.slice_ref(encoded),
                judge: Judge::new(self.safe_point),
                last: Vec::new(),
                newer: None,
            });
        }
        Some((commit_ts, WriteRecord::decode(stored).ok()?))
    }

    /// All older records of the key under way are planned, so its last one may go.
    fn end_key(&mut self) {
        let Some(key) = self.key.take() else { return };
        self.removals.extend(key.last);
    }

    /// All records below this encoded key were looked at, and what goes of them is planned; `None` once all of the range
    /// is done.
    pub fn frontier(&self) -> Option<&[u8]> {
        match &self.key {
            _ if self.done => None,
            Some(key) => Some(&key.encoded),
            None => Some(&self.lower),
        }
    }

    /// Takes out what was planned so far, to be carried out in this order.
    pub fn drain(&mut self) -> Vec<Modify> {
        std::mem::take(&mut self.removals)
    }

    /// What it took so far.
    pub fn stats(&self) -> SweepStats {
        self.stats
    }

    /// Whether a later safe point finds garbage among the records seen so far.
    pub fn has_later(&self) -> bool {
        self.forecast.bytes_at(u64::MAX) > 0
    }

    /// The garbage that later safe points find among the records seen so far.
    pub fn forecast(&self) -> &GarbageForecast {
        &self.forecast
    }

    /// The timestamps that the removals planned so far invalidate.
    pub fn horizon(&self) -> Horizon {
        self.horizon
    }
}

/// The value goes before its record, so that nothing is left behind if there is an end in between.
fn removals(encoded: &Bytes, place: &Bytes, record: &WriteRecord) -> impl Iterator<Item = Modify> {
    let value = record
        .has_long_value()
        .then(|| Modify::Delete { cf: Cf::Default, key: key::versioned(encoded, record.start_ts) });
    value.into_iter().chain([Modify::Delete { cf: Cf::Write, key: place.clone() }])
}
