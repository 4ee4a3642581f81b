//! A peer on a node that has lost entries which it had acknowledged, as one does that starts from an older copy.
//!
//! Raft is safe only if every voter remembers what it has acknowledged. Only a leader that is still in office can show
//! a loss, but the cause concerns all regions. From the first sign, each peer of the node therefore *abstains*: it neither
//! votes nor wins an election until it has applied a read index of its leader, and so has all committed entries again.
//!
//! A leader never sends an entry twice to a follower that has acknowledged it. Such a follower requests a snapshot, which
//! leaders of all releases send. So does a peer whose log is corrupt.

use base::{PeerId, RegionId};
use bytes::Bytes;
use proto::metapb::Peer;
use raftstore::eraftpb::{Message, MessageType};

use crate::context::{ShardContext, ShardEvent};
use crate::peer::quorum::is_quorum;
use crate::peer::state::PeerState;
use crate::peer::state::RoleState;
use crate::types::InjectedBug;

/// The `extra_ctx` with which a voter says that nothing is committed without it, as in a region with two voters.
const HAS_ALL_COMMITTED: &[u8] = b"has-all-committed";

/// Returns whether a peer that abstains drops a message of this `kind` with this `extra_ctx`.
///
/// Its own requests for pre-votes still go out, so that it learns of its removal. An election in which a voter with all
/// committed entries takes part loses none of them, and that voter may have no other partner.
pub(crate) fn is_abstained_from(kind: MessageType, context: &[u8]) -> bool {
    kind == MessageType::MsgTimeoutNow || (is_vote_or_request(kind) && context != HAS_ALL_COMMITTED)
}

pub(super) fn is_vote_or_request(kind: MessageType) -> bool {
    use MessageType::*;
    matches!(kind, MsgRequestPreVote | MsgRequestPreVoteResponse | MsgRequestVote | MsgRequestVoteResponse)
}

/// Reports that `peer` lacks entries which it had acknowledged. `leader` has shown that, unless it is 0.
pub(crate) fn report_loss(ctx: &ShardContext, region: RegionId, peer: PeerId, leader: u64) {
    if ctx.resources.log_loss.report() {
        tracing::error!(%region, %peer, leader, "peer lost committed entries that it had acknowledged");
        ctx.emit(ShardEvent::LogLost);
    }
}

/// Fails a test that has taken nothing from this node.
pub(crate) fn assert_loss_is_expected(ctx: &ShardContext, region: RegionId, heartbeat: &Message) {
    let Message { to, from, commit, .. } = heartbeat;
    assert!(
        !ctx.config.raft.panic_on_log_loss || ctx.resources.log_loss.is_open(),
        "region {region}: peer {to} lost entries up to {commit} that it had acknowledged to leader {from}"
    );
}

impl PeerState {
    /// Returns whether this peer is the sole voter only by files that have lost entries. It must not elect itself, because
    /// the region may have gained voters. Otherwise writes are gone, which only an administrator may accept.
    pub(crate) fn is_doubtful_sole_voter(&self) -> bool {
        self.repair.was_alone_at_loss && !self.role.has_caught_up.get() && self.raft.is_sole_voter()
    }

    /// Returns whether the region may have changed without this peer, even if it seems to be the sole voter.
    pub(crate) fn may_have_lost_changes(&self) -> bool {
        self.is_broken() || self.is_doubtful_sole_voter()
    }

    /// Returns the `extra_ctx` of this peer's votes and requests for them.
    pub(super) fn vote_context(&self, ctx: &ShardContext) -> Bytes {
        let is_needed = !is_quorum(&self.meta.region, |id| id != self.meta.peer.id);
        let has_all = is_needed && !self.role.abstains(ctx) && !self.raft.may_change_voters();
        if has_all { Bytes::from_static(HAS_ALL_COMMITTED) } else { Bytes::new() }
    }

    /// Looks for a loss in a heartbeat, whose commit index is at most what this peer has acknowledged in that term. If
    /// the peer may lack those entries, it requests a snapshot, and the heartbeat commits nothing.
    pub(crate) fn check_acknowledged(&mut self, ctx: &ShardContext, leader: Peer, heartbeat: &mut Message) {
        if heartbeat.commit <= self.raft.committed() || ctx.config.is_injected(InjectedBug::LostEntriesIgnored) {
            return;
        }
        if heartbeat.commit > self.raft.last_index() || heartbeat.term > self.raft.term() {
            assert_loss_is_expected(ctx, self.meta.region_id(), heartbeat);
            self.role.has_caught_up.set(false);
        } else if !self.role.abstains(ctx) || heartbeat.term <= self.raft.last_term() {
            return;
        }
        // Without an entry of the leader's term, the log may have entries that the leader has since replaced.
        heartbeat.commit = self.raft.committed();
        self.hibernation.postpone();
        self.request_rebuild(ctx, leader);
    }

    /// Reports that this peer has lost entries, and asks `leader` for a snapshot once a restart would know of that.
    pub(crate) fn request_rebuild(&mut self, ctx: &ShardContext, leader: Peer) {
        report_loss(ctx, self.meta.region_id(), self.meta.peer_id(), leader.id);
        self.replication.contacts.record(&self.meta.region, leader);
        if ctx.resources.log_loss.is_recorded()
            && let Some((store, request)) = self.snapshot_request_to(leader.id)
        {
            base::rare::reached("snapshot for lost entries");
            ctx.transport.send_raft(store, request);
        }
    }
}

impl RoleState {
    /// Returns whether this peer takes no part in elections.
    pub(crate) fn abstains(&self, ctx: &ShardContext) -> bool {
        ctx.resources.log_loss.is_open() && !self.has_caught_up.get()
    }
}
