//! Looks into one key's lock, records and values, and counts what it steps over.

use std::cell::Cell;

use bytes::Bytes;

use super::codec::LastChange;
use super::pessimistic_locks::LocksByKey;
use super::{KeyLocks, Lock, TimeStamp, WriteKind, WriteRecord, key};
use crate::{Cf, Cursor, ReadError, ReadView};

/// Records to step over before a seek is cheaper.
pub(super) const STEPS_BEFORE_SEEK: u64 = 8;

/// What reading took.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Seeks and point reads of the engine.
    pub seeks: u64,
    /// Entries that were looked at, those of old versions and rollbacks included.
    pub stepped: u64,
    /// Bytes of keys and values of those that were answered.
    pub bytes: u64,
}

/// A view with the eyes of a transaction. Cheap to make; it holds no cursor.
pub struct Reader<'v, V> {
    view: &'v V,
    seeks: Cell<u64>,
    stepped: Cell<u64>,
    limit: u64,
    /// Locks that are not in the view, but in the leader's memory.
    in_memory: Option<&'v LocksByKey>,
    met_stored_lock: Cell<bool>,
    unseen: Cell<TimeStamp>,
}

/// What became of a transaction on a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TxnRecord {
    /// It committed at `commit_ts`.
    Committed {
        /// When.
        commit_ts: TimeStamp,
    },
    /// It was rolled back: a record of its own, or a mark in another one's.
    RolledBack,
    /// Nothing is known.
    None {
        /// The commit of another transaction at our `start_ts`, where a rollback would have to stand, and the next newer
        /// commit of data, 0 if there is none.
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
    /// A reader of `view`.
    pub fn new(view: &'v V) -> Reader<'v, V> {
        Reader::limited(view, u64::MAX)
    }

    /// A reader of `view` that says [`ReadError::NotCached`] after `limit` steps: for a place where long work must not
    /// be done though all of it is in memory.
    pub fn limited(view: &'v V, limit: u64) -> Reader<'v, V> {
        let (seeks, stepped, met_stored_lock) = (Cell::new(0), Cell::new(0), Cell::new(false));
        Reader { view, seeks, stepped, limit, in_memory: None, met_stored_lock, unseen: Cell::default() }
    }

    /// The same, for which the locks of its keys that are in memory are as good as stored ones.
    pub fn beside(self, in_memory: &'v LocksByKey) -> Reader<'v, V> {
        Reader { in_memory: Some(in_memory), ..self }
    }

    /// Whether [`locks`](Self::locks) has found a stored one.
    pub fn met_stored_lock(&self) -> bool {
        self.met_stored_lock.get()
    }

    /// The newest commit that a command goes on over though it is above what its transaction has looked at; 0: there is none. Such a
    /// commit may have picked its timestamp itself, one above all that were given out: it must be given out before the command
    /// is carried out. Else this transaction may be given the same, and its record take the other one's place.
    pub fn unseen(&self) -> TimeStamp {
        self.unseen.get()
    }

    pub(super) fn note_unseen(&self, commit_ts: TimeStamp) {
        self.unseen.set(self.unseen.get().max(commit_ts));
    }

    /// What reading took so far. Bytes are for the caller to count.
    pub fn stats(&self) -> Stats {
        Stats { seeks: self.seeks.get(), stepped: self.stepped.get(), bytes: 0 }
    }

    pub(super) fn view(&self) -> &'v V {
        self.view
    }

    pub(super) fn count_seek(&self) {
        self.seeks.set(self.seeks.get() + 1);
    }

    /// Counts an entry that is about to be looked at.
    pub(super) fn step(&self) -> Result<(), ReadError> {
        let stepped = self.stepped.get() + 1;
        self.stepped.set(stepped);
        if stepped > self.limit { Err(ReadError::NotCached) } else { Ok(()) }
    }

    /// The exclusive lock of a key. Cost: as [`locks`](Self::locks).
    ///
    /// # Errors
    /// What the view said.
    pub fn lock(&self, encoded: &[u8]) -> Result<Option<Lock>, ReadError> {
        Ok(self.locks(encoded)?.and_then(KeyLocks::exclusive))
    }

    /// The exclusive lock of a key, whichever transaction holds it, or the shared lock of transaction `start_ts`.
    pub(super) fn lock_for(&self, encoded: &[u8], start_ts: TimeStamp) -> Result<Option<Lock>, ReadError> {
        Ok(match self.locks(encoded)? {
            Some(KeyLocks::Shared(shared)) => shared.get(start_ts).cloned(),
            other => other.and_then(KeyLocks::exclusive),
        })
    }

    /// The locks of a key. Cost: one point read, unless its lock is in memory.
    ///
    /// # Errors
    /// What the view said.
    pub fn locks(&self, encoded: &[u8]) -> Result<Option<KeyLocks>, ReadError> {
        if let Some(lock) = self.in_memory.and_then(|locks| locks.get(encoded)) {
            return Ok(Some(KeyLocks::Exclusive(lock.clone())));
        }
        self.count_seek();
        let Some(stored) = self.view.get(Cf::Lock, encoded)? else { return Ok(None) };
        self.met_stored_lock.set(true);
        KeyLocks::decode(&stored).map(Some)
    }

    /// The records of a key. Cost: one cursor.
    ///
    /// # Errors
    /// What the view said.
    pub fn versions<'r>(&'r self, encoded: &'r [u8]) -> Result<Versions<'r, 'v, V>, ReadError> {
        let cursor = self.view.versions(encoded)?;
        Ok(Versions { reader: self, cursor, encoded })
    }

    /// The newest record at or before `ts`. Cost: one seek.
    ///
    /// # Errors
    /// What the view said.
    pub fn newest(&self, encoded: &[u8], ts: TimeStamp) -> Result<Option<(TimeStamp, WriteRecord)>, ReadError> {
        let mut versions = self.versions(encoded)?;
        versions.seek(ts)?;
        versions.next()
    }

    /// The newest commit of data at or before `ts`, a removal included, a collected version not.
    ///
    /// # Errors
    /// What the view said.
    pub fn data(&self, encoded: &[u8], ts: TimeStamp) -> Result<Option<(TimeStamp, WriteRecord)>, ReadError> {
        let mut versions = self.versions(encoded)?;
        versions.seek(ts)?;
        versions.data(ts)
    }

    /// The value that a transaction put. Cost: nothing for a short value, else one point read.
    ///
    /// # Errors
    /// What the view said; [`ReadError::Failed`] if a long value is missing.
    pub fn value(&self, encoded: &[u8], short_value: Option<&Bytes>, start_ts: TimeStamp) -> Result<Bytes, ReadError> {
        if let Some(value) = short_value {
            return Ok(value.clone());
        }
        self.count_seek();
        let value = self.view.get(Cf::Default, &key::versioned(encoded, start_ts))?;
        value.ok_or_else(|| ReadError::Failed(format!("DefaultNotFound: no value of transaction {start_ts}")))
    }

    /// What became of transaction `start_ts` on this key.
    ///
    /// Cost: a step for each record from the newest down to `start_ts`: the commit may be anywhere in between.
    ///
    /// # Errors
    /// What the view said.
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
    /// Goes to the newest record at or before `ts`.
    pub(super) fn seek(&mut self, ts: TimeStamp) -> Result<(), ReadError> {
        self.reader.count_seek();
        self.cursor.seek(&key::versioned(self.encoded, ts))
    }

    /// The next older record, with the timestamp of its place.
    pub(super) fn next(&mut self) -> Result<Option<(TimeStamp, WriteRecord)>, ReadError> {
        self.reader.step()?;
        let Some((place, stored)) = self.cursor.next_entry()? else { return Ok(None) };
        let (_, ts) = key::split(&place)?;
        Ok(Some((ts, WriteRecord::decode(&stored)?)))
    }

    /// The newest commit of data at or before `ts`, and whether there is surely no newer one. Most reads are for the newest
    /// record, so that is where it looks first.
    pub(super) fn newest_data(&mut self, ts: TimeStamp) -> Result<(Option<(TimeStamp, WriteRecord)>, bool), ReadError> {
        self.seek(TimeStamp::MAX)?;
        let newest = self.next()?;
        if newest.as_ref().is_some_and(|(commit_ts, _)| *commit_ts > ts) {
            self.seek(ts)?;
            return Ok((self.data(ts)?, false));
        }
        Ok((self.data_from(newest, ts)?, true))
    }

    /// From here on, the first commit of data for a reader at `ts`.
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

/// What a record means for [`Lock::last_change`] of a lock that is put on top of it.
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
