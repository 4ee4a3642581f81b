//! What is proposed to raft, and who waits for it.
//!
//! Writes to one region that wait for the same turn travel in one entry: an entry costs raft, the log and each replica more
//! than a small write in it does. They stay what they are by themselves: all of them pass the checks, or none is joined.

use futures_channel::oneshot;
use raftstore::command::EncodedWrite;
use raftstore::eraftpb::ConfChangeV2;

use super::error::RegionError;
use super::peer::Done;

/// What goes into an entry.
pub(crate) enum Body {
    /// Changes of data. `is_sound`: for the region as it is now, they pass the checks that an entry meets when it is applied.
    Write { data: EncodedWrite, is_sound: bool },
    /// A change of the region itself.
    Admin(bytes::Bytes),
    /// A change of its members.
    ConfChange(ConfChangeV2),
}

impl Body {
    /// What it counts for while it waits, in bytes.
    pub(crate) fn len(&self) -> usize {
        match self {
            Body::Write { data, .. } => data.len(),
            Body::Admin(data) => data.len(),
            Body::ConfChange(change) => change.context.len(),
        }
    }

    /// Adds `later` to this one if both are writes for the same state of the region, in the same term, and have at most
    /// `bytes_max` together. Answers with what this one counts for more than before: the header is there once.
    pub(crate) fn join(&mut self, later: &Body, bytes_max: usize) -> Option<usize> {
        let before = self.len();
        let is_joined = match (&mut *self, later) {
            (Body::Write { data, is_sound: true }, Body::Write { data: later, is_sound: true }) => {
                data.len() + later.len() <= bytes_max && data.join(later)
            }
            _ => false,
        };
        is_joined.then(|| self.len() - before)
    }
}

type Reply = oneshot::Sender<Result<Done, RegionError>>;

/// Those who wait for one entry.
pub(crate) struct Replies {
    first: Reply,
    joined: Vec<Reply>,
}

impl Replies {
    /// One more.
    pub(crate) fn add(&mut self, reply: Reply) {
        self.joined.push(reply);
    }

    /// Tells all of them. Some may have given up waiting.
    pub(crate) fn answer(self, result: Result<Done, RegionError>) {
        for reply in self.joined {
            let _ = reply.send(result.clone());
        }
        let _ = self.first.send(result);
    }
}

impl From<Reply> for Replies {
    fn from(first: Reply) -> Replies {
        Replies { first, joined: Vec::new() }
    }
}

#[cfg(test)]
mod tests {
    use raftstore::command::{CfName, Header, WriteOp};

    use super::*;

    fn write(term: u64, bytes: usize, is_sound: bool) -> Body {
        let op: WriteOp = WriteOp::Put { cf: CfName::Default, key: "k".into(), value: vec![7; bytes].into() };
        Body::Write { data: EncodedWrite::new(&Header { term, ..Header::default() }, &[op]), is_sound }
    }

    #[test]
    fn only_sound_writes_of_one_term_share_an_entry() {
        let joins = |mut one: Body, other: Body| {
            let before = one.len();
            let more = one.join(&other, 500);
            // What is counted in is what is counted out when the entry is proposed.
            assert_eq!(one.len(), before + more.unwrap_or(0));
            more.is_some()
        };
        assert!(joins(write(5, 10, true), write(5, 20, true)));
        assert!(!joins(write(5, 10, true), write(6, 20, true)), "another term");
        assert!(!joins(write(5, 10, true), write(5, 20, false)), "its refusal would be that of both");
        assert!(!joins(write(5, 10, false), write(5, 20, true)));
        assert!(!joins(write(5, 10, true), write(5, 500, true)), "too long");
        assert!(!joins(write(5, 10, true), Body::Admin(bytes::Bytes::new())));
        assert!(!joins(Body::Admin(bytes::Bytes::new()), write(5, 10, true)));
    }

    #[test]
    fn all_who_wait_for_an_entry_are_told() {
        let (first, mut one) = oneshot::channel();
        let (second, mut other) = oneshot::channel();
        let mut replies = Replies::from(first);
        replies.add(second);
        replies.answer(Err(RegionError::StaleCommand));
        for answer in [&mut one, &mut other] {
            assert!(matches!(answer.try_recv(), Ok(Some(Err(RegionError::StaleCommand)))));
        }
    }
}
