//! The peers and tombstones of a shard.

use std::cell::{Cell, Ref, RefCell, RefMut};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::RangeFrom;
use std::sync::Arc;

use base::RegionId;
use engine::{FilterPauseGuard, GcContext};
use foldhash::fast::FixedState;
use proto::metapb;

use crate::peer::{PeerState, Phase};
use crate::shared::{PeerRegistry, Presence};
use crate::state::check_lists::CheckLists;
use crate::state::plan_registry::{PlanRegistry, Purpose, RangeChange};
use crate::state::wakeups::Wakeups;
use crate::types::{ActiveRegions, LoadCounter, RangeIndex, RegionError, Tombstone, Tombstones};

/// Peers that a background task visits without yielding.
pub(super) const PEERS_PER_SLICE: usize = 512;

/// A shard's peers, the tombstones of its destroyed peers, and the count of the events that changed them.
///
/// No borrow of the peers may be held across an await.
pub(crate) struct PeerTable {
    peers: RefCell<Peers>,
    /// The buffer of [`PeersMut`].
    touched: RefCell<Vec<RegionId>>,
    /// The peers' ranges. See [`PeerTable::reindex`].
    ranges: RefCell<RangeIndex<Arc<metapb::Region>>>,
    /// The highest destroyed peer of each region.
    tombstones: RefCell<Tombstones>,
    /// Learns of every peer and tombstone in this table.
    registry: Arc<PeerRegistry>,
    last_event: Cell<u64>,
    /// Counts insertions and removals.
    generation: Cell<u64>,
    /// The generation at which no region had a second peer.
    unreplicated_at: Cell<Option<u64>>,
    loaded: ActiveRegions,
    pub(crate) wakeups: Wakeups,
    pub(crate) checks: CheckLists,
    /// Replacing a peer, removing it or changing its range voids the plans for that range.
    pub(crate) plans: PlanRegistry,
    /// The regions in a flashback. Each pauses the compaction filter of `gc`, which is `None` with an injected bug.
    flashbacks: RefCell<BTreeMap<RegionId, FilterPauseGuard>>,
    gc: Option<Arc<GcContext>>,
}

/// The peers by region id. Each request and message looks one up several times. Iteration is in the order of the ids.
#[derive(Default)]
pub(crate) struct Peers {
    by_id: HashMap<RegionId, Box<PeerState>, FixedState>,
    ids: BTreeSet<RegionId>,
}

impl Peers {
    pub(crate) fn get(&self, region: &RegionId) -> Option<&PeerState> {
        self.by_id.get(region).map(Box::as_ref)
    }

    pub(crate) fn contains_key(&self, region: &RegionId) -> bool {
        self.by_id.contains_key(region)
    }

    pub(crate) fn len(&self) -> usize {
        self.ids.len()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&RegionId, &PeerState)> {
        self.range(RegionId(0)..)
    }

    pub(crate) fn range(&self, range: RangeFrom<RegionId>) -> impl Iterator<Item = (&RegionId, &PeerState)> {
        self.ids.range(range).map(|region| (region, &*self.by_id[region]))
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &RegionId> {
        self.ids.iter()
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &PeerState> + Clone {
        self.ids.iter().map(|region| &*self.by_id[region])
    }

    fn insert(&mut self, region: RegionId, peer: Box<PeerState>) -> Option<Box<PeerState>> {
        self.ids.insert(region);
        self.by_id.insert(region, peer)
    }

    fn remove(&mut self, region: RegionId) -> Option<Box<PeerState>> {
        self.ids.remove(&region);
        self.by_id.remove(&region)
    }
}

/// Mutable access to the peers, which cannot add or remove any.
///
/// This is the only way to change a peer. When the access ends, each hibernating peer that it has left with work is
/// queued to wake up, so no caller can forget that.
#[derive(derive_more::Deref)]
pub(crate) struct PeersMut<'a> {
    #[deref(forward)]
    peers: RefMut<'a, Peers>,
    /// The sleeping peers that the caller may have changed.
    touched: RefMut<'a, Vec<RegionId>>,
    wakeups: &'a Wakeups,
}

impl Drop for PeersMut<'_> {
    fn drop(&mut self) {
        while let Some(region) = self.touched.pop() {
            if let Some(peer) = self.peers.by_id.get_mut(&region).filter(|peer| peer.hibernates_with_work()) {
                base::rare::reached("work for a hibernating peer");
                peer.hibernation.queue();
                self.wakeups.add(peer);
            }
        }
    }
}

impl PeersMut<'_> {
    pub(crate) fn get_mut(&mut self, region: &RegionId) -> Option<&mut PeerState> {
        self.peers.by_id.get_mut(region).map(|peer| touch(&mut self.touched, peer))
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = (&RegionId, &mut PeerState)> {
        let (mut peers, touched) = (Vec::from_iter(&mut self.peers.by_id), &mut *self.touched);
        peers.sort_by_cached_key(|(region, _)| **region);
        peers.into_iter().map(move |(region, peer)| (region, touch(touched, peer)))
    }

    pub(crate) fn values_mut(&mut self) -> impl Iterator<Item = &mut PeerState> {
        self.iter_mut().map(|(_, peer)| peer)
    }

    /// The injected bug that leaves the changed peers asleep.
    pub(crate) fn skip_wakeups(&mut self) {
        self.touched.clear();
    }
}

fn touch<'a>(touched: &mut Vec<RegionId>, peer: &'a mut PeerState) -> &'a mut PeerState {
    if !peer.hibernation.is_awake() {
        touched.push(peer.meta.region_id());
    }
    peer
}

impl PeerTable {
    pub(crate) fn new(
        tombstones: Tombstones,
        last_event: u64,
        gc: Option<Arc<GcContext>>,
        registry: Arc<PeerRegistry>,
    ) -> PeerTable {
        tombstones.iter().for_each(|(region, last)| registry.record(*region, last.peer, Presence::Destroyed));
        PeerTable {
            peers: RefCell::default(),
            touched: RefCell::default(),
            ranges: RefCell::default(),
            tombstones: tombstones.into(),
            registry,
            last_event: last_event.into(),
            generation: Cell::default(),
            unreplicated_at: Cell::default(),
            loaded: ActiveRegions::default(),
            wakeups: Wakeups::default(),
            checks: CheckLists::default(),
            plans: PlanRegistry::default(),
            flashbacks: RefCell::default(),
            gc,
        }
    }

    /// Takes `region` off the awake peers.
    pub(crate) fn stop_ticks(&self, region: RegionId) {
        self.wakeups.remove_awake(region);
        self.checks.add(region);
    }

    /// Calls `visit` for every peer, and yields between slices. Peers that arrive meanwhile may be missed.
    pub(crate) async fn visit_all(&self, mut visit: impl FnMut(RegionId, &PeerState)) {
        let mut from = RegionId(0);
        loop {
            let next = {
                let peers = self.peers.borrow();
                let mut rest = peers.range(from..);
                rest.by_ref().take(PEERS_PER_SLICE).for_each(|(region, peer)| visit(*region, peer));
                rest.next().map(|(region, _)| *region)
            };
            let Some(next) = next else { return };
            from = next;
            executor::yield_now().await;
        }
    }

    /// Returns whether any region has more than one peer. Call it on every tick: it relies on seeing a region that has
    /// gained a peer before that region falls asleep.
    pub(crate) fn has_replicated(&self) -> bool {
        let (peers, generation) = (self.peers.borrow(), self.generation.get());
        let is_replicated = |peer: &PeerState| peer.meta.region.peers.len() > 1;
        let found = if self.unreplicated_at.get() == Some(generation) {
            self.wakeups.awake().iter().filter_map(|region| peers.get(region)).any(is_replicated)
        } else {
            peers.values().any(is_replicated)
        };
        self.unreplicated_at.set((!found).then_some(generation));
        found
    }

    /// Returns a number that changes whenever a peer is added or removed, and so whenever a range changes.
    pub(crate) fn generation(&self) -> u64 {
        self.generation.get()
    }

    /// Returns the regions that had load since the last call. The caller must take the load of each.
    pub(crate) fn take_loaded(&self) -> Vec<RegionId> {
        self.loaded.take()
    }

    pub(crate) fn borrow(&self) -> Ref<'_, Peers> {
        self.peers.borrow()
    }

    pub(crate) fn borrow_mut(&self) -> PeersMut<'_> {
        PeersMut { peers: self.peers.borrow_mut(), touched: self.touched.borrow_mut(), wakeups: &self.wakeups }
    }

    /// Returns the peer of `region`, or [`RegionError::RegionNotFound`].
    pub(crate) fn find(&self, region: RegionId) -> Result<Ref<'_, PeerState>, RegionError> {
        Ref::filter_map(self.peers.borrow(), |peers| peers.get(&region))
            .map_err(|_| RegionError::RegionNotFound(region))
    }

    /// Returns whether a region other than `except` overlaps `[start, end)`.
    pub(crate) fn overlaps(&self, except: Option<RegionId>, start: &[u8], end: &[u8]) -> bool {
        self.ranges.borrow().find(start, end).any(|region| Some(region) != except)
    }

    /// Returns the regions that overlap `[start, end)`.
    pub(crate) fn regions_in(&self, start: &[u8], end: &[u8]) -> Vec<RegionId> {
        self.ranges.borrow().find(start, end).collect()
    }

    /// Records that a peer's region has changed from `before` to `after`. Required if its range or its flashback state
    /// has changed; otherwise it only frees `before`.
    pub(crate) fn reindex(&self, before: &metapb::Region, after: &Arc<metapb::Region>) {
        self.unindex(before);
        self.index(after.clone());
        if (&before.start_key, &before.end_key) != (&after.start_key, &after.end_key) {
            self.plans.void(RangeChange::Bounds, before);
            let has_grown =
                after.start_key < before.start_key || base::keys::ends_before(&before.end_key, &after.end_key);
            self.plans.record_new_range(if has_grown { RangeChange::Peer } else { RangeChange::Bounds }, after);
        }
    }

    fn index(&self, region: Arc<metapb::Region>) {
        let (id, mut flashbacks) = (RegionId(region.id), self.flashbacks.borrow_mut());
        match self.gc.as_ref().filter(|_| region.is_in_flashback) {
            Some(gc) => flashbacks.insert(id, gc.pause_filters()),
            None => flashbacks.remove(&id),
        };
        self.ranges.borrow_mut().insert(region);
    }

    fn unindex(&self, region: &metapb::Region) {
        let indexed = self.ranges.borrow_mut().remove(RegionId(region.id), &region.start_key);
        let is_current = indexed.is_some_and(|old| old.start_key == region.start_key && old.end_key == region.end_key);
        assert!(is_current, "the range of region {} has changed without `reindex`", region.id);
    }

    /// Adds a peer. It may replace only one that has stopped, and so has no pending requests.
    pub(crate) fn insert(&self, peer: PeerState) {
        self.plans.record_new_range(RangeChange::Peer, &peer.meta.region);
        self.add(peer);
    }

    /// Adds a peer that a split has just created. Its data, and what is cached of it, is that of its parent.
    pub(crate) fn insert_child(&self, peer: PeerState) {
        self.plans.record_new_range(RangeChange::Bounds, &peer.meta.region);
        self.add(peer);
    }

    fn add(&self, mut peer: PeerState) {
        let region = peer.meta.region_id();
        self.registry.record(region, peer.meta.peer_id(), Presence::Live);
        peer.activity.load = LoadCounter::new(&self.loaded, region);
        self.wakeups.add(&peer);
        self.checks.add(region);
        self.generation.update(|generation| generation + 1);
        let range = peer.meta.region.clone();
        if let Some(old) = self.peers.borrow_mut().insert(region, Box::new(peer)) {
            assert!(old.phase == Phase::Stopped, "replaced the running peer of region {region}");
            self.unindex(&old.meta.region);
            self.plans.void(RangeChange::Peer, &old.meta.region);
        }
        if self.plans.has_plan(region, |purpose| matches!(purpose, Purpose::Gc { .. })) {
            base::rare::reached("snapshot during a GC sweep");
        }
        self.index(range);
    }

    pub(crate) fn remove(&self, region: RegionId) -> Option<PeerState> {
        self.checks.remove(region);
        self.generation.update(|generation| generation + 1);
        let peer = self.peers.borrow_mut().remove(region)?;
        self.unindex(&peer.meta.region);
        self.plans.void(RangeChange::Peer, &peer.meta.region);
        self.flashbacks.borrow_mut().remove(&region);
        Some(*peer)
    }

    pub(crate) fn tombstones(&self) -> Ref<'_, Tombstones> {
        self.tombstones.borrow()
    }

    /// Records the destruction of a peer that has stopped or was removed from the table.
    pub(crate) fn add_tombstone(&self, region: RegionId, tombstone: Tombstone) {
        let is_stopped = self.peers.borrow().get(&region).is_none_or(|peer| peer.phase == Phase::Stopped);
        assert!(is_stopped, "region {region} gets a tombstone while its peer runs");
        self.registry.record(region, tombstone.peer, Presence::Destroyed);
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
