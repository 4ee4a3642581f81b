//! The queue between a shard's callers and its Raft loop.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;

use base::RegionId;
use executor::Notify;
use proto::raft_serverpb;
use proto::shallow::wire::Fields;
use raftstore::eraftpb::MessageType;

use crate::peer::{Proposal, Replies, Responder};
use crate::state::input::{EngineInput, Input, LifecycleInput, PeerInput};
use crate::types::RegionError;

/// Inbox length at which appends are dropped; other Raft messages are dropped at twice this length.
/// [`raftstore::RaftConfig::message_bytes_max`] and the in-flight limit per follower bound their bytes.
const RAFT_INBOX_MAX: usize = 8192;

/// Maximum inputs per turn. Bounds the latency of the first one.
const INPUTS_PER_TURN: usize = 4096;
/// A turn ends after this many bytes of proposals, which the core copies into the log at once.
const PROPOSAL_BYTES_PER_TURN: usize = 4 << 20;

/// The inputs for a shard's next turns, in arrival order. The `take_` methods say which may pass others.
#[derive(Default)]
pub(crate) struct Inbox {
    queue: RefCell<VecDeque<Input>>,
    /// Bytes of the proposals that Raft has not seen yet.
    bytes: Cell<usize>,
    wake: Notify,
    is_tick_queued: Cell<bool>,
    is_closed: Cell<bool>,
}

impl Inbox {
    /// Queues `input`. After the last turn it is dropped, and its closed reply channel notifies the caller.
    pub(crate) fn push(&self, input: impl Into<Input>) {
        if !self.is_closed.get() {
            self.queue.borrow_mut().push_back(input.into());
            self.wake.notify();
        }
    }

    /// Like [`push`](Self::push), for the Raft loop, which need not wake itself.
    pub(crate) fn push_from_loop(&self, input: impl Into<Input>) {
        self.queue.borrow_mut().push_back(input.into());
    }

    /// Puts deferred events back at the front, so that later inputs do not overtake them.
    pub(crate) fn requeue(&self, events: Vec<LifecycleInput>) {
        events.into_iter().rev().for_each(|event| self.queue.borrow_mut().push_front(event.into()));
    }

    /// Queues a proposal, or adds it to the region's last queued write if they total at most `join_bytes_max`.
    pub(crate) fn propose(
        &self,
        region: RegionId,
        body: Proposal,
        reply: Responder,
        valid_at_version: Option<u64>,
        join_bytes_max: usize,
    ) {
        if let Some((waiting, replies)) = last_write(&mut self.queue.borrow_mut(), region)
            && let Some(added_bytes) = waiting.join(&body, join_bytes_max)
        {
            self.bytes.set(self.bytes.get() + added_bytes);
            return replies.add(reply);
        }
        self.bytes.set(self.bytes.get() + body.len());
        self.push(Input::Propose { region, body, replies: Replies::new(reply, valid_at_version) });
    }

    /// Stops counting a proposal that has left the inbox.
    pub(crate) fn release(&self, body: &Proposal) {
        self.bytes.set(self.bytes.get().checked_sub(body.len()).expect("a proposal is released once"));
    }

    /// Queues a Raft message. Returns `false` if it is dropped because the inbox is full.
    pub(crate) fn push_raft(&self, message: Box<raft_serverpb::RaftMessage>, is_append: bool) -> bool {
        let has_space = self.queue.borrow().len() < if is_append { RAFT_INBOX_MAX } else { 2 * RAFT_INBOX_MAX };
        if has_space {
            self.push(Input::Raft(message));
        }
        has_space
    }

    /// Queues a tick, unless one is queued.
    pub(crate) fn push_tick(&self) {
        if !self.is_tick_queued.replace(true) {
            self.push(Input::Tick);
        }
    }

    /// Allows the next tick to be queued.
    pub(crate) fn start_tick(&self) {
        assert!(self.is_tick_queued.replace(false), "ticks are queued only by push_tick");
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes.get()
    }

    /// Returns the bytes of the proposals that the next turn may take.
    pub(crate) fn turn_bytes(&self) -> usize {
        if self.bytes() <= PROPOSAL_BYTES_PER_TURN {
            return self.bytes();
        }
        self.queue.borrow().iter().take(INPUTS_PER_TURN).fold(0, |bytes, input| match input {
            Input::Propose { body, .. } if bytes < PROPOSAL_BYTES_PER_TURN => bytes + body.len(),
            _ => bytes,
        })
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.queue.borrow().is_empty()
    }

    /// Waits for the next push.
    pub(crate) async fn notified(&self) {
        self.wake.notified().await;
    }

    /// Takes the inputs of one turn. A finished SST operation is the last of them, because it requeues deferred events.
    pub(crate) fn take_turn(&self) -> Vec<Input> {
        let mut queue = self.queue.borrow_mut();
        let mut bytes = 0;
        let is_last = |input: &Input| {
            if let Input::Propose { body, .. } = input {
                bytes += body.len();
            }
            bytes >= PROPOSAL_BYTES_PER_TURN || matches!(input, Input::Engine(EngineInput::SstOpFinished(_)))
        };
        let last = queue.iter().take(INPUTS_PER_TURN).position(is_last);
        let count = last.map_or(queue.len().min(INPUTS_PER_TURN), |at| at + 1);
        queue.drain(..count).collect()
    }

    /// Like [`take_turn`](Self::take_turn), but leaves the writes queued unless an input must not pass them.
    pub(crate) fn take_turn_without_writes(&self) -> Vec<Input> {
        if !self.queue.borrow().iter().all(|input| is_write(input) || is_replication(input)) {
            return self.take_turn();
        }
        let (mut queue, mut messages) = (self.queue.borrow_mut(), Vec::new());
        for _ in 0..queue.len() {
            match queue.pop_front() {
                Some(write) if is_write(&write) => queue.push_back(write),
                message => messages.extend(message),
            }
        }
        messages
    }

    /// Takes the writes at the front of the queue.
    pub(crate) fn take_writes(&self) -> Vec<Input> {
        let mut queue = self.queue.borrow_mut();
        let count = queue.iter().take(INPUTS_PER_TURN).take_while(|input| is_write(input)).count();
        queue.drain(..count).collect()
    }

    /// Takes the routine inputs at the front, and the tick wherever it is, so that heartbeats wait for one write only.
    pub(crate) fn take_routine(&self) -> Vec<Input> {
        let (mut queue, mut bytes) = (self.queue.borrow_mut(), 0);
        let is_taken = |input: &&Input| {
            bytes += if let Input::Propose { body, .. } = input { body.len() } else { 0 };
            is_routine(input) && bytes <= PROPOSAL_BYTES_PER_TURN
        };
        let count = queue.iter().take(INPUTS_PER_TURN).take_while(is_taken).count();
        let mut inputs: Vec<Input> = queue.drain(..count).collect();
        inputs.extend(queue.iter().position(|input| matches!(input, Input::Tick)).and_then(|at| queue.remove(at)));
        inputs
    }

    /// Takes the append responses and up to `bytes` of the writes of the regions that `may_overtake`. A write passes
    /// only routine inputs, and no earlier write of its region.
    pub(crate) fn take_overtaking(&self, may_overtake: impl Fn(RegionId) -> bool, bytes: usize) -> Vec<Input> {
        let (mut queue, mut bytes_left) = (self.queue.borrow_mut(), Some(bytes));
        let mut inputs = Vec::from(std::mem::take(&mut *queue));
        let is_taken = |input: &mut Input| match &*input {
            Input::Raft(envelope) => {
                has_type(input, &[MessageType::MsgAppendResponse]) && may_overtake(RegionId(envelope.region_id))
            }
            Input::Propose { region, body, .. } if is_write(input) && may_overtake(*region) => {
                bytes_left = bytes_left.and_then(|left| left.checked_sub(body.len()));
                bytes_left.is_some()
            }
            _ => {
                bytes_left = bytes_left.filter(|_| is_routine(input));
                false
            }
        };
        let taken = inputs.extract_if(.., is_taken).collect();
        *queue = inputs.into();
        taken
    }

    /// Takes the completion of the engine's running operation, out of order.
    pub(crate) fn take_engine_completion(&self) -> Option<Input> {
        let mut queue = self.queue.borrow_mut();
        let at = queue.iter().position(|input| matches!(input, Input::Engine(_)))?;
        queue.remove(at)
    }

    /// Calls `observe` with each queued Raft message.
    pub(crate) fn for_each_raft(&self, observe: impl Fn(&raft_serverpb::RaftMessage)) {
        for input in self.queue.borrow().iter() {
            if let Input::Raft(envelope) = input {
                observe(envelope);
            }
        }
    }

    /// Fails the queued proposals and reads of the regions whose leader `has_resigned`. None has reached a log.
    pub(crate) fn reject(&self, has_resigned: impl Fn(RegionId) -> bool) {
        let mut queue = self.queue.borrow_mut();
        for input in std::mem::take(&mut *queue) {
            match input {
                Input::Propose { region, body, replies } if has_resigned(region) => {
                    self.release(&body);
                    replies.respond(Err(RegionError::NotLeader { region, leader: None }));
                }
                Input::Read { region, reply } if has_resigned(region) => {
                    drop(reply.send(Err(RegionError::NotLeader { region, leader: None })));
                }
                other => queue.push_back(other),
            }
        }
    }

    /// Refuses further inputs, and fails the queued proposals.
    pub(crate) fn close(&self) {
        self.is_closed.set(true);
        for input in self.queue.take() {
            if let Input::Propose { replies, .. } = input {
                replies.respond(Err(RegionError::Closing));
            }
        }
    }

    pub(crate) fn pop(&self) -> Option<Input> {
        self.queue.borrow_mut().pop_front()
    }
}

fn is_write(input: &Input) -> bool {
    matches!(input, Input::Propose { body: Proposal::Write { .. }, .. })
}

/// Returns whether `input` may be stepped while the log lacks some entries of the turn.
fn is_routine(input: &Input) -> bool {
    is_write(input)
        || matches!(input, Input::ApplyDelayed)
        || matches!(input, Input::Raft(_) | Input::Tick | Input::Read { .. } | Input::Barrier { .. } | Input::Stats(_))
        || matches!(input, Input::Peer(PeerInput::Wake(_) | PeerInput::Unreachable { .. } | PeerInput::Fetched { .. }))
}

/// Returns whether `input` is an append or its response. A write may change places with those, as if they had arrived
/// earlier or later. They elect no leader, so the write is still proposed in the term of its checks or not at all.
fn is_replication(input: &Input) -> bool {
    has_type(input, &[MessageType::MsgAppend, MessageType::MsgAppendResponse])
}

pub(crate) fn has_type(input: &Input, types: &[MessageType]) -> bool {
    /// The field of `eraftpb.Message` with its type.
    const TYPE: u32 = 1;
    let Input::Raft(envelope) = input else { return false };
    let Some(Ok((TYPE, kind))) = Fields::new(&envelope.message).next() else { return false };
    types.iter().any(|other| kind.varint(TYPE) == Ok(*other as u64))
}

/// Returns the last queued write to `region`, if only replication messages and writes to other regions follow it.
fn last_write(inbox: &mut VecDeque<Input>, region: RegionId) -> Option<(&mut Proposal, &mut Replies)> {
    /// With more active regions than this, few writes of a turn share a region.
    const LOOKBACK_MAX: usize = 32;
    let recent = inbox.iter_mut().rev().take(LOOKBACK_MAX).filter(|input| !is_replication(input));
    let mut writes = recent.map_while(|input| match input {
        Input::Propose { region, body: body @ Proposal::Write { .. }, replies } => Some((*region, body, replies)),
        _ => None,
    });
    writes.find(|(target, ..)| *target == region).map(|(_, body, replies)| (body, replies))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peer::proposal::Retry;
    use futures_channel::oneshot;
    use raftstore::command::{CfName, EncodedWrite, Header, WriteOp};

    #[test]
    fn rejecting_a_region_releases_only_its_proposals() {
        let inbox = Inbox::default();
        let [mut first, mut second] = [1, 2].map(|region| {
            let (sender, receiver) = oneshot::channel();
            let body = Proposal::Admin(vec![0; 10 * region as usize].into());
            inbox.propose(RegionId(region), body, Responder { sender, retry: Retry::Safe, grouped: 0 }, None, 0);
            receiver
        });
        assert_eq!(inbox.bytes(), 30);
        inbox.reject(|region| region == RegionId(1));
        assert_eq!(inbox.bytes(), 20);
        assert!(matches!(first.try_recv(), Ok(Some(Err(RegionError::NotLeader { .. })))));
        inbox.close();
        assert!(matches!(second.try_recv(), Ok(Some(Err(RegionError::Closing)))));
    }

    /// Returns an inbox with one input per letter: `w` is a write to region 1, `a` an append, `r` its response, `v` a
    /// vote, and `t` a tick.
    fn inbox_of(letters: &str) -> Inbox {
        let inbox = Inbox::default();
        let push = |kind: MessageType| {
            let message = raftstore::eraftpb::Message { msg_type: kind as i32, to: 2, ..Default::default() };
            let message = prost::Message::encode_to_vec(&message).into();
            inbox.push_raft(Box::new(raft_serverpb::RaftMessage { message, ..Default::default() }), false);
        };
        for letter in letters.chars() {
            match letter {
                'w' => {
                    let op: WriteOp = WriteOp::Delete { cf: CfName::Default, key: "k".into() };
                    let body = Proposal::Write { data: EncodedWrite::new(&Header::default(), &[op]), is_valid: true };
                    let reply = Responder { sender: oneshot::channel().0, retry: Retry::Safe, grouped: 0 };
                    inbox.propose(RegionId(1), body, reply, None, usize::MAX);
                }
                'a' => push(MessageType::MsgAppend),
                'r' => push(MessageType::MsgAppendResponse),
                'v' => push(MessageType::MsgRequestVoteResponse),
                _ => inbox.push_tick(),
            }
        }
        inbox
    }

    /// Returns `w` for each write, `m` for each replication message, and `-` for any other input.
    fn kinds(inputs: &[Input]) -> String {
        let kind = |input| match (is_write(input), is_replication(input)) {
            (true, _) => 'w',
            (_, true) => 'm',
            _ => '-',
        };
        inputs.iter().map(kind).collect()
    }

    #[test]
    fn only_replication_messages_and_writes_pass_each_other() {
        // The inputs, those of a turn that holds writes back, and the rest.
        for (queued, taken, left) in
            [("ww", "", "w"), ("rwarw", "mmm", "w"), ("wrvw", "wm-w", ""), ("wtw", "w-w", ""), ("r", "m", "")]
        {
            let inbox = inbox_of(queued);
            assert_eq!(kinds(&inbox.take_turn_without_writes()), taken, "{queued}");
            assert_eq!(kinds(&inbox.take_turn()), left, "{queued}");
        }
        for (queued, taken) in [("wtw", "w"), ("tw", ""), ("rw", "")] {
            assert_eq!(kinds(&inbox_of(queued).take_writes()), taken, "{queued}");
        }
    }

    #[test]
    fn ticks_collapse_and_a_turn_ends_with_an_sst_operation() {
        let inbox = Inbox::default();
        inbox.push_tick();
        inbox.push_tick();
        inbox.push(EngineInput::SstOpFinished(Ok(())));
        inbox.push(PeerInput::Activate(RegionId(1)));
        assert!(matches!(inbox.take_turn()[..], [Input::Tick, Input::Engine(_)]));
        assert!(matches!(inbox.take_turn()[..], [Input::Peer(_)]));
    }

    #[test]
    fn only_responses_and_the_tick_pass_an_input_that_needs_the_log() {
        let queued = || {
            let inbox = inbox_of("vw");
            inbox.push(PeerInput::StepDown(RegionId(1)));
            inbox_of("wart").take_turn().into_iter().for_each(|input| inbox.push(input));
            inbox
        };
        assert!(matches!(queued().take_routine()[..], [Input::Raft(_), Input::Propose { .. }, Input::Tick]));
        assert!(matches!(queued().take_overtaking(|_| true, 1000)[..], [Input::Propose { .. }, Input::Raft(_)]));
        assert!(matches!(queued().take_overtaking(|_| true, 0)[..], [Input::Raft(_)]));
        assert!(queued().take_overtaking(|_| false, 1000).is_empty());
    }
}
