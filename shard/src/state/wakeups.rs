//! Which peers of a shard get ticks, and which wait for their turn to wake up.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeSet, VecDeque};

use base::RegionId;

use crate::peer::{PeerState, Wakefulness};
use crate::state::input::PeerInput;
use crate::state::shard::Shard;
use crate::types::add;

/// The regions whose peers are awake or queued. An entry may be outdated; its peer's state decides.
#[derive(Default)]
pub(crate) struct Wakeups {
    awake: RefCell<BTreeSet<RegionId>>,
    queue: RefCell<VecDeque<RegionId>>,
    /// The region from which the patrol continues.
    pub(crate) patrol_from: Cell<RegionId>,
}

impl Wakeups {
    /// Lists `peer` according to its state.
    pub(crate) fn add(&self, peer: &PeerState) {
        match peer.hibernation.state {
            Wakefulness::Awake => drop(self.awake.borrow_mut().insert(peer.meta.region_id())),
            Wakefulness::Queued => self.queue.borrow_mut().push_back(peer.meta.region_id()),
            Wakefulness::Hibernating => {}
        }
    }

    pub(crate) fn remove_awake(&self, region: RegionId) {
        self.awake.borrow_mut().remove(&region);
    }

    pub(crate) fn awake(&self) -> Vec<RegionId> {
        self.awake.borrow().iter().copied().collect()
    }

    pub(crate) fn pop_queued(&self) -> Option<RegionId> {
        self.queue.borrow_mut().pop_front()
    }

    /// Returns the number of awake and of queued regions.
    pub(crate) fn counts(&self) -> (usize, usize) {
        (self.awake.borrow().len(), self.queue.borrow().len())
    }
}

/// Wakes `peer` if it sleeps. Returns whether it slept and its leader has been silent for an election timeout.
pub(crate) fn wake(shard: &Shard, peer: &mut PeerState) -> bool {
    if peer.hibernation.is_awake() {
        return false;
    }
    let has_lost_leader = peer.wake(&shard.ctx);
    shard.peers.wakeups.add(peer);
    add(&shard.ctx.metrics.wakeups_total, 1);
    has_lost_leader
}

/// Wakes the peer of `region` and restarts its idle period, for a task that depends on heartbeats.
pub(crate) fn keep_awake(shard: &Shard, region: RegionId) {
    if let Some(peer) = shard.peers.borrow_mut().get_mut(&region) {
        wake(shard, peer);
        peer.hibernation.postpone();
    }
}

/// Has the Raft loop wake `peer`, which could not serve a request: its leader may be gone.
pub(crate) fn request_wake(shard: &Shard, peer: &PeerState) {
    if !peer.hibernation.is_awake() && !peer.hibernation.is_wake_requested.replace(true) {
        shard.inbox.push(PeerInput::Wake(peer.meta.region_id()));
    }
}
