//! Joins the rows of one subscription into changes, and holds the store to the protocol.

use std::collections::BTreeMap;

use base::Instant;
use bytes::Bytes;
use cdc::RangeDelete;
use proto::cdcpb::event::row::OpType;
use proto::cdcpb::event::{LogType, Row};

use super::{Change, DeletedRange};
use base::KeyRange;

/// A scan that has sent less is simply repeated.
const CUT_BYTES_MIN: usize = 256 << 10;

pub(super) struct Subscription {
    pub(super) store: u64,
    /// Encoded keys.
    pub(super) range: KeyRange,
    pub(super) resolved: u64,
    pub(super) advanced_at: Instant,
    checkpoint: u64,
    pub(super) is_initialized: bool,
    /// Whether the reader can read a range again. A row that comes too late is an error for any other.
    takes_late_rows: bool,
    /// The size of the scan's rows so far, and a key before which about half of them lie.
    scanned: (usize, Bytes),
    /// The size at which `next_middle` becomes that key.
    next_middle: (usize, Bytes),
    /// The memory of `prewrites`.
    pub(super) prewrite_bytes: usize,
    /// Whether a prewrite was discarded for lack of memory.
    pub(super) has_discarded: bool,
    /// The highest commit of such a prewrite. The resolved timestamp stands still until a new scan has found it.
    missed_commit: u64,
    /// Whether the store has resolved past that commit.
    pub(super) needs_scan: bool,
    /// By `start_ts` and key.
    pub(super) prewrites: BTreeMap<(u64, Bytes), Change>,
    /// The commit timestamps, or `None` for rollbacks, that have overtaken their prewrites. TiKV sends live rows while
    /// it still scans the locks.
    early_outcomes: BTreeMap<(u64, Bytes), Option<u64>>,
    /// The highest generation of each pipelined prewrite until then. The scan's may follow a later one.
    early_generations: BTreeMap<(u64, Bytes), u64>,
}

impl Subscription {
    pub(super) fn new(store: u64, range: KeyRange, checkpoint: u64, takes_late_rows: bool) -> Subscription {
        let (advanced_at, prewrites) = (executor::now(), BTreeMap::new());
        Subscription {
            store,
            range,
            resolved: checkpoint,
            advanced_at,
            checkpoint,
            is_initialized: false,
            takes_late_rows,
            scanned: Default::default(),
            next_middle: Default::default(),
            prewrite_bytes: 0,
            has_discarded: false,
            missed_commit: 0,
            needs_scan: false,
            prewrites,
            early_outcomes: BTreeMap::new(),
            early_generations: BTreeMap::new(),
        }
    }

    /// Returns an encoded key that divides the rows of an unfinished scan.
    pub(super) fn interrupted_at(&self) -> Option<Bytes> {
        let (bytes, key) = (self.scanned.0, Bytes::from(base::codec::memcomparable(&self.scanned.1)));
        let is_inside = self.range.start < key && base::keys::contains(&self.range.start, &self.range.end, &key);
        (!self.is_initialized && bytes >= CUT_BYTES_MIN && is_inside).then_some(key)
    }

    fn count_scanned(&mut self, change: &Change) {
        self.scanned.0 += change.bytes();
        if self.scanned.0 >= self.next_middle.0 {
            let next = (self.scanned.0 + self.scanned.0 / 2, change.key.clone());
            self.scanned.1 = std::mem::replace(&mut self.next_middle, next).1;
        }
    }

    pub(super) fn on_resolved(&mut self, ts: u64) {
        if self.missed_commit > self.resolved {
            self.needs_scan |= ts >= self.missed_commit;
        } else if self.is_initialized && ts > self.resolved {
            (self.resolved, self.advanced_at) = (ts, executor::now());
        }
    }

    /// Returns the change that `row` completes, or describes the rule that it breaks. Without `has_memory`, a prewrite is
    /// discarded.
    pub(super) fn on_row(&mut self, row: &Row, has_memory: bool) -> Result<Option<Change>, String> {
        let violation = |what| format!("the commit of \"{}\" at {} {what}", row.key.escape_ascii(), row.commit_ts);
        if let Some(delete) = RangeDelete::of_row(row) {
            return self.on_range_delete(&delete);
        }
        let change = match row.r#type() {
            LogType::Committed => copy(row),
            LogType::Commit if self.has_discarded && !self.prewrites.contains_key(&(row.start_ts, row.key.clone())) => {
                self.missed_commit = self.missed_commit.max(row.commit_ts);
                return Ok(None);
            }
            kind @ (LogType::Commit | LogType::Rollback)
                if !self.is_initialized && !self.prewrites.contains_key(&(row.start_ts, row.key.clone())) =>
            {
                let outcome = (kind == LogType::Commit).then_some(row.commit_ts);
                self.early_outcomes.insert((row.start_ts, Bytes::copy_from_slice(&row.key)), outcome);
                return Ok(None);
            }
            LogType::Commit => {
                let prewrite = self.take_prewrite(row);
                Change { commit_ts: row.commit_ts, ..prewrite.ok_or_else(|| violation("has no prewrite"))? }
            }
            LogType::Prewrite => {
                let change = copy(row);
                let id = (row.start_ts, change.key.clone());
                if !self.is_initialized && row.generation > 0 {
                    let highest = self.early_generations.entry(id.clone()).or_default();
                    if row.generation < *highest {
                        return Ok(None);
                    }
                    *highest = row.generation;
                }
                match self.early_outcomes.remove(&id) {
                    Some(Some(commit_ts)) => Change { commit_ts, ..change },
                    Some(None) => return Ok(None),
                    None => {
                        // Pipelined DML repeats a prewrite with another value.
                        self.take_prewrite(row);
                        self.has_discarded |= !has_memory;
                        if has_memory {
                            self.prewrite_bytes += change.bytes();
                            self.prewrites.insert(id, change);
                        }
                        return Ok(None);
                    }
                }
            }
            LogType::Rollback => {
                self.take_prewrite(row);
                return Ok(None);
            }
            LogType::Initialized => {
                // The scan has found no lock of these, and so has sent their committed versions.
                self.early_outcomes.clear();
                self.early_generations.clear();
                self.is_initialized = true;
                return Ok(None);
            }
            // TiKV sends an empty row for the commit of a lock that wrote nothing.
            LogType::Unknown if row.key.is_empty() => return Ok(None),
            LogType::Unknown => return Err(format!("a row has the unknown type {}", row.r#type)),
        };
        // A store widens a bound that is not an encoded key.
        let is_inside = base::keys::contains(&self.range.start, &self.range.end, &base::codec::memcomparable(&row.key));
        if !self.is_initialized {
            self.count_scanned(&change);
        }
        match change.commit_ts {
            _ if !is_inside => Ok(None),
            ts if ts > self.resolved => Ok(Some(change)),
            _ if self.takes_late_rows => Ok(Some(self.stand_in(change.key))),
            ts if ts <= self.checkpoint => Ok(None),
            _ => Err(violation("follows its resolved timestamp")),
        }
    }

    /// Returns the change that has the reader of a late row read its key again.
    fn stand_in(&self, key: Bytes) -> Change {
        let end = [&key[..], &[0]].concat().into();
        let range = DeletedRange { end, is_unknown: true, ..DeletedRange::default() };
        Change { commit_ts: self.resolved + 1, key, range: Some(Box::new(range)), ..Change::default() }
    }

    fn take_prewrite(&mut self, row: &Row) -> Option<Change> {
        self.prewrites.remove(&(row.start_ts, row.key.clone())).inspect(|change| self.prewrite_bytes -= change.bytes())
    }

    fn on_range_delete(&self, delete: &RangeDelete) -> Result<Option<Change>, String> {
        let keys = KeyRange::new(&delete.start, &delete.end).intersect(&self.range).and_then(|part| part.user_keys());
        let (Some(keys), ts) = (keys.filter(|_| delete.ts > self.checkpoint), delete.ts) else { return Ok(None) };
        if delete.is_import {
            // The record does not hold the resolved timestamp back.
            let range = Some(Box::new(DeletedRange { end: keys.end, is_import: true, ..DeletedRange::default() }));
            return Ok(Some(Change {
                commit_ts: ts.max(self.resolved + 1),
                key: keys.start,
                range,
                ..Change::default()
            }));
        } else if delete.is_unknown && !self.takes_late_rows {
            return Err(format!("the store no longer knows the range deletes in {keys} up to {ts}; start from there"));
        } else if ts <= self.resolved {
            return Err(format!("the delete of {keys} at {ts} follows its resolved timestamp"));
        }
        let (is_incomplete, &RangeDelete { is_unknown, is_destruction, .. }) = (delete.intact_until.is_some(), delete);
        let range =
            Some(Box::new(DeletedRange { end: keys.end, is_incomplete, is_unknown, is_destruction, is_import: false }));
        Ok(Some(Change { commit_ts: ts, key: keys.start, range, ..Change::default() }))
    }
}

/// A slice would keep its whole response in memory.
fn copy(row: &Row) -> Change {
    let [key, value, old_value] = [&row.key, &row.value, &row.old_value].map(|bytes| Bytes::copy_from_slice(bytes));
    let value = (row.op_type() == OpType::Put).then_some(value);
    let Row { commit_ts, start_ts, txn_source, expire_ts_unix_secs: expires, .. } = *row;
    Change { commit_ts, start_ts, txn_source, key, value, old_value, expires, range: None }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the values that rows of one key commit. Each has a type and a generation, which is also its value.
    fn committed(rows: &[(LogType, u8)]) -> Vec<u8> {
        let mut subscription = Subscription::new(1, KeyRange::default(), 0, false);
        let row = |(kind, generation): &(LogType, u8)| Row {
            r#type: (*kind).into(),
            op_type: OpType::Put.into(),
            key: "k".into(),
            value: vec![*generation].into(),
            start_ts: 10,
            commit_ts: 20,
            generation: (*generation).into(),
            ..Default::default()
        };
        let changes: Vec<Change> =
            rows.iter().filter_map(|step| subscription.on_row(&row(step), true).expect("a valid row")).collect();
        assert!(subscription.prewrites.is_empty() && subscription.prewrite_bytes == 0);
        changes.iter().map(|change| change.value.as_ref().expect("a put")[0]).collect()
    }

    #[test]
    fn a_late_row_is_an_error_or_has_its_key_read_again() {
        let row = Row { r#type: LogType::Committed.into(), key: "k".into(), commit_ts: 20, ..Default::default() };
        let late = |takes_late_rows| {
            let mut subscription = Subscription::new(1, KeyRange::default(), 10, takes_late_rows);
            subscription.is_initialized = true;
            subscription.on_resolved(30);
            subscription.on_row(&row, true)
        };
        assert!(late(false).is_err());
        let change = late(true).expect("a valid row").expect("a change");
        assert_eq!((change.commit_ts, change.range.map(|range| range.is_unknown)), (31, Some(true)));
    }

    #[test]
    fn the_rows_of_a_scan_may_follow_later_ones() {
        use LogType::{Commit, Initialized, Prewrite};
        assert_eq!(committed(&[(Commit, 0), (Prewrite, 0), (Initialized, 0)]), [0]);
        assert_eq!(committed(&[(Prewrite, 1), (Initialized, 0), (Prewrite, 2), (Commit, 0)]), [2]);
        assert_eq!(committed(&[(Prewrite, 2), (Prewrite, 1), (Initialized, 0), (Commit, 0)]), [2]);
        assert_eq!(committed(&[(Prewrite, 2), (Commit, 0), (Prewrite, 1), (Initialized, 0)]), [2]);
    }
}
