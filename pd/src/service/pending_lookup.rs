//! Delays region lookups whose result is about to change. This applies when the heartbeat stream of the leader's store
//! has just broken (at once when a node is killed), when a new PD leader has no heartbeat of the region yet, and when
//! no region covers the key.
//!
//! The remaining peers elect a leader within a second. A client that is given the dead leader retries with growing
//! backoff and learns of the new one up to half a second late. The lookup waits for the new leader's heartbeat instead,
//! for about one election at most. After that it returns the directory's current entry.
//!
//! After a split, a child whose leader has moved may send a heartbeat before the split is reported, which leaves the
//! other children's keys uncovered. Some clients give up if a key has no region, so these lookups wait too.

use base::Instant;
use executor::Notify;
use proto::metapb;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use super::Core;
use crate::directory::{Directory, Region};

/// How long lookups wait after a stream breaks or a hole appears: longer than an election, shorter than client
/// timeouts. A live store that is cut off only from PD delays lookups of its regions by this much, once.
//RENAME WAIT LOOKUP_WAIT
const WAIT: Duration = Duration::from_millis(1500);

/// The events that make lookups wait. Its size is bounded by the number of stores.
//RENAME Lost PendingLookups
pub(crate) struct Lost {
    /// The start of the term, when no region leader is known.
    //RENAME begun term_start
    begun: Instant,
    //RENAME since broken_at
    since: RefCell<BTreeMap<u64, Instant>>,
    /// When a heartbeat last left keys without a region.
    //RENAME hole hole_at
    hole: Cell<Option<Instant>>,
    //RENAME news region_reported
    news: Notify,
}

impl Lost {
    pub(super) fn new() -> Lost {
        Lost { begun: executor::now(), since: RefCell::default(), hole: Cell::default(), news: Notify::new() }
    }

    /// Records that the stream of `store` broke.
    //RENAME note stream_broken
    pub(super) fn note(&self, store: u64) {
        self.since.borrow_mut().insert(store, executor::now());
    }

    /// Records that `store` has a stream again.
    //RENAME found stream_restored
    pub(super) fn found(&self, store: u64) {
        self.since.borrow_mut().remove(&store);
    }

    /// Wakes the waiting lookups after a region was reported.
    pub(super) fn reported(&self, leaves_hole: bool) {
        if leaves_hole {
            self.hole.set(Some(executor::now()));
        }
        self.news.notify();
    }

    /// Waits for the next report if it may fill a hole. Returns false if there is no recent hole, or the lookup that
    /// began at `started` has waited long enough.
    //RENAME news_of_hole wait_for_hole_report
    pub(super) async fn news_of_hole(&self, started: Instant) -> bool {
        let Some(since) = self.hole.get() else { return false };
        let elapsed = executor::now().since(since.min(started));
        if elapsed >= WAIT {
            return false;
        }
        // The caller checks again, even after a timeout.
        let _ = executor::timeout(WAIT - elapsed, self.news.notified()).await;
        true
    }

    /// Returns how long to wait for a replacement of `leader`, or for any leader if it is `None`.
    //RENAME wait_for remaining_wait
    fn wait_for(&self, leader: Option<&metapb::Peer>) -> Option<Duration> {
        let Some(leader) = leader else {
            let remaining = WAIT.saturating_sub(executor::now().since(self.begun));
            return Some(remaining).filter(|remaining| !remaining.is_zero());
        };
        let mut since = self.since.borrow_mut();
        let store = leader.store_id;
        let elapsed = executor::now().since(*since.get(&store)?);
        if elapsed >= WAIT {
            since.remove(&store);
            return None;
        }
        Some(WAIT - elapsed)
    }
}

impl Core {
    /// Looks up a region. Waits for a heartbeat if the stream of its leader's store has just broken or the term is new.
    //RENAME led_region lookup_with_leader
    pub(super) async fn led_region(&self, find: impl Fn(&Directory) -> Option<Rc<Region>>) -> Option<Rc<Region>> {
        loop {
            let region = find(&self.directory.borrow());
            let Some(found) = &region else { return region };
            let Some(remaining) = self.lost.wait_for(found.leader.as_ref()) else { return region };
            // Check again, even after a timeout.
            let _ = executor::timeout(remaining, self.lost.news.notified()).await;
        }
    }
}
