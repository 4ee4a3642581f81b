//! MVCC GC: finds the write records and values that no read at or above the safe point needs.
//!
//! ```text
//!  newest                                                     oldest
//!  Put@50  Lock@40 │ Rollback@30  Put@25  Lock@20  Put@10            safe point 35
//!  ── kept ─────── │   removed     kept   removed  removed
//!
//!  Put@50          │ Delete@30  Put@10                               the Delete is removed last
//! ```
//!
//! The client that advances the safe point, such as TiDB, guarantees that all transactions that started at or before it
//! have finished, that their locks are resolved, and that no read is below it. GC therefore ignores locks, and need not
//! preserve the outcome of a transaction at or below the safe point.
//!
//! Put and Delete records are written in commit order, so a version that is hidden at the safe point stays hidden. A
//! plan may therefore be applied late, partially, twice, or built from several snapshots. The only requirement is that
//! a Delete is removed after the versions that it hides. Plans keep that order, so every prefix of a plan is safe.
//! The caller must discard a plan if old records are added or removed by other means, such as a snapshot or a restore.
//!
//! GC skips entries of the write CF that are not write records, such as raw keys.

use bytes::Bytes;

use super::{TimeStamp, WriteKind, WriteRecord, key};
use crate::step::Step;
use crate::{Cf, Cursor, GarbageForecast, Horizon, Modify, ReadError, ReadView};

/// The GC decision for a write record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GcDecision {
    /// A reader may still need the record.
    Keep,
    /// No reader needs the record.
    Remove,
    /// The record hides older versions of its key and must be removed after them.
    RemoveLast,
}

/// Classifies the records of one key, newest first. It may start anywhere and skip records. It then keeps more records,
/// but never removes a needed one.
#[derive(Clone, Copy, Debug)]
pub struct GcClassifier {
    safe_point: TimeStamp,
    /// The classifier has seen a Put or Delete at or below the safe point, which hides all older records.
    hides_older: bool,
    /// The commit timestamp of that record.
    hidden_from: TimeStamp,
    horizon: Horizon,
}

impl GcClassifier {
    /// Creates a classifier for one key. Safe point 0 keeps all records.
    pub fn new(safe_point: TimeStamp) -> GcClassifier {
        GcClassifier { safe_point, hides_older: false, hidden_from: TimeStamp::ZERO, horizon: Horizon::default() }
    }

    /// Classifies the next older record.
    pub fn classify(&mut self, commit_ts: TimeStamp, record: &WriteRecord) -> GcDecision {
        let decision = self.decide(commit_ts, record);
        if decision != GcDecision::Keep {
            // A hidden Delete may be removed before the Put below it, which older reads would then see.
            let is_hidden_delete = record.kind == WriteKind::Delete && decision == GcDecision::Remove;
            let read_ts = if record.kind == WriteKind::Put || is_hidden_delete { self.hidden_from.0 } else { 0 };
            self.horizon = self.horizon.join(Horizon { read_ts, write_ts: commit_ts.0.saturating_add(1) });
        }
        decision
    }

    /// Returns the GC horizon that the removals so far require: requests below it may get wrong results.
    pub fn horizon(&self) -> Horizon {
        self.horizon
    }

    fn decide(&mut self, commit_ts: TimeStamp, record: &WriteRecord) -> GcDecision {
        if self.safe_point.is_zero() || commit_ts > self.safe_point {
            return GcDecision::Keep;
        }
        if self.hides_older {
            return GcDecision::Remove;
        }
        (self.hides_older, self.hidden_from) = (record.kind.is_data(), commit_ts);
        match record.kind {
            WriteKind::Lock | WriteKind::Rollback => GcDecision::Remove,
            WriteKind::Put if record.passes_fence(self.safe_point) => GcDecision::Keep,
            // A Put that fails its GC fence is obsolete: an overlapped rollback wrote it again, and GC has removed the
            // newer version. Readers treat it as a Delete.
            WriteKind::Put | WriteKind::Delete => GcDecision::RemoveLast,
        }
    }
}

/// The statistics of a sweep.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SweepStats {
    /// The number of entries read.
    pub records: u64,
    /// Bytes of their keys and values.
    pub bytes: u64,
    /// The part of `bytes` in inline values.
    pub inline_bytes: u64,
    /// The number of records to remove.
    pub garbage: u64,
}

/// A scan that plans the removal of garbage in a range. It holds no view, and each step may use a newer one.
#[derive(Clone, Debug, Default)]
pub struct Sweep {
    safe_point: TimeStamp,
    lower: Vec<u8>,
    upper: Vec<u8>,
    key: Option<CurrentKey>,
    removals: Vec<Modify>,
    stats: SweepStats,
    forecast: GarbageForecast,
    horizon: Horizon,
    long_value_bytes: u64,
    done: bool,
}

#[derive(Clone, Debug)]
struct CurrentKey {
    encoded: Bytes,
    classifier: GcClassifier,
    /// The removals for the key's `RemoveLast` record.
    deferred: Vec<Modify>,
    /// The commit timestamp of the last Put or Delete that was kept.
    newer: Option<TimeStamp>,
}

impl Sweep {
    /// Creates a sweep of the encoded range `[lower, upper)`; an empty `upper` is unbounded. Safe point 0 keeps all.
    pub fn new(safe_point: TimeStamp, lower: &[u8], upper: &[u8]) -> Sweep {
        let done = !upper.is_empty() && lower >= upper;
        Sweep { safe_point, lower: lower.to_vec(), upper: upper.to_vec(), done, ..Sweep::default() }
    }

    /// Sets the size that the forecast assumes for a value in the default CF, which the sweep does not read.
    #[must_use]
    pub fn with_long_value_bytes(self, long_value_bytes: u64) -> Sweep {
        Sweep { long_value_bytes, ..self }
    }

    /// Reads between one and `entries` entries.
    ///
    /// # Errors
    /// If the view fails. The plan so far stays valid, and the next call resumes after it.
    pub fn step(&mut self, view: &impl ReadView, entries: u64) -> Result<Step, ReadError> {
        self.step_within(view, entries, u64::MAX)
    }

    /// Like [`step`](Self::step), and also ends once it has read `bytes`.
    pub fn step_within(&mut self, view: &impl ReadView, entries: u64, bytes: u64) -> Result<Step, ReadError> {
        if self.done {
            return Ok(Step::Done);
        }
        let before = self.stats.bytes;
        let mut cursor = view.cursor(Cf::Write, &self.lower, &self.upper)?;
        for _ in 0..entries.max(1) {
            let Some((stored_key, stored)) = cursor.next_entry()? else {
                self.finish_key();
                self.done = true;
                return Ok(Step::Done);
            };
            self.stats.records += 1;
            self.stats.bytes += (stored_key.len() + stored.len()) as u64;
            self.lower.clear();
            self.lower.extend_from_slice(&stored_key);
            self.lower.push(0);
            self.visit(&stored_key, &stored);
            if self.stats.bytes - before >= bytes {
                break;
            }
        }
        Ok(Step::More)
    }

    fn visit(&mut self, stored_key: &Bytes, stored: &Bytes) {
        let Some((commit_ts, record)) = self.decode_entry(stored_key, stored) else { return };
        let Some(key) = &mut self.key else { return };
        self.stats.inline_bytes +=
            record.short_value.as_ref().filter(|_| record.has_inline_value()).map_or(0, Bytes::len) as u64;
        let decision = key.classifier.classify(commit_ts, &record);
        self.horizon = self.horizon.join(key.classifier.horizon());
        match decision {
            GcDecision::Keep => {
                // Forecast the safe point at which this record becomes garbage. An ordinary Put does so when the next
                // newer version hides it, and any other record at its own `commit_ts`.
                let is_plain = record.kind == WriteKind::Put && record.passes_fence(TimeStamp::MAX);
                if let Some(due) = if is_plain { key.newer } else { Some(commit_ts) } {
                    let value_bytes = if record.has_long_value() { self.long_value_bytes } else { 0 };
                    // A Put with a GC fence may be kept although it is below the safe point. Count it for the next one.
                    let due = due.0.max(self.safe_point.0.saturating_add(1));
                    self.forecast.add(due, (stored_key.len() + stored.len()) as u64 + value_bytes);
                }
                if record.kind.is_data() {
                    key.newer = Some(commit_ts);
                }
            }
            GcDecision::Remove => {
                self.stats.garbage += 1;
                self.removals.extend(removals(&key.encoded, stored_key, &record));
            }
            GcDecision::RemoveLast => {
                self.stats.garbage += 1;
                key.deferred = removals(&key.encoded, stored_key, &record).collect();
            }
        }
    }

    /// Decodes a record and makes its key the current one. Returns `None` for non-transactional entries.
    fn decode_entry(&mut self, stored_key: &Bytes, stored: &Bytes) -> Option<(TimeStamp, WriteRecord)> {
        let (encoded, commit_ts) = key::split(stored_key).ok()?;
        if self.key.as_ref().is_none_or(|key| key.encoded != encoded) {
            // A raw key may sort between two records of one key, and must not end that key.
            key::decode(encoded).ok()?;
            self.finish_key();
            self.key = Some(CurrentKey {
                encoded: stored_key.slice_ref(encoded),
                classifier: GcClassifier::new(self.safe_point),
                deferred: Vec::new(),
                newer: None,
            });
        }
        Some((commit_ts, WriteRecord::decode(stored).ok()?))
    }

    /// Plans the deferred removals, after all older records of the current key.
    fn finish_key(&mut self) {
        let Some(key) = self.key.take() else { return };
        self.removals.extend(key.deferred);
    }

    /// Returns the encoded key below which the plan is complete, or `None` when the whole range is done.
    pub fn frontier(&self) -> Option<&[u8]> {
        match &self.key {
            _ if self.done => None,
            Some(key) => Some(&key.encoded),
            None => Some(&self.lower),
        }
    }

    /// Takes the removals planned so far, which must be applied in order.
    pub fn drain(&mut self) -> Vec<Modify> {
        std::mem::take(&mut self.removals)
    }

    /// Returns the statistics so far.
    pub fn stats(&self) -> SweepStats {
        self.stats
    }

    /// Returns whether a later safe point will find garbage among the records seen so far.
    pub fn has_future_garbage(&self) -> bool {
        self.forecast.bytes_at(u64::MAX) > 0
    }

    /// Returns an estimate of the garbage that later safe points will find among the records seen so far.
    pub fn forecast(&self) -> &GarbageForecast {
        &self.forecast
    }

    /// Returns the GC horizon that the removals planned so far require: requests below it may get wrong results.
    pub fn horizon(&self) -> Horizon {
        self.horizon
    }
}

/// Removes the value before its record, so that a crash in between leaves no orphan value.
fn removals(encoded: &Bytes, stored_key: &Bytes, record: &WriteRecord) -> impl Iterator<Item = Modify> {
    let value = record
        .has_long_value()
        .then(|| Modify::Delete { cf: Cf::Default, key: key::versioned(encoded, record.start_ts) });
    value.into_iter().chain([Modify::Delete { cf: Cf::Write, key: stored_key.clone() }])
}
