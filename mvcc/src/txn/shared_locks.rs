//! Shared locks (`compat/5-formats.md`, 5.3): several pessimistic transactions hold one key, and none can write it.
//!
//! ```text
//!  'H'  ['i' flags]  'h' count  count × (length, lock of kind Pessimistic or Lock)
//! ```
//!
//! An exclusive request that meets them makes them shrink-only. No transaction joins from then on, so the request cannot starve.
//! They are always stored, never only in the leader's memory, and reads ignore them.

use std::collections::BTreeMap;

use base::codec::DecodeError;
use bytes::Bytes;
use proto::kvrpcpb as kv;

use super::codec::{Parts, Writer};
use super::{Lock, LockKind, TimeStamp, lock};
use crate::ReadError;

const TAG: u8 = b'H';
const SHRINK_ONLY: u8 = 1;

/// The shared locks of one key. When stored, there is at least one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SharedLocks {
    /// No further transaction may join.
    pub is_shrink_only: bool,
    holders: BTreeMap<TimeStamp, Lock>,
}

impl SharedLocks {
    /// The lock of a transaction.
    pub fn get(&self, start_ts: TimeStamp) -> Option<&Lock> {
        self.holders.get(&start_ts)
    }

    /// Adds or replaces the lock of a transaction.
    pub fn put(&mut self, lock: Lock) {
        self.holders.insert(lock.start_ts, Lock { is_shared: true, ..lock });
    }

    pub(super) fn remove(&mut self, start_ts: TimeStamp) {
        self.holders.remove(&start_ts);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.holders.is_empty()
    }

    /// The stored form.
    pub fn encode(&self) -> Bytes {
        let mut out = Writer(Vec::new());
        out.byte(TAG);
        if self.is_shrink_only {
            out.byte(b'i').byte(SHRINK_ONLY);
        }
        out.byte(b'h').varint(self.holders.len() as u64);
        for lock in self.holders.values() {
            out.compact(&lock.encode());
        }
        out.finish()
    }

    /// What a client is told of them.
    pub fn info(&self, user_key: &Bytes) -> kv::LockInfo {
        shared_info(user_key, self.holders.values())
    }

    /// Decodes what follows the tag.
    fn decode(mut parts: Parts) -> Result<SharedLocks, DecodeError> {
        let mut shared = SharedLocks::default();
        while !parts.is_empty() {
            match parts.byte()? {
                b'i' => match parts.byte()? {
                    flags @ (0 | SHRINK_ONLY) => shared.is_shrink_only = flags == SHRINK_ONLY,
                    _ => return Err(DecodeError::Malformed),
                },
                b'h' => {
                    for lock in parts.list(|parts| lock::decode(Parts(parts.compact()?)))? {
                        if !matches!(lock.kind, LockKind::Pessimistic | LockKind::Lock) {
                            return Err(DecodeError::Malformed);
                        }
                        shared.put(lock);
                    }
                }
                _ => return Err(DecodeError::Malformed),
            }
        }
        if shared.is_empty() { Err(DecodeError::Malformed) } else { Ok(shared) }
    }
}

/// An entry of the lock column family.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyLocks {
    /// One transaction holds the key.
    Exclusive(Lock),
    /// One or more hold it in shared mode.
    Shared(SharedLocks),
}

impl KeyLocks {
    /// The locks behind their stored form.
    ///
    /// # Errors
    /// [`ReadError::Failed`] for a malformed entry, or one with unknown parts.
    pub fn decode(stored: &Bytes) -> Result<KeyLocks, ReadError> {
        if stored.first() != Some(&TAG) {
            return Lock::decode(stored).map(KeyLocks::Exclusive);
        }
        let error = |error| ReadError::Failed(format!("shared locks of {} bytes: {error}", stored.len()));
        SharedLocks::decode(Parts(stored.slice(1..))).map(KeyLocks::Shared).map_err(error)
    }

    /// The lock, unless it is shared.
    pub fn exclusive(self) -> Option<Lock> {
        match self {
            KeyLocks::Exclusive(lock) => Some(lock),
            KeyLocks::Shared(_) => None,
        }
    }

    /// The lock of each holder, by ascending `start_ts`.
    pub fn into_locks(self) -> impl Iterator<Item = Lock> {
        let (exclusive, shared) = match self {
            KeyLocks::Exclusive(lock) => (Some(lock), BTreeMap::new()),
            KeyLocks::Shared(shared) => (None, shared.holders),
        };
        exclusive.into_iter().chain(shared.into_values())
    }

    /// The transactions that hold the key, ascending.
    pub fn holders(&self) -> Vec<TimeStamp> {
        match self {
            KeyLocks::Exclusive(lock) => vec![lock.start_ts],
            KeyLocks::Shared(shared) => shared.holders.keys().copied().collect(),
        }
    }

    /// What a client is told of them.
    pub fn info(&self, user_key: &Bytes) -> kv::LockInfo {
        match self {
            KeyLocks::Exclusive(lock) => lock.info(user_key),
            KeyLocks::Shared(shared) => shared.info(user_key),
        }
    }
}

/// What a client is told of the locks that a [`LockScan`](super::LockScan) has found: one entry for each key.
pub fn lock_infos(found: &[(Bytes, Lock)]) -> Vec<kv::LockInfo> {
    let info = |of_key: &[(Bytes, Lock)]| match &of_key[0] {
        (key, lock) if lock.is_shared => shared_info(key, of_key.iter().map(|(_, lock)| lock)),
        (key, lock) => lock.info(key),
    };
    found.chunk_by(|a, b| a.0 == b.0).map(info).collect()
}

/// The lock of each transaction that `info` describes.
pub fn holder_infos(info: &kv::LockInfo) -> &[kv::LockInfo] {
    if info.shared_lock_infos.is_empty() { std::slice::from_ref(info) } else { &info.shared_lock_infos }
}

fn shared_info<'a>(user_key: &Bytes, locks: impl Iterator<Item = &'a Lock>) -> kv::LockInfo {
    kv::LockInfo {
        key: user_key.clone(),
        lock_type: kv::Op::SharedLock as i32,
        shared_lock_infos: locks.map(|lock| lock.info(user_key)).collect(),
        ..Default::default()
    }
}
