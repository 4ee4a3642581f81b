//! Locks in TiKV's format. A lock is a transaction's intent to write a key, stored from prewrite to commit or rollback.
//!
//! TiKV stops decoding at an unknown tag. Basalt rejects the lock, because a rewrite would drop the unknown field.

use base::codec::DecodeError;
use bytes::Bytes;
use proto::kvrpcpb as kv;

use super::codec::{Decoder, LastChange, Writer};
use super::{TimeStamp, WriteKind};
use crate::ReadError;

/// The type of a lock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LockKind {
    /// Writes a value.
    #[default]
    Put,
    /// Deletes the key.
    Delete,
    /// Only blocks other writers until the commit.
    Lock,
    /// A pessimistic lock, which a later prewrite replaces.
    Pessimistic,
}

impl LockKind {
    fn tag(self) -> u8 {
        match self {
            LockKind::Put => b'P',
            LockKind::Delete => b'D',
            LockKind::Lock => b'L',
            LockKind::Pessimistic => b'S',
        }
    }

    fn from_tag(tag: u8) -> Result<LockKind, DecodeError> {
        match tag {
            b'P' => Ok(LockKind::Put),
            b'D' => Ok(LockKind::Delete),
            b'L' => Ok(LockKind::Lock),
            b'S' => Ok(LockKind::Pessimistic),
            _ => Err(DecodeError::Malformed),
        }
    }

    /// Returns the protocol's name for this kind.
    pub fn op(self) -> kv::Op {
        match self {
            LockKind::Put => kv::Op::Put,
            LockKind::Delete => kv::Op::Del,
            LockKind::Lock => kv::Op::Lock,
            LockKind::Pessimistic => kv::Op::PessimisticLock,
        }
    }

    /// Returns the kind of record that a commit writes. A pessimistic lock leaves none.
    pub fn committed(self) -> Option<WriteKind> {
        match self {
            LockKind::Put => Some(WriteKind::Put),
            LockKind::Delete => Some(WriteKind::Delete),
            LockKind::Lock => Some(WriteKind::Lock),
            LockKind::Pessimistic => None,
        }
    }
}

/// A lock. Its encoding omits optional fields that are zero or empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lock {
    /// The operation.
    pub kind: LockKind,
    /// The user key whose lock or record decides the transaction's outcome.
    pub primary: Bytes,
    /// The transaction.
    pub start_ts: TimeStamp,
    /// The TTL, counted from the physical time of `start_ts`.
    pub ttl_ms: u64,
    /// The value of a [`LockKind::Put`], if it is short.
    pub short_value: Option<Bytes>,
    /// The timestamp at which a pessimistic transaction last read the key; 0 for an optimistic one.
    pub for_update_ts: TimeStamp,
    /// The number of the transaction's keys in the region, as reported by the client.
    pub txn_size: u64,
    /// The lowest valid `commit_ts`.
    pub min_commit_ts: TimeStamp,
    /// Whether the transaction is committed as soon as all its locks are written.
    pub use_async_commit: bool,
    /// All other keys of an async-commit transaction, if this is its primary lock.
    pub secondaries: Vec<Bytes>,
    /// Other transactions that were rolled back on this key, and whose rollback record the commit may overwrite.
    pub rollback_ts: Vec<TimeStamp>,
    /// The key's last Put or Delete. The commit copies it into a record of kind [`WriteKind::Lock`].
    pub last_change: LastChange,
    /// The transaction's source, for CDC.
    pub txn_source: u64,
    /// Whether the lock was granted despite a commit above the requested `for_update_ts`.
    pub is_locked_with_conflict: bool,
    /// The flush number of a pipelined transaction; 0 for any other.
    pub generation: u64,
    /// Whether the lock belongs to a 1PC write in flight. Such a lock is never stored.
    pub is_one_pc: bool,
    /// Whether the lock is one of a key's [`SharedLocks`](super::SharedLocks). Not part of the lock's own encoding.
    pub is_shared: bool,
}

impl Lock {
    /// Creates a lock without optional fields.
    pub fn new(kind: LockKind, primary: Bytes, start_ts: TimeStamp, ttl_ms: u64) -> Lock {
        Lock { kind, primary, start_ts, ttl_ms, ..Lock::default() }
    }

    /// Returns whether the lock is pessimistic and not yet prewritten.
    pub fn is_pessimistic(&self) -> bool {
        self.kind == LockKind::Pessimistic
    }

    /// Returns whether the TTL has expired at `now`. Every lock has expired at [`TimeStamp::MAX`].
    pub fn has_expired(&self, now: TimeStamp) -> bool {
        self.start_ts.millis().saturating_add(self.ttl_ms) < now.millis() || now.is_max()
    }

    /// Returns the stored form.
    pub fn encode(&self) -> Bytes {
        let mut out = Writer(Vec::with_capacity(64 + self.primary.len()));
        out.byte(self.kind.tag()).compact(&self.primary).varint(self.start_ts.0).varint(self.ttl_ms);
        if let Some(value) = &self.short_value {
            out.short_value(value);
        }
        if !self.for_update_ts.is_zero() {
            out.byte(b'f').fixed(self.for_update_ts.0);
        }
        if self.txn_size > 0 {
            out.byte(b't').fixed(self.txn_size);
        }
        if !self.min_commit_ts.is_zero() {
            out.byte(b'c').fixed(self.min_commit_ts.0);
        }
        if self.use_async_commit {
            out.byte(b'a').varint(self.secondaries.len() as u64);
            for secondary in &self.secondaries {
                out.compact(secondary);
            }
        }
        if !self.rollback_ts.is_empty() {
            out.byte(b'r').varint(self.rollback_ts.len() as u64);
            for ts in &self.rollback_ts {
                out.fixed(ts.0);
            }
        }
        out.last_change(self.last_change);
        if self.txn_source != 0 {
            out.byte(b's').varint(self.txn_source);
        }
        if self.is_locked_with_conflict {
            out.byte(b'F');
        }
        if self.generation > 0 {
            out.byte(b'g').fixed(self.generation);
        }
        out.finish()
    }

    /// Decodes a stored lock.
    ///
    /// # Errors
    /// [`ReadError::Failed`] if the lock is malformed or has unknown fields.
    pub fn decode(stored: &Bytes) -> Result<Lock, ReadError> {
        let error = |error| ReadError::Failed(format!("invalid lock of {} bytes: {error}", stored.len()));
        decode(Decoder(stored.clone())).map_err(error)
    }

    /// Converts the lock for a response.
    pub fn info(&self, user_key: &Bytes) -> kv::LockInfo {
        kv::LockInfo {
            primary_lock: self.primary.clone(),
            lock_version: self.start_ts.0,
            key: user_key.clone(),
            lock_ttl: self.ttl_ms,
            txn_size: self.txn_size,
            lock_type: self.kind.op() as i32,
            lock_for_update_ts: self.for_update_ts.0,
            use_async_commit: self.use_async_commit,
            min_commit_ts: self.min_commit_ts.0,
            secondaries: self.secondaries.clone(),
            ..Default::default()
        }
    }
}

pub(super) fn decode(mut decoder: Decoder) -> Result<Lock, DecodeError> {
    let kind = LockKind::from_tag(decoder.byte()?)?;
    let primary = decoder.compact()?;
    let start_ts = TimeStamp(decoder.varint()?);
    // Very old locks have no TTL.
    let ttl_ms = if decoder.is_empty() { 0 } else { decoder.varint()? };
    let mut lock = Lock::new(kind, primary, start_ts, ttl_ms);
    while !decoder.is_empty() {
        match decoder.byte()? {
            b'v' => lock.short_value = Some(decoder.short_value()?),
            b'f' => lock.for_update_ts = decoder.ts()?,
            b't' => lock.txn_size = decoder.fixed()?,
            b'c' => lock.min_commit_ts = decoder.ts()?,
            b'a' => {
                lock.use_async_commit = true;
                lock.secondaries = decoder.list(Decoder::compact)?;
            }
            b'r' => lock.rollback_ts = decoder.list(Decoder::ts)?,
            b'l' => lock.last_change = decoder.last_change()?,
            b's' => lock.txn_source = decoder.varint()?,
            b'F' => lock.is_locked_with_conflict = true,
            b'g' => lock.generation = decoder.fixed()?,
            _ => return Err(DecodeError::Malformed),
        }
    }
    Ok(lock)
}
