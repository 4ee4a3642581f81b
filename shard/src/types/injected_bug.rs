//! Built-in bugs that are off by default. Only tests enable one, to prove that they detect it.

use std::str::FromStr;

use strum::IntoEnumIterator;

/// A bug that can be injected into a node or PD. Command-line options accept the variants' names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, strum::EnumIter)]
pub enum InjectedBug {
    /// Writes are applied and acknowledged before they are logged.
    AckBeforeLog,
    /// Log writes are never synced.
    NoSync,
    /// Recovery drops the last entry of each peer's log.
    RecoveryDropsLastEntry,
    /// Recovery skips split records.
    RecoverySkipsSplit,
    /// A split's children reach the engine before its record is in the log.
    SplitBeforeRecord,
    /// A region accepts writes while it is copied to another shard.
    MigrateWithoutFreeze,
    /// The target of a migration keeps the deleted keys of linked SSTs.
    LinkedSstsNotCompared,
    /// The engine does not record that it may be ahead of the log.
    UnloggedApplyNotMarked,
    /// A follower applies an urgent entry before its delayed ones.
    DelayedEntriesOvertaken,
    /// A removed shard takes its tombstones along.
    RemovedShardLosesTombstones,
    /// A start creates the missing parts of a shard again.
    LostShardTakenAsNew,
    /// A peer that has lost acknowledged entries drops the heartbeats that show it, and goes on voting.
    LostEntriesIgnored,
    /// A start accepts an engine that lacks what it had flushed.
    OlderEngineAccepted,
    /// A lease counts from the arrival of the beacon that confirms its promises.
    PromiseStartsAtResponse,
    /// The promise of one follower supports a lease.
    PromisesWithoutQuorum,
    /// Promises extend the lease of a leader whose followers may have applied a split before it.
    PromisesOutliveSplit,
    /// A flush notes the applied indexes when it finishes, and so claims entries that it has missed.
    FlushMarksAtEnd,
    /// The log records flushes that did not happen.
    FlushLoggedButNotDone,
    /// A new leader serves reads before it has applied all committed entries.
    NewLeaderReadsBeforeApply,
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
    RecoverySkipsIngest,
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
    HardStateNotLogged,
    /// Terms and votes are lost when the oldest log file is recycled.
    LogRecyclingDropsHardState,
    /// A leader acknowledges writes once its own log has them.
    AckBeforeCommit,
    /// A peer votes right after a restart, although it may have confirmed a lease before.
    NoVoteDelayAfterRestart,
    /// A lease starts at the quorum's responses instead of at the request.
    LeaseStartsAtResponse,
    /// A lease lasts as long as the maximum election timeout.
    LeaseTooLong,
    /// A lease uses only a clock that stops while the machine is suspended.
    LeaseIgnoresSuspend,
    /// A leader serves reads without a lease until it learns of a new leader.
    LeaseUnchecked,
    /// A leader keeps its lease during a leader transfer.
    TransferKeepsLease,
    /// Followers serve leader reads.
    FollowerServesLeaderReads,
    /// Compare-and-swap writes although the term has changed since its read.
    CasSkipsTermCheck,
    /// Writes skip the epoch and key range checks.
    EpochUnchecked,
    /// The last SST of a snapshot is not ingested.
    SnapshotSkipsLastSst,
    /// A snapshot's SSTs are removed, and its peer serves, before the peer's state is flushed.
    IngestWithoutFlush,
    /// A merge proceeds although some peers of the source lack entries.
    MergeWithoutCatchUp,
    /// A snapshot includes all keys after the region's end, and the receiver does not check the range.
    SnapshotExceedsRegion,
    /// The target of a migration logs no record of the peer.
    MigrateWithoutRecord,
    /// A migration drops the peer's unapplied entries.
    MigrateDropsUnappliedEntries,
    /// Followers do not pass conf changes to Raft.
    ConfChangeIgnored,
    /// Removed peers are not destroyed.
    RemovedPeerNotDestroyed,
    /// PD does not persist the TSO upper bound.
    TsoBoundNotPersisted,
    /// Writes do not invalidate the row cache.
    StaleRowCache,
    /// GC keeps only the newest version of a key.
    GcIgnoresSafePoint,
    /// Transactional reads do not raise `max_ts`.
    ReadSkipsMaxTsUpdate,
    /// Any peer serves transactional reads without a ReadIndex.
    TxnReadWithoutReadIndex,
    /// Transactional commands take no latches.
    TxnNoLatches,
    /// The index of locked keys is loaded without the stored locks.
    LockIndexMissesStoredLocks,
    /// A follower omits the deletion of a lock although an earlier batch has stored it.
    FollowerKeepsStoredLock,
    /// A get in a group does not check the memory locks.
    GroupedGetSkipsMemoryLocks,
    /// A 1PC stores an inline value neither in its record nor in the default CF.
    InlineValueDropped,
    /// A new leader does not sync `max_ts` with PD before it picks commit timestamps.
    MaxTsNotSynced,
    /// Async commit ignores `max_ts` when it picks a timestamp.
    AsyncCommitIgnoresMaxTs,
    /// One-phase commit ignores `max_ts` when it picks a timestamp.
    OnePcIgnoresMaxTs,
    /// In-flight prewrites hold no memory locks.
    PrewriteSkipsMemoryLocks,
    /// Transactional commands write although the term has changed since their read.
    TxnSkipsTermCheck,
    /// A large transactional command is split into several entries.
    TxnSplitAcrossEntries,
    /// Rollbacks leave no record.
    RollbackWritesNoRecord,
    /// A commit of several keys loses its last write record.
    CommitDropsLastWriteRecord,
    /// A transaction's `min_commit_ts` is reported as pushed, but is not.
    MinCommitTsPushNotWritten,
    /// A secondary that was found missing can still be prewritten.
    MissingSecondaryNotRolledBack,
    /// Optimistic prewrites skip the write conflict check.
    PrewriteSkipsConflictCheck,
    /// Pessimistic prewrites do not check that their locks still exist.
    PrewriteSkipsPessimisticLockCheck,
    /// Inserts do not check whether the key exists.
    InsertSkipsExistenceCheck,
    /// Locks of committed transactions are rolled back when they are resolved.
    ResolveLockRollsBackCommitted,
    /// An expired async commit is rolled back without checking its secondaries.
    AsyncCommitRollbackSkipsSecondaryCheck,
    /// A rollback of a committed transaction reports success.
    RollbackOfCommittedSucceeds,
    /// A commit below `min_commit_ts` silently commits at `min_commit_ts`.
    CommitTsSilentlyRaised,
    /// Async commit primaries do not list their secondaries.
    PrimaryOmitsSecondaries,
    /// A replica reads at an applied index that has not reached the engine yet.
    ReplicaReadBeforeEngineWrite,
    /// An in-memory pessimistic lock stays after a persisted lock replaces it.
    ReplacedMemoryLockNotRemoved,
    /// A follower adopts its leader's resolved ts before it has applied the matching index.
    SafeTsIgnoresAppliedIndex,
    /// A deposed leader fails its undecided proposals with StaleCommand, which clients retry.
    UndecidedWriteRetried,
    /// A stale read ahead of PD raises `max_ts`.
    StaleReadRaisesMaxTs,
    /// A lock scan or a status check ahead of PD raises `max_ts`, whichever client sends it.
    ResolverMayDrift,
    /// PD's leader keeps its leadership while its disk is stalled.
    PdLeadsWithStalledDisk,
    /// An election in one region invalidates `max_ts` for all regions of the core.
    MaxTsInvalidatedPerCore,
    /// Raft heartbeats and votes share a queue and a connection with entries.
    HeartbeatsQueuedBehindEntries,
    /// A leader that is being read renews its lease without waiting for a quorum.
    LeaseRenewedWithoutQuorum,
    /// A follower votes as soon as it wakes up, whatever it has heard from its leader.
    WokenPeerVotesAtOnce,
    /// A hibernating follower sleeps on when its leader's shard is lost.
    HibernationIgnoresLostLeader,
    /// Queued peers go back to sleep after a partition, although a conf change may have removed them meanwhile.
    HibernationIgnoresMissedRemoval,
    /// An uninitialized peer rejects appends although a split is about to create it, so it gets a needless snapshot.
    PendingSplitIgnored,
    /// A replica that lacks the files of a committed import skips the entry.
    ImportSkipsLostFile,
    /// A leader proposes an import without asking whether the other replicas have its files.
    ImportUnconfirmed,
    /// A GC sweep continues after a snapshot has replaced its range.
    GcOutlivesSnapshot,
    /// Only the request handler of an import drops the cached raw timestamps, so a cancelled request keeps them.
    ImportKeepsCachedTimestamps,
    /// GC collects the versions that a running flashback restores, and the flashback does not notice.
    GcOvertakesFlashback,
    /// Nodes collect up to a safe point as if the client that moved it had resolved all locks.
    GcTrustsClient,
    /// A peer that awaits the repair of its data accepts the leadership, which cancels the repair.
    CorruptPeerLeads,
    /// A replica that is known to differ leads, is copied and is overwritten like any other.
    VerdictIgnored,
    /// A merge whose source cannot be read on the target's leader neither finishes nor rolls back.
    MergeWaitsForCorruptSource,
    /// A corrupt leader chooses its successor without regard to corruption, so two corrupt peers choose each other.
    RepairIgnoresCorruptFollowers,
    /// A peer stops waiting for a snapshot that is still arriving.
    RepairWaitIgnoresProgress,
    /// A flush waits for the disk budget on a thread of the blocking pool.
    FlushHoldsPoolThread,
    /// Every pre-vote of a peer that is cut off from its leader wakes the other followers.
    PreVotesWakeFollowers,
    /// Writes wait for a slow seal of their leader's log.
    SealNotOvertaken,
    /// Core 0 records the range of an installed snapshot although its peer has been destroyed since.
    DestroyedPeerRegistered,
    /// A split and a snapshot may both create the same peer.
    PeerCreatedTwice,
    /// A follower withdraws its promise without telling its leader's store.
    WithdrawalNotSent,
    /// A follower that withdraws its promise does not wait for the lease that rests on it.
    WithdrawalIgnoresLease,
    /// A change feed's resolved timestamp passes prewritten locks.
    FeedIgnoresLocks,
    /// It passes async commits and 1PCs that are not applied yet.
    FeedIgnoresMemoryLocks,
    /// It passes raw writes that have a timestamp and are not applied yet.
    FeedIgnoresRawWrites,
    /// It advances during a flashback.
    FeedIgnoresFlashback,
    /// It is sent before the rows of applied writes.
    ResolvedTsOvertakesRows,
    /// A log backup publishes checkpoints from after it has closed its buffer.
    LogCheckpointAfterBuffer,
    /// A flush that is retried publishes new checkpoints.
    LogRetryRaisesCheckpoint,
    /// A log backup goes on after a failed scan.
    LogIgnoresFailedScan,
    /// The names of its data files have only the global checkpoint.
    LogFileNamesCollide,
    /// It records no imports and range deletions.
    LogOmitsGaps,
    /// An incremental scan leaves the range deletes out.
    ScanOmitsRangeDeletes,
    /// `KvDeleteRange` keeps no commits out of its range.
    RangeDeleteWithoutFence,
    /// A leader transfer is dropped if no response has followed the last quorum check.
    QuorumCheckDropsTransfer,
    /// Writes from the core drop no runs of the range cache.
    RangeCacheIgnoresWrites,
    /// Large writes, which the blocking pool makes, drop no runs of the range cache.
    RangeCacheIgnoresPoolWrites,
    /// The range cache keeps a run whose range was written to while it was loaded.
    RangeCacheKeepsRacedLoad,
    /// The runs of the range cache outlive the replacement or removal of their peer.
    RangeCacheOutlivesPeer,
    /// The runs of the range cache outlive an import.
    RangeCacheOutlivesImport,
    /// The runs of the range cache outlive `UnsafeDestroyRange`.
    RangeCacheOutlivesDestruction,
    /// Writes from the core do not raise the write times, so prewrites overlook conflicts.
    WriteTimesIgnoreWrites,
    /// A cluster accepts writes while its mirror switches.
    MirrorFenceAdmitsWrites,
    /// A mirror's rewind removes only locks.
    RewindKeepsVersions,
    /// A standby's removal of a range also takes the later versions.
    RemovalTakesLaterVersions,
    /// An import leaves no record for incremental backups.
    ImportLeavesNoRecord,
    /// The nodes of a mirror's primary record no gaps.
    MirrorOmitsGaps,
    /// A lease uses only the steady clocks, which stop while the machine is paused.
    LeaseIgnoresWallClock,
    /// A lease serves reads whose timestamps are from after its end.
    LeaseIgnoresTimestamps,
    /// Compactions erase the values that have expired by the node's own clock.
    TtlTrustsOwnClock,
    /// Timestamps follow every step of the PD leader's wall clock.
    PdTrustsOwnClock,
    /// A client's rollback or resolution of a lock is not compared with the outcome of its transaction.
    OutcomesUnchecked,
    /// A flashback rolls back the locks of committed transactions too.
    FlashbackRollsBackAll,
    /// Async commit and 1PC follow a `max_ts` that a read has raised ahead of PD.
    CommitAheadOfPd,
    /// Under API V1, a range delete also removes the keys of the other kind.
    RangeDeleteIgnoresKind,
    /// A prewrite with the start timestamp of another transaction counts as its repetition.
    SharedStartTsAccepted,
    /// A node starts with its own settings, whatever the cluster facts are.
    ClusterFactsIgnored,
}

impl FromStr for InjectedBug {
    type Err = String;

    /// Parses a variant's name as `Debug` prints it.
    fn from_str(name: &str) -> Result<InjectedBug, String> {
        let found = InjectedBug::iter().find(|bug| format!("{bug:?}") == name);
        found.ok_or_else(|| format!("unknown injected bug: {name}"))
    }
}
