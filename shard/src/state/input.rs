//! The inputs to a shard's Raft loop, grouped by the module that handles them.

use std::sync::Arc;

use base::{Instant, PeerId, RegionId};
use bytes::Bytes;
use engine::EngineError;
use futures_channel::oneshot;
use proto::{metapb, raft_serverpb};
use raftlog::LogEntry;

use crate::peer::{Delta, Measured, PeerMeta, PeerState, Proposal, ReadReply, Replies, build_peer_record};
use crate::staging::StagedFile;
use crate::state::range_plan::RangePlan;
use crate::types::{ApplyingRecord, PeerRecord, RegionError, TaskError, Tombstones, region_of};

/// An input to the Raft loop.
pub(crate) enum Input {
    /// Proposes an entry.
    Propose { region: RegionId, body: Proposal, replies: Replies },
    /// Replies once Raft has accepted or rejected all earlier proposals.
    Barrier { reply: oneshot::Sender<()> },
    /// Requests a read index.
    Read { region: RegionId, reply: ReadReply },
    /// A message from another store.
    Raft(Box<raft_serverpb::RaftMessage>),
    /// Advances Raft's clock.
    Tick,
    /// Applies the entries that followers have delayed.
    ApplyDelayed,
    /// Persists the vote of an uninitialized peer.
    RecordVote { vote: UninitializedVote, reply: oneshot::Sender<bool> },
    /// The log accepts no more records.
    LogFailed(String),
    /// Replies after the next flush.
    Flush { reply: oneshot::Sender<()> },
    /// Replies after the last turn.
    Close { reply: oneshot::Sender<()> },
    /// Drives one peer.
    Peer(PeerInput),
    /// Creates or destroys a peer. These take effect in order.
    Lifecycle(LifecycleInput),
    /// A step of a migration.
    Migration(MigrationInput),
    /// A step of a merge.
    Merge(MergeInput),
    /// The files of a committed import have been verified.
    ImportVerified { import: ImportId, files: Result<Vec<Arc<StagedFile>>, TaskError> },
    /// Updates a region's statistics.
    Stats(StatsInput),
    /// A background operation of the engine has finished.
    Engine(EngineInput),
}

from_nested!(Input: Peer(PeerInput), Lifecycle(LifecycleInput), Migration(MigrationInput), Merge(MergeInput));
from_nested!(Input: Stats(StatsInput), Engine(EngineInput));

pub(crate) enum PeerInput {
    /// Lets a peer serve. It campaigns if it is the sole voter.
    Activate(RegionId),
    /// Like `Activate`, but always campaigns, as the child of a split does if its parent is the leader.
    ForceCampaign(RegionId),
    /// Makes the leader of a merge source a follower, without a successor.
    StepDown(RegionId),
    /// A request has reached a sleeping peer that cannot serve it.
    Wake(RegionId),
    /// A log read for a lagging follower has finished.
    Fetched { region: RegionId, low: u64, entries: Option<Vec<LogEntry>> },
    /// A snapshot transfer has finished or failed.
    SnapshotSent { region: RegionId, to: PeerId },
    /// Starts a leader transfer.
    TransferLeader { region: RegionId, to: PeerId },
    /// Messages to a peer on another store were lost.
    Unreachable { region: RegionId, peer: PeerId },
}

pub(crate) enum LifecycleInput {
    /// Creates the peer of the cluster's first region.
    Create { region: Box<metapb::Region>, reply: EventReply },
    /// Creates a peer that has migrated in.
    Install { record: Box<PeerRecord>, tail: Vec<LogEntry>, leader_seen_at: Instant, reply: EventReply },
    /// Removes a peer that has migrated out.
    MigrateOut { region: RegionId, reply: EventReply },
    /// Destroys a peer.
    Destroy { region: RegionId, peer: PeerId, reply: EventReply },
    /// Installs a Raft snapshot.
    Ingest { record: Box<ApplyingRecord>, reply: EventReply },
    /// Rebuilds a region from its force leader.
    Rebuild { region: RegionId, how: Rebuild, reply: EventReply },
    /// Takes over the tombstones of a shard that is removed.
    AdoptTombstones { tombstones: Tombstones, reply: EventReply },
}

/// What unsafe recovery makes of a force leader.
pub(crate) enum Rebuild {
    /// The same range without these peers.
    Demote(Vec<metapb::Peer>),
    /// These parts of its range. Newer regions cover the rest.
    Trim(Vec<metapb::Region>),
}

impl LifecycleInput {
    /// Destroys a peer that was removed from its region, without a reply.
    pub(crate) fn remove_peer(region: RegionId, peer: PeerId) -> LifecycleInput {
        LifecycleInput::Destroy { region, peer, reply: oneshot::channel().0 }
    }

    /// Fails the event with the `error` for its region.
    pub(crate) fn reject(self, error: impl Fn(RegionId) -> RegionError) {
        let (region, reply) = match self {
            LifecycleInput::Create { region, reply } => (RegionId(region.id), reply),
            LifecycleInput::Install { record, reply, .. } => (region_of(&record), reply),
            LifecycleInput::Ingest { record, reply } => (record.peer.as_ref().map_or(RegionId(0), region_of), reply),
            LifecycleInput::AdoptTombstones { reply, .. } => (RegionId(0), reply),
            LifecycleInput::MigrateOut { region, reply }
            | LifecycleInput::Destroy { region, reply, .. }
            | LifecycleInput::Rebuild { region, reply, .. } => (region, reply),
        };
        let _ = reply.send(Err(error(region)));
    }
}

pub(crate) enum MigrationInput {
    /// Starts recording a region's writes, so that its data can be copied while it serves (the pre-copy).
    Precopy { region: RegionId, reply: oneshot::Sender<Option<Arc<metapb::Region>>> },
    /// Stops a peer's writes, and replies with its state once it may leave.
    Freeze { region: RegionId, reply: oneshot::Sender<Result<Departure, RegionError>> },
    /// Resumes a peer whose migration was cancelled or postponed.
    Unfreeze(RegionId),
    /// Schedules a peer that was the leader before its migration to request the leadership back.
    ReclaimLeadership(RegionId),
}

pub(crate) enum MergeInput {
    /// Aborts the merges that were prepared for this epoch of the target.
    Fence { target: RegionId, epoch: metapb::RegionEpoch },
    /// Checks the progress of a merge source that has applied PrepareMerge.
    Check(RegionId),
    /// A merge step that was proposed for this source has finished.
    StepFinished(RegionId),
}

pub(crate) enum StatsInput {
    /// Starts a size scan. `reply` gets the bytes that it has read.
    Measure { region: RegionId, reply: oneshot::Sender<u64> },
    /// A size scan has finished. `before` is the peer's state at its start.
    Measured {
        plan: RangePlan,
        before: Box<PeerMeta>,
        result: Result<Measured, TaskError>,
        reply: oneshot::Sender<u64>,
    },
    /// An encoded range is about to be destroyed, so the sizes of its regions become unknown.
    Forget { range: Box<(Bytes, Bytes)>, reply: oneshot::Sender<()> },
    /// A region's statistics have changed without an apply.
    Save(RegionId),
}

pub(crate) enum EngineInput {
    /// A flush has finished. Carries the total size of the engine's SSTs.
    Flushed(Result<u64, EngineError>),
    /// The engine has ingested the SSTs of a snapshot or an import, or has dropped corrupt ones.
    SstOpFinished(Result<(), EngineError>),
}

/// Identifies one pause of a peer at an import. A peer that replaces it may pause at the same entry again.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ImportId {
    pub(crate) region: RegionId,
    pub(crate) pause: u64,
}

/// Receives the result of a lifecycle event.
pub(crate) type EventReply = oneshot::Sender<Result<(), RegionError>>;

/// The state that a migrating peer takes to the target shard, besides its data.
pub(crate) struct Departure {
    pub(crate) record: Box<PeerRecord>,
    /// The unapplied log entries.
    pub(crate) tail: Vec<LogEntry>,
    /// The writes since the pre-copy, if there was one.
    pub(crate) delta: Delta,
    /// The time of the last contact with a leader.
    pub(crate) leader_seen_at: Instant,
}

impl Departure {
    /// Captures the state of a frozen peer, without the log tail.
    pub(crate) fn of(peer: &mut PeerState) -> Departure {
        let (peer_record, delta) = (Box::new(build_peer_record(peer)), peer.migration.delta.take());
        Departure { record: peer_record, tail: Vec::new(), delta, leader_seen_at: peer.role.leader_seen_at }
    }
}

/// A vote cast on behalf of an uninitialized peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UninitializedVote {
    /// The region.
    pub region: RegionId,
    /// The voter.
    pub peer: PeerId,
    /// The term of the vote.
    pub term: u64,
    /// The peer that receives the vote.
    pub candidate: PeerId,
}
