//! Which peers of a shard get ticks, and which wait for their turn to wake up.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;

use base::RegionId;

use crate::peer::{PeerState, Wakefulness};
use crate::state::input::PeerInput;
use crate::state::shard::Shard;
use crate::types::add;

/// The regions whose peers are awake or queued. An entry may be outdated; its peer's state decides.
#[derive(Default)]
pub(crate) struct Wakeups {
    awake: RefCell<BTreeSet<RegionId>>,
    queued: RefCell<BTreeSet<RegionId>>,
    /// The regions from which the ticks and the wake-ups continue.
    tick_from: Cell<RegionId>,
    wake_from: Cell<RegionId>,
    /// The region from which the patrol continues.
    pub(crate) patrol_from: Cell<RegionId>,
}

impl Wakeups {
    /// Lists `peer` according to its state.
    pub(crate) fn add(&self, peer: &PeerState) {
        let region = peer.meta.region_id();
        match peer.hibernation.state {
            Wakefulness::Awake => {
                self.queued.borrow_mut().remove(&region);
                self.awake.borrow_mut().insert(region);
            }
            Wakefulness::Queued => drop(self.queued.borrow_mut().insert(region)),
            Wakefulness::Hibernating => drop(self.queued.borrow_mut().remove(&region)),
        }
    }

    /// Returns whether `peer` gets ticks, will get them, or needs none.
    pub(crate) fn serves(&self, peer: &PeerState) -> bool {
        match peer.hibernation.state {
            Wakefulness::Awake => self.awake.borrow().contains(&peer.meta.region_id()),
            Wakefulness::Queued => self.queued.borrow().contains(&peer.meta.region_id()),
            Wakefulness::Hibernating => !peer.hibernates_with_work(),
        }
    }

    pub(crate) fn remove_awake(&self, region: RegionId) {
        self.awake.borrow_mut().remove(&region);
    }

    pub(crate) fn awake(&self) -> Vec<RegionId> {
        self.awake.borrow().iter().copied().collect()
    }

    /// Returns the next `limit` awake regions in turn.
    pub(crate) fn next_to_tick(&self, limit: usize) -> Vec<RegionId> {
        take_turn(&self.awake.borrow(), &self.tick_from, limit)
    }

    /// Removes and returns the next `limit` queued regions in turn.
    pub(crate) fn next_to_wake(&self, limit: usize) -> Vec<RegionId> {
        let mut queued = self.queued.borrow_mut();
        let regions = take_turn(&queued, &self.wake_from, limit);
        for region in &regions {
            queued.remove(region);
        }
        regions
    }

    /// Returns the number of awake and of queued regions.
    pub(crate) fn counts(&self) -> (usize, usize) {
        (self.awake.borrow().len(), self.queued.borrow().len())
    }
}

/// Returns up to `limit` of `regions`, starting at `from` and wrapping around, and moves `from` past them.
fn take_turn(regions: &BTreeSet<RegionId>, from: &Cell<RegionId>, limit: usize) -> Vec<RegionId> {
    let start = from.take();
    let mut in_turn = regions.range(start..).chain(regions.range(..start)).copied();
    let turn = in_turn.by_ref().take(limit).collect();
    from.set(in_turn.next().unwrap_or_default());
    turn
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

/// Wakes `peer` for replication alone, after which it may hibernate again without an idle period.
pub(crate) fn wake_briefly(shard: &Shard, peer: &mut PeerState) {
    let was_hibernating = peer.hibernation.state == Wakefulness::Hibernating;
    wake(shard, peer);
    if was_hibernating {
        peer.hibernation.calm_ticks = u32::MAX;
    }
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
