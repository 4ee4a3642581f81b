//! The rows of applied writes.
//!
//! Raft entries do not say which command they come from. The tracked locks decide instead: a write record commits its
//! key's lock if there is one, and is complete in itself otherwise. A lock that goes without a commit was rolled back.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use mvcc::txn::{KeyLocks, LockKind, Reader, TimeStamp, WriteRecord, key};
use mvcc::{Cf, Modify, ReadError, ReadView};
use proto::cdcpb::event::{LogType, Row};

use crate::RangeDelete;
use crate::locks::{LockTracker, TrackedLock};
use crate::rows::{Rows, Selection, at_key, bare_row, commit_row, op_type, push_committed, raw_row, value_at};

/// Keeps each key's last put of a raw batch under API V2. They share a timestamp, so only that one is stored.
pub fn last_puts(mut changes: Vec<Modify>) -> Vec<Modify> {
    let mut seen = BTreeSet::new();
    changes.reverse();
    changes.retain(|change| matches!(change, Modify::Put { key, .. } if seen.insert(key.clone())));
    changes.reverse();
    changes
}

/// Follows the writes of one subscription. It must not be used after an error.
#[derive(Default)]
pub struct Capture {
    pub(crate) selection: Selection,
    locks: LockTracker,
    pending: VecDeque<Modify>,
    /// The range deletes among the pending changes.
    range_deletes: Vec<RangeDelete>,
    /// The oldest lock that those have removed. Its transaction may have committed.
    destroyed_lock: Option<TimeStamp>,
    /// The last pair of the default CF. A command writes a long value just before its lock or record.
    long_value: Option<(Bytes, Bytes)>,
}

impl Capture {
    /// Creates a capture, which needs the locks of an [`IncrementalScan`](crate::IncrementalScan) before any write.
    pub fn new(selection: Selection) -> Capture {
        Capture { selection, ..Capture::default() }
    }

    /// Queues the changes of the next applied entry.
    pub fn push(&mut self, mut changes: Vec<Modify>) {
        if self.selection.is_raw && changes.len() > 1 {
            changes = last_puts(changes);
        }
        self.pending.extend(changes);
    }

    /// Queues range deletes, whose rows follow those of all changes that are pushed before the next step.
    pub fn push_range_deletes(&mut self, deletes: impl Iterator<Item = RangeDelete>) {
        let selection = &self.selection;
        let parts = deletes.filter_map(|delete| delete.within(&selection.start, &selection.end));
        self.range_deletes.extend(parts.filter(|part| selection.takes(part)));
    }

    /// Returns whether all queued changes have their rows.
    pub fn is_idle(&self) -> bool {
        self.pending.is_empty()
    }

    /// Returns the lowest `start_ts` of the transactions that await their COMMIT.
    pub fn oldest_lock(&self) -> Option<TimeStamp> {
        self.locks.oldest()
    }

    /// Returns the memory of the tracked locks.
    pub fn lock_bytes(&self) -> usize {
        self.locks.bytes()
    }

    /// Converts about `bytes` of the queued changes. `view` must have what their commands have read.
    pub fn step(&mut self, view: &impl ReadView, resolved: TimeStamp, bytes: usize) -> Result<Rows, ReadError> {
        let mut out = Rows::default();
        // A feed has promised that no version up to `resolved` follows. A log needs it for later moments.
        let floor = if self.selection.is_log { TimeStamp::ZERO } else { resolved };
        while out.bytes < bytes
            && let Some(change) = self.pending.pop_front()
        {
            out.count(0);
            match change {
                Modify::Put { cf, key, value } if self.selection.has_key(&key) => {
                    self.on_put(view, (cf, &key, value), floor, &mut out).map_err(|error| at_key(error, cf, &key))?;
                }
                Modify::Delete { cf: Cf::Lock, key } => self.roll_back(&key, &mut out)?,
                Modify::DeleteRange { cf: Cf::Lock, start, end } => {
                    for key in self.locks.keys_in(&start, &end) {
                        let start_ts = self.locks.get(&key).map(|lock| lock.start_ts);
                        self.destroyed_lock = self.destroyed_lock.into_iter().chain(start_ts).min();
                        self.roll_back(&key, &mut out)?;
                    }
                }
                _ => {}
            }
        }
        if self.is_idle() {
            let unread_after = self.destroyed_lock.take().map(|start_ts| start_ts.max(resolved).0);
            for delete in std::mem::take(&mut self.range_deletes) {
                out.push(RangeDelete { intact_until: delete.intact_until.or(unread_after), ..delete }.to_row());
            }
            (self.pending, self.long_value) = Default::default();
        }
        Ok(out)
    }

    fn on_put(
        &mut self,
        view: &impl ReadView,
        (cf, stored_key, value): (Cf, &Bytes, Bytes),
        resolved: TimeStamp,
        out: &mut Rows,
    ) -> Result<(), ReadError> {
        match (cf, self.selection.is_raw) {
            (Cf::Default, true) => match key::split(stored_key)? {
                (encoded, ts) if ts > resolved => out.push(raw_row(encoded, ts, value)?),
                _ => out.late_versions += 1,
            },
            (Cf::Default, false) => self.long_value = Some((stored_key.clone(), value)),
            (Cf::Lock, false) => self.on_lock(view, stored_key, &value, out)?,
            (Cf::Write, false) => self.on_record(view, stored_key, &value, resolved, out)?,
            _ => {}
        }
        Ok(())
    }

    pub(crate) fn on_lock(
        &mut self,
        view: &impl ReadView,
        encoded: &[u8],
        stored: &Bytes,
        out: &mut Rows,
    ) -> Result<(), ReadError> {
        let Some(lock) = KeyLocks::decode(stored)?.exclusive() else { return Ok(()) };
        let (tracked, is_put) =
            (TrackedLock { start_ts: lock.start_ts, generation: lock.generation }, lock.kind == LockKind::Put);
        // Even a lock that writes nothing decides its async commit, so a mirror's switch must not remove it unresolved.
        let is_awaited = is_put || lock.kind == LockKind::Delete || (self.selection.is_log && lock.use_async_commit);
        let is_wanted = is_awaited && self.selection.has_source(lock.txn_source);
        // A heartbeat rewrites a lock. Only a later flush of pipelined DML changes its value.
        if !is_wanted || self.locks.get(encoded) == Some(tracked) {
            return Ok(());
        }
        self.locks.insert(encoded, tracked);
        if self.selection.is_log {
            return Ok(());
        }
        let known = lock.short_value.or_else(|| self.take_long_value(encoded, lock.start_ts));
        out.push(Row {
            op_type: op_type(is_put),
            value: if is_put { Reader::new(view).value(encoded, known.as_ref(), lock.start_ts)? } else { Bytes::new() },
            old_value: value_at(view, encoded, lock.start_ts.max(lock.for_update_ts).max(lock.min_commit_ts.prev()))?,
            txn_source: lock.txn_source,
            generation: lock.generation,
            ..bare_row(LogType::Prewrite, encoded, lock.start_ts)?
        });
        Ok(())
    }

    fn on_record(
        &mut self,
        view: &impl ReadView,
        stored_key: &[u8],
        stored: &Bytes,
        resolved: TimeStamp,
        out: &mut Rows,
    ) -> Result<(), ReadError> {
        let ((encoded, commit_ts), mut record) = (key::split(stored_key)?, WriteRecord::decode(stored)?);
        // A fence marks an earlier commit that an overlapped rollback has rewritten.
        if !record.kind.is_data() || record.gc_fence.is_some() || !self.selection.has_source(record.txn_source) {
            return Ok(());
        }
        let was_locked = self.locks.get(encoded).is_some_and(|lock| lock.start_ts == record.start_ts);
        if was_locked {
            self.locks.remove(encoded);
        }
        if was_locked && !self.selection.is_log {
            out.push(commit_row(encoded, commit_ts, &record)?);
        } else if was_locked || commit_ts > resolved {
            if record.has_long_value() {
                record.short_value = self.take_long_value(encoded, record.start_ts);
            }
            push_committed(view, &self.selection, (encoded, commit_ts), &record, out)?;
        } else {
            out.late_versions += 1;
        }
        Ok(())
    }

    fn roll_back(&mut self, encoded: &[u8], out: &mut Rows) -> Result<(), ReadError> {
        if let Some(lock) = self.locks.remove(encoded).filter(|_| !self.selection.is_log) {
            out.push(bare_row(LogType::Rollback, encoded, lock.start_ts)?);
        }
        Ok(())
    }

    fn take_long_value(&mut self, encoded: &[u8], start_ts: TimeStamp) -> Option<Bytes> {
        let (stored_key, value) = self.long_value.take()?;
        (key::split(&stored_key) == Ok((encoded, start_ts))).then_some(value)
    }
}

#[cfg(test)]
mod tests {
    use mvcc::txn::{Lock, WriteKind};
    use test_plans::Store;

    use super::*;

    const START: TimeStamp = TimeStamp(10);

    fn lock(generation: u64) -> Modify {
        let lock = Lock { generation, ..Lock::new(LockKind::Put, "k".into(), START, 0) };
        Modify::Put { cf: Cf::Lock, key: key::encode(b"k"), value: lock.encode() }
    }

    fn value(value: &'static str) -> Modify {
        Modify::Put { cf: Cf::Default, key: key::versioned(&key::encode(b"k"), START), value: value.into() }
    }

    fn record(commit_ts: u64, gc_fence: Option<TimeStamp>) -> Modify {
        let value = WriteRecord { gc_fence, ..WriteRecord::new(WriteKind::Put, START, None) }.encode();
        Modify::Put { cf: Cf::Write, key: key::versioned(&key::encode(b"k"), TimeStamp(commit_ts)), value }
    }

    fn unlock() -> Modify {
        Modify::Delete { cf: Cf::Lock, key: key::encode(b"k") }
    }

    /// Takes one step for each change, with 15 resolved, on a view that lacks the transaction's value.
    fn rows_of(changes: Vec<Modify>) -> Vec<String> {
        let (view, mut capture) = (Store::from_iter([(b"k".to_vec(), b"old".to_vec())]), Capture::default());
        let steps = changes.len();
        capture.push(changes);
        let rows = (0..steps).flat_map(|_| capture.step(&view, TimeStamp(15), 1).expect("readable").rows);
        let show =
            |row: Row| format!("{:?} {}>{}", row.r#type(), row.old_value.escape_ascii(), row.value.escape_ascii());
        let rows = rows.map(show).collect();
        assert_eq!((capture.is_idle(), capture.oldest_lock(), capture.lock_bytes()), (true, None, 0));
        rows
    }

    #[test]
    fn only_a_new_generation_repeats_a_prewrite() {
        let changes = vec![value("a"), lock(1), lock(1), value("b"), lock(2), record(20, None), unlock()];
        assert_eq!(rows_of(changes), ["Prewrite old>a", "Prewrite old>b", "Commit >"]);
    }

    #[test]
    fn a_lock_that_goes_without_a_commit_is_rolled_back() {
        for removal in [unlock(), Modify::DeleteRange { cf: Cf::Lock, start: Bytes::new(), end: Bytes::new() }] {
            assert_eq!(rows_of(vec![value("a"), lock(0), removal]), ["Prewrite old>a", "Rollback >"]);
        }
    }

    #[test]
    fn a_record_without_a_lock_has_a_row_unless_it_is_rewritten_or_late() {
        let changes = vec![value("a"), record(16, None), unlock(), record(16, Some(TimeStamp::ZERO)), record(15, None)];
        assert_eq!(rows_of(changes), ["Committed old>a"]);
    }

    #[test]
    fn a_log_waits_for_an_async_commit_that_writes_nothing() {
        for (is_log, use_async_commit) in [(true, true), (true, false), (false, true)] {
            let mut capture = Capture::new(Selection { is_log, ..Selection::default() });
            let value = Lock { use_async_commit, ..Lock::new(LockKind::Lock, "k".into(), START, 0) }.encode();
            let oldest = [Modify::Put { cf: Cf::Lock, key: key::encode(b"k"), value }, unlock()].map(|change| {
                capture.push(vec![change]);
                assert_eq!(capture.step(&Store::default(), TimeStamp(5), 1000).expect("readable").rows, []);
                capture.oldest_lock()
            });
            assert_eq!(oldest, [(is_log && use_async_commit).then_some(START), None]);
        }
    }

    #[test]
    fn a_range_delete_names_the_commits_that_its_locks_may_have_had() {
        for (mut changes, intact_until) in [(Vec::new(), None), (vec![lock(0)], Some(START.0))] {
            let extras = crate::Extras { range_deletes: true, ..Default::default() };
            let mut capture = Capture::new(Selection { end: "m".into(), is_log: true, extras, ..Selection::default() });
            changes.push(Modify::DeleteRange { cf: Cf::Lock, start: Bytes::new(), end: Bytes::new() });
            capture.push(changes);
            capture.push_range_deletes([RangeDelete { ts: 30, ..Default::default() }].into_iter());
            let rows = capture.step(&Store::default(), TimeStamp(5), 1000).expect("readable").rows;
            let expected = RangeDelete { end: "m".into(), ts: 30, intact_until, ..Default::default() };
            assert_eq!(rows, [expected.to_row()]);
        }
    }

    #[test]
    fn a_raw_version_that_is_written_twice_has_one_row() {
        let mut capture = Capture::new(Selection { is_raw: true, ..Selection::default() });
        let put = |value: &'static str| Modify::Put {
            cf: Cf::Default,
            key: key::versioned(&key::encode(b"r"), START),
            value: value.into(),
        };
        capture.push(vec![put("a\0"), put("b\0")]);
        let rows = capture.step(&Store::default(), TimeStamp::ZERO, 1000).expect("readable").rows;
        assert_eq!(rows.into_iter().map(|row| row.value).collect::<Vec<_>>(), ["b"]);
    }
}
