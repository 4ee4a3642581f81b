//! How a region stands at its peer here, for those who wait on its behalf.
//!
//! A request that waits for a lock is woken by whoever removes the lock, and one that waits for a latch by its holder. Neither
//! happens here, or not soon, once the region has ended, moved, split or merged, or is led by another peer; and whoever removes a
//! whole range wakes nobody. So such a request waits for that as well, and then looks at the region anew: the checks of that look
//! say what has become of it.
//!
//! Each turn compares at its end. So no place that changes something there has to think of those who wait.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use base::RegionId;
use futures_channel::oneshot;

use super::peer::{PeerState, Phase};
use super::shard::Shard;

/// What a request must not wait beyond. Two that are equal: nothing has happened in between that would keep a lock's holder
/// from finding who waits for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Standing {
    term: u64,
    version: u64,
    serves: bool,
    /// See [`PeerState::erasures`].
    erasures: u64,
}

/// Those who wait for regions of one shard to stand otherwise.
#[derive(Default)]
pub(crate) struct Bystanders {
    regions: RefCell<BTreeMap<RegionId, Watched>>,
    next: Cell<u64>,
}

struct Watched {
    /// As its watchers have seen it; `None`: no peer was here.
    seen: Option<Standing>,
    watchers: BTreeMap<u64, oneshot::Sender<()>>,
}

/// A watcher, forgotten when this is dropped.
struct Watch<'a> {
    bystanders: &'a Bystanders,
    region: RegionId,
    name: u64,
}

impl Bystanders {
    /// A word when `region` stands otherwise than `seen`, which is how it stands now.
    fn watch(&self, region: RegionId, seen: Option<Standing>) -> (Watch<'_>, oneshot::Receiver<()>) {
        let (sender, changed) = oneshot::channel();
        let name = self.next.replace(self.next.get() + 1);
        let mut regions = self.regions.borrow_mut();
        let watched = regions.entry(region).or_insert_with(|| Watched { seen, watchers: BTreeMap::new() });
        if watched.seen != seen {
            // The turn that changed it has not ended yet. Dropping a sender is a word, too.
            *watched = Watched { seen, watchers: BTreeMap::new() };
        }
        watched.watchers.insert(name, sender);
        (Watch { bystanders: self, region, name }, changed)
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
    fn standing(&self) -> Standing {
        let is_closed = self.is_merging() || self.meta.region.is_in_flashback;
        let serves = matches!(self.phase, Phase::Serving | Phase::Frozen) && !is_closed && self.serves();
        Standing { term: self.term, version: self.meta.version(), serves, erasures: self.erasures }
    }
}

impl Shard {
    /// How `region` stands; `None` if it has no peer here, or nobody would hear of it any more.
    pub fn standing(&self, region: RegionId) -> Option<Standing> {
        let peers = self.peers.borrow();
        let peer = peers.get(&region).filter(|_| !self.finished.get())?;
        let standing = peer.standing();
        Some(Standing { serves: standing.serves && self.check_stall(peer).is_ok(), ..standing })
    }

    /// Waits until `region` stands otherwise than it was `seen` to.
    pub async fn stands_otherwise(&self, region: RegionId, seen: Option<Standing>) {
        if self.standing(region) == seen {
            let (_watch, changed) = self.bystanders.watch(region, seen);
            // A sender that is gone has the same to say.
            let _ = changed.await;
        }
    }

    /// A range of `region` was removed.
    pub fn note_erasure(&self, region: RegionId) {
        if let Some(peer) = self.peers.borrow_mut().get_mut(&region) {
            peer.erasures += 1;
        }
        self.tell_bystanders();
    }

    /// Tells those who watch regions that stand otherwise now.
    ///
    /// Cost: a look at each region that is watched, at the end of each turn. They are few: who waits does so for a second.
    pub(crate) fn tell_bystanders(&self) {
        self.bystanders.regions.borrow_mut().retain(|region, watched| self.standing(*region) == watched.seen);
    }
}
