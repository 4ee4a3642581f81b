//! The rollback of a transaction on one key.
//!
//! A rollback writes a record at its `start_ts`, so that a late prewrite fails. A newer rollback collapses (deletes)
//! that record unless it is protected. Records that decide a transaction's outcome, such as the primary's, are
//! protected.
//!
//! If another transaction has committed at that timestamp, its commit record gets the overlapped rollback flag. If
//! another transaction may still commit there, the rollback is noted in that transaction's lock. Basalt does both for
//! every rollback. TiKV does so only for protected ones, which lets a late 1PC succeed after its client was told of the
//! rollback.

use bytes::Bytes;

use super::{Lock, LockKind, Plan, Reader, TimeStamp, TxnError, TxnRecord, WriteKind, WriteRecord};
use crate::{ReadError, ReadView};

/// The rollback of one transaction on one key.
pub(super) struct Rollback<'a> {
    pub(super) start_ts: TimeStamp,
    pub(super) user_key: &'a Bytes,
    pub(super) encoded: &'a Bytes,
    /// Whether to protect the record unconditionally.
    pub(super) protect: bool,
}

/// The status of a transaction that has no lock on the key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MissingLockStatus {
    Committed(TimeStamp),
    RolledBack,
    /// The transaction had no record, so the plan rolls it back.
    NoRecord,
}

impl Rollback<'_> {
    /// Removes the transaction's own lock and records the rollback.
    pub(super) fn with_lock<V: ReadView>(
        &self,
        reader: &Reader<'_, V>,
        plan: &mut Plan,
        lock: &Lock,
    ) -> Result<(), TxnError> {
        let overlapped = match reader.txn_record(self.encoded, self.start_ts)? {
            TxnRecord::None { overlapped } => overlapped,
            TxnRecord::RolledBack => {
                // The rollback is already recorded; the lock comes from a late request.
                return Ok(self.remove(reader, plan, lock)?);
            }
            TxnRecord::Committed { commit_ts } => {
                return Err(TxnError::Committed { start_ts: self.start_ts, commit_ts });
            }
        };
        let protected = self.protect || lock.primary == *self.user_key || lock.generation > 0;
        self.put(plan, protected, overlapped);
        if !self.protect {
            self.collapse(reader, plan)?;
        }
        Ok(self.remove(reader, plan, lock)?)
    }

    fn remove<V: ReadView>(&self, reader: &Reader<'_, V>, plan: &mut Plan, lock: &Lock) -> Result<(), ReadError> {
        if lock.kind == LockKind::Put && lock.short_value.is_none() {
            plan.delete_value(self.encoded, self.start_ts);
        }
        plan.release(reader, self.encoded, lock, TimeStamp::ZERO)
    }

    /// Returns the status of the transaction, which has no lock on the key, and rolls it back if it has no record.
    /// `other` is another transaction's lock on the key.
    pub(super) fn without_lock<V: ReadView>(
        &self,
        reader: &Reader<'_, V>,
        plan: &mut Plan,
        other: Option<&Lock>,
    ) -> Result<MissingLockStatus, ReadError> {
        match reader.txn_record(self.encoded, self.start_ts)? {
            TxnRecord::Committed { commit_ts } => Ok(MissingLockStatus::Committed(commit_ts)),
            TxnRecord::RolledBack => Ok(MissingLockStatus::RolledBack),
            TxnRecord::None { overlapped } => {
                if overlapped.is_none()
                    && let Some(lock) = other
                {
                    self.mark_other_lock(plan, lock);
                }
                self.put(plan, self.protect, overlapped);
                if !self.protect {
                    self.collapse(reader, plan)?;
                }
                Ok(MissingLockStatus::NoRecord)
            }
        }
    }

    /// Records the rollback in another transaction's lock, if that transaction may commit at this `start_ts`.
    fn mark_other_lock(&self, plan: &mut Plan, lock: &Lock) {
        let may_overlap = lock.use_async_commit && lock.min_commit_ts <= self.start_ts;
        if may_overlap && !lock.rollback_ts.contains(&self.start_ts) {
            let mut lock = lock.clone();
            lock.rollback_ts.push(self.start_ts);
            plan.put_lock(self.encoded, &lock);
        }
    }

    fn put(&self, plan: &mut Plan, protected: bool, overlapped: Option<(WriteRecord, TimeStamp)>) {
        match overlapped {
            None => {
                let record = WriteRecord::rollback(self.start_ts, protected);
                plan.put_record(self.encoded, self.start_ts, &record);
            }
            // A commit record has this timestamp and must not be lost.
            Some((mut record, newer)) => {
                record.has_overlapped_rollback = true;
                record.gc_fence = Some(newer);
                plan.put_record(self.encoded, self.start_ts, &record);
            }
        }
    }

    /// Removes the preceding record if it is an unprotected rollback.
    fn collapse<V: ReadView>(&self, reader: &Reader<'_, V>, plan: &mut Plan) -> Result<(), ReadError> {
        if let Some((ts, record)) = reader.newest(self.encoded, self.start_ts)?
            && ts < self.start_ts
            && record.kind == WriteKind::Rollback
            && !record.is_protected()
        {
            plan.delete_record(self.encoded, ts);
        }
        Ok(())
    }
}
