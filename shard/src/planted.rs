//! Faults that are built in and off. Tests switch one on to show that they would find it; nothing else does.

use std::str::FromStr;

/// A mistake that a storage server could make.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PlantedFault {
    /// Writes are applied and answered, and then logged.
    AnswerBeforeLog,
    /// The log's writes are never synced.
    NoSync,
    /// Recovery forgets the last entry of each log.
    ForgetTail,
    /// Recovery passes over the records of splits.
    ForgetSplit,
    /// A split's children reach the engine before its record is in the log.
    SplitBeforeRecord,
    /// A region goes on writing while it is copied to another shard.
    MoveUnfrozen,
    /// The log is told of flushes that did not happen.
    FlushUnfinished,
    /// A new leader serves reads before it has applied what was committed.
    ReadTooEarly,
    /// Compare-and-swap reads and writes without a latch.
    NoLatches,
    /// The effects of an event are written before its record is durable.
    EngineBeforeRecord,
    /// A peer is destroyed without the flush before its record.
    EndWithoutFlush,
    /// Recovery does not erase the data of a peer that ended.
    EndKeepsData,
    /// Recovery goes on with a peer behind the record of its end.
    ReplayPastEnd,
    /// Recovery does not ingest files again.
    NoRedo,
    /// A follower reads what it has, without asking its leader.
    ReplicaReadUnasked,
    /// A follower applies some entries with a value of one byte more.
    ApplyOtherwise,
    /// A leader does so.
    LeadOtherwise,
    /// Followers acknowledge entries that are not in their logs yet.
    AckBeforeSync,
    /// Votes leave before they are in the log.
    VoteBeforePersist,
    /// Terms and votes are not logged.
    HardStateLost,
    /// Terms and votes go with the log's oldest file when that is written over.
    HardStateRecycled,
    /// Leaders answer writes once their own logs have them.
    AnswerBeforeCommit,
    /// Peers vote straight after their start, though they may have granted a lease before it.
    VoteAtOnce,
    /// A lease counts from the answers instead of the question.
    LeaseFromReceipt,
    /// A lease lasts as long as the longest election time-out.
    LeaseTooLong,
    /// A lease is measured by a clock that stands still while the machine is suspended.
    LeaseByOneClock,
    /// Whoever was made leader reads until it hears of another one.
    LeaseUnchecked,
    /// A leader keeps its lease while it hands over.
    TransferKeepsLease,
    /// Followers read as leaders do.
    FollowerReads,
    /// Compare-and-swap writes though another one led since it read.
    SwapAcrossTerms,
    /// Writes go by any epoch, and to keys that are not the region's any more.
    EpochUnchecked,
    /// The last file of a snapshot is not ingested.
    SnapshotHalfApplied,
    /// The files of a snapshot go, and its peer serves, before the engine holds the peer's state durably.
    IngestWithoutFlush,
    /// A region ends in a merge though some members lack entries of it.
    MergeWithoutCatchUp,
    /// A snapshot holds all keys from the region's first one on, and nobody compares them with its range.
    SnapshotTooWide,
    /// A region arrives on its new shard without a record of it.
    MoveWithoutHome,
    /// A region leaves the entries that it has not applied behind when it moves to another shard.
    MoveWithoutTail,
    /// Followers do not tell raft of changes of members.
    MembersForgotten,
    /// Peers that are no members any more stay.
    StalePeerStays,
    /// The bound of the placement driver's timestamps is not saved.
    TimestampsFromClock,
    /// Writes leave the rows of their keys that were read before.
    RowsKeepOld,
    /// Garbage collection spares only the newest version of a key.
    GcDropsLive,
    /// Reads of transactions do not raise `max_ts`.
    ReadsLeaveMaxTs,
    /// Transactions read at any peer, without asking its leader.
    TxnReadUnasked,
    /// Commands of transactions take no latches.
    TxnNoLatches,
    /// A new leader takes no fresh timestamp before it picks commit timestamps.
    MaxTsNotSynced,
    /// Async commit picks timestamps without regard for reads.
    AsyncCommitBelowReads,
    /// One-phase commit picks timestamps without regard for reads.
    OnePcBelowReads,
    /// Locks on their way are not in memory.
    MemoryLocksUnheld,
    /// Commands of transactions write though another one led since they read.
    TxnAcrossTerms,
    /// Changes of one command are applied in several entries if they are large.
    TxnCutApart,
    /// Rollbacks leave no record.
    RollbackForgotten,
    /// The last record of a command that commits several keys is lost.
    CommitLosesARecord,
    /// A transaction is said to be pushed beyond its reader, and is not.
    PushForgotten,
    /// A secondary that was found missing may yet be prewritten.
    MissingSecondaryMayCome,
    /// Optimistic prewrites do not look for newer commits.
    ConflictsUnseen,
    /// Pessimistic prewrites do not look whether their locks are still there.
    LostLockUnseen,
    /// Inserts do not look whether there is something.
    InsertUnchecked,
    /// Locks of committed transactions are rolled back when they are resolved.
    ResolvedByWrongStatus,
    /// A silent async commit is rolled back without asking its secondaries.
    AsyncCommitTakenForOrdinary,
    /// A rollback of what is committed is said to be done.
    RollbackOfCommittedGranted,
    /// A commit below `min_commit_ts` is moved there, and its client is not told.
    CommitAtAnotherTs,
    /// Primaries of async commits do not know their secondaries.
    SecondariesForgotten,
    /// A replica reads what it counts as applied though the engine has yet to write it.
    ReadBeforeWritten,
    /// A pessimistic lock in memory is remembered though a stored one has taken its place.
    ReplacedLockRemembered,
    /// A follower takes its leader's resolved timestamp over before it has applied as much.
    SafeBeforeApplied,
    /// A deposed leader fails its undecided proposals with StaleCommand, which clients retry.
    UndecidedWriteRetried,
    /// A stale read ahead of PD raises `max_ts`.
    StaleReadRaisesMaxTs,
    /// PD's leader keeps its leadership while its disk is stalled.
    PdLeadsWithStalledDisk,
    /// An election in one region invalidates `max_ts` for all regions of the core.
    MaxTsInvalidatedPerCore,
    /// Raft heartbeats and votes share a queue and a connection with entries.
    HeartbeatsBehindData,
}

impl PlantedFault {
    /// All of them.
    pub const ALL: [PlantedFault; 71] = [
        PlantedFault::AnswerBeforeLog,
        PlantedFault::NoSync,
        PlantedFault::ForgetTail,
        PlantedFault::ForgetSplit,
        PlantedFault::SplitBeforeRecord,
        PlantedFault::MoveUnfrozen,
        PlantedFault::FlushUnfinished,
        PlantedFault::ReadTooEarly,
        PlantedFault::NoLatches,
        PlantedFault::EngineBeforeRecord,
        PlantedFault::EndWithoutFlush,
        PlantedFault::EndKeepsData,
        PlantedFault::ReplayPastEnd,
        PlantedFault::NoRedo,
        PlantedFault::ReplicaReadUnasked,
        PlantedFault::ApplyOtherwise,
        PlantedFault::LeadOtherwise,
        PlantedFault::AckBeforeSync,
        PlantedFault::VoteBeforePersist,
        PlantedFault::HardStateLost,
        PlantedFault::HardStateRecycled,
        PlantedFault::AnswerBeforeCommit,
        PlantedFault::VoteAtOnce,
        PlantedFault::LeaseFromReceipt,
        PlantedFault::LeaseTooLong,
        PlantedFault::LeaseByOneClock,
        PlantedFault::LeaseUnchecked,
        PlantedFault::TransferKeepsLease,
        PlantedFault::FollowerReads,
        PlantedFault::SwapAcrossTerms,
        PlantedFault::EpochUnchecked,
        PlantedFault::SnapshotHalfApplied,
        PlantedFault::IngestWithoutFlush,
        PlantedFault::MergeWithoutCatchUp,
        PlantedFault::SnapshotTooWide,
        PlantedFault::MoveWithoutHome,
        PlantedFault::MoveWithoutTail,
        PlantedFault::MembersForgotten,
        PlantedFault::StalePeerStays,
        PlantedFault::TimestampsFromClock,
        PlantedFault::RowsKeepOld,
        PlantedFault::GcDropsLive,
        PlantedFault::ReadsLeaveMaxTs,
        PlantedFault::TxnReadUnasked,
        PlantedFault::TxnNoLatches,
        PlantedFault::MaxTsNotSynced,
        PlantedFault::AsyncCommitBelowReads,
        PlantedFault::OnePcBelowReads,
        PlantedFault::MemoryLocksUnheld,
        PlantedFault::TxnAcrossTerms,
        PlantedFault::TxnCutApart,
        PlantedFault::RollbackForgotten,
        PlantedFault::CommitLosesARecord,
        PlantedFault::PushForgotten,
        PlantedFault::MissingSecondaryMayCome,
        PlantedFault::ConflictsUnseen,
        PlantedFault::LostLockUnseen,
        PlantedFault::InsertUnchecked,
        PlantedFault::ResolvedByWrongStatus,
        PlantedFault::AsyncCommitTakenForOrdinary,
        PlantedFault::RollbackOfCommittedGranted,
        PlantedFault::CommitAtAnotherTs,
        PlantedFault::SecondariesForgotten,
        PlantedFault::ReadBeforeWritten,
        PlantedFault::ReplacedLockRemembered,
        PlantedFault::SafeBeforeApplied,
        PlantedFault::UndecidedWriteRetried,
        PlantedFault::StaleReadRaisesMaxTs,
        PlantedFault::PdLeadsWithStalledDisk,
        PlantedFault::MaxTsInvalidatedPerCore,
        PlantedFault::HeartbeatsBehindData,
    ];
}

impl FromStr for PlantedFault {
    type Err = String;

    /// By the name of the variant, as its `Debug` prints it.
    fn from_str(name: &str) -> Result<PlantedFault, String> {
        let found = PlantedFault::ALL.into_iter().find(|fault| format!("{fault:?}") == name);
        found.ok_or_else(|| format!("no planted fault is called {name}"))
    }
}
