//! Errors of transaction commands, and their conversion to `KeyError`.

use bytes::Bytes;
use proto::kvrpcpb as kv;
use proto::kvrpcpb::write_conflict::Reason;

use super::TimeStamp;
use crate::ReadError;

/// A write conflict between two transactions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conflict {
    /// The transaction that failed.
    pub start_ts: TimeStamp,
    /// The `start_ts` of the conflicting transaction.
    pub conflict_ts: TimeStamp,
    /// Its `commit_ts`; 0 if it has not committed.
    pub conflict_commit_ts: TimeStamp,
    /// The user key.
    pub key: Bytes,
    /// The primary key of the transaction that failed.
    pub primary: Bytes,
    /// The check that found the conflict.
    pub reason: Reason,
}

/// A mutation's failed assertion about the existence of its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FailedAssertion {
    /// The assertion.
    pub assertion: kv::Assertion,
    /// The `start_ts` of the version that was found; 0 if the key has none.
    pub existing_start_ts: TimeStamp,
    /// The `commit_ts` of that version.
    pub existing_commit_ts: TimeStamp,
}

/// An error of a transaction command. `start_ts` identifies the transaction, and `key` is a user key.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[allow(missing_docs, reason = "the field names say it all")]
pub enum TxnError {
    /// The view failed. After [`ReadError::NotCached`] the caller runs the command again on the blocking pool.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// Another transaction holds the key.
    #[error("KeyIsLocked by transaction {}", .0.lock_version)]
    KeyIsLocked(Box<kv::LockInfo>),
    /// Another transaction wrote the key.
    #[error(
        "WriteConflict of transaction {} with {}, committed at {}: {}",
        .0.start_ts, .0.conflict_ts, .0.conflict_commit_ts, .0.reason.as_str_name()
    )]
    WriteConflict(Box<Conflict>),
    /// The key must not exist, but it does.
    #[error("AlreadyExist")]
    AlreadyExist { key: Bytes },
    /// A mutation's assertion failed.
    #[error("AssertionFailed: {failed:?} of transaction {start_ts}")]
    AssertionFailed { start_ts: TimeStamp, key: Bytes, failed: FailedAssertion },
    /// A commit found neither a lock nor a commit record. Clients match on the name in the message.
    #[error("TxnLockNotFound: transaction {start_ts} has no lock to commit at {commit_ts}")]
    TxnLockNotFound { start_ts: TimeStamp, commit_ts: TimeStamp, key: Bytes },
    /// The key has neither a lock nor a record of the transaction.
    #[error("TxnNotFound: transaction {start_ts} has no lock or record")]
    TxnNotFound { start_ts: TimeStamp, key: Bytes },
    /// The `commit_ts` is below the lock's `min_commit_ts`, which a reader may have pushed.
    #[error("CommitTsExpired: transaction {start_ts} may not commit at {commit_ts}, below {min_commit_ts}")]
    CommitTsExpired { start_ts: TimeStamp, commit_ts: TimeStamp, key: Bytes, min_commit_ts: TimeStamp },
    /// A rollback found that the transaction is committed.
    #[error("Committed: transaction {start_ts} is committed at {commit_ts}")]
    Committed { start_ts: TimeStamp, commit_ts: TimeStamp },
    /// A pessimistic transaction has lost its lock.
    #[error("PessimisticLockNotFound: transaction {start_ts} has lost its lock")]
    PessimisticLockNotFound { start_ts: TimeStamp, key: Bytes },
    /// A pessimistic transaction requested a lock after its rollback.
    #[error("PessimisticLockRolledBack: transaction {start_ts} was rolled back")]
    PessimisticLockRolledBack { start_ts: TimeStamp, key: Bytes },
    /// A pessimistic request met the transaction's optimistic lock, or vice versa. `is_pessimistic` describes the lock.
    #[error("LockTypeNotMatch: the lock of transaction {start_ts} has the wrong type (pessimistic: {is_pessimistic})")]
    LockTypeNotMatch { start_ts: TimeStamp, key: Bytes, is_pessimistic: bool },
    /// The `commit_ts` is not above the `start_ts`.
    #[error("InvalidTxnTso: transaction {start_ts} cannot commit at {commit_ts}")]
    InvalidTxnTso { start_ts: TimeStamp, commit_ts: TimeStamp },
    /// The key is not the transaction's primary.
    #[error("PrimaryMismatch of transaction {}", .0.lock_version)]
    PrimaryMismatch(Box<kv::LockInfo>),
    /// Transactions wait for each other in a cycle.
    #[error("Deadlock with transaction {}", .0.lock_ts)]
    Deadlock(Box<kv::Deadlock>),
    /// The request is invalid.
    #[error("{0}")]
    Invalid(String),
}

impl TxnError {
    pub(super) fn shared_primary() -> TxnError {
        TxnError::Invalid("the primary key cannot have a shared lock: lock it exclusively".into())
    }

    pub(super) fn lock_upgrade(start_ts: TimeStamp) -> TxnError {
        TxnError::Invalid(format!(
            "transaction {start_ts} cannot upgrade its shared lock: lock a key exclusively from the start to write it"
        ))
    }

    /// Converts the error for a response.
    pub fn key_error(&self) -> kv::KeyError {
        let mut out = kv::KeyError::default();
        match self {
            TxnError::KeyIsLocked(info) => out.locked = Some((**info).clone()),
            TxnError::WriteConflict(conflict) => {
                out.retryable = self.to_string();
                out.conflict = Some(kv::WriteConflict {
                    start_ts: conflict.start_ts.0,
                    conflict_ts: conflict.conflict_ts.0,
                    key: conflict.key.clone(),
                    primary: conflict.primary.clone(),
                    conflict_commit_ts: conflict.conflict_commit_ts.0,
                    reason: conflict.reason as i32,
                });
            }
            TxnError::AlreadyExist { key } => out.already_exist = Some(kv::AlreadyExist { key: key.clone() }),
            TxnError::AssertionFailed { start_ts, key, failed } => {
                out.assertion_failed = Some(kv::AssertionFailed {
                    start_ts: start_ts.0,
                    key: key.clone(),
                    assertion: failed.assertion as i32,
                    existing_start_ts: failed.existing_start_ts.0,
                    existing_commit_ts: failed.existing_commit_ts.0,
                });
            }
            TxnError::TxnLockNotFound { .. } => out.retryable = self.to_string(),
            TxnError::TxnNotFound { start_ts, key } => {
                out.txn_not_found = Some(kv::TxnNotFound { start_ts: start_ts.0, primary_key: key.clone() });
            }
            TxnError::CommitTsExpired { start_ts, commit_ts, key, min_commit_ts } => {
                out.commit_ts_expired = Some(kv::CommitTsExpired {
                    start_ts: start_ts.0,
                    attempted_commit_ts: commit_ts.0,
                    key: key.clone(),
                    min_commit_ts: min_commit_ts.0,
                });
            }
            TxnError::PrimaryMismatch(info) => {
                out.primary_mismatch = Some(kv::PrimaryMismatch { lock_info: Some((**info).clone()) });
            }
            TxnError::Deadlock(deadlock) => out.deadlock = Some((**deadlock).clone()),
            TxnError::Read(_)
            | TxnError::Committed { .. }
            | TxnError::PessimisticLockNotFound { .. }
            | TxnError::PessimisticLockRolledBack { .. }
            | TxnError::LockTypeNotMatch { .. }
            | TxnError::InvalidTxnTso { .. }
            | TxnError::Invalid(_) => out.abort = self.to_string(),
        }
        out
    }
}
