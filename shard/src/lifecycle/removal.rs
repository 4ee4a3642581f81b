//! Peer removal. A removed voter is destroyed only after a remaining peer has durably recorded the removal.
//!
//! A crash loses the commit index until the next entry is logged. The remaining peers then use the old configuration,
//! and may need the removed peer's vote to commit its removal again; with two voters they always do. Therefore:
//!
//! - A peer that applies a conf change logs the commit index at once, and informs neither peers nor PD before that.
//! - A voter that sees its own removal committed stops applying and never campaigns. It keeps voting and acknowledging
//!   until it gets a tombstone message, from the leader or from any voter that it probes.
//!
//! A learner counts in no quorum, so it is destroyed at once. A learner also sends no tombstone messages: that it knows
//! of a removal does not help a voter that has lost the commit index and still needs the removed peer's vote.

use base::{PeerId, RegionId, StoreId};
use proto::metapb;
use raftlog::{HardState, Record};
use raftstore::Input as RaftInput;

use crate::peer::PeerState;
use crate::state::{LifecycleInput, PeerInput, Shard};
use crate::types::{InjectedBug, ReadyBatch};

/// Handles a committed entry that removes `peer`.
pub(crate) fn start_removal(shard: &Shard, region: RegionId, peer: &mut PeerState) {
    peer.removal.pending_remove = true;
    peer.raft.handle(RaftInput::Retire);
    // A force leader may have the last copy of the data.
    if peer.meta.peer.role() == metapb::PeerRole::Learner && !peer.is_force_leader() {
        shard.inbox.push(LifecycleInput::remove_peer(region, peer.meta.peer_id()));
    }
}

/// Logs the commit index of the conf change that `peer` has just applied at `index`. `before` is the old region.
pub(crate) fn log_conf_change(
    shard: &Shard,
    region: RegionId,
    peer: &mut PeerState,
    before: &metapb::Region,
    index: u64,
    ready: &mut ReadyBatch,
) {
    if !shard.ctx.config.is_injected(InjectedBug::HardStateNotLogged) {
        let state = peer.raft.hard_state();
        let state = HardState { term: state.term, vote: state.vote, commit: state.commit.max(index) };
        ready.add_record(Record::HardState { region, peer: peer.meta.peer_id(), state });
    }
    peer.removal.conf_change_durable = false;
    let is_removed = |other: &&metapb::Peer| peer.meta.region.peers.iter().all(|current| current.id != other.id);
    let removed = before.peers.iter().filter(is_removed).copied().collect();
    ready.after_log().conf_changes.push((region, removed));
    if peer.raft.is_sole_voter() && !peer.is_leader() {
        // A sole voter gets no ticks, so it would never campaign.
        shard.inbox.push(PeerInput::ForceCampaign(region));
    }
}

/// Reports the conf changes that the log write made durable, and sends tombstone messages to the removed peers.
pub(crate) fn conf_changes_logged(shard: &Shard, ready: &mut ReadyBatch) {
    for (region, removed) in ready.durable().conf_changes.drain(..) {
        let mut peers = shard.peers.borrow_mut();
        let Some(peer) = peers.get_mut(&region) else { continue };
        peer.removal.conf_change_durable = true;
        if peer.is_leader() {
            peer.report(&shard.ctx);
        }
        for other in removed.into_iter().filter(|_| peer.is_leader()) {
            tracing::debug!(%region, peer = %PeerId(other.id), "sending a tombstone message to a removed peer");
            shard.ctx.transport.send_raft(StoreId(other.store_id), peer.meta.tombstone_message(other));
        }
    }
}
