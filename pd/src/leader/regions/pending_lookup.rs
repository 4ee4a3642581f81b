//! Delays region lookups whose result is about to change. This applies when the heartbeat stream from the store of the
//! region's leader has just broken (at once when a node is killed), when a new PD leader has no heartbeat of the region
//! yet, and when the key is in a *hole*: a range that no known region contains.
//!
//! After a node has died, the remaining peers elect a leader within a second. A client that is given the dead leader
//! retries with growing backoff and learns of the new one up to half a second late. The lookup waits for the new
//! leader's heartbeat instead, for about one election at most. After that it returns the region tree's current entry.
//!
//! After a split, a child whose leader has moved may send a heartbeat before the split is reported. The child replaces
//! its parent in the region tree, which leaves a hole where the other children belong. Some clients give up if a key
//! has no region, so these lookups wait too.

use super::Regions;
use base::Instant;
use executor::Notify;
use pd_core::region_tree::{Region, RegionTree};
use proto::metapb;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

/// How long lookups wait after a stream breaks or a hole appears: longer than an election, shorter than client
/// timeouts. A live store that is cut off only from PD delays lookups of its regions by this much, once.
const LOOKUP_WAIT: Duration = Duration::from_millis(1500);

/// The events that make lookups wait. Its size is bounded by the number of stores.
pub(crate) struct PendingLookups {
    /// The start of the term, when no region leader is known.
    term_start: Instant,
    /// When each store's heartbeat stream broke. A new stream removes the entry.
    stream_broken_at: RefCell<BTreeMap<u64, Instant>>,
    /// When a heartbeat last left keys without a region.
    hole_at: Cell<Option<Instant>>,
    region_reported: Notify,
}

impl PendingLookups {
    pub(super) fn new() -> PendingLookups {
        PendingLookups {
            term_start: executor::now(),
            stream_broken_at: RefCell::default(),
            hole_at: Cell::default(),
            region_reported: Notify::new(),
        }
    }

    pub(crate) fn stream_broken(&self, store: u64) {
        self.stream_broken_at.borrow_mut().insert(store, executor::now());
    }

    pub(crate) fn stream_restored(&self, store: u64) {
        self.stream_broken_at.borrow_mut().remove(&store);
    }

    /// Wakes the waiting lookups after a region was reported.
    pub(super) fn reported(&self, leaves_hole: bool) {
        if leaves_hole {
            self.hole_at.set(Some(executor::now()));
        }
        self.region_reported.notify();
    }

    /// Waits for the next report if it may fill a hole. Returns false if there is no recent hole, or the lookup that
    /// started at `started` has waited long enough.
    pub(crate) async fn wait_for_hole_report(&self, started: Instant) -> bool {
        let Some(since) = self.hole_at.get() else { return false };
        let elapsed = executor::now().since(since.min(started));
        if elapsed >= LOOKUP_WAIT {
            return false;
        }
        // The caller checks again, even after a timeout.
        let _ = executor::timeout(LOOKUP_WAIT - elapsed, self.region_reported.notified()).await;
        true
    }

    /// Returns how long to wait for a replacement of `leader`, or for any leader if it is `None`.
    fn remaining_wait(&self, leader: Option<&metapb::Peer>) -> Option<Duration> {
        let Some(leader) = leader else {
            let remaining = LOOKUP_WAIT.saturating_sub(executor::now().since(self.term_start));
            return Some(remaining).filter(|remaining| !remaining.is_zero());
        };
        let mut stream_broken_at = self.stream_broken_at.borrow_mut();
        let store = leader.store_id;
        let elapsed = executor::now().since(*stream_broken_at.get(&store)?);
        if elapsed >= LOOKUP_WAIT {
            stream_broken_at.remove(&store);
            return None;
        }
        Some(LOOKUP_WAIT - elapsed)
    }
}

impl Regions {
    /// Looks up a region. Waits for a heartbeat if the stream of its leader's store has just broken or the term is new.
    pub(crate) async fn lookup_with_leader(
        &self,
        find: impl Fn(&RegionTree) -> Option<Rc<Region>>,
    ) -> Option<Rc<Region>> {
        loop {
            let region = find(&self.tree());
            let Some(found) = &region else { return region };
            let Some(remaining) = self.lookups.remaining_wait(found.leader.as_ref()) else { return region };
            // Check again, even after a timeout.
            let _ = executor::timeout(remaining, self.lookups.region_reported.notified()).await;
        }
    }
}
