//! Shared locks in TiKV's format: several pessimistic transactions hold one key, and none can write it.
//!
//! ```text
//!  'H'  ['i' flags]  'h' count  count × (length, lock of kind Pessimistic or Lock)
//! ```
//!
//! An exclusive request that meets shared locks makes them shrink-only. No transaction can join after that, so the
//! request cannot starve. Shared locks are always stored, never only in memory, and reads ignore them.

use std::collections::BTreeMap;

use base::codec::DecodeError;
use bytes::Bytes;
use proto::kvrpcpb as kv;

use super::codec::{Decoder, Writer};
use super::{Lock, LockKind, TimeStamp, lock};
use crate::ReadError;

const TAG: u8 = b'H';
const SHRINK_ONLY: u8 = 1;

/// The shared locks of one key. A stored entry has at least one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SharedLocks {
    /// No further transaction may join.
    pub is_shrink_only: bool,
    holders: BTreeMap<TimeStamp, Lock>,
}

impl SharedLocks {
    /// Returns the lock of a transaction.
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

    /// Returns the stored form.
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

    /// Converts the locks for a response.
    pub fn info(&self, user_key: &Bytes) -> kv::LockInfo {
        shared_info(user_key, self.holders.values())
    }

    /// Decodes the bytes after the tag.
    fn decode(mut decoder: Decoder) -> Result<SharedLocks, DecodeError> {
        let mut shared = SharedLocks::default();
        while !decoder.is_empty() {
            match decoder.byte()? {
                b'i' => match decoder.byte()? {
                    flags @ (0 | SHRINK_ONLY) => shared.is_shrink_only = flags == SHRINK_ONLY,
                    _ => return Err(DecodeError::Malformed),
                },
                b'h' => {
                    for lock in decoder.list(|decoder| lock::decode(Decoder(decoder.compact()?)))? {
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

/// An entry of the lock CF.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyLocks {
    /// One transaction holds the key.
    Exclusive(Lock),
    /// One or more transactions hold the key in shared mode.
    Shared(SharedLocks),
}

impl KeyLocks {
    /// Decodes an entry of the lock CF.
    ///
    /// # Errors
    /// [`ReadError::Failed`] if the entry is malformed or has unknown fields.
    pub fn decode(stored: &Bytes) -> Result<KeyLocks, ReadError> {
        if stored.first() != Some(&TAG) {
            return Lock::decode(stored).map(KeyLocks::Exclusive);
        }
        let error = |error| ReadError::Failed(format!("invalid shared locks of {} bytes: {error}", stored.len()));
        SharedLocks::decode(Decoder(stored.slice(1..))).map(KeyLocks::Shared).map_err(error)
    }

    /// Returns the lock, unless it is shared.
    pub fn exclusive(self) -> Option<Lock> {
        match self {
            KeyLocks::Exclusive(lock) => Some(lock),
            KeyLocks::Shared(_) => None,
        }
    }

    /// Returns the lock of each holder, by ascending `start_ts`.
    pub fn into_locks(self) -> impl Iterator<Item = Lock> {
        let (exclusive, shared) = match self {
            KeyLocks::Exclusive(lock) => (Some(lock), BTreeMap::new()),
            KeyLocks::Shared(shared) => (None, shared.holders),
        };
        exclusive.into_iter().chain(shared.into_values())
    }

    /// Returns the transactions that hold the key, in ascending order.
    pub fn holders(&self) -> Vec<TimeStamp> {
        match self {
            KeyLocks::Exclusive(lock) => vec![lock.start_ts],
            KeyLocks::Shared(shared) => shared.holders.keys().copied().collect(),
        }
    }

    /// Converts the locks for a response.
    pub fn info(&self, user_key: &Bytes) -> kv::LockInfo {
        match self {
            KeyLocks::Exclusive(lock) => lock.info(user_key),
            KeyLocks::Shared(shared) => shared.info(user_key),
        }
    }
}

/// Converts the result of a [`LockScan`](super::LockScan) for a response, with one entry per key.
pub fn lock_infos(found: &[(Bytes, Lock)]) -> Vec<kv::LockInfo> {
    let info = |key_locks: &[(Bytes, Lock)]| match &key_locks[0] {
        (key, lock) if lock.is_shared => shared_info(key, key_locks.iter().map(|(_, lock)| lock)),
        (key, lock) => lock.info(key),
    };
    found.chunk_by(|a, b| a.0 == b.0).map(info).collect()
}

/// Returns the lock of each transaction that `info` describes.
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
