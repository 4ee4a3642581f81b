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
//RENAME Standing RegionStatus
pub struct Standing {
    term: u64,
    version: u64,
    //RENAME serves can_serve
    serves: bool,
    /// See [`PeerState::range_deletions`].
    //RENAME erasures range_deletions
    erasures: u64,
}

/// The waiters that watch the status of a shard's regions.
#[derive(Default)]
//RENAME Bystanders RegionWatchers
pub(crate) struct Bystanders {
    regions: RefCell<BTreeMap<RegionId, Watched>>,
    //RENAME next next_id
    next: Cell<u64>,
}

struct Watched {
    /// The status that the watchers saw; `None` if the shard had no peer.
    seen: Option<Standing>,
    watchers: BTreeMap<u64, oneshot::Sender<()>>,
}

/// Unregisters a watcher when dropped.
//RENAME Watch WatchGuard
struct Watch<'a> {
    //RENAME bystanders watchers
    bystanders: &'a Bystanders,
    region: RegionId,
    //RENAME name id
    name: u64,
}

impl Bystanders {
    /// Registers a watcher. The receiver completes when the status differs from `seen`, the current one.
    fn watch(&self, region: RegionId, seen: Option<Standing>) -> (Watch<'_>, oneshot::Receiver<()>) {
        let (sender, changed) = oneshot::channel();
        let id = self.next.replace(self.next.get() + 1);
        let mut regions = self.regions.borrow_mut();
        let watched = regions.entry(region).or_insert_with(|| Watched { seen, watchers: BTreeMap::new() });
        if watched.seen != seen {
            // The status has changed during the running turn. Dropping the old senders wakes their watchers.
            *watched = Watched { seen, watchers: BTreeMap::new() };
        }
        watched.watchers.insert(id, sender);
        (Watch { bystanders: self, region, name: id }, changed)
    }
}

impl Drop for Watch<'_> {
    fn drop(&mut self) {
        let mut regions = self.bystanders.regions.borrow_mut();
        let Some(watched) = regions.get_mut(&self.region) else { return };
        watched.watchers.remove(&self.name);
        if watched.watchers.is_empty() {
            regions.remove(&self.region);
        }
    }
}

impl PeerState {
    //RENAME standing status
    fn standing(&self) -> Standing {
        let is_closed = self.is_merging() || self.meta.region.is_in_flashback;
        let can_serve = matches!(self.phase, Phase::Serving | Phase::Frozen) && !is_closed && self.serves();
        Standing { term: self.term, version: self.meta.version(), serves: can_serve, erasures: self.erasures }
    }
}

impl Shard {
    /// Returns the status of `region`, or `None` if it has no peer on this shard or the shard has stopped.
    //RENAME standing region_status
    pub fn standing(&self, region: RegionId) -> Option<Standing> {
        let peers = self.peers.borrow();
        let peer = peers.get(&region).filter(|_| !self.finished.get())?;
        let status = peer.standing();
        Some(Standing { serves: status.serves && self.check_stall(peer).is_ok(), ..status })
    }

    /// Waits until the status of `region` differs from `seen`.
    //RENAME stands_otherwise wait_for_status_change
    pub async fn stands_otherwise(&self, region: RegionId, seen: Option<Standing>) {
        if self.standing(region) == seen {
            let (_watch, changed) = self.bystanders.watch(region, seen);
            // The sender signals by being dropped.
            let _ = changed.await;
        }
    }

    /// Records a range deletion in `region`, and wakes its watchers.
    //RENAME note_erasure record_range_deletion
    pub fn note_erasure(&self, region: RegionId) {
        if let Some(peer) = self.peers.borrow_mut().get_mut(&region) {
            peer.erasures += 1;
        }
        self.tell_bystanders();
    }

    /// Wakes the watchers of regions whose status has changed.
    ///
    /// Checks every watched region after each turn. There are few, because a wait lasts about a second.
    //RENAME tell_bystanders notify_watchers
    pub(crate) fn tell_bystanders(&self) {
        self.bystanders.regions.borrow_mut().retain(|region, watched| self.standing(*region) == watched.seen);
    }
}
