//! Pessimistic locks that only their leader's memory has (`compat/6-transactions.md`, 6.10).
//!
//! Most of them live for milliseconds, until the prewrite comes. One that is not stored costs no entry in the log; one that is
//! lost costs nothing more than a look at the key's records, since its transaction has not written yet: the prewrite finds that
//! nobody else has written meanwhile, or fails.
//!
//! A lock is here or stored, never both: it is put here only where the command that plans it met no stored lock, and whatever
//! replaces it or removes it in the log is followed by [`PessimisticLocks::forget`]. Both happen under the latch of its key.
//! So a command that reads its keys' locks here first, and stored ones where there is none, sees what it would see if all were
//! stored.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{Lock, Whose, key};
use crate::{Cf, Modify, ReadError};

/// What a lock takes beside its keys.
const OVERHEAD_BYTES: usize = 256;

/// Locks by encoded key, as a [`Reader`](super::Reader) takes them.
pub type LocksByKey = BTreeMap<Bytes, Lock>;

/// One region's.
#[derive(Clone, Debug, Default)]
pub struct PessimisticLocks {
    locks: LocksByKey,
    bytes: usize,
}

impl PessimisticLocks {
    /// How many there are.
    pub fn len(&self) -> usize {
        self.locks.len()
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.locks.is_empty()
    }

    /// What they take, about.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Those of some encoded keys, for a command that holds their latches.
    pub fn of<'a>(&self, keys: impl IntoIterator<Item = &'a Bytes>) -> LocksByKey {
        if self.is_empty() {
            return LocksByKey::new();
        }
        keys.into_iter().filter_map(|key| Some((key.clone(), self.locks.get(key)?.clone()))).collect()
    }

    /// Those on encoded keys of `[start, end)`, an empty end is infinity, by the client's keys and in order.
    ///
    /// # Errors
    /// None, unless a key is no key.
    pub fn inside(&self, start: &[u8], end: &[u8], whose: &Whose) -> Result<Vec<(Bytes, Lock)>, ReadError> {
        let range = self.locks.range(Bytes::copy_from_slice(start)..);
        let range = range.take_while(|(key, _)| end.is_empty() || key.as_ref() < end);
        range
            .filter(|(_, lock)| whose.includes(lock))
            .map(|(encoded, lock)| Ok((key::decode(encoded)?, lock.clone())))
            .collect()
    }

    /// Takes a command's changes over, if they are about nothing but locks here and new pessimistic ones, and these grow by at
    /// most `room` bytes. The command has met no stored lock. False: nothing is changed here, and the changes go into the log.
    pub fn take(&mut self, changes: &[Modify], room: usize) -> bool {
        let mut growth = 0;
        let mut news = Vec::with_capacity(changes.len());
        for change in changes {
            match change {
                Modify::Put { cf: Cf::Lock, key, value } => match Lock::decode(value) {
                    Ok(lock) if lock.is_pessimistic() => {
                        growth += if self.locks.contains_key(key) { 0 } else { size_of(key, &lock) };
                        news.push((key, Some(lock)));
                    }
                    _ => return false,
                },
                Modify::Delete { cf: Cf::Lock, key } => news.push((key, None)),
                _ => return false,
            }
        }
        if growth > room {
            return false;
        }
        for (key, lock) in news {
            self.remove(key);
            if let Some(lock) = lock {
                self.bytes += size_of(key, &lock);
                self.locks.insert(key.clone(), lock);
            }
        }
        true
    }

    /// The keys whose locks here are void once `changes` are applied.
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

    /// Forgets the locks of these keys: from now on what is stored counts.
    pub fn forget<'a>(&mut self, keys: impl IntoIterator<Item = &'a Bytes>) {
        keys.into_iter().for_each(|key| self.remove(key));
    }

    /// The first `limit` keys.
    pub fn first(&self, limit: usize) -> Vec<Bytes> {
        self.locks.keys().take(limit).cloned().collect()
    }

    fn remove(&mut self, key: &Bytes) {
        if let Some(lock) = self.locks.remove(key) {
            self.bytes -= size_of(key, &lock);
        }
    }
}

/// The changes that store locks of [`PessimisticLocks::of`].
pub fn to_store(locks: &LocksByKey) -> Vec<Modify> {
    let put = |(key, lock): (&Bytes, &Lock)| Modify::Put { cf: Cf::Lock, key: key.clone(), value: lock.encode() };
    locks.iter().map(put).collect()
}

fn size_of(key: &Bytes, lock: &Lock) -> usize {
    OVERHEAD_BYTES + key.len() + lock.primary.len()
}
