//! Moves leadership away from a shard whose Raft log is stalled. `StallDetector` detects the stall.
//!
//! While a log write hangs, the Raft loop is blocked: its leaders acknowledge nothing and send no heartbeats. The
//! followers would elect a leader after a timeout, but waiting clients would not learn of it. After
//! `ShardConfig::log_stall` the leaders therefore resign from outside the loop: they revoke their leases, tell a
//! follower to campaign, and reject new requests. The next leader's messages decide the proposals in flight. When the
//! write returns, the peers learn the new leader from Raft. After a log failure the leaders resign in the same way
//! before the node stops.
//!
//! A sole voter waits, because no other peer can serve its region.

use std::time::Duration;

use base::{Instant, RegionId};
use prost::Message as _;
use proto::raft_serverpb::RaftMessage;
use raftstore::eraftpb::Message;

use crate::peer::PeerState;
use crate::state::Shard;

/// Checks for a stall. Called every `tick` from outside the Raft loop.
pub fn watch_log(shard: &Shard, tick: Duration) {
    if shard.stall.is_stalled() {
        return tick_stalled_proposals(shard);
    }
    let Some(since) = shard.stall.tick(&shard.ctx, tick) else { return };
    let resigned = resign_leaders(shard, since);
    shard.inbox.for_each_raft(|envelope| observe_stalled(shard, envelope));
    shard.notify_watchers();
    tracing::warn!(shard = shard.ctx.id.0, resigned, limit = ?shard.ctx.config.log_stall, "Raft log disk is stalled");
}

/// Makes all replaceable leaders resign, and returns their number. Follower liveness is judged as of `since`.
pub(crate) fn resign_leaders(shard: &Shard, since: Instant) -> usize {
    let mut resigned = 0;
    // The followers of a hibernating leader learn of the stall from the beacons.
    let must_resign = |peer: &PeerState| peer.can_resign() && peer.hibernation.is_awake();
    for (region, peer) in shard.peers.borrow_mut().iter_mut().filter(|(_, peer)| must_resign(peer)) {
        peer.resign(&shard.ctx, since);
        resigned += 1;
        tracing::debug!(%region, "resigned leadership");
    }
    let peers = shard.peers.borrow();
    // A write that waited for its round may still be queued for a peer that has just been deposed.
    shard.inbox.reject(|region| peers.get(&region).is_some_and(|peer| peer.can_resign() || !peer.is_leader()));
    resigned
}

/// Expires the pending proposals of all peers while a stall blocks the regular tick.
fn tick_stalled_proposals(shard: &Shard) {
    let now = executor::now();
    for region in shard.peers.wakeups.awake() {
        if let Some(peer) = shard.peers.borrow_mut().get_mut(&region).filter(|peer| !peer.raft.is_sole_voter()) {
            peer.proposals.abandon_writes(now, !peer.is_leader());
        }
    }
}

/// Learns the outcome of pending proposals from a Raft message, which itself stays queued until the stall ends.
pub(crate) fn observe_stalled(shard: &Shard, envelope: &RaftMessage) {
    let mut peers = shard.peers.borrow_mut();
    let Some(peer) = peers.get_mut(&RegionId(envelope.region_id)) else { return };
    if peer.proposals.waiting.is_empty() || envelope.to_peer.is_none_or(|to| to.id != peer.meta.peer.id) {
        return;
    }
    let Ok(message) = Message::decode(envelope.message.clone()) else { return };
    if let Some((store, request)) = peer.learn_from(&message).and_then(|request| peer.envelope(&request)) {
        shard.ctx.transport.send_raft(store, request);
    }
}
