//! The output of a command: its changes and its response.

use bytes::Bytes;

use super::{KeyLocks, Lock, Reader, SharedLocks, TimeStamp, WriteRecord, key};
use crate::{Cf, Modify, ReadError, ReadView};

/// A lock that a command releases. Used to wake its waiters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Released {
    /// The encoded key.
    pub key: Bytes,
    /// The transaction that held the lock.
    pub start_ts: TimeStamp,
    /// Its `commit_ts`; 0 if it did not commit.
    pub commit_ts: TimeStamp,
}

/// Changes of one command, to be replicated as one entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// The changes. If empty, nothing is replicated.
    pub changes: Vec<Modify>,
    /// Locks that are released once the changes are applied.
    pub released: Vec<Released>,
    /// The locks of an async commit or 1PC by encoded key, for `MemoryLocks`. Readers must check them until the changes
    /// are applied. They are not in-memory pessimistic locks.
    pub in_memory: Vec<(Bytes, Lock)>,
}

/// A command's changes, and the response to send once they are applied.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Planned<A> {
    /// The changes.
    pub plan: Plan,
    /// The response, without a region error.
    pub response: A,
}

impl Plan {
    pub(super) fn put_lock(&mut self, encoded: &Bytes, lock: &Lock) {
        self.changes.push(Modify::Put { cf: Cf::Lock, key: encoded.clone(), value: lock.encode() });
    }

    pub(super) fn put_shared(&mut self, encoded: &Bytes, shared: &SharedLocks) {
        self.changes.push(Modify::Put { cf: Cf::Lock, key: encoded.clone(), value: shared.encode() });
    }

    /// Removes one transaction's lock. A key with shared locks is released with the last of them.
    pub(super) fn release<V: ReadView>(
        &mut self,
        reader: &Reader<'_, V>,
        encoded: &Bytes,
        lock: &Lock,
        commit_ts: TimeStamp,
    ) -> Result<(), ReadError> {
        if !lock.is_shared {
            self.unlock(encoded, lock.start_ts, commit_ts);
            return Ok(());
        }
        // This plan may have removed other holders already.
        let puts_key = |change: &mut Modify| matches!(change, Modify::Put { cf: Cf::Lock, key, .. } if key == encoded);
        let planned_put = self.changes.extract_if(.., puts_key).next();
        let locks = match planned_put {
            Some(Modify::Put { value, .. }) => Some(KeyLocks::decode(&value)?),
            _ if self.released.iter().any(|released| released.key == encoded) => None,
            _ => reader.locks(encoded)?,
        };
        if let Some(KeyLocks::Shared(mut shared)) = locks {
            shared.remove(lock.start_ts);
            match shared.is_empty() {
                true => self.unlock(encoded, lock.start_ts, commit_ts),
                false => self.put_shared(encoded, &shared),
            }
        }
        Ok(())
    }

    /// Removes the key's entry in the lock CF.
    pub(super) fn unlock(&mut self, encoded: &Bytes, start_ts: TimeStamp, commit_ts: TimeStamp) {
        self.changes.push(Modify::Delete { cf: Cf::Lock, key: encoded.clone() });
        self.released.push(Released { key: encoded.clone(), start_ts, commit_ts });
    }

    pub(super) fn put_value(&mut self, encoded: &[u8], start_ts: TimeStamp, value: Bytes) {
        self.changes.push(Modify::Put { cf: Cf::Default, key: key::versioned(encoded, start_ts), value });
    }

    pub(super) fn delete_value(&mut self, encoded: &[u8], start_ts: TimeStamp) {
        self.changes.push(Modify::Delete { cf: Cf::Default, key: key::versioned(encoded, start_ts) });
    }

    pub(super) fn put_record(&mut self, encoded: &[u8], commit_ts: TimeStamp, record: &WriteRecord) {
        let key = key::versioned(encoded, commit_ts);
        self.changes.push(Modify::Put { cf: Cf::Write, key, value: record.encode() });
    }

    pub(super) fn delete_record(&mut self, encoded: &[u8], commit_ts: TimeStamp) {
        self.changes.push(Modify::Delete { cf: Cf::Write, key: key::versioned(encoded, commit_ts) });
    }
}
