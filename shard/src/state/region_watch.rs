//! Wakes lock and latch waiters when their region changes term or version, stops serving, or has a range deleted.
//!
//! Normally the request that releases a lock or latch wakes its waiters. That happens late or never once the region is
//! destroyed, migrated, split or merged, or has another leader, and a range deletion wakes no waiter. A waiter
//! therefore also watches the region's status, and repeats its region checks when the status changes.
//!
//! Statuses are compared at the end of each turn, so code that changes a region need not notify the waiters.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use base::RegionId;
use futures_channel::oneshot;

use crate::peer::RegionStatus;

/// The waiters that watch the status of a shard's regions.
#[derive(Default)]
pub(crate) struct RegionWatchers {
    regions: RefCell<BTreeMap<RegionId, WatchedRegion>>,
    next_id: Cell<u64>,
}

struct WatchedRegion {
    /// The status that the watchers saw; `None` if the shard had no peer.
    seen: Option<RegionStatus>,
    watchers: BTreeMap<u64, oneshot::Sender<()>>,
}

/// Unregisters a watcher when dropped.
pub(crate) struct WatchGuard<'a> {
    watchers: &'a RegionWatchers,
    region: RegionId,
    id: u64,
}

impl RegionWatchers {
    /// Registers a watcher. The receiver completes when the status differs from `seen`, the current one.
    pub(crate) fn watch(
        &self,
        region: RegionId,
        seen: Option<RegionStatus>,
    ) -> (WatchGuard<'_>, oneshot::Receiver<()>) {
        let (sender, changed) = oneshot::channel();
        let id = self.next_id.replace(self.next_id.get() + 1);
        let mut regions = self.regions.borrow_mut();
        let watched = regions.entry(region).or_insert_with(|| WatchedRegion { seen, watchers: BTreeMap::new() });
        if watched.seen != seen {
            // The status has changed during the running turn. Dropping the old senders wakes their watchers.
            *watched = WatchedRegion { seen, watchers: BTreeMap::new() };
        }
        watched.watchers.insert(id, sender);
        (WatchGuard { watchers: self, region, id }, changed)
    }

    /// Wakes the watchers of the regions whose `status` has changed.
    pub(crate) fn notify(&self, status: impl Fn(RegionId) -> Option<RegionStatus>) {
        self.regions.borrow_mut().retain(|region, watched| status(*region) == watched.seen);
    }
}

impl Drop for WatchGuard<'_> {
    fn drop(&mut self) {
        let mut regions = self.watchers.regions.borrow_mut();
        let Some(watched) = regions.get_mut(&self.region) else { return };
        watched.watchers.remove(&self.id);
        if watched.watchers.is_empty() {
            regions.remove(&self.region);
        }
    }
}
