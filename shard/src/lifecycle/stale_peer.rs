//! Detects stale peers: peers that were removed from their region without learning of it.
//!
//! A removed voter finds out when it campaigns. Learners and peers with a corrupt log never campaign. So a peer that
//! has had no leader for a long time periodically makes the node check with PD. Learners and broken peers also ask the
//! other peers, which report whether the region was merged away.

use proto::metapb;

use crate::context::ShardEvent;
use crate::peer::{Force, PeerState, Phase};
use crate::state::Shard;
use crate::types::InjectedBug;

/// Election timeouts without a leader after which a learner probes the other peers.
const LEARNER_PROBE_TIMEOUTS: u32 = 4;

/// Runs on each tick. Reports `peer` to the node if it has had no leader for too long.
pub(crate) fn check_leader_missing(shard: &Shard, peer: &mut PeerState) {
    if peer.force != Force::Off {
        return;
    }
    let now = executor::now();
    let may_be_destroyed = peer.phase == Phase::Serving || peer.is_broken();
    // A broken or paused peer may have missed the entries that added other voters, or that merged its region away.
    let is_current = (peer.is_leader() || peer.raft.is_sole_voter())
        && !peer.may_have_lost_changes()
        && peer.merging.parked.is_empty();
    if is_current || !may_be_destroyed {
        peer.role.leader_seen_at = now;
    }
    // A learner that has missed a merge blocks the target's snapshot, so it asks about as soon as a voter campaigns.
    let is_silent = now.since(peer.role.leader_seen_at) > LEARNER_PROBE_TIMEOUTS * shard.ctx.config.election_timeout();
    if is_silent && peer.meta.peer.role() == metapb::PeerRole::Learner && peer.phase == Phase::Serving {
        peer.tick_removal(&shard.ctx);
    }
    let is_missing = now.since(peer.role.leader_seen_at) > shard.ctx.config.leader_missing_timeout;
    if is_missing && !shard.ctx.config.is_injected(InjectedBug::RemovedPeerNotDestroyed) {
        peer.role.leader_seen_at = now;
        if peer.merging.is_stranded {
            peer.merging.has_silent_leader = true;
        }
        shard.ctx.emit(ShardEvent::LeaderMissing(peer.view()));
        if peer.is_broken() || peer.meta.peer.role() == metapb::PeerRole::Learner {
            // PD does not know a region that was merged away.
            peer.probe_peers(&shard.ctx);
        }
    }
}
