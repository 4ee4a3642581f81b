//! Leader transfers, and the eviction of leaders from a node that shuts down, has a full or slow disk, or lacks PD.

use std::rc::Rc;

use base::{PeerId, RegionId};
use proto::metapb;
use raftstore::Input as RaftInput;

use crate::locks::persist::persist_locks_before_transfer;
use crate::peer::{PeerState, Phase, no_vote_ticks};
use crate::state::{PeerInput, Shard, keep_awake};
use crate::types::{InjectedBug, ReadyBatch};

/// Transfers the leadership of `region` to peer `to`, if this shard leads it and `to` is active, up to date and healthy.
/// The outcome shows only in later region reports.
pub fn transfer_leader(shard: &Rc<Shard>, region: RegionId, to: base::PeerId) {
    shard.inbox.push(PeerInput::TransferLeader { region, to });
}

/// Revokes the lease and starts a transfer to `to`. In-memory locks are persisted first, which requeues the transfer.
pub(crate) fn step_transfer(shard: &Rc<Shard>, region: RegionId, to: base::PeerId, ready: &mut ReadyBatch) {
    keep_awake(shard, region);
    let can_transfer = |peer: &PeerState| {
        peer.is_leader()
            && peer.phase == Phase::Serving
            && peer.replicas(executor::now()).can_transfer_to(&shard.ctx, to)
    };
    let may_start = shard.peers.borrow().get(&region).is_some_and(can_transfer);
    if !may_start || persist_locks_before_transfer(shard, region, to) {
        return;
    }
    let mut peers = shard.peers.borrow_mut();
    let Some(peer) = peers.get_mut(&region) else { return };
    if !shard.ctx.config.is_injected(InjectedBug::TransferKeepsLease) {
        peer.lease.start_transfer();
    }
    peer.raft.handle(RaftInput::TransferLeader { to });
    ready.mark_dirty(region);
}

/// Ends the leadership of a prepared merge source. It serves no requests, so none waits for the election.
pub(crate) fn step_down_source(shard: &Shard, region: RegionId, ready: &mut ReadyBatch) {
    let mut peers = shard.peers.borrow_mut();
    let Some(peer) = peers.get_mut(&region).filter(|peer| peer.phase == Phase::Serving) else { return };
    if peer.meta.merge.is_some() && peer.raft.is_leader() && !peer.is_force_leader() {
        peer.lease.revoke();
        peer.raft.handle(RaftInput::StepDown);
        ready.mark_dirty(region);
    }
}

/// Schedules a migrated former leader to request its leadership back once it may vote again.
pub(crate) fn step_reclaim(shard: &Shard, region: RegionId) {
    if let Some(peer) = shard.peers.borrow_mut().get_mut(&region).filter(|peer| !peer.raft.is_sole_voter()) {
        peer.role.reclaim_ticks = no_vote_ticks(&shard.ctx.config) + 2;
    }
}

/// Starts up to `limit` leader transfers to the best followers, not counting transfers in progress. Returns the
/// number of local leaders that have other voters, including those being transferred.
pub fn evict_leaders(shard: &Rc<Shard>, limit: usize) -> usize {
    evict_leaders_to(shard, limit, |_, _| true)
}

/// Like [`evict_leaders`], but only to stores that have not reported a full disk.
pub fn evict_leaders_for_space(shard: &Rc<Shard>, limit: usize) -> usize {
    evict_leaders_to(shard, limit, |_, peer| shard.full_stores.has_free_space(peer))
}

/// Like [`evict_leaders_for_space`], but only to stores whose Raft log is much faster.
pub fn evict_leaders_for_speed(shard: &Rc<Shard>, limit: usize) -> usize {
    base::rare::reached("leaders leave a slow disk");
    let links = shard.ctx.links();
    evict_leaders_to(shard, limit, |leader, peer| {
        is_free_to_move(leader)
            && links.lacks_pd(peer.store_id.into()) != Some(true)
            && links.has_faster_log(peer.store_id.into()) == Some(true)
            && shard.full_stores.has_free_space(peer)
    })
}

/// Like [`evict_leaders_for_space`], but only for regions that are `waiting` for a timestamp, and to stores that are
/// not. If PD is down for all, a leader thus visits each store at most once.
pub fn evict_leaders_for_pd(shard: &Rc<Shard>, limit: usize, waiting: impl Fn(RegionId) -> bool) -> usize {
    let links = shard.ctx.links();
    evict_leaders_to(shard, limit, |leader, peer| {
        is_free_to_move(leader)
            && links.is_healthy(peer.store_id.into())
            && links.lacks_pd(peer.store_id.into()) == Some(false)
            && shard.full_stores.has_free_space(peer)
            && waiting(leader.meta.region_id())
    })
}

/// Returns false if a merge or an import may have chosen this leader.
fn is_free_to_move(leader: &PeerState) -> bool {
    !leader.is_merging() && leader.merging.parked.is_empty() && !leader.has_unfinished_import()
}

fn evict_leaders_to(shard: &Rc<Shard>, limit: usize, is_eligible: impl Fn(&PeerState, &metapb::Peer) -> bool) -> usize {
    if shard.run_state.is_finished() {
        return 0;
    }
    let (mut remaining, mut transfers, links) = (0, Vec::new(), shard.ctx.links());
    for (region, peer) in shard.peers.borrow().iter() {
        if !peer.is_leader() || peer.phase != Phase::Serving || peer.raft.is_sole_voter() {
            continue;
        }
        remaining += 1;
        let best = |needs_pd: bool| {
            let is_suitable = |other: &metapb::Peer| {
                is_eligible(peer, other) && !(needs_pd && links.lacks_pd(other.store_id.into()) == Some(true))
            };
            peer.raft.best_transferee_among(|id: PeerId| {
                peer.meta.region.peers.iter().any(|other| other.id == id.0 && is_suitable(other))
                    && peer.replicas(executor::now()).can_transfer_to(&shard.ctx, id)
            })
        };
        if transfers.len() < limit
            && let Some(to) = best(true).or_else(|| best(false))
        {
            transfers.push((*region, to));
        }
    }
    for (region, to) in transfers {
        transfer_leader(shard, region, to);
    }
    remaining
}
