//! Built-in bugs that are off by default. Only tests enable one, to prove that they detect it.

use std::str::FromStr;

/// A bug that can be injected into a node or PD. Command-line options accept the variants' names, so those are stable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum InjectedBug {
    /// Writes are applied and acknowledged before they are logged.
    AckBeforeLog,
    /// Log writes are never synced.
    NoSync,
    /// Recovery drops the last entry of each peer's log.
    ForgetTail,
    /// Recovery skips split records.
    ForgetSplit,
    /// A split's children reach the engine before its record is in the log.
    SplitBeforeRecord,
    /// A region accepts writes while it is copied to another shard.
    MigrateUnfrozen,
    /// The log records flushes that did not happen.
    FlushUnfinished,
    /// A new leader serves reads before it has applied all committed entries.
    ReadTooEarly,
    /// Compare-and-swap reads and writes without a latch.
    NoLatches,
    /// A lifecycle event reaches the engine before its record is durable.
    EngineBeforeRecord,
    /// A peer is destroyed without the flush before its record.
    DestroyWithoutFlush,
    /// Recovery does not erase the data of a destroyed or migrated peer.
    DestroyKeepsData,
    /// Recovery keeps a peer after the record that destroys or migrates it.
    ReplayPastDestroy,
    /// Recovery does not redo SST ingestions.
    NoRedo,
    /// A follower serves replica reads without a ReadIndex.
    ReplicaReadWithoutReadIndex,
    /// A follower applies some entries with an extra byte in a value.
    FollowerDiverges,
    /// A leader applies some entries with an extra byte in a value.
    LeaderDiverges,
    /// Followers acknowledge entries that are not in their logs yet.
    AckBeforeSync,
    /// Votes are sent before they are logged.
    VoteBeforePersist,
    /// Terms and votes are not logged.
    HardStateLost,
    /// Terms and votes are lost when the oldest log file is recycled.
    HardStateRecycled,
    /// A leader acknowledges writes once its own log has them.
    AckBeforeCommit,
    /// A peer votes right after a restart, although it may have confirmed a lease before.
    VoteAtOnce,
    /// A lease starts at the quorum's responses instead of at the request.
    LeaseFromReceipt,
    /// A lease lasts as long as the maximum election timeout.
    LeaseTooLong,
    /// A lease uses only a clock that stops while the machine is suspended.
    LeaseByOneClock,
    /// A leader serves reads without a lease until it learns of a new leader.
    LeaseUnchecked,
    /// A leader keeps its lease during a leader transfer.
    TransferKeepsLease,
    /// Followers serve leader reads.
    FollowerReads,
    /// Compare-and-swap writes although the term has changed since its read.
    SwapAcrossTerms,
    /// Writes skip the epoch and key range checks.
    EpochUnchecked,
    /// The last SST of a snapshot is not ingested.
    SnapshotHalfApplied,
    /// A snapshot's SSTs are removed, and its peer serves, before the peer's state is flushed.
    IngestWithoutFlush,
    /// A merge proceeds although some peers of the source lack entries.
    MergeWithoutCatchUp,
    /// A snapshot includes all keys after the region's end, and the receiver does not check the range.
    SnapshotTooWide,
    /// The target of a migration logs no record of the peer.
    MigrateWithoutRecord,
    /// A migration drops the peer's unapplied entries.
    MigrateWithoutTail,
    /// Followers do not pass conf changes to Raft.
    ConfChangeIgnored,
    /// Removed peers are not destroyed.
    StalePeerStays,
    /// PD does not persist the TSO upper bound.
    TimestampsFromClock,
    /// Writes do not invalidate the row cache.
    StaleRowCache,
    /// GC keeps only the newest version of a key.
    GcDropsLive,
    /// Transactional reads do not raise `max_ts`.
    ReadsLeaveMaxTs,
    /// Any peer serves transactional reads without a ReadIndex.
    TxnReadWithoutReadIndex,
    /// Transactional commands take no latches.
    TxnNoLatches,
    /// A new leader does not sync `max_ts` with PD before it picks commit timestamps.
    MaxTsNotSynced,
    /// Async commit ignores `max_ts` when it picks a timestamp.
    AsyncCommitBelowReads,
    /// One-phase commit ignores `max_ts` when it picks a timestamp.
    OnePcBelowReads,
    /// In-flight prewrites hold no memory locks.
    MemoryLocksUnheld,
    /// Transactional commands write although the term has changed since their read.
    TxnAcrossTerms,
    /// A large transactional command is split into several entries.
    TxnSplitAcrossEntries,
    /// Rollbacks leave no record.
    RollbackForgotten,
    /// A commit of several keys loses its last write record.
    CommitLosesARecord,
    /// A transaction's `min_commit_ts` is reported as pushed, but is not.
    PushForgotten,
    /// A secondary that was found missing can still be prewritten.
    MissingSecondaryMayCome,
    /// Optimistic prewrites skip the write conflict check.
    ConflictsUnseen,
    /// Pessimistic prewrites do not check that their locks still exist.
    LostLockUnseen,
    /// Inserts do not check whether the key exists.
    InsertUnchecked,
    /// Locks of committed transactions are rolled back when they are resolved.
    ResolvedByWrongStatus,
    /// An expired async commit is rolled back without checking its secondaries.
    AsyncCommitTakenForOrdinary,
    /// A rollback of a committed transaction reports success.
    RollbackOfCommittedGranted,
    /// A commit below `min_commit_ts` silently commits at `min_commit_ts`.
    CommitAtAnotherTs,
    /// Async commit primaries do not list their secondaries.
    SecondariesForgotten,
    /// A replica reads at an applied index that has not reached the engine yet.
    ReadBeforeWritten,
    /// An in-memory pessimistic lock stays after a persisted lock replaces it.
    ReplacedLockRemembered,
    /// A follower adopts its leader's resolved ts before it has applied the matching index.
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
    /// A replica that lacks the files of a committed import skips the entry.
    ImportSkipsLostFile,
    /// A leader proposes an import without asking whether the other replicas have its files.
    ImportUnconfirmed,
}

impl InjectedBug {
    /// All variants.
    pub const ALL: [InjectedBug; 73] = [
        InjectedBug::AckBeforeLog,
        InjectedBug::NoSync,
        InjectedBug::ForgetTail,
        InjectedBug::ForgetSplit,
        InjectedBug::SplitBeforeRecord,
        InjectedBug::MigrateUnfrozen,
        InjectedBug::FlushUnfinished,
        InjectedBug::ReadTooEarly,
        InjectedBug::NoLatches,
        InjectedBug::EngineBeforeRecord,
        InjectedBug::DestroyWithoutFlush,
        InjectedBug::DestroyKeepsData,
        InjectedBug::ReplayPastDestroy,
        InjectedBug::NoRedo,
        InjectedBug::ReplicaReadWithoutReadIndex,
        InjectedBug::FollowerDiverges,
        InjectedBug::LeaderDiverges,
        InjectedBug::AckBeforeSync,
        InjectedBug::VoteBeforePersist,
        InjectedBug::HardStateLost,
        InjectedBug::HardStateRecycled,
        InjectedBug::AckBeforeCommit,
        InjectedBug::VoteAtOnce,
        InjectedBug::LeaseFromReceipt,
        InjectedBug::LeaseTooLong,
        InjectedBug::LeaseByOneClock,
        InjectedBug::LeaseUnchecked,
        InjectedBug::TransferKeepsLease,
        InjectedBug::FollowerReads,
        InjectedBug::SwapAcrossTerms,
        InjectedBug::EpochUnchecked,
        InjectedBug::SnapshotHalfApplied,
        InjectedBug::IngestWithoutFlush,
        InjectedBug::MergeWithoutCatchUp,
        InjectedBug::SnapshotTooWide,
        InjectedBug::MigrateWithoutRecord,
        InjectedBug::MigrateWithoutTail,
        InjectedBug::ConfChangeIgnored,
        InjectedBug::StalePeerStays,
        InjectedBug::TimestampsFromClock,
        InjectedBug::StaleRowCache,
        InjectedBug::GcDropsLive,
        InjectedBug::ReadsLeaveMaxTs,
        InjectedBug::TxnReadWithoutReadIndex,
        InjectedBug::TxnNoLatches,
        InjectedBug::MaxTsNotSynced,
        InjectedBug::AsyncCommitBelowReads,
        InjectedBug::OnePcBelowReads,
        InjectedBug::MemoryLocksUnheld,
        InjectedBug::TxnAcrossTerms,
        InjectedBug::TxnSplitAcrossEntries,
        InjectedBug::RollbackForgotten,
        InjectedBug::CommitLosesARecord,
        InjectedBug::PushForgotten,
        InjectedBug::MissingSecondaryMayCome,
        InjectedBug::ConflictsUnseen,
        InjectedBug::LostLockUnseen,
        InjectedBug::InsertUnchecked,
        InjectedBug::ResolvedByWrongStatus,
        InjectedBug::AsyncCommitTakenForOrdinary,
        InjectedBug::RollbackOfCommittedGranted,
        InjectedBug::CommitAtAnotherTs,
        InjectedBug::SecondariesForgotten,
        InjectedBug::ReadBeforeWritten,
        InjectedBug::ReplacedLockRemembered,
        InjectedBug::SafeBeforeApplied,
        InjectedBug::UndecidedWriteRetried,
        InjectedBug::StaleReadRaisesMaxTs,
        InjectedBug::PdLeadsWithStalledDisk,
        InjectedBug::MaxTsInvalidatedPerCore,
        InjectedBug::HeartbeatsBehindData,
        InjectedBug::ImportSkipsLostFile,
        InjectedBug::ImportUnconfirmed,
    ];
}

/// The names under which release 0.1.0 accepts some bugs.
const ALIASES: [(&str, InjectedBug); 15] = [
    ("AnswerBeforeLog", InjectedBug::AckBeforeLog),
    ("AnswerBeforeCommit", InjectedBug::AckBeforeCommit),
    ("MoveUnfrozen", InjectedBug::MigrateUnfrozen),
    ("MoveWithoutHome", InjectedBug::MigrateWithoutRecord),
    ("MoveWithoutTail", InjectedBug::MigrateWithoutTail),
    ("EndWithoutFlush", InjectedBug::DestroyWithoutFlush),
    ("EndKeepsData", InjectedBug::DestroyKeepsData),
    ("ReplayPastEnd", InjectedBug::ReplayPastDestroy),
    ("ApplyOtherwise", InjectedBug::FollowerDiverges),
    ("LeadOtherwise", InjectedBug::LeaderDiverges),
    ("ReplicaReadUnasked", InjectedBug::ReplicaReadWithoutReadIndex),
    ("TxnReadUnasked", InjectedBug::TxnReadWithoutReadIndex),
    ("MembersForgotten", InjectedBug::ConfChangeIgnored),
    ("RowsKeepOld", InjectedBug::StaleRowCache),
    ("TxnCutApart", InjectedBug::TxnSplitAcrossEntries),
];

impl FromStr for InjectedBug {
    type Err = String;

    /// Parses a variant's name as `Debug` prints it, or an alias.
    fn from_str(name: &str) -> Result<InjectedBug, String> {
        let found = InjectedBug::ALL.into_iter().find(|bug| format!("{bug:?}") == name);
        let alias = || ALIASES.iter().find(|(alias, _)| *alias == name).map(|(_, bug)| *bug);
        found.or_else(alias).ok_or_else(|| format!("unknown injected bug: {name}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn released_names_still_parse() {
        assert_eq!("AnswerBeforeLog".parse(), Ok(InjectedBug::AckBeforeLog));
        assert_eq!("AckBeforeLog".parse(), Ok(InjectedBug::AckBeforeLog));
    }
}
