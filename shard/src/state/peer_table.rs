//! The peers and tombstones of a shard.

use std::cell::{Cell, Ref, RefCell, RefMut};
use std::collections::BTreeMap;
use std::ops::{Deref, RangeFrom};

use base::RegionId;

use crate::peer::{PeerState, Phase};
use crate::state::wakeups::Wakeups;
use crate::types::{ActiveRegions, LoadCounter, RegionError, Tombstone, Tombstones};

/// A shard's peers, the tombstones of its destroyed peers, and the count of the events that changed them.
///
/// No borrow of the peers may be held across an await.
pub(crate) struct PeerTable {
    peers: RefCell<BTreeMap<RegionId, PeerState>>,
    /// The highest destroyed peer of each region.
    tombstones: RefCell<Tombstones>,
    last_event: Cell<u64>,
    loaded: ActiveRegions,
    pub(crate) wakeups: Wakeups,
}

/// Mutable access to the peers, which cannot add or remove any.
pub(crate) struct PeersMut<'a>(RefMut<'a, BTreeMap<RegionId, PeerState>>);

impl Deref for PeersMut<'_> {
    type Target = BTreeMap<RegionId, PeerState>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl PeersMut<'_> {
    pub(crate) fn get_mut(&mut self, region: &RegionId) -> Option<&mut PeerState> {
        self.0.get_mut(region)
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = (&RegionId, &mut PeerState)> {
        self.0.iter_mut()
    }

    pub(crate) fn values_mut(&mut self) -> impl Iterator<Item = &mut PeerState> {
        self.0.values_mut()
    }

    pub(crate) fn range_mut(
        &mut self,
        range: RangeFrom<RegionId>,
    ) -> impl Iterator<Item = (&RegionId, &mut PeerState)> {
        self.0.range_mut(range)
    }
}

impl PeerTable {
    pub(crate) fn new(mut peers: BTreeMap<RegionId, PeerState>, tombstones: Tombstones, last_event: u64) -> PeerTable {
        let loaded = ActiveRegions::default();
        peers.iter_mut().for_each(|(region, peer)| peer.activity.load = LoadCounter::new(&loaded, *region));
        let wakeups = Wakeups::default();
        peers.values().for_each(|peer| wakeups.add(peer));
        PeerTable { peers: peers.into(), tombstones: tombstones.into(), last_event: last_event.into(), loaded, wakeups }
    }

    /// Returns the regions that had load since the last call. The caller must take the load of each.
    pub(crate) fn take_loaded(&self) -> Vec<RegionId> {
        self.loaded.take()
    }

    pub(crate) fn borrow(&self) -> Ref<'_, BTreeMap<RegionId, PeerState>> {
        self.peers.borrow()
    }

    pub(crate) fn borrow_mut(&self) -> PeersMut<'_> {
        PeersMut(self.peers.borrow_mut())
    }

    /// Returns the peer of `region`, or [`RegionError::RegionNotFound`].
    pub(crate) fn find(&self, region: RegionId) -> Result<Ref<'_, PeerState>, RegionError> {
        Ref::filter_map(self.peers.borrow(), |peers| peers.get(&region))
            .map_err(|_| RegionError::RegionNotFound(region))
    }

    /// Returns whether a region other than `except` overlaps `[start, end)`.
    pub(crate) fn overlaps(&self, except: Option<RegionId>, start: &[u8], end: &[u8]) -> bool {
        let peers = self.peers.borrow();
        let mut others = peers.iter().filter(|(id, _)| Some(**id) != except).map(|(_, peer)| &peer.meta.region);
        others.any(|other| base::keys::overlaps(&other.start_key, &other.end_key, start, end))
    }

    /// Adds a peer. It may replace only one that has stopped, and so has no pending requests.
    pub(crate) fn insert(&self, mut peer: PeerState) {
        let region = peer.meta.region_id();
        peer.activity.load = LoadCounter::new(&self.loaded, region);
        self.wakeups.add(&peer);
        let replaced = self.peers.borrow_mut().insert(region, peer);
        assert!(replaced.is_none_or(|old| old.phase == Phase::Stopped), "replaced the running peer of region {region}");
    }

    pub(crate) fn remove(&self, region: RegionId) -> Option<PeerState> {
        self.peers.borrow_mut().remove(&region)
    }

    pub(crate) fn tombstones(&self) -> Ref<'_, Tombstones> {
        self.tombstones.borrow()
    }

    /// Records the destruction of a peer that has stopped or was removed from the table.
    pub(crate) fn add_tombstone(&self, region: RegionId, tombstone: Tombstone) {
        let is_stopped = self.peers.borrow().get(&region).is_none_or(|peer| peer.phase == Phase::Stopped);
        assert!(is_stopped, "region {region} gets a tombstone while its peer runs");
        self.tombstones.borrow_mut().insert(region, tombstone);
    }

    pub(crate) fn last_event(&self) -> u64 {
        self.last_event.get()
    }

    /// Allocates the number of the next lifecycle event.
    pub(crate) fn next_event(&self) -> u64 {
        self.last_event.set(self.last_event.get() + 1);
        self.last_event.get()
    }
}
