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
use super::planted::PlantedFault;
use super::shard::{Input, Shard};
use super::turn::Turn;
use raftlog::{HardState, Record};

impl Shard {
    /// Handles a committed entry that removes `peer`.
    //RENAME begin_to_leave start_removal
    pub(crate) fn begin_to_leave(&self, region: RegionId, peer: &mut PeerState) {
        peer.leaving = true;
        peer.raft.handle(RaftInput::Retire);
        if peer.meta.peer.role() == metapb::PeerRole::Learner {
            self.push(Input::Leave { region, peer: peer.meta.peer_id() });
        }
    }

    /// Ticks a removed peer, which probes the others once per election timeout.
    //RENAME ask_to_leave tick_removal
    pub(crate) fn ask_to_leave(&self, peer: &mut PeerState) {
        peer.asks_in = peer.asks_in.saturating_sub(1);
        if peer.asks_in > 0 {
            return;
        }
        peer.asks_in = self.config.raft.election_ticks;
        self.ask_members(peer);
    }

    /// Asks the other peers whether this peer and its region still exist. The probe is a pre-vote with an empty log,
    /// which no peer grants. A peer with a newer configuration responds with a tombstone message.
    //RENAME ask_members probe_peers
    pub(crate) fn ask_members(&self, peer: &PeerState) {
        let own = peer.meta.peer.id;
        for other in peer.meta.region.peers.iter().filter(|other| other.id != own) {
            let probe = Message {
                msg_type: MessageType::MsgRequestPreVote as i32,
                from: own,
                to: other.id,
                term: peer.term + 1,
                ..Message::default()
            };
            if let Some((to, message)) = peer.letter(&probe) {
                self.outlet.send_raft(to, message);
            }
        }
    }

    /// Logs the commit index of the conf change that `peer` has just applied at `index`. `before` is the old region.
    //RENAME log_members log_conf_change
    pub(crate) fn log_members(
        &self,
        region: RegionId,
        peer: &mut PeerState,
        before: &metapb::Region,
        index: u64,
        turn: &mut Turn,
    ) {
        if !self.config.is_planted(PlantedFault::HardStateLost) {
            let state = peer.raft.hard_state();
            let state = HardState { term: state.term, vote: state.vote, commit: state.commit.max(index) };
            turn.records.push(Record::HardState { region, peer: peer.meta.peer_id(), state });
        }
        peer.members_durable = false;
        let is_removed = |other: &&metapb::Peer| peer.meta.region.peers.iter().all(|current| current.id != other.id);
        let removed = before.peers.iter().filter(is_removed).copied().collect();
        turn.members_changed.push((region, removed));
        if peer.raft.is_sole_voter() && !peer.leads() {
            // A sole voter gets no ticks, so it would never campaign.
            self.push(Input::Lead(region));
        }
    }

    /// Reports a region to PD once its last conf change is durable, because peers that PD omits destroy themselves.
    pub(crate) fn report(&self, peer: &mut PeerState) {
        if peer.members_durable {
            self.outlet.report(peer.report(self.id, self.reported_bytes(peer)));
        }
    }

    /// Reports the conf changes that the log write made durable, and sends tombstone messages to the removed peers.
    //RENAME members_logged conf_changes_logged
    pub(crate) fn members_logged(&self, turn: &mut Turn) {
        for (region, removed) in turn.members_changed.drain(..) {
            let mut peers = self.peers.borrow_mut();
            let Some(peer) = peers.get_mut(&region) else { continue };
            peer.members_durable = true;
            if peer.leads() {
                self.report(peer);
            }
            for other in removed.into_iter().filter(|_| peer.leads()) {
                tracing::debug!(%region, peer = %PeerId(other.id), "sending a tombstone message to a removed peer");
                self.outlet.send_raft(StoreId(other.store_id), peer.tombstone_letter(other));
            }
        }
    }
}
