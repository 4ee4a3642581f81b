//! A member's Raft peer, with its log, lease and applied state.
//!
//! The peer is recreated ([`raftstore::Peer::new`], as on a restart) when a snapshot replaces the log, and when a
//! leader has to step down. Both wait until no write is in flight. A leader steps down when one of its proposals is
//! rejected, and when a leader transfer times out. After such a transfer a `MsgTimeoutNow` may still be in flight,
//! which lets the transferee be elected in spite of the lease. The leader must therefore not serve again in the same
//! term. A later term invalidates the message.

mod conf_change;
mod leadership;
mod lost_entries;
mod persist;
mod priority;
mod snapshot;

pub use persist::Write;
pub use snapshot::Snapshot;

use super::Faults;
use super::lease::Lease;
use super::log::Log;
use super::membership::{ChangeError, MemberChange, Membership};
use super::persistent_state::{PersistentState, Stage};
use super::stall::StallDetector;
use crate::state::{LoadError, State};
use base::Instant;
use bytes::Bytes;
use persist::Pending;
use proto::metapb;
use raftstore::eraftpb::{ConfChangeV2, EntryType, HardState, Message, MessageType};
use raftstore::{Committed, Effect, InitError, Input, LogPosition, Peer, PeerInit, RaftConfig};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// Marks the id of a lease renewal. Renewals, conf changes and proposals share one id space.
const RENEWAL_FLAG: u64 = 1 << 63;
/// Marks the id of a membership change.
const CONF_CHANGE_FLAG: u64 = 1 << 62;
/// The id of the empty entry that probes the followers' disks. Renewals count from 1, so none has this id.
const PROBE_ID: u64 = RENEWAL_FLAG;

/// Configuration of a [`Node`].
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// The tick interval.
    pub tick: Duration,
    /// Timeouts in ticks, and message size limits.
    pub raft: RaftConfig,
    /// Bytes of applied entries kept for lagging members. A member that lags further gets a snapshot.
    pub keep_bytes: usize,
    /// Seed for the randomized election timeout.
    pub seed: u64,
    /// Injected bugs.
    pub faults: Faults,
}

/// An action or a result that the caller must handle.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "messages are the common case and are consumed at once")]
pub enum Output {
    /// Send this message. Delivery is not required.
    Send(Message),
    /// The proposal with this number is committed and applied.
    Committed(u64),
    /// The proposal with this number was dropped, or will be overwritten.
    Rejected(u64),
    /// The member with this id needs a snapshot.
    SnapshotWanted(u64),
    /// The membership change with this number is committed. All members apply it with the same result.
    ConfChanged(u64, Result<(), ChangeError>),
    /// The membership change with this number was not proposed, or was overwritten.
    ConfChangeDropped(u64),
}

/// A fatal error of a [`Node`].
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages say it all")]
pub enum NodeError {
    #[error("the persisted Raft state is inconsistent")]
    Init(#[from] InitError),
    /// A committed entry or a snapshot cannot be decoded. Skipping it would make this member diverge.
    #[error("failed to apply a committed entry or a snapshot")]
    State(#[from] LoadError),
    #[error("failed to decode a committed membership change; it may need a newer version")]
    UnknownConfChange,
}

/// The Raft state machine of one PD member. It is a node in Raft's sense, not a storage node.
pub struct Node {
    config: NodeConfig,
    id: u64,
    membership: Membership,
    membership_version: u64,
    /// This member has applied its own removal.
    leaving: bool,
    stage: Stage,
    /// The stage in the image on disk.
    durable_stage: Stage,
    /// The removed ids in the image on disk.
    removed: Vec<u64>,
    /// The removed ids and the stage in the image being written.
    image_in_flight: Option<(Vec<u64>, Stage)>,
    peer: Peer,
    hard_state: HardState,
    log: Log,
    applied: LogPosition,
    state: State,
    lease: Lease,
    pending: Pending,
    /// The number of the last `Persist` effect in the write in flight.
    writing: Option<u64>,
    /// The number of the last `Persist` effect that is durable.
    durable: u64,
    /// The term and vote in the most recently started write.
    written_vote: (u64, u64),
    stall: StallDetector,
    candidates: priority::Candidates,
    /// Outgoing messages, each batch with the number of the `Persist` effect that must be durable first.
    held_messages: VecDeque<(u64, Vec<Message>)>,
    outputs: Vec<Output>,
    /// The next write must be an image, even if a record would fit in the journal.
    image_wanted: bool,
    /// A received snapshot that waits for the write in flight to finish.
    incoming: Option<Snapshot>,
    /// The response for the snapshot being persisted. Incoming messages are dropped until it is sent.
    installing: Option<Message>,
    /// When the running leader transfer times out.
    transfer_deadline: Option<Instant>,
    /// The leader has to step down: `poll` recreates the peer once its pending writes are durable.
    needs_reset: bool,
    /// This member has lost entries that it had acknowledged, and takes no part in elections.
    abstains: bool,
    /// It has them again, but they may not be durable yet.
    is_regaining: bool,
    /// The number of leader transfers caused by a stalled disk.
    stall_transfers: u64,
    /// The id of the last lease renewal sent.
    last_renewal: u64,
    last_contact: BTreeMap<u64, Instant>,
    /// The latest time passed in by the caller.
    now: Instant,
}

impl Node {
    /// Creates a node from its persistent state. The first write is an image; an initial member with an empty disk
    /// delays it until [`Node::make_ready`].
    ///
    /// Entries known to be committed are applied at once, so the node never votes or leads with an outdated membership.
    pub fn new(config: NodeConfig, stored: PersistentState) -> Result<Node, NodeError> {
        let PersistentState { hard_state, membership, own_id, log, applied, state, stage } = stored;
        let no_vote_ticks = if config.faults.vote_after_restart { 0 } else { config.raft.election_ticks };
        let init = peer_init(&config, own_id, &membership, hard_state, &log, applied, no_vote_ticks);
        let lease = Lease::new(Lease::max_duration(config.tick, config.raft.election_ticks));
        let mut node = Node {
            peer: Peer::new(init, &config.raft)?,
            id: own_id,
            membership_version: 0,
            leaving: membership.find(own_id).is_none(),
            stage,
            durable_stage: stage,
            removed: Vec::new(),
            image_in_flight: None,
            membership,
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
            candidates: priority::Candidates::default(),
            held_messages: VecDeque::new(),
            outputs: Vec::new(),
            image_wanted: stage != Stage::Probing,
            incoming: None,
            installing: None,
            transfer_deadline: None,
            needs_reset: false,
            abstains: false,
            is_regaining: false,
            stall_transfers: 0,
            last_renewal: 0,
            last_contact: BTreeMap::new(),
            now: Instant(0),
            config,
        };
        node.handle_effects()?;
        Ok(node)
    }

    /// Returns the state at the applied index. It contains only committed changes.
    pub fn state(&self) -> &State {
        &self.state
    }

    /// Returns the position of the last applied entry.
    pub fn applied(&self) -> LogPosition {
        self.applied
    }

    /// Returns the current term.
    pub fn term(&self) -> u64 {
        self.peer.term()
    }

    /// Returns the leader's id, if known.
    pub fn leader(&self) -> Option<u64> {
        self.peer.leader().map(|leader| leader.0)
    }

    /// Returns when the last message from `member` arrived.
    pub fn last_contact(&self, member: u64) -> Option<Instant> {
        self.last_contact.get(&member).copied()
    }

    /// Clears the last contact time of `member`, whose incoming connection has closed.
    pub fn connection_closed(&mut self, member: u64) {
        self.last_contact.remove(&member);
    }

    /// Advances the clock by one tick. Missed ticks are not replayed, so a pause does not expire timeouts.
    pub fn tick(&mut self, now: Instant) {
        self.now = self.now.max(now);
        self.stall.tick(self.peer.is_leader());
        // A removed member must not disrupt the group by campaigning.
        let is_removed_follower = self.leaving && !self.peer.is_leader();
        if !self.is_active() || self.installing.is_some() || is_removed_follower || self.suspends_ticks() {
            return;
        }
        self.peer.handle(Input::Tick);
        if !self.peer.is_leader() {
            self.transfer_deadline = None;
        } else if self.transfer_deadline.is_some_and(|until| now >= until) {
            self.needs_reset = true;
        } else if !self.is_sole_voter() && self.transfer_deadline.is_none() {
            self.renew_lease(now);
            self.transfer_if_stalled(now);
        }
    }

    /// Handles a Raft message. The sender may be missing from the local membership.
    pub fn step(&mut self, now: Instant, message: Message) {
        self.now = self.now.max(now);
        if self.is_active() && self.installing.is_none() && !self.membership.was_removed(message.from) {
            if self.membership.find(message.from).is_some() {
                self.last_contact.insert(message.from, now);
            }
            match self.reject_vote_if_removed(&message) {
                Some(rejection) => self.outputs.push(Output::Send(rejection)),
                // With a stalled disk this member could not persist its vote, so it ignores a leader transfer.
                None if message.msg_type() == MessageType::MsgTimeoutNow && self.is_stalled() => {}
                None => self.step_guarded(message),
            }
        }
    }

    /// Proposes `data`. It completes with [`Output::Committed`] or [`Output::Rejected`], or when [`Node::leader_term`]
    /// changes.
    pub fn propose(&mut self, number: u64, data: Bytes) {
        self.peer.handle(Input::Propose { id: number, data, context: Bytes::new() });
    }

    /// Returns the pending outputs. Call it after each batch of inputs.
    ///
    /// # Errors
    /// [`NodeError`]: the member must stop.
    pub fn poll(&mut self) -> Result<Vec<Output>, NodeError> {
        self.handle_effects()?;
        if self.leader_term().is_some()
            && !self.is_sole_voter()
            && self.lease.until().is_none()
            && !self.lease.is_renewing()
        {
            // A new leader requests its lease without waiting for a tick. `self.now` is earlier than the real send
            // time, which only shortens the lease.
            self.renew_lease(self.now);
            self.handle_effects()?;
        }
        if self.writing.is_none() {
            if let Some(snapshot) = self.incoming.take().filter(|snapshot| self.needs_snapshot(snapshot)) {
                self.apply_snapshot(snapshot)?;
                self.handle_effects()?;
            } else if self.needs_reset && self.pending.is_empty() {
                self.reset_peer()?;
                self.handle_effects()?;
            }
        }
        if !self.peer.is_leader() {
            self.lease.expire();
        }
        self.settle_loss();
        Ok(std::mem::take(&mut self.outputs))
    }

    fn handle_effects(&mut self) -> Result<(), NodeError> {
        while let Some(effect) = self.peer.poll_effect() {
            match effect {
                Effect::Persist { number, hard_state, entries } => self.persist(number, hard_state, entries),
                Effect::Send { messages, after_persist } => self.send(messages, after_persist),
                Effect::Apply(committed) => self.apply(committed)?,
                Effect::Rejected { id, .. } if id & RENEWAL_FLAG != 0 => {}
                Effect::Rejected { id, .. } if id & CONF_CHANGE_FLAG != 0 => {
                    self.outputs.push(Output::ConfChangeDropped(id & !CONF_CHANGE_FLAG))
                }
                Effect::Rejected { id, .. } => self.outputs.push(Output::Rejected(id)),
                Effect::FetchEntries { low, high, max_bytes } => {
                    let entries = self.log.range(low, high, max_bytes);
                    self.peer.handle(Input::Fetched { low, entries });
                }
                Effect::ReadReady { id, .. } if self.transfer_deadline.is_none() => {
                    self.lease.renewal_acked(id & !RENEWAL_FLAG)
                }
                Effect::SnapshotNeeded { to } => self.outputs.push(Output::SnapshotWanted(to.0)),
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
                EntryType::EntryConfChange => return Err(NodeError::UnknownConfChange),
                EntryType::EntryConfChangeV2 => Some(
                    <ConfChangeV2 as prost::Message>::decode(entry.data.clone())
                        .map_err(|_| NodeError::UnknownConfChange)?,
                ),
            };
            if conf_change.is_none() && entry.context.is_empty() {
                self.state.replay(&entry.data)?;
                self.outputs.extend(proposal.filter(|number| *number != PROBE_ID).map(Output::Committed));
                continue;
            }
            let bytes = conf_change.as_ref().map_or(&entry.context, |change| &change.context);
            let change = MemberChange::decode(bytes).filter(|change| change.to_conf_change() == conf_change);
            let change = change.ok_or(NodeError::UnknownConfChange)?;
            let outcome = self.apply_member_change(&change, conf_change);
            self.outputs.extend(proposal.map(|number| Output::ConfChanged(number & !CONF_CHANGE_FLAG, outcome)));
        }
        self.peer.handle(Input::Applied { index: self.applied.index });
        Ok(())
    }

    /// Recreates the peer as on a restart: a follower without a leader, with the current log and state.
    fn reset_peer(&mut self) -> Result<(), NodeError> {
        let commit = self.peer.committed().min(self.log.last_index()).max(self.applied.index);
        let hard_state = HardState { commit, ..self.hard_state };
        let no_vote_ticks = self.config.raft.election_ticks;
        let init =
            peer_init(&self.config, self.id, &self.membership, hard_state, &self.log, self.applied, no_vote_ticks);
        self.peer = Peer::new(init, &self.config.raft)?;
        self.pending = Pending::default();
        self.held_messages.clear();
        self.durable = 0;
        self.lease.expire();
        (self.transfer_deadline, self.needs_reset) = (None, false);
        Ok(())
    }
}

fn peer_init(
    config: &NodeConfig,
    id: u64,
    membership: &Membership,
    hard_state: HardState,
    log: &Log,
    applied: LogPosition,
    no_vote_ticks: u32,
) -> PeerInit {
    let own = metapb::Peer { id, store_id: id, ..metapb::Peer::default() };
    let mut region = membership.region();
    if membership.find(id).is_none() {
        // A removed member runs as a learner, so it never campaigns.
        region.peers.push(metapb::Peer { role: metapb::PeerRole::Learner.into(), ..own });
    }
    PeerInit {
        region,
        peer: own,
        hard_state,
        truncated: log.truncated(),
        applied,
        entries: log.entries().cloned().collect(),
        no_vote_ticks,
        seed: config.seed,
    }
}
