//! Raft proposals and the requests that wait for them.
//!
//! Writes to one region in the same turn share an entry, because an entry's overhead exceeds the cost of a small write.
//! Only writes that pass the apply checks are batched, so one cannot make another fail.

use base::Instant;
use futures_channel::oneshot;
use proto::metapb;
use raftstore::command;
use raftstore::command::EncodedWrite;
use raftstore::eraftpb::ConfChangeV2;

use crate::peer::import::ImportProposal;
use crate::peer::state::PeerState;
use crate::peer::state::Proposals;
use crate::types::RegionError;

/// The payload of a proposal.
pub(crate) enum Proposal {
    /// Data changes. `is_valid` means that they pass the apply checks for the region's current state.
    Write {
        data: EncodedWrite,
        is_valid: bool,
    },
    /// An encoded admin command.
    Admin(bytes::Bytes),
    ConfChange(ConfChangeV2),
    Import(Box<ImportProposal>),
}

impl Proposal {
    /// Returns the bytes that this proposal counts for in the inbox.
    pub(crate) fn len(&self) -> usize {
        match self {
            Proposal::Write { data, .. } => data.len(),
            Proposal::Admin(data) => data.len(),
            Proposal::ConfChange(change) => change.context.len(),
            Proposal::Import(import) => import.data.len(),
        }
    }

    /// Appends `later` if both are valid writes with the same epoch and term, and total at most `bytes_max`. Returns
    /// the number of bytes added, which excludes the shared header.
    pub(crate) fn join(&mut self, later: &Proposal, bytes_max: usize) -> Option<usize> {
        let before = self.len();
        let is_joined = match (&mut *self, later) {
            (Proposal::Write { data, is_valid: true }, Proposal::Write { data: later, is_valid: true }) => {
                data.len() + later.len() <= bytes_max && data.try_append(later)
            }
            _ => false,
        };
        is_joined.then(|| self.len() - before)
    }
}

/// Whether a client may retry a proposal whose outcome it does not know.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retry {
    /// Retry it: the command recognises its own earlier attempt, as transactional commands do.
    Safe,
    /// Do not retry: that could overwrite a later write or report a false failure. The request waits for the outcome.
    Unsafe {
        /// When the request stops waiting on a deposed leader.
        until: Instant,
    },
}

/// One request that waits for an entry.
pub(crate) struct Responder {
    pub(crate) sender: oneshot::Sender<Result<WriteResponse, RegionError>>,
    pub(crate) retry: Retry,
    /// The further client requests that share this write.
    pub(crate) grouped: u32,
}

/// The requests that wait for one entry.
pub(crate) struct Replies {
    first: Responder,
    joined: Vec<Responder>,
    /// The region version at which the entry passes the apply checks. `None` if it fails them or is not a write.
    pub(crate) valid_at_version: Option<u64>,
}

impl Replies {
    pub(crate) fn new(first: Responder, valid_at_version: Option<u64>) -> Replies {
        Replies { first, joined: Vec::new(), valid_at_version }
    }

    pub(crate) fn add(&mut self, reply: Responder) {
        self.joined.push(reply);
    }

    /// Returns the number of client requests.
    pub(crate) fn count(&self) -> u32 {
        std::iter::once(&self.first).chain(&self.joined).map(|reply| 1 + reply.grouped).sum()
    }

    /// Sends `result` to every request that is still waiting.
    pub(crate) fn respond(self, result: Result<WriteResponse, RegionError>) {
        for reply in self.joined {
            let _ = reply.sender.send(result.clone());
        }
        let _ = self.first.sender.send(result);
    }

    /// Returns whether any request is unsafe to retry.
    pub(crate) fn has_unsafe(&self) -> bool {
        std::iter::once(&self.first).chain(&self.joined).any(|reply| reply.retry != Retry::Safe)
    }

    /// Returns whether any request that is unsafe to retry has reached its deadline.
    pub(crate) fn has_expired(&self, now: Instant) -> bool {
        let is_expired = |reply: &Responder| matches!(reply.retry, Retry::Unsafe { until } if now >= until);
        std::iter::once(&self.first).chain(&self.joined).any(is_expired)
    }

    /// Fails the requests that are `due` with [`RegionError::Undetermined`], and returns the others.
    pub(crate) fn abandon(self, due: impl Fn(Retry) -> bool) -> Option<Replies> {
        let (abandoned, mut joined): (Vec<_>, Vec<_>) =
            std::iter::once(self.first).chain(self.joined).partition(|reply| due(reply.retry));
        for reply in abandoned {
            let _ = reply.sender.send(Err(RegionError::Undetermined));
        }
        joined.pop().map(|first| Replies { first, joined, valid_at_version: self.valid_at_version })
    }
}

/// The response to an applied write or split.
#[derive(Clone, Debug, Default)]
pub struct WriteResponse {
    /// Index of the entry.
    pub index: u64,
    /// When the Raft loop proposed the entry.
    pub proposed: Instant,
    /// When the entry became durable in the local log.
    pub logged: Instant,
    /// When the last log write before the apply ended, which may be that of later entries.
    pub persisted: Instant,
    /// When the Raft loop began to apply the committed entry.
    pub committed: Instant,
    /// When the entry was applied to the engine.
    pub applied: Instant,
    /// The resulting regions in key order, if it was a split.
    pub regions: Vec<metapb::Region>,
}

/// A pending proposal.
pub(crate) struct Waiter {
    pub(crate) proposed: Instant,
    /// When the entry became durable in the local log.
    pub(crate) logged: Option<Instant>,
    pub(crate) index: u64,
    /// The entry's term; `None` if Raft has refused the proposal.
    pub(crate) term: Option<u64>,
    /// The entry may change the region, in which case later entries for the old epoch fail at apply. An import
    /// counts too, because it may have been applied while it is still pending.
    pub(crate) is_admin: bool,
    pub(crate) replies: Replies,
}

impl Waiter {
    pub(crate) fn respond(self, result: Result<WriteResponse, RegionError>) {
        self.replies.respond(result);
    }
}

/// Returns the header for a command that `peer` proposes in its current epoch and term.
pub(crate) fn header(peer: &PeerState) -> command::Header {
    command::Header {
        region_id: peer.meta.region.id,
        peer_id: peer.meta.peer.id,
        store_id: peer.meta.peer.store_id,
        epoch: peer.meta.region.region_epoch.unwrap_or_default(),
        term: peer.role.term,
        flags: 0,
    }
}

impl Proposals {
    /// Records that the proposals since the previous log write became durable `at` that time.
    pub(crate) fn record_logged(&mut self, at: Instant) {
        let newest_first = self.waiting.values_mut().rev();
        newest_first.take_while(|waiter| waiter.logged.is_none()).for_each(|waiter| waiter.logged = Some(at));
    }

    /// Returns whether an admin command is proposed and not yet applied.
    pub(crate) fn has_pending_admin(&self) -> bool {
        self.waiting.values().any(|waiter| waiter.is_admin)
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use raftstore::command::{CfName, Header, WriteOp};

    use super::*;

    fn write(term: u64, bytes: usize, is_valid: bool) -> Proposal {
        let op: WriteOp = WriteOp::Put { cf: CfName::Default, key: "k".into(), value: vec![7; bytes].into() };
        Proposal::Write { data: EncodedWrite::new(&Header { term, ..Header::default() }, &[op]), is_valid }
    }

    #[test]
    fn only_valid_writes_of_one_term_share_an_entry() {
        let joins = |mut one: Proposal, other: Proposal| {
            let before = one.len();
            let added = one.join(&other, 500);
            // The inbox must add the same bytes that it subtracts when the entry is proposed.
            assert_eq!(one.len(), before + added.unwrap_or(0));
            added.is_some()
        };
        assert!(joins(write(5, 10, true), write(5, 20, true)));
        assert!(!joins(write(5, 10, true), write(6, 20, true)), "another term");
        assert!(!joins(write(5, 10, true), write(5, 20, false)), "an invalid write would fail both");
        assert!(!joins(write(5, 10, false), write(5, 20, true)));
        assert!(!joins(write(5, 10, true), write(5, 500, true)), "too long");
        assert!(!joins(write(5, 10, true), Proposal::Admin(bytes::Bytes::new())));
        assert!(!joins(Proposal::Admin(bytes::Bytes::new()), write(5, 10, true)));
    }

    #[test]
    fn every_request_of_an_entry_gets_the_result() {
        let (first, mut one) = oneshot::channel();
        let (second, mut other) = oneshot::channel();
        let mut replies = Replies::new(Responder { sender: first, retry: Retry::Safe, grouped: 0 }, None);
        replies.add(Responder { sender: second, retry: Retry::Safe, grouped: 0 });
        replies.respond(Err(RegionError::StaleCommand));
        for receiver in [&mut one, &mut other] {
            assert_matches!(receiver.try_recv(), Ok(Some(Err(RegionError::StaleCommand))));
        }
    }

    #[test]
    fn requests_that_share_an_entry_are_abandoned_separately() {
        let (first, mut safe) = oneshot::channel();
        let (second, mut raw) = oneshot::channel();
        let mut replies = Replies::new(Responder { sender: first, retry: Retry::Safe, grouped: 0 }, Some(1));
        assert!(!replies.has_unsafe());
        replies.add(Responder { sender: second, retry: Retry::Unsafe { until: Instant::default() }, grouped: 0 });
        let left = replies.abandon(|retry| retry == Retry::Safe).expect("the raw write keeps waiting");
        assert_matches!(safe.try_recv(), Ok(Some(Err(RegionError::Undetermined))));
        assert!(matches!(raw.try_recv(), Ok(None)) && left.has_unsafe());
        assert!(left.abandon(|_| true).is_none());
        assert_matches!(raw.try_recv(), Ok(Some(Err(RegionError::Undetermined))));
    }
}
