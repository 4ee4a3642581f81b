//! In-memory pessimistic locks, which only the leader has.
//!
//! Most pessimistic locks live for milliseconds, until the prewrite. Keeping them in memory saves a Raft entry. Losing
//! one is safe, because its transaction has not written yet: the prewrite checks the key's write records, and fails if
//! another transaction has written meanwhile.
//!
//! A lock is either in memory or stored, never both. It is inserted only if its command met no stored lock, and every
//! Raft write that replaces or removes it is followed by [`PessimisticLocks::remove_all`]. Both happen under the key's
//! latch. A command that checks memory first and then the engine therefore sees the same locks as if all were stored.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{Lock, LockFilter, key};
use crate::{Cf, Modify, ReadError};

/// The estimated size of a lock, excluding its key and primary.
const OVERHEAD_BYTES: usize = 256;

/// Locks by encoded key, as a [`Reader`](super::Reader) takes them.
pub type LocksByKey = BTreeMap<Bytes, Lock>;

/// The in-memory pessimistic locks of one region.
#[derive(Clone, Debug, Default)]
pub struct PessimisticLocks {
    locks: LocksByKey,
    bytes: usize,
}

impl PessimisticLocks {
    /// Returns the number of locks.
    pub fn len(&self) -> usize {
        self.locks.len()
    }

    /// Returns whether the table is empty.
    pub fn is_empty(&self) -> bool {
        self.locks.is_empty()
    }

    /// Returns the estimated memory usage.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the locks of these encoded keys, for a command that holds their latches.
    pub fn get_all<'a>(&self, keys: impl IntoIterator<Item = &'a Bytes>) -> LocksByKey {
        if self.is_empty() {
            return LocksByKey::new();
        }
        keys.into_iter().filter_map(|key| Some((key.clone(), self.locks.get(key)?.clone()))).collect()
    }

    /// Returns the matching locks in the encoded range `[start, end)` by user key. An empty `end` is unbounded.
    ///
    /// # Errors
    /// If a key is malformed.
    pub fn in_range(&self, start: &[u8], end: &[u8], filter: &LockFilter) -> Result<Vec<(Bytes, Lock)>, ReadError> {
        let range = self.locks.range(Bytes::copy_from_slice(start)..);
        let range = range.take_while(|(key, _)| end.is_empty() || key.as_ref() < end);
        range
            .filter(|(_, lock)| filter.includes(lock))
            .map(|(encoded, lock)| Ok((key::decode(encoded)?, lock.clone())))
            .collect()
    }

    /// Applies changes in memory if they only put pessimistic locks or delete locks, and add at most `quota` bytes. The
    /// command must not have met a stored lock. If it returns false, nothing has changed, and the caller proposes the
    /// changes through Raft.
    pub fn try_apply(&mut self, changes: &[Modify], quota: usize) -> bool {
        let mut growth = 0;
        let mut updates = Vec::new();
        for change in changes {
            match change {
                Modify::Put { cf: Cf::Lock, key, value } => match Lock::decode(value) {
                    Ok(lock) if lock.is_pessimistic() => {
                        growth += if self.locks.contains_key(key) { 0 } else { lock_size(key, &lock) };
                        updates.push((key, Some(lock)));
                    }
                    _ => return false,
                },
                Modify::Delete { cf: Cf::Lock, key } => updates.push((key, None)),
                _ => return false,
            }
            if growth > quota {
                return false;
            }
        }
        for (key, lock) in updates {
            self.remove(key);
            if let Some(lock) = lock {
                self.bytes += lock_size(key, &lock);
                self.locks.insert(key.clone(), lock);
            }
        }
        true
    }

    /// Returns the keys whose in-memory locks become invalid once `changes` are applied.
    pub fn replaced_by(&self, changes: &[Modify]) -> Vec<Bytes> {
        let mut out = Vec::new();
        if self.is_empty() {
            return out;
        }
        for change in changes.iter().filter(|change| change.cf() == Cf::Lock) {
            match change {
                Modify::Put { key, .. } | Modify::Delete { key, .. } => {
                    out.extend(self.locks.contains_key(key).then(|| key.clone()));
                }
                Modify::DeleteRange { start, end, .. } => {
                    out.extend(self.locks.keys().filter(|key| base::keys::contains(start, end, key)).cloned());
                }
            }
        }
        out
    }

    /// Removes the locks of these keys, so that commands see the stored locks.
    pub fn remove_all<'a>(&mut self, keys: impl IntoIterator<Item = &'a Bytes>) {
        keys.into_iter().for_each(|key| self.remove(key));
    }

    /// Returns the first `limit` keys.
    pub fn first_keys(&self, limit: usize) -> Vec<Bytes> {
        self.locks.keys().take(limit).cloned().collect()
    }

    fn remove(&mut self, key: &Bytes) {
        if let Some(lock) = self.locks.remove(key) {
            self.bytes -= lock_size(key, &lock);
        }
    }
}

/// Returns the changes that write `locks` to the lock CF.
pub fn to_modifies(locks: &LocksByKey) -> Vec<Modify> {
    let put = |(key, lock): (&Bytes, &Lock)| Modify::Put { cf: Cf::Lock, key: key.clone(), value: lock.encode() };
    locks.iter().map(put).collect()
}

fn lock_size(key: &Bytes, lock: &Lock) -> usize {
    OVERHEAD_BYTES + key.len() + lock.primary.len()
}
