//! What is proposed to raft, and who waits for it.
//!
//! Writes to one region that wait for the same turn travel in one entry: an entry costs raft, the log and each replica more
//! than a small write in it does. They stay what they are by themselves: all of them pass the checks, or none is joined.

use base::Instant;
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

/// What a client may do when it does not learn the outcome of a proposal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retry {
    /// Send it again: the command recognises its own earlier attempt, as the commands of transactions do.
    Safe,
    /// Nothing: a second attempt could overwrite a later write, or end in a false failure. It waits until the log decides it.
    Unsafe {
        /// When it stops waiting for a peer that has lost its leadership.
        until: Instant,
    },
}

/// One request that waits for an entry.
pub(crate) struct Reply {
    pub(crate) sender: oneshot::Sender<Result<Done, RegionError>>,
    pub(crate) retry: Retry,
}

/// The requests that wait for one entry.
pub(crate) struct Replies {
    first: Reply,
    joined: Vec<Reply>,
    /// The region version at which the entry passes the checks of the apply. `None` if it fails them or is no write.
    pub(crate) valid_at: Option<u64>,
}

impl Replies {
    pub(crate) fn new(first: Reply, valid_at: Option<u64>) -> Replies {
        Replies { first, joined: Vec::new(), valid_at }
    }

    /// One more.
    pub(crate) fn add(&mut self, reply: Reply) {
        self.joined.push(reply);
    }

    /// Tells all of them. Some may have given up waiting.
    pub(crate) fn answer(self, result: Result<Done, RegionError>) {
        for reply in self.joined {
            let _ = reply.sender.send(result.clone());
        }
        let _ = self.first.sender.send(result);
    }

    /// Whether one of the requests cannot be retried.
    pub(crate) fn has_unsafe(&self) -> bool {
        std::iter::once(&self.first).chain(&self.joined).any(|reply| reply.retry != Retry::Safe)
    }

    /// Whether one of the requests that cannot be retried has waited until its deadline.
    pub(crate) fn has_expired(&self, now: Instant) -> bool {
        let is_expired = |reply: &Reply| matches!(reply.retry, Retry::Unsafe { until } if now >= until);
        std::iter::once(&self.first).chain(&self.joined).any(is_expired)
    }

    /// Fails the requests that are `due` with [`RegionError::Undetermined`], and returns the others.
    pub(crate) fn abandon(self, due: impl Fn(Retry) -> bool) -> Option<Replies> {
        let (abandoned, mut joined): (Vec<_>, Vec<_>) =
            std::iter::once(self.first).chain(self.joined).partition(|reply| due(reply.retry));
        for reply in abandoned {
            let _ = reply.sender.send(Err(RegionError::Undetermined));
        }
        joined.pop().map(|first| Replies { first, joined, valid_at: self.valid_at })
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
        let mut replies = Replies::new(Reply { sender: first, retry: Retry::Safe }, None);
        replies.add(Reply { sender: second, retry: Retry::Safe });
        replies.answer(Err(RegionError::StaleCommand));
        for answer in [&mut one, &mut other] {
            assert!(matches!(answer.try_recv(), Ok(Some(Err(RegionError::StaleCommand)))));
        }
    }

    #[test]
    fn requests_that_share_an_entry_are_abandoned_separately() {
        let (first, mut safe) = oneshot::channel();
        let (second, mut raw) = oneshot::channel();
        let mut replies = Replies::new(Reply { sender: first, retry: Retry::Safe }, Some(1));
        assert!(!replies.has_unsafe());
        replies.add(Reply { sender: second, retry: Retry::Unsafe { until: Instant::default() } });
        let left = replies.abandon(|retry| retry == Retry::Safe).expect("the raw write waits on");
        assert!(matches!(safe.try_recv(), Ok(Some(Err(RegionError::Undetermined)))));
        assert!(matches!(raw.try_recv(), Ok(None)) && left.has_unsafe());
        assert!(left.abandon(|_| true).is_none());
        assert!(matches!(raw.try_recv(), Ok(Some(Err(RegionError::Undetermined)))));
    }
}
