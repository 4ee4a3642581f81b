//! Lets a node create each peer only once, and hold one peer of a region at a time.
//!
//! A split and a snapshot can both create a peer, on different cores. The parent's range usually keeps the snapshot
//! out, but merges and splits can move the new region out of that range while the parent lags. Whichever comes first
//! claims the peer here. The apply of a split cannot wait for core 0, so this is shared memory.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use base::{PeerId, RegionId};

/// The state of a peer. It only moves forward.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Presence {
    /// Only a corrupt log knows the peer. Its vote and its entries may be gone.
    Lost,
    Live,
    Destroyed,
}

/// The latest peer of each region on any shard of the node.
#[derive(Default)]
pub(crate) struct PeerRegistry(Mutex<BTreeMap<RegionId, (PeerId, Presence)>>);

impl PeerRegistry {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<RegionId, (PeerId, Presence)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records the state of `peer`, unless a later state or peer is known.
    pub(crate) fn record(&self, region: RegionId, peer: PeerId, presence: Presence) {
        let state = (peer, presence);
        self.lock().entry(region).and_modify(|last| *last = state.max(*last)).or_insert(state);
    }

    /// Returns whether the node has or has had `peer`, or a later one.
    pub(crate) fn knows(&self, region: RegionId, peer: PeerId) -> bool {
        self.lock().get(&region).is_some_and(|(last, _)| *last >= peer)
    }

    /// Returns whether the caller may create `peer`. It must then do so.
    pub(crate) fn claim(&self, region: RegionId, peer: PeerId) -> bool {
        let mut peers = self.lock();
        let is_free = peers.get(&region).is_none_or(|&(last, presence)| last < peer && presence != Presence::Live);
        if is_free {
            peers.insert(region, (peer, Presence::Live));
        }
        is_free
    }
}
