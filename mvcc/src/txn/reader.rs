//! The MVCC reader: loads the locks, write records and values of a key, and counts its work.

use std::cell::Cell;

use bytes::Bytes;

use super::codec::LastChange;
use super::command::Progress;
use super::pessimistic_locks::LocksByKey;
use super::{KeyLocks, Lock, TimeStamp, WriteKind, WriteRecord, key};
use crate::{Cf, Cursor, ReadError, ReadView};

/// The number of steps after which a seek is cheaper.
pub(crate) const STEPS_BEFORE_SEEK: u64 = 8;

/// In a limit on steps, a record counts once more for each this many bytes.
pub const BYTES_PER_STEP: usize = 512;

/// Read statistics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Seeks and point reads of the engine.
    pub seeks: u64,
    /// Entries read, including old versions and rollbacks.
    pub entries_visited: u64,
    /// Bytes of the returned keys and values.
    pub bytes: u64,
}

/// The knowledge that the keys of a command, with some exceptions, have no write record from some timestamp on.
#[derive(Clone, Debug)]
pub struct RecordBound {
    ts: TimeStamp,
    /// Sorted.
    exceptions: Vec<Bytes>,
}

impl RecordBound {
    /// All records are below `ts`, except perhaps those of the encoded keys `exceptions`.
    pub fn new(ts: TimeStamp, mut exceptions: Vec<Bytes>) -> RecordBound {
        exceptions.sort_unstable();
        RecordBound { ts, exceptions }
    }

    /// Returns whether an encoded key of the command is known to have no record at or after `ts`.
    pub fn excludes(&self, encoded: &[u8], ts: TimeStamp) -> bool {
        self.ts <= ts && self.exceptions.binary_search_by(|key| key[..].cmp(encoded)).is_err()
    }
}

/// Transactional reads over a view. It holds no cursor and is cheap to create.
pub struct Reader<'v, V> {
    view: &'v V,
    seeks: Cell<u64>,
    entries_visited: Cell<u64>,
    /// The further steps that large records count as.
    extra_steps: Cell<u64>,
    limit: u64,
    /// In-memory pessimistic locks, which the view does not contain.
    in_memory: Option<&'v LocksByKey>,
    /// No key of the command has a write record above this timestamp.
    newest_ts: Option<TimeStamp>,
    bound: Option<&'v RecordBound>,
    progress: Option<&'v Progress>,
    met_stored_lock: Cell<bool>,
    overwritten_commit_ts: Cell<TimeStamp>,
    response_bytes: Cell<u64>,
    response_bytes_max: u64,
}

/// What a reader has learned for its caller, apart from the results of its reads.
#[derive(Clone, Copy, Debug)]
pub(super) struct Findings {
    met_stored_lock: bool,
    overwritten_commit_ts: TimeStamp,
    response_bytes: u64,
}

/// The outcome of a transaction on one key, according to the write CF.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the field names say it all")]
pub enum TxnRecord {
    /// The transaction has committed.
    Committed { commit_ts: TimeStamp },
    /// The transaction has a rollback record or an overlapped rollback.
    RolledBack,
    /// The transaction has no record.
    None {
        /// Another transaction's commit record at this `start_ts`, which is where a rollback record would go, and the
        /// `commit_ts` of the next newer Put or Delete (0 if none).
        overlapped: Option<(WriteRecord, TimeStamp)>,
    },
}

/// One key's records, newest first.
pub struct Versions<'r, 'v, V: ReadView> {
    reader: &'r Reader<'v, V>,
    cursor: V::Cursor,
    encoded: &'r [u8],
}

impl<'v, V: ReadView> Reader<'v, V> {
    /// Creates a reader of `view`.
    pub fn new(view: &'v V) -> Reader<'v, V> {
        Reader::limited(view, u64::MAX)
    }

    /// Creates a reader that fails with [`ReadError::NotCached`] after `limit` steps, to keep long reads off a core.
    pub fn limited(view: &'v V, limit: u64) -> Reader<'v, V> {
        let (seeks, entries_visited, met_stored_lock) = (Cell::new(0), Cell::new(0), Cell::new(false));
        Reader {
            view,
            seeks,
            entries_visited,
            extra_steps: Cell::new(0),
            limit,
            in_memory: None,
            newest_ts: None,
            bound: None,
            progress: None,
            met_stored_lock,
            overwritten_commit_ts: Cell::default(),
            response_bytes: Cell::new(0),
            response_bytes_max: u64::MAX,
        }
    }

    /// Makes the reader treat these in-memory locks like stored locks.
    pub fn with_pessimistic_locks(self, in_memory: &'v LocksByKey) -> Reader<'v, V> {
        Reader { in_memory: Some(in_memory), ..self }
    }

    /// Tells the reader that no key of the command has a write record above `newest_ts`, if that is known.
    pub fn with_newest_ts(self, newest_ts: Option<TimeStamp>) -> Reader<'v, V> {
        Reader { newest_ts, ..self }
    }

    /// Like [`with_newest_ts`](Self::with_newest_ts), for a bound that some keys may exceed.
    pub fn with_record_bound(self, bound: Option<&'v RecordBound>) -> Reader<'v, V> {
        Reader { bound, ..self }
    }

    /// Returns whether all write records of an encoded key of the command are known to be below `ts`.
    pub(super) fn has_only_records_below(&self, encoded: &[u8], ts: TimeStamp) -> bool {
        self.newest_ts.is_some_and(|newest_ts| newest_ts < ts)
            || self.bound.is_some_and(|bound| bound.excludes(encoded, ts))
    }

    /// Lets a prewrite continue where its last attempt has stopped. `progress` belongs to one request and one snapshot.
    pub fn with_progress(self, progress: &'v Progress) -> Reader<'v, V> {
        Reader { progress: Some(progress), ..self }
    }

    pub(super) fn progress(&self) -> Option<&'v Progress> {
        self.progress
    }

    pub(super) fn findings(&self) -> Findings {
        Findings {
            met_stored_lock: self.met_stored_lock(),
            overwritten_commit_ts: self.overwritten_commit_ts(),
            response_bytes: self.response_bytes(),
        }
    }

    /// Takes over the findings of an earlier attempt.
    pub(super) fn restore(&self, findings: Findings) {
        self.met_stored_lock.update(|has_met| has_met || findings.met_stored_lock);
        self.record_overwritten_commit(findings.overwritten_commit_ts);
        self.response_bytes.set(findings.response_bytes);
    }

    /// Makes a command only count the values and locks of its response that exceed `bytes`. If
    /// [`response_bytes`](Self::response_bytes) ends up larger, the caller must discard the result.
    pub fn with_response_limit(self, bytes: u64) -> Reader<'v, V> {
        Reader { response_bytes_max: bytes, ..self }
    }

    /// Returns the size of the values and locks that a command's whole response has.
    pub fn response_bytes(&self) -> u64 {
        self.response_bytes.get()
    }

    /// Counts a part of the response, and returns whether to keep it.
    pub(super) fn add_to_response(&self, bytes: usize) -> bool {
        self.response_bytes.update(|total| total + bytes as u64);
        self.response_bytes() <= self.response_bytes_max
    }

    /// Returns whether [`locks`](Self::locks) has found a stored lock.
    pub fn met_stored_lock(&self) -> bool {
        self.met_stored_lock.get()
    }

    /// Returns the newest commit above `for_update_ts` on a key that the command locks, or 0. If that was an async
    /// commit or 1PC, the TSO may not have allocated its `commit_ts` yet. The caller must wait until the TSO has passed
    /// it. Otherwise this transaction could get the same `commit_ts` and overwrite the other's write record.
    pub fn overwritten_commit_ts(&self) -> TimeStamp {
        self.overwritten_commit_ts.get()
    }

    pub(super) fn record_overwritten_commit(&self, commit_ts: TimeStamp) {
        self.overwritten_commit_ts.set(self.overwritten_commit_ts.get().max(commit_ts));
    }

    /// Returns the statistics so far. The caller counts the bytes.
    pub fn stats(&self) -> Stats {
        Stats { seeks: self.seeks.get(), entries_visited: self.entries_visited.get(), bytes: 0 }
    }

    /// Returns the view that it reads.
    pub fn view(&self) -> &'v V {
        self.view
    }

    pub(super) fn count_seek(&self) {
        self.seeks.set(self.seeks.get() + 1);
    }

    #[inline]
    pub(super) fn count_bytes(&self, stored: &[u8]) {
        self.extra_steps.update(|steps| steps + (stored.len() / BYTES_PER_STEP) as u64);
    }

    /// Returns the steps so far, weighted by the size of their records.
    #[inline]
    pub(super) fn work(&self) -> u64 {
        self.entries_visited.get() + self.extra_steps.get()
    }

    /// Counts an entry before it is read.
    pub(super) fn step(&self) -> Result<(), ReadError> {
        let entries_visited = self.entries_visited.get() + 1;
        self.entries_visited.set(entries_visited);
        if self.work() > self.limit { Err(ReadError::NotCached) } else { Ok(()) }
    }

    /// Returns the exclusive lock of a key. Cost: as [`locks`](Self::locks).
    pub fn lock(&self, encoded: &[u8]) -> Result<Option<Lock>, ReadError> {
        Ok(self.locks(encoded)?.and_then(KeyLocks::exclusive))
    }

    /// Returns the key's exclusive lock, regardless of its holder, or the shared lock of transaction `start_ts`.
    pub fn lock_for(&self, encoded: &[u8], start_ts: TimeStamp) -> Result<Option<Lock>, ReadError> {
        Ok(match self.locks(encoded)? {
            Some(KeyLocks::Shared(shared)) => shared.get(start_ts).cloned(),
            other => other.and_then(KeyLocks::exclusive),
        })
    }

    /// Returns the locks of a key. Cost: one point read, unless its lock is in memory.
    pub fn locks(&self, encoded: &[u8]) -> Result<Option<KeyLocks>, ReadError> {
        if let Some(lock) = self.in_memory.and_then(|locks| locks.get(encoded)) {
            return Ok(Some(KeyLocks::Exclusive(lock.clone())));
        }
        self.count_seek();
        let Some(stored) = self.view.get(Cf::Lock, encoded)? else { return Ok(None) };
        self.met_stored_lock.set(true);
        KeyLocks::decode(&stored).map(Some)
    }

    /// Returns a cursor over the write records of a key.
    pub fn versions<'r>(&'r self, encoded: &'r [u8]) -> Result<Versions<'r, 'v, V>, ReadError> {
        let cursor = self.view.versions(encoded)?;
        Ok(Versions { reader: self, cursor, encoded })
    }

    /// Returns the newest record at or before `ts`. Cost: one seek.
    pub fn newest(&self, encoded: &[u8], ts: TimeStamp) -> Result<Option<(TimeStamp, WriteRecord)>, ReadError> {
        let mut versions = self.versions(encoded)?;
        versions.seek(ts)?;
        versions.next()
    }

    /// Returns the newest Put or Delete at or before `ts`, unless its GC fence hides it.
    pub fn data(&self, encoded: &[u8], ts: TimeStamp) -> Result<Option<(TimeStamp, WriteRecord)>, ReadError> {
        let mut versions = self.versions(encoded)?;
        versions.seek(ts)?;
        versions.data(ts)
    }

    /// Returns the value that a transaction put. Cost: one point read for a long value.
    ///
    /// # Errors
    /// If the view fails. A missing long value is [`ReadError::Failed`].
    pub fn value(&self, encoded: &[u8], short_value: Option<&Bytes>, start_ts: TimeStamp) -> Result<Bytes, ReadError> {
        if let Some(value) = short_value {
            return Ok(value.clone());
        }
        self.count_seek();
        let value = self.view.get(Cf::Default, &key::versioned(encoded, start_ts))?;
        value.ok_or_else(|| ReadError::Failed(format!("DefaultNotFound: no value of transaction {start_ts}")))
    }

    /// Returns the outcome of transaction `start_ts` on this key.
    ///
    /// Cost: one step per record from the newest down to `start_ts`, because the commit may be anywhere in between.
    pub fn txn_record(&self, encoded: &[u8], start_ts: TimeStamp) -> Result<TxnRecord, ReadError> {
        let mut versions = self.versions(encoded)?;
        versions.seek(TimeStamp::MAX)?;
        let mut newer = TimeStamp::ZERO;
        while let Some((commit_ts, record)) = versions.next()? {
            if record.start_ts == start_ts {
                return Ok(match record.kind {
                    WriteKind::Rollback => TxnRecord::RolledBack,
                    _ => TxnRecord::Committed { commit_ts },
                });
            }
            if commit_ts == start_ts {
                return Ok(match record.has_overlapped_rollback {
                    true => TxnRecord::RolledBack,
                    false => TxnRecord::None { overlapped: Some((record, newer)) },
                });
            }
            if commit_ts < start_ts {
                break;
            }
            if record.kind.is_data() {
                newer = commit_ts;
            }
        }
        Ok(TxnRecord::None { overlapped: None })
    }
}

impl<V: ReadView> Versions<'_, '_, V> {
    /// Seeks to the newest record at or before `ts`.
    pub(super) fn seek(&mut self, ts: TimeStamp) -> Result<(), ReadError> {
        self.reader.count_seek();
        self.cursor.seek(&key::versioned(self.encoded, ts))
    }

    /// Returns the next older record and its `commit_ts`.
    pub(super) fn next(&mut self) -> Result<Option<(TimeStamp, WriteRecord)>, ReadError> {
        self.reader.step()?;
        let decode = |stored_key: &[u8], stored: &[u8]| {
            self.reader.count_bytes(stored);
            Ok((key::split(stored_key)?.1, WriteRecord::decode_borrowed(stored)?))
        };
        self.cursor.next_with(decode)?.transpose()
    }

    /// Returns the newest Put or Delete at or before `ts`, and the timestamp of the newest record, or 0. It tries that
    /// record first, because most reads need it.
    pub(super) fn newest_data(
        &mut self,
        ts: TimeStamp,
    ) -> Result<(Option<(TimeStamp, WriteRecord)>, TimeStamp), ReadError> {
        self.seek(TimeStamp::MAX)?;
        let newest = self.next()?;
        let newest_ts = newest.as_ref().map_or(TimeStamp::ZERO, |(commit_ts, _)| *commit_ts);
        if newest_ts > ts {
            self.seek(ts)?;
            return Ok((self.data(ts)?, newest_ts));
        }
        Ok((self.data_from(newest, ts)?, newest_ts))
    }

    /// Returns the next Put or Delete, unless its GC fence hides it from a read at `ts`.
    pub(super) fn data(&mut self, ts: TimeStamp) -> Result<Option<(TimeStamp, WriteRecord)>, ReadError> {
        let next = self.next()?;
        self.data_from(next, ts)
    }

    fn data_from(
        &mut self,
        mut next: Option<(TimeStamp, WriteRecord)>,
        ts: TimeStamp,
    ) -> Result<Option<(TimeStamp, WriteRecord)>, ReadError> {
        while let Some((commit_ts, record)) = next {
            if record.kind.is_data() {
                return Ok(record.passes_fence(ts).then_some((commit_ts, record)));
            }
            match record.last_change {
                LastChange::NotExist => return Ok(None),
                LastChange::Exists { ts, versions } if versions >= STEPS_BEFORE_SEEK => self.seek(ts)?,
                LastChange::Exists { .. } | LastChange::Unknown => {}
            }
            next = self.next()?;
        }
        Ok(None)
    }
}

/// Returns [`Lock::last_change`] for a new lock on a key whose newest record is `newest`.
pub(super) fn last_change_after(newest: Option<&(TimeStamp, WriteRecord)>) -> LastChange {
    match newest {
        None => LastChange::NotExist,
        Some((ts, record)) if record.kind.is_data() => LastChange::Exists { ts: *ts, versions: 1 },
        Some((_, record)) => match record.last_change {
            LastChange::Exists { ts, versions } => LastChange::Exists { ts, versions: versions + 1 },
            other => other,
        },
    }
}
