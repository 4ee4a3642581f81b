//! `KvPrepareFlashbackToVersion` and `KvFlashbackToVersion`: restore a range to an earlier timestamp, the *version*.
//!
//! ```text
//!  prepare:     Lock@95                   ─▶  Rollback@95                          open transactions are aborted
//!  flash back:  Put@50 "b"  Put@10 "a"    ─▶  Put@100 "a"  Put@50 "b"  Put@10 "a"  to version 20, committed at 100
//! ```
//!
//! No committed version is removed, so reads below the flashback are unaffected. No progress record is kept: a
//! restarted flashback finds the remaining work in the data.
//!
//! The caller must block other writes for the whole flashback, and check after each slice that GC has removed nothing
//! that was visible at the version. Before the first phase, it must resolve the locks whose transactions may have
//! committed or may still commit.

use bytes::Bytes;
use proto::kvrpcpb as kv;

use super::commit::check_order;
use crate::step::Step;
use crate::txn::peeked::{Peeked, skip};
use crate::txn::rollback::Rollback;
use crate::txn::{KeyLocks, Plan, Reader, TimeStamp, TxnError, WriteKind, WriteRecord, key};
use crate::{Cf, Modify, ReadError, ReadView};

/// Plans a flashback in slices. It holds no view; each slice's view must include the changes of earlier slices.
#[derive(Clone, Debug)]
pub struct Flashback {
    phase: Phase,
    lower: Vec<u8>,
    upper: Vec<u8>,
    changes: Vec<Modify>,
    bytes: usize,
    slice_bytes: usize,
    entries_visited: u64,
}

#[derive(Clone, Copy, Debug)]
enum Phase {
    RollBackLocks,
    /// Commits each key's value at `version` again at `commit_ts`. `start_ts` is the flashback's own.
    Restore {
        version: TimeStamp,
        start_ts: TimeStamp,
        commit_ts: TimeStamp,
    },
}

impl Flashback {
    /// A slice is a part of the flashback's changes that is written as one batch. It ends after this many bytes, but
    /// may exceed them to finish a key.
    pub const SLICE_BYTES: usize = 128 << 10;

    /// Creates the prepare phase, which rolls back all locks.
    ///
    /// # Errors
    /// [`TxnError::Invalid`] if the version is not before the flashback.
    pub fn prepare(request: &kv::PrepareFlashbackToVersionRequest) -> Result<Flashback, TxnError> {
        check_version(request.version, request.start_ts)?;
        Ok(Flashback::new(Phase::RollBackLocks, &request.start_key, &request.end_key))
    }

    /// Creates the second phase, which commits the values of the version again.
    ///
    /// # Errors
    /// [`TxnError::InvalidTxnTso`], [`TxnError::Invalid`] if the version is not before the flashback.
    pub fn to_version(request: &kv::FlashbackToVersionRequest) -> Result<Flashback, TxnError> {
        check_version(request.version, request.start_ts)?;
        let [version, start_ts, commit_ts] = [request.version, request.start_ts, request.commit_ts].map(TimeStamp);
        check_order(start_ts, commit_ts)?;
        let phase = Phase::Restore { version, start_ts, commit_ts };
        Ok(Flashback::new(phase, &request.start_key, &request.end_key))
    }

    fn new(phase: Phase, start: &Bytes, end: &Bytes) -> Flashback {
        let [lower, upper] =
            [start, end].map(|bound| if bound.is_empty() { Vec::new() } else { key::encode(bound).to_vec() });
        Flashback {
            phase,
            lower,
            upper,
            changes: Vec::new(),
            bytes: 0,
            slice_bytes: Self::SLICE_BYTES,
            entries_visited: 0,
        }
    }

    /// Replaces [`Flashback::SLICE_BYTES`].
    #[must_use]
    pub fn with_slice_bytes(self, bytes: usize) -> Flashback {
        Flashback { slice_bytes: bytes.max(1), ..self }
    }

    /// Returns the encoded range that is still to be planned. An empty end is unbounded.
    pub fn remaining_range(&self) -> (&[u8], &[u8]) {
        (&self.lower, &self.upper)
    }

    /// Reads about `entries` entries. Returns [`Step::Done`] when the slice is complete.
    ///
    /// # Errors
    /// If the view fails. Earlier changes are kept, and the next call resumes after them.
    pub fn step(&mut self, view: &impl ReadView, entries: u64) -> Result<Step, ReadError> {
        let reader = Reader::new(view);
        let result = self.plan_slice(&reader, entries);
        self.entries_visited += reader.stats().entries_visited;
        result
    }

    fn plan_slice<V: ReadView>(&mut self, reader: &Reader<'_, V>, entries: u64) -> Result<Step, ReadError> {
        let cf = if matches!(self.phase, Phase::RollBackLocks) { Cf::Lock } else { Cf::Write };
        let mut cursor = Peeked::new(reader.view().cursor(cf, &self.lower, &self.upper)?);
        cursor.seek(reader, &self.lower)?;
        while self.bytes < self.slice_bytes {
            let Some((stored_key, stored)) = cursor.entry.clone() else { return Ok(Step::Done) };
            let (encoded, changes) = match self.phase {
                Phase::RollBackLocks => {
                    let changes = roll_back_locks(reader, &stored_key, KeyLocks::decode(&stored)?)?;
                    (stored_key, changes)
                }
                Phase::Restore { version, start_ts, commit_ts } => {
                    let (encoded, newest) = key::split(&stored_key)?;
                    let encoded = stored_key.slice_ref(encoded);
                    // Most keys are unchanged since the version.
                    let changes = if newest > version {
                        restore_key(reader, &encoded, version, start_ts, commit_ts)?
                    } else {
                        Vec::new()
                    };
                    (encoded, changes)
                }
            };
            self.bytes += changes.iter().map(Modify::data_bytes).sum::<usize>();
            self.changes.extend(changes);
            self.lower = key::after(&encoded);
            if reader.work() >= entries {
                return Ok(Step::More);
            }
            skip(reader, &mut cursor, &encoded)?;
        }
        Ok(Step::Done)
    }

    /// Takes the changes, which must be applied in order before the next step. The flashback is finished when a step
    /// has returned `Step::Done` and there are no changes.
    pub fn drain(&mut self) -> Vec<Modify> {
        (self.bytes, self.entries_visited) = (0, 0);
        std::mem::take(&mut self.changes)
    }

    /// Returns the size of the planned changes.
    pub fn bytes(&self) -> u64 {
        self.bytes as u64
    }

    /// Returns the number of entries read for this slice.
    pub fn entries_visited(&self) -> u64 {
        self.entries_visited
    }
}

fn check_version(version: u64, start_ts: u64) -> Result<(), TxnError> {
    if version < start_ts {
        return Ok(());
    }
    Err(TxnError::Invalid(format!("flashback version {version} must be less than start_ts {start_ts}")))
}

/// Rolls back the transactions that hold a key.
fn roll_back_locks<V: ReadView>(
    reader: &Reader<'_, V>,
    encoded: &Bytes,
    locks: KeyLocks,
) -> Result<Vec<Modify>, ReadError> {
    let user_key = key::decode(encoded)?;
    let mut plan = Plan::default();
    for lock in locks.into_locks() {
        let rollback = Rollback { start_ts: lock.start_ts, user_key: &user_key, encoded, protect: false };
        match rollback.with_lock(reader, &mut plan, &lock) {
            Ok(()) => {}
            Err(TxnError::Read(error)) => return Err(error),
            // The transaction has committed this key. The lock comes from a late request.
            Err(_) => plan.release(reader, encoded, &lock, TimeStamp::ZERO)?,
        }
    }
    Ok(plan.changes)
}

/// Commits a key's value at `version` again at `commit_ts`, unless the key already has that value.
fn restore_key<V: ReadView>(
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
    let (current, target) = (value_at(commit_ts)?, value_at(version)?);
    let committed = |found: &Option<(TimeStamp, WriteRecord)>| found.as_ref().map(|(ts, _)| *ts);
    if committed(&current) == committed(&target) || committed(&current) == Some(commit_ts) {
        return Ok(Vec::new());
    }
    let mut plan = Plan::default();
    let record = match target {
        None => WriteRecord::new(WriteKind::Delete, start_ts, None),
        Some((_, target)) => {
            if target.has_long_value() {
                plan.put_value(encoded, start_ts, reader.value(encoded, None, target.start_ts)?);
            }
            WriteRecord::new(WriteKind::Put, start_ts, target.short_value)
        }
    };
    plan.put_record(encoded, commit_ts, &record);
    Ok(plan.changes)
}
