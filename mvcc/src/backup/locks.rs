//! Finds the locks that block a transactional backup.

use proto::kvrpcpb::LockInfo;

use crate::raw::Step;
use crate::txn::{KeyLocks, ReadOptions, TxnError, key};
use crate::{Cf, Cursor, ReadError, ReadView};

/// The check stops after this many blocking locks. A client resolves all that it gets before it asks again.
const LOCKS_MAX: usize = 256;

/// A scan of the lock CF. A backup file needs a commit timestamp for each value, so the locks of transactions that are
/// known to have committed block it too.
pub struct LockCheck<C> {
    cursor: C,
    options: ReadOptions,
    blocking: Vec<LockInfo>,
}

impl<C: Cursor> LockCheck<C> {
    /// Starts a check of the encoded range `[lower, upper)` for a read with `options`.
    ///
    /// # Errors
    /// If the view fails.
    pub fn new<V: ReadView<Cursor = C>>(
        view: &V,
        (lower, upper): (&[u8], &[u8]),
        options: ReadOptions,
    ) -> Result<LockCheck<C>, ReadError> {
        Ok(LockCheck { cursor: view.cursor(Cf::Lock, lower, upper)?, options, blocking: Vec::new() })
    }

    /// Reads at most `entries` locks.
    ///
    /// # Errors
    /// If the view fails or a lock is malformed. The check cannot continue.
    pub fn step(&mut self, entries: u64) -> Result<Step, ReadError> {
        for _ in 0..entries {
            let Some((encoded, stored)) = self.cursor.next_entry()? else { return Ok(Step::Done) };
            if let Some(lock) = KeyLocks::decode(&stored)?.exclusive()
                && let Err(TxnError::KeyIsLocked(info)) = self.options.check_memory(&lock, &key::decode(&encoded)?)
            {
                self.blocking.push(*info);
            }
            if self.blocking.len() >= LOCKS_MAX {
                return Ok(Step::Done);
            }
        }
        Ok(Step::More)
    }

    /// Returns the blocking locks in key order: all of them, or the first 256.
    pub fn into_locks(self) -> Vec<LockInfo> {
        self.blocking
    }
}
