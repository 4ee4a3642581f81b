//! The regions that GC sweeps first, because their old versions slow down reads.

use std::cell::RefCell;
use std::collections::BTreeSet;

use base::RegionId;

/// The regions whose reads have skipped many old versions.
#[derive(Default)]
pub(crate) struct GcQueue(RefCell<BTreeSet<RegionId>>);

impl GcQueue {
    pub(crate) fn push(&self, region: RegionId) {
        self.0.borrow_mut().insert(region);
    }

    pub(crate) fn pop(&self) -> Option<RegionId> {
        self.0.borrow_mut().pop_first()
    }
}
