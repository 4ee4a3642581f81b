//! Takes back the writes after a timestamp. Unlike a flashback it adds no versions, which would hide those of a mirror.

use bytes::Bytes;
use mvcc::txn::{KeyLocks, Reader, TimeStamp, WriteRecord, key};
use mvcc::{Cf, Cursor as _, Modify, ReadError, ReadView};

/// The least that a change counts towards the size of a plan.
const CHANGE_BYTES: usize = 32;

/// A plan that removes locks, and versions above a timestamp. It must be written atomically.
#[derive(Debug, Default)]
pub struct Rewind {
    /// The changes so far.
    pub changes: Vec<Modify>,
    /// The number of locks and versions that they remove.
    pub removed: u64,
    /// The highest timestamp of those versions.
    pub max_ts: u64,
    /// Whether one of them is a put or a delete, and not only the record of a rollback or a lock.
    pub removes_data: bool,
    bytes: usize,
    bytes_max: usize,
}

impl Rewind {
    /// Starts a plan of about `bytes_max`.
    pub fn new(bytes_max: usize) -> Rewind {
        Rewind { bytes_max, ..Rewind::default() }
    }

    /// Removes the locks of the encoded range `[start, end)`. Returns whether all have fitted.
    pub fn remove_locks(&mut self, view: &impl ReadView, start: &[u8], end: &[u8]) -> Result<bool, ReadError> {
        let mut cursor = view.cursor(Cf::Lock, start, end)?;
        while let Some((encoded, stored)) = cursor.next_entry()? {
            if self.is_full() {
                return Ok(false);
            }
            if let Some(lock) = KeyLocks::decode(&stored)?.exclusive().filter(|lock| lock.short_value.is_none()) {
                self.delete(Cf::Default, key::versioned(&encoded, lock.start_ts));
            }
            self.delete(Cf::Lock, encoded);
            self.removed += 1;
        }
        Ok(true)
    }

    /// Removes the versions among `candidates`, which are the stored keys of `cf` above `ts`, in order. Returns the first
    /// one that has not fitted.
    pub fn remove_versions(
        &mut self,
        view: &impl ReadView,
        (cf, ts): (Cf, TimeStamp),
        candidates: impl Iterator<Item = Result<Option<Bytes>, ReadError>>,
    ) -> Result<Option<Bytes>, ReadError> {
        let mut unfenced = Bytes::new();
        for stored_key in candidates.filter_map(Result::transpose) {
            let stored_key = stored_key?;
            let Some(stored) = view.get(cf, &stored_key)? else { continue };
            if self.is_full() {
                return Ok(Some(stored_key));
            }
            let (encoded, commit_ts) = key::split(&stored_key)?;
            if cf == Cf::Write {
                let record = WriteRecord::decode(&stored)?;
                self.removes_data |= record.kind.is_data();
                if record.has_long_value() {
                    self.delete(Cf::Default, key::versioned(encoded, record.start_ts));
                }
                if unfenced != encoded {
                    self.clear_fence(view, encoded, ts)?;
                    unfenced = stored_key.slice_ref(encoded);
                }
            }
            self.removes_data |= cf != Cf::Write;
            self.delete(cf, stored_key);
            (self.removed, self.max_ts) = (self.removed + 1, self.max_ts.max(commit_ts.0));
        }
        Ok(None)
    }

    /// A GC fence that names a removed version would hide the version that is then the newest.
    fn clear_fence(&mut self, view: &impl ReadView, encoded: &[u8], ts: TimeStamp) -> Result<(), ReadError> {
        let newest = Reader::new(view).data(encoded, ts)?;
        if let Some((commit_ts, record)) = newest.filter(|(_, record)| record.gc_fence.is_some_and(|fence| fence > ts))
        {
            let value = WriteRecord { gc_fence: Some(TimeStamp::ZERO), ..record }.encode();
            self.add(Modify::Put { cf: Cf::Write, key: key::versioned(encoded, commit_ts), value });
        }
        Ok(())
    }

    fn is_full(&self) -> bool {
        self.bytes >= self.bytes_max.max(1)
    }

    fn delete(&mut self, cf: Cf, key: Bytes) {
        self.add(Modify::Delete { cf, key });
    }

    fn add(&mut self, change: Modify) {
        self.bytes += CHANGE_BYTES + change.data_bytes();
        self.changes.push(change);
    }
}
