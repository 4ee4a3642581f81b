//! The pessimistic locks that a leader keeps in memory.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use base::Instant;
use bytes::Bytes;
use mvcc::txn::PessimisticLocks as LockTable;
use mvcc::{Cf, Modify};
use proto::metapb;

use crate::peer::state::PeerState;

/// One region's in-memory locks.
#[derive(Default)]
pub(crate) struct PessimisticLocks {
    pub(crate) locks: LockTable,
    /// The bytes of all in-memory pessimistic locks on the node, including these; `None` before the first lock request.
    pub(crate) node_bytes: Option<Arc<AtomicUsize>>,
    /// Until then new locks are persisted instead of kept in memory.
    pub(crate) suspended_until: Option<Instant>,
    /// The locks are being persisted for a leader transfer.
    pub(crate) is_transferring: bool,
}

impl PessimisticLocks {
    pub(super) fn is_unused(&self) -> bool {
        self.locks.is_empty() && self.suspended_until.is_none() && !self.is_transferring
    }

    /// Calls `change` on the locks, and updates the node's total of lock bytes.
    pub(crate) fn change<T>(&mut self, change: impl FnOnce(&mut LockTable) -> T) -> T {
        let before = self.locks.bytes();
        let out = change(&mut self.locks);
        if let Some(node_bytes) = &self.node_bytes {
            node_bytes.fetch_add(self.locks.bytes().wrapping_sub(before), Ordering::Relaxed);
        }
        out
    }

    /// Drops all locks, as after a term change.
    pub(crate) fn clear(&mut self) {
        self.change(|locks| *locks = LockTable::default());
        self.suspended_until = None;
    }

    /// Drops the locks outside `region` after a split.
    pub(crate) fn retain_in_region(&mut self, region: &metapb::Region) {
        self.change(|locks| {
            let is_outside = |key: &Bytes| !base::keys::contains(&region.start_key, &region.end_key, key);
            let outside: Vec<Bytes> = locks.first_keys(usize::MAX).into_iter().filter(is_outside).collect();
            locks.remove_all(&outside);
        });
    }

    /// Drops the locks in `[start, end)` after a range deletion.
    pub(crate) fn remove_range(&mut self, start: &Bytes, end: &Bytes) {
        let removal = Modify::DeleteRange { cf: Cf::Lock, start: start.clone(), end: end.clone() };
        self.change(|locks| locks.remove_all(&locks.replaced_by(&[removal])));
    }
}

impl Drop for PessimisticLocks {
    fn drop(&mut self) {
        self.clear();
    }
}

impl PeerState {
    /// Returns whether new locks may stay in memory. Lifts an expired suspension unless an admin command is pending.
    pub(crate) fn accepts_memory_locks(&mut self) -> bool {
        let Some(until) = self.pessimistic_locks.suspended_until else { return true };
        // On a slow disk a split can outlast the suspension. The split would drop new locks in its children's ranges.
        if executor::now() < until || self.proposals.has_pending_admin() {
            return false;
        }
        self.pessimistic_locks.suspended_until = None;
        true
    }
}
