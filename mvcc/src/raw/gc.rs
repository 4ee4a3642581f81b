//! Garbage collection of raw keys under API V2, where every put and delete adds a version.
//!
//! A version at or below the safe point hides all older ones, which are removed. If that version is a deletion mark, it
//! is removed too, but after the older ones. The visible data thus stays the same if only a prefix of the removals is
//! applied.

use bytes::Bytes;

use super::{RawMode, Step};
use crate::txn::{SweepStats, key};
use crate::{Cf, Cursor, GarbageForecast, Modify, ReadError, ReadView};

/// The encoded keys of raw data under API V2.
const RAW_RANGE: (&[u8], &[u8]) = (b"r", b"s");

/// A scan that plans the removal of old raw versions. Each step may use a newer view.
#[derive(Clone, Debug, Default)]
pub struct RawSweep {
    safe_point: u64,
    lower: Vec<u8>,
    upper: Vec<u8>,
    /// The current key, and the timestamp of its last version seen.
    key: Vec<u8>,
    newer_ts: u64,
    /// The current key's deletion mark, which is removed last.
    mark: Option<Bytes>,
    removals: Vec<Modify>,
    stats: SweepStats,
    forecast: GarbageForecast,
}

impl RawSweep {
    /// Creates a sweep over the raw keys in the encoded range `[lower, upper)`. An empty `upper` is unbounded.
    pub fn new(safe_point: u64, lower: &[u8], upper: &[u8]) -> RawSweep {
        let upper = if upper.is_empty() { RAW_RANGE.1 } else { upper.min(RAW_RANGE.1) };
        RawSweep { safe_point, lower: lower.max(RAW_RANGE.0).to_vec(), upper: upper.to_vec(), ..RawSweep::default() }
    }

    /// Reads at most `entries` versions, and stops after about `bytes`.
    ///
    /// # Errors
    /// If the view fails. The plan so far stays valid.
    pub fn step(&mut self, view: &impl ReadView, entries: u64, bytes: u64) -> Result<Step, ReadError> {
        if self.lower >= self.upper {
            self.finish_key();
            return Ok(Step::Done);
        }
        let mut cursor = view.cursor(Cf::Default, &self.lower, &self.upper)?;
        let bytes_max = self.stats.bytes.saturating_add(bytes);
        for _ in 0..entries.max(1) {
            if cursor.next_with(|stored_key, value| self.visit(stored_key, value))?.is_none() {
                self.finish_key();
                self.lower.clone_from(&self.upper);
                return Ok(Step::Done);
            }
            if self.stats.bytes >= bytes_max {
                break;
            }
        }
        Ok(Step::More)
    }

    fn visit(&mut self, stored_key: &[u8], value: &[u8]) {
        let bytes = (stored_key.len() + value.len()) as u64;
        self.stats.records += 1;
        self.stats.bytes += bytes;
        self.lower.clear();
        self.lower.extend_from_slice(stored_key);
        self.lower.push(0);
        let (Ok((encoded, ts)), Ok(value)) = (key::split(stored_key), RawMode::V2.borrow_value(value)) else { return };
        // The timestamp of the next newer version, which hides this one. `None` for the newest version of a key.
        let hidden_from = (self.key == encoded).then_some(self.newer_ts);
        if hidden_from.is_none() {
            self.finish_key();
            self.key = encoded.to_vec();
        }
        self.newer_ts = ts.0;
        if hidden_from.is_some_and(|newer_ts| newer_ts <= self.safe_point) {
            self.stats.garbage += 1;
            self.removals.push(Modify::Delete { cf: Cf::Default, key: Bytes::copy_from_slice(stored_key) });
        } else if value.deleted && ts.0 <= self.safe_point {
            self.stats.garbage += 1;
            self.mark = Some(Bytes::copy_from_slice(stored_key));
        } else if let Some(due) = if value.deleted { Some(ts.0) } else { hidden_from } {
            self.forecast.add(due, bytes);
        }
    }

    fn finish_key(&mut self) {
        self.removals.extend(self.mark.take().map(|key| Modify::Delete { cf: Cf::Default, key }));
    }

    /// Returns an encoded key below which the plan is complete.
    pub fn frontier(&self) -> &[u8] {
        if self.key.is_empty() { &self.lower } else { &self.key }
    }

    /// Takes the removals planned so far, to be written in this order.
    pub fn drain(&mut self) -> Vec<Modify> {
        std::mem::take(&mut self.removals)
    }

    /// Returns the statistics so far.
    pub fn stats(&self) -> SweepStats {
        self.stats
    }

    /// Returns the garbage that later safe points will find among the versions seen so far.
    pub fn forecast(&self) -> &GarbageForecast {
        &self.forecast
    }
}
