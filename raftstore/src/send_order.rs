//! Orders outgoing messages after the log writes that they depend on.
//!
//! | message | depends on | is sent |
//! |---|---|---|
//! | successful append response | the log up to its index | after all pending writes |
//! | vote, vote request, heartbeat response, any leader message | term and vote | after their last change |
//! | rejection, pre-vote request or response, request to the leader | nothing | immediately |
//!
//! A leader therefore sends appends in parallel with its own write (Raft dissertation 10.2.1). The exception is a sole
//! voter that has just elected itself, whose vote is not yet durable.

use crate::eraftpb::{Message, MessageType};
use std::collections::VecDeque;

/// The `Persist`s that are not durable yet.
#[derive(Debug, Default)]
//RENAME Outstanding PendingPersists
pub(crate) struct Outstanding {
    numbers: VecDeque<u64>,
    /// The last pending `Persist` that changed the term or vote.
    vote: Option<u64>,
    /// The last `Ready` of raft-rs, with or without a `Persist`.
    last_ready: u64,
}

impl Outstanding {
    pub(crate) fn len(&self) -> usize {
        self.numbers.len()
    }

    //RENAME begin push
    pub(crate) fn begin(&mut self, number: u64, vote_changed: bool) {
        self.numbers.push_back(number);
        if vote_changed {
            self.vote = Some(number);
        }
    }

    pub(crate) fn last(&self) -> Option<u64> {
        self.numbers.back().copied()
    }

    /// Returns the number of the last pending `Persist` that changed the term or vote.
    pub(crate) fn last_vote(&self) -> Option<u64> {
        self.vote
    }

    /// Marks all `Persist`s up to `number` as durable. Returns the `Ready` number to report to raft-rs.
    pub(crate) fn persisted(&mut self, number: u64) -> Option<u64> {
        let before = self.numbers.len();
        while self.numbers.front().is_some_and(|first| *first <= number) {
            self.numbers.pop_front();
        }
        if self.numbers.len() == before {
            return None;
        }
        self.vote = self.vote.filter(|vote| *vote > number);
        // Later `Ready`s without a `Persist` are complete as well.
        Some(if self.numbers.is_empty() { self.last_ready } else { number })
    }

    /// Records a `Ready`, and returns its number if no `Persist` is pending.
    //RENAME nothing_to_wait_for on_ready
    pub(crate) fn nothing_to_wait_for(&mut self, ready: u64) -> Option<u64> {
        self.last_ready = ready;
        self.numbers.is_empty().then_some(ready)
    }
}

/// Messages grouped by the write that they wait for.
#[derive(Debug, Default)]
pub(crate) struct Batches {
    //RENAME at_once immediate
    pub(crate) at_once: Vec<Message>,
    pub(crate) after_vote: Vec<Message>,
    pub(crate) after_log: Vec<Message>,
}

/// Groups messages by their dependency, and keeps their order within each batch.
//RENAME split_by_promise split_by_dependency
pub(crate) fn split_by_promise(messages: Vec<Message>, pending: &Outstanding) -> Batches {
    let mut batches = Batches::default();
    let (vote, log) = (pending.last_vote(), pending.last());
    for message in messages {
        let batch = match promise(&message) {
            Promise::Log if log.is_some() => &mut batches.after_log,
            Promise::Vote if vote.is_some() => &mut batches.after_vote,
            _ => &mut batches.at_once,
        };
        batch.push(message);
    }
    batches
}

//RENAME Promise Dependency
enum Promise {
    Nothing,
    Vote,
    Log,
}

//RENAME promise dependency
fn promise(message: &Message) -> Promise {
    match message.msg_type() {
        MessageType::MsgAppendResponse if !message.reject => Promise::Log,
        MessageType::MsgAppendResponse
        | MessageType::MsgRequestPreVote
        | MessageType::MsgRequestPreVoteResponse
        | MessageType::MsgReadIndex
        | MessageType::MsgTransferLeader => Promise::Nothing,
        MessageType::MsgRequestVoteResponse if message.reject => Promise::Nothing,
        _ => Promise::Vote,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ready_without_a_write_completes_with_the_last_write() {
        let mut pending = Outstanding::default();
        assert_eq!(pending.nothing_to_wait_for(1), Some(1));
        pending.begin(2, true);
        assert_eq!(pending.nothing_to_wait_for(2), None);
        pending.begin(3, false);
        assert_eq!(pending.nothing_to_wait_for(3), None);
        assert_eq!(pending.nothing_to_wait_for(4), None);
        assert_eq!((pending.last_vote(), pending.last()), (Some(2), Some(3)));
        assert_eq!(pending.persisted(1), None);
        assert_eq!(pending.persisted(2), Some(2));
        assert_eq!((pending.last_vote(), pending.last()), (None, Some(3)));
        assert_eq!(pending.persisted(3), Some(4));
        assert_eq!(pending.persisted(3), None);
    }
}
