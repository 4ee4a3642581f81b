//! Peer removal. A removed voter is destroyed only after a remaining peer has durably recorded the removal.
//!
//! A crash loses the commit index until the next entry is logged. The remaining peers then use the old configuration,
//! and may need the removed peer's vote to commit its removal again; with two voters they always do. Therefore:
//!
//! - A peer that applies a conf change logs the commit index at once, and informs neither peers nor PD before that.
//! - A voter that sees its own removal committed stops applying and never campaigns. It keeps voting and acknowledging
//!   until it gets a tombstone message, from the leader or from any voter that it probes.
//!
//! A learner counts in no quorum, so it is destroyed at once. It sends no tombstone messages, because its knowledge
//! does not help a voter that has lost the commit index.

use base::{PeerId, RegionId, StoreId};
use proto::metapb;
use raftstore::Input as RaftInput;
use raftstore::eraftpb::{Message, MessageType};

use super::peer::PeerState;
use super::planted::InjectedBug;
use super::shard::{Input, Shard};
use super::turn::RaftLoop;
use raftlog::{HardState, Record};

impl Shard {
    /// Handles a committed entry that removes `peer`.
    pub(crate) fn start_removal(&self, region: RegionId, peer: &mut PeerState) {
        peer.pending_remove = true;
        peer.raft.handle(RaftInput::Retire);
        if peer.meta.peer.role() == metapb::PeerRole::Learner {
            self.push(Input::RemovePeer { region, peer: peer.meta.peer_id() });
        }
    }

    /// Ticks a removed peer, which probes the others once per election timeout.
    pub(crate) fn tick_removal(&self, peer: &mut PeerState) {
        peer.removal_probe_ticks = peer.removal_probe_ticks.saturating_sub(1);
        if peer.removal_probe_ticks > 0 {
            return;
        }
        peer.removal_probe_ticks = self.config.raft.election_ticks;
        self.probe_peers(peer);
    }

    /// Asks the other peers whether this peer and its region still exist. The probe is a pre-vote with an empty log,
    /// which no peer grants. A peer with a newer configuration responds with a tombstone message.
    pub(crate) fn probe_peers(&self, peer: &PeerState) {
        let own = peer.meta.peer.id;
        for other in peer.meta.region.peers.iter().filter(|other| other.id != own) {
            let probe = Message {
                msg_type: MessageType::MsgRequestPreVote as i32,
                from: own,
                to: other.id,
                term: peer.term + 1,
                ..Message::default()
            };
            if let Some((to, message)) = peer.envelope(&probe) {
                self.outlet.send_raft(to, message);
            }
        }
    }

    /// Logs the commit index of the conf change that `peer` has just applied at `index`. `before` is the old region.
    pub(crate) fn log_conf_change(
        &self,
        region: RegionId,
        peer: &mut PeerState,
        before: &metapb::Region,
        index: u64,
        turn: &mut RaftLoop,
    ) {
        if !self.config.is_injected(InjectedBug::HardStateLost) {
            let state = peer.raft.hard_state();
            let state = HardState { term: state.term, vote: state.vote, commit: state.commit.max(index) };
            turn.records.push(Record::HardState { region, peer: peer.meta.peer_id(), state });
        }
        peer.conf_change_durable = false;
        let is_removed = |other: &&metapb::Peer| peer.meta.region.peers.iter().all(|current| current.id != other.id);
        let removed = before.peers.iter().filter(is_removed).copied().collect();
        turn.conf_changed.push((region, removed));
        if peer.raft.is_sole_voter() && !peer.is_leader() {
            // A sole voter gets no ticks, so it would never campaign.
            self.push(Input::ForceCampaign(region));
        }
    }

    /// Reports a region to PD once its last conf change is durable, because peers that PD omits destroy themselves.
    pub(crate) fn report(&self, peer: &mut PeerState) {
        if peer.conf_change_durable {
            self.outlet.report(peer.report(self.id, self.reported_bytes(peer)));
        }
    }

    /// Reports the conf changes that the log write made durable, and sends tombstone messages to the removed peers.
    pub(crate) fn conf_changes_logged(&self, turn: &mut RaftLoop) {
        for (region, removed) in turn.conf_changed.drain(..) {
            let mut peers = self.peers.borrow_mut();
            let Some(peer) = peers.get_mut(&region) else { continue };
            peer.conf_change_durable = true;
            if peer.is_leader() {
                self.report(peer);
            }
            for other in removed.into_iter().filter(|_| peer.is_leader()) {
                tracing::debug!(%region, peer = %PeerId(other.id), "sending a tombstone message to a removed peer");
                self.outlet.send_raft(StoreId(other.store_id), peer.tombstone_message(other));
            }
        }
    }
}
