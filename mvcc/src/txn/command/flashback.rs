//! `KvPrepareFlashbackToVersion` and `KvFlashbackToVersion` (`compat/6-transactions.md`, 6.12): the keys of a range become
//! again what they were at an earlier timestamp, the *version*.
//!
//! ```text
//!  prepare:     Lock@95                   ─▶  Rollback@95                          nobody goes on from before
//!  flash back:  Put@50 "b"  Put@10 "a"    ─▶  Put@100 "a"  Put@50 "b"  Put@10 "a"  to version 20, committed at 100
//! ```
//!
//! Nothing that was committed is removed: who reads before the flashback finds what was there. How far it has come is in the
//! data alone, so whoever begins anew plans what is left to do, and nothing if that was all.
//!
//! The caller sees to it that nobody else writes from the first lock on until all is done. As TiKV's, it trusts the client that
//! nothing which was visible at the version has been collected, and that what was committed by then has no locks any more.

use bytes::Bytes;
use proto::kvrpcpb as kv;

use super::commit::check_order;
use crate::raw::Step;
use crate::txn::rollback::Rollback;
use crate::txn::scan::{Peeked, skip};
use crate::txn::{KeyLocks, Plan, Reader, TimeStamp, TxnError, WriteKind, WriteRecord, key};
use crate::{Cf, Modify, ReadError, ReadView};

/// Planned changes have so many bytes before they are to be carried out, or a few more: a key is planned to its end.
const SLICE_BYTES: usize = 128 << 10;

/// A walk over a range that plans, a slice at a time, what a flashback changes. It holds no view; each slice is planned on
/// one that has those before.
#[derive(Clone, Debug)]
pub struct Flashback {
    goal: Goal,
    lower: Vec<u8>,
    upper: Vec<u8>,
    changes: Vec<Modify>,
    bytes: usize,
    stepped: u64,
}

#[derive(Clone, Copy, Debug)]
enum Goal {
    /// There are no locks.
    Unlocked,
    /// Each key is at `commit_ts` what it was at `version`; `start_ts` is the flashback's own.
    Restored { version: TimeStamp, start_ts: TimeStamp, commit_ts: TimeStamp },
}

impl Flashback {
    /// Rolls back all locks.
    ///
    /// # Errors
    /// [`TxnError::Invalid`] if the version is not before the flashback.
    pub fn prepare(request: &kv::PrepareFlashbackToVersionRequest) -> Result<Flashback, TxnError> {
        check_version(request.version, request.start_ts)?;
        Ok(Flashback::new(Goal::Unlocked, &request.start_key, &request.end_key))
    }

    /// Commits what was there at the version.
    ///
    /// # Errors
    /// [`TxnError::InvalidTxnTso`], [`TxnError::Invalid`] if the version is not before the flashback.
    pub fn to_version(request: &kv::FlashbackToVersionRequest) -> Result<Flashback, TxnError> {
        check_version(request.version, request.start_ts)?;
        let [version, start_ts, commit_ts] = [request.version, request.start_ts, request.commit_ts].map(TimeStamp);
        check_order(start_ts, commit_ts)?;
        let goal = Goal::Restored { version, start_ts, commit_ts };
        Ok(Flashback::new(goal, &request.start_key, &request.end_key))
    }

    fn new(goal: Goal, start: &Bytes, end: &Bytes) -> Flashback {
        let [lower, upper] =
            [start, end].map(|bound| if bound.is_empty() { Vec::new() } else { key::encode(bound).to_vec() });
        Flashback { goal, lower, upper, changes: Vec::new(), bytes: 0, stepped: 0 }
    }

    /// Looks at `entries` entries, or a few more. Done: all of the slice is planned.
    ///
    /// # Errors
    /// What the view said. What was planned before stays, and the next call goes on behind it.
    pub fn step(&mut self, view: &impl ReadView, entries: u64) -> Result<Step, ReadError> {
        let reader = Reader::new(view);
        let result = self.walk(&reader, entries);
        self.stepped += reader.stats().stepped;
        result
    }

    fn walk<V: ReadView>(&mut self, reader: &Reader<'_, V>, entries: u64) -> Result<Step, ReadError> {
        let cf = if matches!(self.goal, Goal::Unlocked) { Cf::Lock } else { Cf::Write };
        let mut cursor = Peeked::new(reader.view().cursor(cf, &self.lower, &self.upper)?);
        cursor.seek(reader, &self.lower)?;
        while self.bytes < SLICE_BYTES {
            let Some((place, stored)) = cursor.entry.clone() else { return Ok(Step::Done) };
            let (encoded, changes) = match self.goal {
                Goal::Unlocked => {
                    let changes = unlocked(reader, &place, KeyLocks::decode(&stored)?)?;
                    (place, changes)
                }
                Goal::Restored { version, start_ts, commit_ts } => {
                    let (encoded, newest) = key::split(&place)?;
                    let encoded = place.slice_ref(encoded);
                    // Most keys have not been touched since.
                    let is_touched = newest > version;
                    let changes =
                        if is_touched { restored(reader, &encoded, version, start_ts, commit_ts)? } else { Vec::new() };
                    (encoded, changes)
                }
            };
            self.bytes += changes.iter().map(Modify::data_bytes).sum::<usize>();
            self.changes.extend(changes);
            self.lower = key::after(&encoded);
            if reader.stats().stepped >= entries {
                return Ok(Step::More);
            }
            skip(reader, &mut cursor, &encoded)?;
        }
        Ok(Step::Done)
    }

    /// Takes out what was planned, to be carried out in this order before the next step. A slice that is done and has nothing is
    /// the last one.
    pub fn drain(&mut self) -> Vec<Modify> {
        (self.bytes, self.stepped) = (0, 0);
        std::mem::take(&mut self.changes)
    }

    /// Bytes of what is planned.
    pub fn bytes(&self) -> u64 {
        self.bytes as u64
    }

    /// Entries that were looked at for this slice.
    pub fn stepped(&self) -> u64 {
        self.stepped
    }
}

fn check_version(version: u64, start_ts: u64) -> Result<(), TxnError> {
    if version < start_ts {
        return Ok(());
    }
    Err(TxnError::Invalid(format!("a flashback that begins at {start_ts} cannot lead to {version}")))
}

/// Rolls back the transactions that hold a key.
fn unlocked<V: ReadView>(reader: &Reader<'_, V>, encoded: &Bytes, locks: KeyLocks) -> Result<Vec<Modify>, ReadError> {
    let user_key = key::decode(encoded)?;
    let mut plan = Plan::default();
    for lock in locks.into_locks() {
        let rollback = Rollback { start_ts: lock.start_ts, user_key: &user_key, encoded, protect: false };
        match rollback.lock(reader, &mut plan, &lock) {
            Ok(()) => {}
            Err(TxnError::Read(error)) => return Err(error),
            // It has committed here, and locked the key once more by a request that came late.
            Err(_) => plan.release(reader, encoded, &lock, TimeStamp::ZERO)?,
        }
    }
    Ok(plan.changes)
}

/// Commits at `commit_ts` what a key was at `version`, unless it is that.
fn restored<V: ReadView>(
    reader: &Reader<'_, V>,
    encoded: &Bytes,
    version: TimeStamp,
    start_ts: TimeStamp,
    commit_ts: TimeStamp,
) -> Result<Vec<Modify>, ReadError> {
    let mut versions = reader.versions(encoded)?;
    let mut value_at = |ts| -> Result<Option<(TimeStamp, WriteRecord)>, ReadError> {
        versions.seek(ts)?;
        Ok(versions.data(ts)?.filter(|(_, record)| record.kind == WriteKind::Put))
    };
    let (now, then) = (value_at(commit_ts)?, value_at(version)?);
    let committed = |found: &Option<(TimeStamp, WriteRecord)>| found.as_ref().map(|(ts, _)| *ts);
    if committed(&now) == committed(&then) || committed(&now) == Some(commit_ts) {
        return Ok(Vec::new());
    }
    let mut plan = Plan::default();
    let record = match then {
        None => WriteRecord::new(WriteKind::Delete, start_ts, None),
        Some((_, then)) => {
            if then.has_long_value() {
                plan.put_value(encoded, start_ts, reader.value(encoded, None, then.start_ts)?);
            }
            WriteRecord::new(WriteKind::Put, start_ts, then.short_value)
        }
    };
    plan.put_record(encoded, commit_ts, &record);
    Ok(plan.changes)
}
