//! Lets a compaction filter read the database that it compacts.
//!
//! Closing a database waits for its compactions, so a compaction must never own the last reference to it. A filter only
//! borrows the database under a lock, and the database's owner disconnects the filters before it closes it.

use std::sync::{Arc, PoisonError, RwLock};

use mvcc::Cf;
use rocksdb::DB;

/// The filters' access to one instance of a database.
#[derive(Clone, Default)]
pub(super) struct Lookup(Arc<RwLock<Option<Arc<DB>>>>);

/// Lookups reach the database while this guard exists.
pub(super) struct LookupGuard(Lookup);

impl Lookup {
    pub(super) fn connect(self, db: &Arc<DB>) -> LookupGuard {
        self.set(Some(db.clone()));
        LookupGuard(self)
    }

    /// Returns whether the write CF has `key`; `false` if it cannot be read. Blocks.
    pub(super) fn has_write_record(&self, key: &[u8]) -> bool {
        let db = self.0.read().unwrap_or_else(PoisonError::into_inner);
        let Some(db) = db.as_deref() else { return false };
        db.cf_handle(Cf::Write.name()).is_some_and(|cf| matches!(db.get_pinned_cf(cf, key), Ok(Some(_))))
    }

    fn set(&self, db: Option<Arc<DB>>) {
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = db;
    }
}

impl Drop for LookupGuard {
    fn drop(&mut self) {
        self.0.set(None);
    }
}
