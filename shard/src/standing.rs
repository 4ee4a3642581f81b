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

use super::peer::{PeerState, Phase};
use super::shard::Shard;

/// The state of a region that waiters depend on. While it is unchanged, a lock's holder can still wake its waiters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RegionStatus {
    term: u64,
    version: u64,
    can_serve: bool,
    /// See [`PeerState::range_deletions`].
    range_deletions: u64,
}

/// The waiters that watch the status of a shard's regions.
#[derive(Default)]
pub(crate) struct RegionWatchers {
    regions: RefCell<BTreeMap<RegionId, Watched>>,
    next_id: Cell<u64>,
}

struct Watched {
    /// The status that the watchers saw; `None` if the shard had no peer.
    seen: Option<RegionStatus>,
    watchers: BTreeMap<u64, oneshot::Sender<()>>,
}

/// Unregisters a watcher when dropped.
struct WatchGuard<'a> {
    watchers: &'a RegionWatchers,
    region: RegionId,
    id: u64,
}

impl RegionWatchers {
    /// Registers a watcher. The receiver completes when the status differs from `seen`, the current one.
    fn watch(&self, region: RegionId, seen: Option<RegionStatus>) -> (WatchGuard<'_>, oneshot::Receiver<()>) {
        let (sender, changed) = oneshot::channel();
        let id = self.next_id.replace(self.next_id.get() + 1);
        let mut regions = self.regions.borrow_mut();
        let watched = regions.entry(region).or_insert_with(|| Watched { seen, watchers: BTreeMap::new() });
        if watched.seen != seen {
            // The status has changed during the running turn. Dropping the old senders wakes their watchers.
            *watched = Watched { seen, watchers: BTreeMap::new() };
        }
        watched.watchers.insert(id, sender);
        (WatchGuard { watchers: self, region, id }, changed)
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

impl PeerState {
    fn status(&self) -> RegionStatus {
        let is_closed = self.is_merging() || self.meta.region.is_in_flashback;
        let can_serve = matches!(self.phase, Phase::Serving | Phase::Frozen) && !is_closed && self.can_serve();
        RegionStatus { term: self.term, version: self.meta.version(), can_serve, range_deletions: self.range_deletions }
    }
}

impl Shard {
    /// Returns the status of `region`, or `None` if it has no peer on this shard or the shard has stopped.
    pub fn region_status(&self, region: RegionId) -> Option<RegionStatus> {
        let peers = self.peers.borrow();
        let peer = peers.get(&region).filter(|_| !self.finished.get())?;
        let status = peer.status();
        Some(RegionStatus { can_serve: status.can_serve && self.check_stall(peer).is_ok(), ..status })
    }

    /// Waits until the status of `region` differs from `seen`.
    pub async fn wait_for_status_change(&self, region: RegionId, seen: Option<RegionStatus>) {
        if self.region_status(region) == seen {
            let (_watch, changed) = self.watchers.watch(region, seen);
            // The sender signals by being dropped.
            let _ = changed.await;
        }
    }

    /// Records a range deletion in `region`, and wakes its watchers.
    pub fn record_range_deletion(&self, region: RegionId) {
        if let Some(peer) = self.peers.borrow_mut().get_mut(&region) {
            peer.range_deletions += 1;
        }
        self.notify_watchers();
    }

    /// Wakes the watchers of regions whose status has changed.
    ///
    /// Checks every watched region after each turn. There are few, because a wait lasts about a second.
    pub(crate) fn notify_watchers(&self) {
        self.watchers.regions.borrow_mut().retain(|region, watched| self.region_status(*region) == watched.seen);
    }
}
