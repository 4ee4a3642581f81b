//! The range of an iterator that moves from the versions of one key to those of another.
//!
//! RocksDB allows a new upper bound before each seek, but the binding hides an iterator's options. The bound is therefore
//! rewritten in place, and padded with zeros. `prefix_same_as_start` cannot replace it: without a bound, a read steps
//! through the deleted ranges of later keys.

use std::sync::atomic::AtomicPtr;

use mvcc::txn::key::{self, TS_BYTES};
use rocksdb::ReadOptions;

/// Later keys may be this much longer than the first.
const SPARE_BYTES: usize = 64;

pub(super) struct VersionsRange {
    first: Vec<u8>,
    /// The buffer of the upper bound, which the options own. The atomic type only makes the pointer `Send` and `Sync`.
    upper: AtomicPtr<u8>,
    upper_len: usize,
}

impl VersionsRange {
    /// Bounds `options` to the versions of `key`.
    pub(super) fn install(options: &mut ReadOptions, key: &[u8]) -> VersionsRange {
        let (first, mut upper) = crate::versions_range(key);
        upper.extend([0; SPARE_BYTES]);
        let range = VersionsRange { first, upper: upper.as_mut_ptr().into(), upper_len: upper.len() };
        // The binding keeps this vector, and gives RocksDB its address.
        options.set_iterate_upper_bound(upper);
        range
    }

    /// Changes the key, unless it is too long. The iterator must seek next.
    ///
    /// # Safety
    /// The options still exist and have this bound, and no call uses them meanwhile.
    pub(super) unsafe fn move_to(&mut self, key: &[u8]) -> bool {
        // SAFETY: guaranteed by the caller.
        let (upper, end) =
            (unsafe { std::slice::from_raw_parts_mut(*self.upper.get_mut(), self.upper_len) }, key::after(key));
        let Some((bound, padding)) = upper.split_at_mut_checked(end.len()) else { return false };
        bound.copy_from_slice(&end);
        padding.fill(0);
        key.clone_into(&mut self.first);
        self.first.extend([0; TS_BYTES]);
        true
    }

    /// Returns the newest possible version.
    pub(super) fn first(&self) -> &[u8] {
        &self.first
    }
}
