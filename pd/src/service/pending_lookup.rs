//! What was just lost sight of, and those who ask for it: regions that a store led whose stream has broken, as that of a node
//! that was killed does at once, those of which nobody has told a placement driver that has just begun to lead, and keys that
//! no region covers.
//!
//! The others of the region elect within a second. A client that is told of the dead leader meanwhile tries it in vain and
//! comes back with longer and longer pauses, so that it hears of the new leader up to half a second late. Here it waits
//! for the new leader's report instead, for no longer than an election takes. The answer is then what it would have been.
//!
//! Of the regions that a split has made, one whose leader has moved at once may report before the split itself is reported.
//! Until then nobody is known for the keys of the others. Some clients give up where there is no region: they wait as well.

use base::Instant;
use executor::Notify;
use proto::metapb;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use super::Core;
use crate::directory::{Directory, Region};

/// How long after the break of a stream, or after a hole came to be, lookups wait: longer than an election takes, shorter than
/// clients do. A store that lives, and that only we do not hear, costs those who look its regions up that much once.
const WAIT: Duration = Duration::from_millis(1500);

/// See the module. Bounded by the number of stores.
pub(crate) struct Lost {
    /// When the term began, with nobody known to lead any region.
    begun: Instant,
    since: RefCell<BTreeMap<u64, Instant>>,
    /// When a report last left keys without a region.
    hole: Cell<Option<Instant>>,
    /// A region was reported.
    news: Notify,
}

impl Lost {
    /// Nobody has reported yet.
    pub(super) fn new() -> Lost {
        Lost { begun: executor::now(), since: RefCell::default(), hole: Cell::default(), news: Notify::new() }
    }

    /// The stream of `store` broke.
    pub(super) fn note(&self, store: u64) {
        self.since.borrow_mut().insert(store, executor::now());
    }

    /// `store` has a stream again.
    pub(super) fn found(&self, store: u64) {
        self.since.borrow_mut().remove(&store);
    }

    /// A region was reported: those who wait look again.
    pub(super) fn reported(&self, leaves_hole: bool) {
        if leaves_hole {
            self.hole.set(Some(executor::now()));
        }
        self.news.notify();
    }

    /// Waits for the next report if there may be one that fills a hole; false if there is nothing to wait for, or the lookup has
    /// waited since `begun` and long enough.
    pub(super) async fn news_of_hole(&self, begun: Instant) -> bool {
        let Some(since) = self.hole.get() else { return false };
        let passed = executor::now().since(since.min(begun));
        if passed >= WAIT {
            return false;
        }
        // Over or not, it is looked at again.
        let _ = executor::timeout(WAIT - passed, self.news.notified()).await;
        true
    }

    /// For how long it makes sense to wait for another leader than this one, or for any.
    fn wait_for(&self, leader: Option<&metapb::Peer>) -> Option<Duration> {
        let Some(leader) = leader else {
            let left = WAIT.saturating_sub(executor::now().since(self.begun));
            return Some(left).filter(|left| !left.is_zero());
        };
        let mut since = self.since.borrow_mut();
        let store = leader.store_id;
        let passed = executor::now().since(*since.get(&store)?);
        if passed >= WAIT {
            since.remove(&store);
            return None;
        }
        Some(WAIT - passed)
    }
}

impl Core {
    /// Looks a region up; while its leader's store has just been lost, or the term has just begun, waits for a leader's report.
    pub(super) async fn led_region(&self, find: impl Fn(&Directory) -> Option<Rc<Region>>) -> Option<Rc<Region>> {
        loop {
            let region = find(&self.directory.borrow());
            let Some(found) = &region else { return region };
            let Some(left) = self.lost.wait_for(found.leader.as_ref()) else { return region };
            // Over or not, it is looked at again.
            let _ = executor::timeout(left, self.lost.news.notified()).await;
        }
    }
}
