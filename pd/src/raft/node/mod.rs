//! The member's raft peer with its log, its lease and the state that comes of it. See the module above for the picture.
//!
//! A peer begins anew ([`raftstore::Peer::new`], as after a restart) in two cases, each with nothing being written: when a
//! snapshot takes the place of its log, and when leadership was to be handed over and was not. In the second case a call
//! to campaign may still be on its way, which the lease does not hold off; so the leader steps back, and the next term
//! makes that call void.

mod conf_change;
mod leadership;
mod persist;
mod snapshot;

pub use persist::Write;
pub use snapshot::Snapshot;

use super::Faults;
use super::lease::Lease;
use super::log::Log;
use super::membership::{ChangeError, MemberChange, Roster};
use super::persistent_state::{Stage, Stored};
use super::stall::StallDetector;
use crate::state::{LoadError, State};
use base::{Instant, PeerId};
use bytes::Bytes;
use persist::Pending;
use proto::metapb;
use raftstore::eraftpb::{ConfChangeV2, EntryType, HardState, Message, MessageType};
use raftstore::{Committed, Effect, InitError, Input, LogPosition, Peer, PeerInit, RaftConfig};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// Marks the numbers of questions, which share a space with those of proposals.
const QUESTION: u64 = 1 << 63;
/// Marks the numbers of changes of members, which do so too.
const CHANGE: u64 = 1 << 62;
/// The number of a probe of the others' disks. No question has it.
const PROBE: u64 = QUESTION;
/// What a node is told at its start.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// How long a tick is.
    pub tick: Duration,
    /// Time-outs in ticks, bounds of messages.
    pub raft: RaftConfig,
    /// Bytes of applied entries that stay in the log for members that lag. Those that lag more get a snapshot.
    pub keep_bytes: usize,
    /// Election time-outs are drawn from it.
    pub seed: u64,
    /// Planted mistakes.
    pub faults: Faults,
}

/// What is to be done for the node.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "messages are the common case and are handed over at once")]
pub enum Output {
    /// Send this to the member `to`; it may be lost.
    Send(Message),
    /// The proposal of this number is committed, and in the state.
    Committed(u64),
    /// The proposal of this number is not taken, or will be overwritten.
    Rejected(u64),
    /// This member needs a snapshot.
    SnapshotWanted(u64),
    /// The change of members of this number is committed: it is carried out, or, by all alike, is not.
    Changed(u64, Result<(), ChangeError>),
    /// The change of members of this number was not begun, or has given way to something else.
    NotChanged(u64),
}

/// Why a node cannot go on.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// The stored state is none that a correct run leaves behind.
    #[error("the stored log makes no sense")]
    Init(#[from] InitError),
    /// A committed entry or a snapshot cannot be read: this member would differ from the others.
    #[error("a committed change cannot be applied")]
    State(#[from] LoadError),
    /// A committed change of members cannot be read: it is of a later version.
    #[error("a committed change of members cannot be read")]
    Members,
}

/// See the module.
pub struct Node {
    config: NodeConfig,
    id: u64,
    roster: Roster,
    /// Rises with each change of the roster.
    roster_version: u64,
    /// This member has applied its own removal.
    leaving: bool,
    /// How far this member has come, and how far its disk says so.
    stage: Stage,
    durable_stage: Stage,
    /// Who was removed, as the image on disk says.
    removed: Vec<u64>,
    /// The same and the stage, as the image under way says.
    imaged: Option<(Vec<u64>, Stage)>,
    peer: Peer,
    hard_state: HardState,
    log: Log,
    applied: LogPosition,
    state: State,
    lease: Lease,
    pending: Pending,
    /// The last `Persist` of the piece that is under way.
    writing: Option<u64>,
    durable: u64,
    /// Term and vote in the last piece that was begun.
    written_vote: (u64, u64),
    stall: StallDetector,
    held: VecDeque<(u64, Vec<Message>)>,
    outputs: Vec<Output>,
    image_wanted: bool,
    incoming: Option<Snapshot>,
    /// What to tell the sender of the snapshot that is being made durable; nothing else is heard meanwhile.
    installing: Option<Message>,
    /// Leadership was to be handed over until then.
    handing_over: Option<Instant>,
    begin_anew: bool,
    stall_transfers: u64,
    questions: u64,
    heard: BTreeMap<u64, Instant>,
    /// The latest moment that it was told.
    now: Instant,
}

impl Node {
    /// A node with what its disk holds. The first piece to be written is an image, which an empty disk of a first member has to
    /// wait for: see [`Node::make_ready`].
    ///
    /// What is known to be committed is applied at once: nobody may vote, or lead alone, by a roster of before.
    ///
    /// # Errors
    /// [`NodeError::Init`] if that is nothing that a correct run leaves behind.
    pub fn new(config: NodeConfig, stored: Stored) -> Result<Node, NodeError> {
        let Stored { hard_state, roster, own_id, log, applied, state, stage } = stored;
        let quiet = if config.faults.vote_after_restart { 0 } else { config.raft.election_ticks };
        let init = init(&config, own_id, &roster, hard_state, &log, applied, quiet);
        let lease = Lease::new(Lease::longest(config.tick, config.raft.election_ticks));
        let mut node = Node {
            peer: Peer::new(init, &config.raft)?,
            id: own_id,
            roster_version: 0,
            leaving: roster.find(own_id).is_none(),
            stage,
            durable_stage: stage,
            removed: Vec::new(),
            imaged: None,
            roster,
            hard_state,
            log,
            applied,
            state,
            lease,
            pending: Pending::default(),
            writing: None,
            durable: 0,
            written_vote: (hard_state.term, hard_state.vote),
            stall: StallDetector::new(config.tick),
            held: VecDeque::new(),
            outputs: Vec::new(),
            image_wanted: stage != Stage::Asking,
            incoming: None,
            installing: None,
            handing_over: None,
            begin_anew: false,
            stall_transfers: 0,
            questions: 0,
            heard: BTreeMap::new(),
            now: Instant(0),
            config,
        };
        node.collect()?;
        Ok(node)
    }

    /// This member.
    pub fn id(&self) -> u64 {
        self.id
    }

    /// The state as of the applied index: what is committed, and nothing else.
    pub fn state(&self) -> &State {
        &self.state
    }

    /// Up to where the log is applied.
    pub fn applied(&self) -> LogPosition {
        self.applied
    }

    /// The present term.
    pub fn term(&self) -> u64 {
        self.peer.term()
    }

    /// Who leads, as far as this member knows.
    pub fn leader(&self) -> Option<u64> {
        self.peer.leader().map(|leader| leader.0)
    }

    /// When a member was last heard.
    pub fn heard(&self, member: u64) -> Option<Instant> {
        self.heard.get(&member).copied()
    }

    /// The connection that a member's messages came by is closed: it counts as not heard until the next one comes.
    pub fn lost(&mut self, member: u64) {
        self.heard.remove(&member);
    }

    /// A tick has passed. Ticks that were missed are not made up for: a member's patience is in ticks that it lived.
    pub fn tick(&mut self, now: Instant) {
        self.now = self.now.max(now);
        self.stall.tick(self.peer.is_leader());
        // Who leaves disturbs nobody by standing for election.
        if !self.has_begun() || self.installing.is_some() || self.leaving && !self.peer.is_leader() {
            return;
        }
        if self.holds_raft_clock() {
            return;
        }
        self.peer.handle(Input::Tick);
        if !self.peer.is_leader() {
            self.handing_over = None;
        } else if self.handing_over.is_some_and(|until| now >= until) {
            self.begin_anew = true;
        } else if !self.is_sole_voter() && self.handing_over.is_none() {
            self.ask(now);
            self.hand_over_if_stalled(now);
        }
    }

    /// A message of a member, who may be one of whom this one has not heard yet.
    pub fn step(&mut self, now: Instant, message: Message) {
        self.now = self.now.max(now);
        if self.has_begun() && self.installing.is_none() && !self.roster.was_removed(message.from) {
            if self.roster.find(message.from).is_some() {
                self.heard.insert(message.from, now);
            }
            match self.tells_instead_of_voting(&message) {
                Some(answer) => self.outputs.push(Output::Send(answer)),
                None if message.msg_type() == MessageType::MsgTimeoutNow && self.is_stalled() => {}
                None => self.peer.handle(Input::Step(message)),
            }
        }
    }

    /// Replicate `data`. Answered by [`Output::Committed`] or [`Output::Rejected`], or by [`Node::leads`] being no longer
    /// what it was.
    pub fn propose(&mut self, number: u64, data: Bytes) {
        self.peer.handle(Input::Propose { id: number, data, context: Bytes::new() });
    }

    /// A message to that member was lost.
    pub fn unreachable(&mut self, member: u64) {
        self.peer.handle(Input::Unreachable { peer: PeerId(member) });
    }

    /// What is to be done by now. To be asked after each round of inputs.
    ///
    /// # Errors
    /// [`NodeError`]: the member must stop.
    pub fn poll(&mut self) -> Result<Vec<Output>, NodeError> {
        self.collect()?;
        if self.leads().is_some() && !self.is_sole_voter() && self.lease.until().is_none() && !self.lease.is_asked() {
            // A new leader does not wait for its next tick. The moment it was told last is before this one: the lease is
            // the shorter for it.
            self.ask(self.now);
            self.collect()?;
        }
        if self.writing.is_none() {
            if let Some(snapshot) = self.incoming.take().filter(|snapshot| self.is_news(snapshot)) {
                self.take_over(snapshot)?;
                self.collect()?;
            } else if self.begin_anew && self.pending.is_empty() {
                self.begin_anew()?;
                self.collect()?;
            }
        }
        if !self.peer.is_leader() {
            self.lease.end();
        }
        Ok(std::mem::take(&mut self.outputs))
    }

    fn collect(&mut self) -> Result<(), NodeError> {
        while let Some(effect) = self.peer.poll_effect() {
            match effect {
                Effect::Persist { number, hard_state, entries } => self.persist(number, hard_state, entries),
                Effect::Send { messages, after_persist } => self.send(messages, after_persist),
                Effect::Apply(committed) => self.apply(committed)?,
                Effect::Rejected { id, .. } if id & QUESTION != 0 => {}
                Effect::Rejected { id, .. } if id & CHANGE != 0 => self.outputs.push(Output::NotChanged(id & !CHANGE)),
                Effect::Rejected { id, .. } => self.outputs.push(Output::Rejected(id)),
                Effect::FetchEntries { low, high, max_bytes } => {
                    let entries = self.log.range(low, high, max_bytes);
                    self.peer.handle(Input::Fetched { low, entries });
                }
                Effect::ReadReady { id, .. } if self.handing_over.is_none() => self.lease.answered(id & !QUESTION),
                Effect::SnapshotWanted { to } => self.outputs.push(Output::SnapshotWanted(to.0)),
                Effect::ReadReady { .. } | Effect::Role(_) => {}
            }
        }
        Ok(())
    }

    fn apply(&mut self, committed: Vec<Committed>) -> Result<(), NodeError> {
        for Committed { entry, proposal } in committed {
            self.applied = LogPosition { index: entry.index, term: entry.term };
            let conf_change = match entry.entry_type() {
                EntryType::EntryNormal => None,
                EntryType::EntryConfChange => return Err(NodeError::Members),
                EntryType::EntryConfChangeV2 => {
                    Some(<ConfChangeV2 as prost::Message>::decode(entry.data.clone()).map_err(|_| NodeError::Members)?)
                }
            };
            if conf_change.is_none() && entry.context.is_empty() {
                self.state.replay(&entry.data)?;
                self.outputs.extend(proposal.filter(|number| *number != PROBE).map(Output::Committed));
                continue;
            }
            let bytes = conf_change.as_ref().map_or(&entry.context, |change| &change.context);
            let change = MemberChange::decode(bytes).filter(|change| change.to_conf_change() == conf_change);
            let change = change.ok_or(NodeError::Members)?;
            let outcome = self.change_members(&change, conf_change);
            self.outputs.extend(proposal.map(|number| Output::Changed(number & !CHANGE, outcome)));
        }
        self.peer.handle(Input::Applied { index: self.applied.index });
        Ok(())
    }

    /// As after a restart: a follower of nobody, with the log and the state that it has.
    fn begin_anew(&mut self) -> Result<(), NodeError> {
        let commit = self.peer.committed().min(self.log.last_index()).max(self.applied.index);
        let hard_state = HardState { commit, ..self.hard_state };
        let quiet = self.config.raft.election_ticks;
        let init = init(&self.config, self.id, &self.roster, hard_state, &self.log, self.applied, quiet);
        self.peer = Peer::new(init, &self.config.raft)?;
        self.pending = Pending::default();
        self.held.clear();
        self.durable = 0;
        self.lease.end();
        (self.handing_over, self.begin_anew) = (None, false);
        Ok(())
    }
}

fn init(
    config: &NodeConfig,
    id: u64,
    roster: &Roster,
    hard_state: HardState,
    log: &Log,
    applied: LogPosition,
    quiet_ticks: u32,
) -> PeerInit {
    let own = metapb::Peer { id, store_id: id, ..metapb::Peer::default() };
    let mut region = roster.region();
    if roster.find(id).is_none() {
        // It was removed: it stands for nothing, and votes for others as long as they ask.
        region.peers.push(metapb::Peer { role: metapb::PeerRole::Learner.into(), ..own });
    }
    PeerInit {
        region,
        peer: own,
        hard_state,
        truncated: log.truncated(),
        applied,
        entries: log.entries().cloned().collect(),
        quiet_ticks,
        seed: config.seed,
    }
}
