//! A member that has lost entries which it had acknowledged, as one does that starts from an older copy of its files.
//!
//! A leader's heartbeat shows the loss. Until the member has all committed entries again, it neither votes nor wins an
//! election. A leader never sends an acknowledged entry twice, so the member asks for a snapshot. The request is a
//! rejecting heartbeat response, which a leader of release 0.4.0 takes for an ordinary one; the next leader then repairs it.

use super::{Node, Output};
use raftstore::Input;
use raftstore::eraftpb::{Message, MessageType};

impl Node {
    /// Returns whether a restart must know that this member has lost entries.
    pub fn has_lost_entries(&self) -> bool {
        self.abstains || self.is_regaining
    }

    /// Continues with a loss that an earlier process has noticed.
    pub fn resume_loss(&mut self) {
        self.abstains = true;
    }

    /// Passes a message to Raft, unless it concerns a loss.
    pub(super) fn step_guarded(&mut self, mut message: Message) {
        use MessageType::*;
        let (kind, from, term, commit) = (message.msg_type(), message.from, message.term, message.commit);
        let is_current = term >= self.peer.term();
        match kind {
            MsgHeartbeatResponse if message.reject && term == self.peer.term() && self.peer.is_leader() => {
                return self.outputs.push(Output::SnapshotWanted(from));
            }
            // The commit index of a heartbeat is at most what this member has acknowledged in that term.
            MsgHeartbeat if is_current && commit > self.peer.committed() => {
                let shows_loss = commit > self.peer.last_index() || term > self.peer.term();
                self.abstains |= shows_loss && !self.config.faults.votes_after_loss;
                if self.abstains {
                    // The log may have entries that the leader has since replaced.
                    message.commit = self.peer.committed();
                    let msg_type = MsgHeartbeatResponse.into();
                    let request =
                        Message { msg_type, from: self.id, to: from, term, reject: true, ..Message::default() };
                    self.outputs.push(Output::Send(request));
                }
            }
            MsgRequestPreVote | MsgRequestPreVoteResponse | MsgRequestVote | MsgRequestVoteResponse | MsgTimeoutNow
                if self.abstains =>
            {
                return;
            }
            _ => {}
        }
        self.peer.handle(Input::Step(message));
        // Once the leader's commit index is of its own term, the log up to it has all that this member's
        // acknowledgements have helped to commit.
        if self.abstains
            && matches!(kind, MsgAppend | MsgHeartbeat)
            && is_current
            && self.peer.match_term(raftstore::LogPosition { index: commit, term })
        {
            (self.abstains, self.is_regaining) = (false, true);
        }
    }

    /// Ends the loss once the entries that have made up for it are durable.
    pub(super) fn settle_loss(&mut self) {
        self.is_regaining &= self.has_write() || self.writing.is_some();
    }
}
