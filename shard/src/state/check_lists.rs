//! The peers that each periodic task has to visit, so that its cost follows the active regions rather than all.
//!
//! A peer changes only while it is awake, or through a task that then lists it again. A check therefore visits the
//! peers that are awake and those on its list. A peer enters all lists when it is created and when it falls asleep, and
//! leaves one when that check has nothing left to do for it.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;

use base::RegionId;

use crate::peer::PeerState;
use crate::state::peer_table::PEERS_PER_SLICE;
use crate::state::shard::Shard;
use crate::types::add;

/// A periodic task that has its own list.
#[derive(Clone, Copy)]
pub(crate) enum Check {
    /// Peers that wait for a higher GC safe point. They are not visited, but return to `Gc` when it changes.
    LaterGc,
    /// Peers with unflushed writes. They are not visited, but return to `DeadData` after a flush.
    LaterDeadData,
    Gc,
    Size,
    DeadData,
    Flush,
    Report,
    LockMemory,
}

const CHECKS: usize = Check::LockMemory as usize + 1;

/// The list of each check.
#[derive(Default)]
pub(crate) struct CheckLists {
    lists: [RefCell<BTreeSet<RegionId>>; CHECKS],
    /// The region from which the reports of unchanged regions continue.
    pub(crate) report_from: Cell<RegionId>,
}

impl CheckLists {
    /// Has every check visit `region` again.
    pub(crate) fn add(&self, region: RegionId) {
        for list in &self.lists[Check::Gc as usize..] {
            list.borrow_mut().insert(region);
        }
    }

    /// Has `check` visit `region` again.
    pub(crate) fn keep(&self, check: Check, region: RegionId) {
        self.lists[check as usize].borrow_mut().insert(region);
    }

    /// Moves all regions from one list to another.
    pub(crate) fn transfer(&self, from: Check, to: Check) {
        self.lists[to as usize].borrow_mut().append(&mut self.lists[from as usize].borrow_mut());
    }

    pub(crate) fn remove(&self, region: RegionId) {
        for list in &self.lists {
            list.borrow_mut().remove(&region);
        }
    }

    pub(crate) fn contains(&self, check: Check, region: RegionId) -> bool {
        self.lists[check as usize].borrow().contains(&region)
    }

    /// Returns the regions on the list of `check` and the `awake` ones, in ascending order.
    fn with_awake(&self, check: Check, mut awake: Vec<RegionId>) -> Vec<RegionId> {
        awake.extend(self.lists[check as usize].borrow().iter());
        awake.sort();
        awake.dedup();
        awake
    }
}

/// Calls `visit` for the peers that `check` has to look at, by ascending region id. A peer stays on the list if `visit`
/// returns true.
pub(crate) fn check_peers(shard: &Shard, check: Check, mut visit: impl FnMut(RegionId, &mut PeerState) -> bool) {
    visit_slice(shard, check, &shard.peers.checks.with_awake(check, shard.peers.wakeups.awake()), &mut visit);
}

/// Like [`check_peers`], but yields between slices.
pub(crate) async fn check_peers_in_slices(
    shard: &Shard,
    check: Check,
    mut visit: impl FnMut(RegionId, &mut PeerState) -> bool,
) {
    let regions = shard.peers.checks.with_awake(check, shard.peers.wakeups.awake());
    for (number, slice) in regions.chunks(PEERS_PER_SLICE).enumerate() {
        if number > 0 {
            executor::yield_now().await;
        }
        visit_slice(shard, check, slice, &mut visit);
    }
}

fn visit_slice(
    shard: &Shard,
    check: Check,
    regions: &[RegionId],
    visit: &mut impl FnMut(RegionId, &mut PeerState) -> bool,
) {
    let mut peers = shard.peers.borrow_mut();
    add(&shard.ctx.metrics.checked_peers_total, regions.len() as u64);
    for region in regions {
        if !peers.get_mut(region).is_some_and(|peer| visit(*region, peer)) {
            shard.peers.checks.lists[check as usize].borrow_mut().remove(region);
        }
    }
}
