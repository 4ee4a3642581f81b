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
pub(crate) struct PendingPersists {
    numbers: VecDeque<u64>,
    /// The last pending `Persist` that changed the term or vote.
    vote: Option<u64>,
    /// The last `Ready` of raft-rs, with or without a `Persist`.
    last_ready: u64,
}

impl PendingPersists {
    pub(crate) fn len(&self) -> usize {
        self.numbers.len()
    }

    pub(crate) fn push(&mut self, number: u64, vote_changed: bool) {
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
    pub(crate) fn on_ready(&mut self, ready: u64) -> Option<u64> {
        self.last_ready = ready;
        self.numbers.is_empty().then_some(ready)
    }
}

/// Messages grouped by the write that they wait for.
#[derive(Debug, Default)]
pub(crate) struct Batches {
    pub(crate) immediate: Vec<Message>,
    pub(crate) after_vote: Vec<Message>,
    pub(crate) after_log: Vec<Message>,
}

/// Groups messages by their dependency, and keeps their order within each batch.
pub(crate) fn split_by_dependency(messages: Vec<Message>, pending: &PendingPersists) -> Batches {
    let mut batches = Batches::default();
    let (vote, log) = (pending.last_vote(), pending.last());
    let awaited = |message: &Message| match dependency(message) {
        Dependency::Log if log.is_some() => Dependency::Log,
        Dependency::Vote if vote.is_some() => Dependency::Vote,
        _ => Dependency::Nothing,
    };
    // Usually all messages wait for the same, and keep their list.
    match messages.first().map(awaited) {
        Some(first) if messages.iter().all(|message| awaited(message) == first) => *batches.after(first) = messages,
        _ => messages.into_iter().for_each(|message| batches.after(awaited(&message)).push(message)),
    }
    batches
}

impl Batches {
    fn after(&mut self, dependency: Dependency) -> &mut Vec<Message> {
        match dependency {
            Dependency::Nothing => &mut self.immediate,
            Dependency::Vote => &mut self.after_vote,
            Dependency::Log => &mut self.after_log,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Dependency {
    Nothing,
    Vote,
    Log,
}

fn dependency(message: &Message) -> Dependency {
    match message.msg_type() {
        MessageType::MsgAppendResponse if !message.reject => Dependency::Log,
        MessageType::MsgAppendResponse
        | MessageType::MsgRequestPreVote
        | MessageType::MsgRequestPreVoteResponse
        | MessageType::MsgReadIndex
        | MessageType::MsgTransferLeader => Dependency::Nothing,
        MessageType::MsgRequestVoteResponse if message.reject => Dependency::Nothing,
        _ => Dependency::Vote,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ready_without_a_write_completes_with_the_last_write() {
        let mut pending = PendingPersists::default();
        assert_eq!(pending.on_ready(1), Some(1));
        pending.push(2, true);
        assert_eq!(pending.on_ready(2), None);
        pending.push(3, false);
        assert_eq!(pending.on_ready(3), None);
        assert_eq!(pending.on_ready(4), None);
        assert_eq!((pending.last_vote(), pending.last()), (Some(2), Some(3)));
        assert_eq!(pending.persisted(1), None);
        assert_eq!(pending.persisted(2), Some(2));
        assert_eq!((pending.last_vote(), pending.last()), (None, Some(3)));
        assert_eq!(pending.persisted(3), Some(4));
        assert_eq!(pending.persisted(3), None);
    }
}
