//! Maps each injected bug to the runs that detect it.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use shard::InjectedBug;

use super::mixed::Mix;
use super::{BUGS_WITH_SCENARIO, Cluster, Fault, Feature, Focus, Plan};

/// Returns a plan that injects `bug` and is likely to expose it.
pub fn plan(bug: InjectedBug) -> Plan {
    use InjectedBug as Bug;
    let (nodes, focus) = match bug {
        // These need one more node than replicas.
        Bug::LogRecyclingDropsHardState
        | Bug::PromisesOutliveSplit
        | Bug::SplitBeforeRecord
        | Bug::EngineBeforeRecord
        | Bug::DestroyWithoutFlush
        | Bug::DestroyKeepsData
        | Bug::ReplayPastDestroy
        | Bug::DestroyedPeerRegistered
        | Bug::RecoverySkipsIngest => (4, Focus::FaultFree),
        _ if BUGS_WITH_SCENARIO.contains(&bug) => (3, Focus::FaultFree),
        Bug::AckBeforeLog
        | Bug::NoSync
        | Bug::RecoveryDropsLastEntry
        | Bug::RecoverySkipsSplit
        | Bug::MigrateWithoutFreeze
        | Bug::FlushLoggedButNotDone
        | Bug::NoLatches
        | Bug::MigrateWithoutRecord => (1, Focus::Crashes),
        Bug::LinkedSstsNotCompared => (1, Focus::Crashes),
        Bug::UnloggedApplyNotMarked | Bug::LostShardTakenAsNew => (3, Focus::Crashes),
        Bug::RemovedShardLosesTombstones => (4, Focus::Membership),
        Bug::PromiseStartsAtResponse => (3, Focus::Leaders),
        Bug::PromisesWithoutQuorum => (5, Focus::Leaders),
        Bug::StaleRowCache => (1, Focus::Leaders),
        Bug::NewLeaderReadsBeforeApply => (1, Focus::Leaders),
        Bug::AckBeforeSync | Bug::AckBeforeCommit | Bug::TsoBoundNotPersisted => (3, Focus::Crashes),
        Bug::VoteBeforePersist
        | Bug::HardStateNotLogged
        | Bug::NoVoteDelayAfterRestart
        | Bug::LeaseStartsAtResponse
        | Bug::LeaseTooLong
        | Bug::LeaseUnchecked
        | Bug::LeaseRenewedWithoutQuorum
        | Bug::WithdrawalNotSent
        | Bug::WithdrawalIgnoresLease
        | Bug::TransferKeepsLease
        | Bug::FollowerServesLeaderReads
        | Bug::ReplicaReadWithoutReadIndex
        | Bug::UndecidedWriteRetried
        | Bug::CasSkipsTermCheck => (3, Focus::Leaders),
        Bug::EpochUnchecked
        | Bug::SnapshotSkipsLastSst
        | Bug::SnapshotExceedsRegion
        | Bug::IngestWithoutFlush
        | Bug::MergeWithoutCatchUp
        | Bug::MigrateDropsUnappliedEntries
        | Bug::ConfChangeIgnored
        | Bug::FollowerDiverges
        | Bug::LeaderDiverges
        | Bug::RemovedPeerNotDestroyed => (3, Focus::Membership),
        Bug::ImportSkipsLostFile | Bug::ImportUnconfirmed => (3, Focus::Any),
        Bug::TxnReadWithoutReadIndex | Bug::FollowerKeepsStoredLock | Bug::DelayedEntriesOvertaken => {
            (3, Focus::Leaders)
        }
        _ => (1, Focus::Any),
    };
    let merges = bug == Bug::MergeWithoutCatchUp;
    let pd_members = if bug == Bug::PdLeadsWithStalledDisk { 3 } else { 1 };
    let plan = Plan {
        nodes,
        pd_members,
        merges,
        imports: matches!(bug, Bug::ImportSkipsLostFile | Bug::ImportUnconfirmed),
        focus,
        operations: 1000,
        duration: Duration::from_secs(40),
        ..Plan::default()
    };
    let plan = if needs_transactions(bug) { plan.with_transactions() } else { plan };
    Plan { injected_bug: Some(bug), only_fault: triggering_fault(bug), ..plan }
}

/// Returns whether only transactions expose `bug`.
pub fn needs_transactions(bug: InjectedBug) -> bool {
    use InjectedBug as Bug;
    (Bug::ReadSkipsMaxTsUpdate..=Bug::SafeTsIgnoresAppliedIndex).contains(&bug)
        || matches!(bug, Bug::StaleReadRaisesMaxTs | Bug::MaxTsInvalidatedPerCore)
}

/// Returns the multi-step fault that triggers `bug`, if random faults would need too many seeds.
fn triggering_fault(bug: InjectedBug) -> Option<Fault> {
    match bug {
        InjectedBug::NoVoteDelayAfterRestart => Some(Fault::RestartDuringPartition),
        InjectedBug::VoteBeforePersist => Some(Fault::LoseVote),
        InjectedBug::PromisesWithoutQuorum | InjectedBug::LeaseTooLong | InjectedBug::LeaseRenewedWithoutQuorum => {
            Some(Fault::IsolateLeader)
        }
        InjectedBug::WithdrawalNotSent | InjectedBug::WithdrawalIgnoresLease => Some(Fault::MutedLeader),
        InjectedBug::CasSkipsTermCheck => Some(Fault::TransferAndBack),
        InjectedBug::UnloggedApplyNotMarked | InjectedBug::NewLeaderReadsBeforeApply => Some(Fault::KillSlowLeader),
        InjectedBug::RemovedShardLosesTombstones => Some(Fault::Kill),
        InjectedBug::LeaseStartsAtResponse | InjectedBug::PromiseStartsAtResponse => Some(Fault::DelayedResponses),
        InjectedBug::LostShardTakenAsNew => Some(Fault::LostFiles),
        InjectedBug::TransferKeepsLease => Some(Fault::TransferOverSlowLink),
        InjectedBug::UndecidedWriteRetried => Some(Fault::FrozenFollowers),
        _ => None,
    }
}

/// Returns the features that must meet to expose `bug`, if only mixed runs do.
fn crossing_features(bug: InjectedBug) -> Option<&'static [Feature]> {
    use Feature::*;
    Some(match bug {
        InjectedBug::GcOutlivesSnapshot => &[ApiV2, Raw, Gc, Imports],
        InjectedBug::ImportKeepsCachedTimestamps => &[ApiV2, Raw, Imports, Cancellation],
        InjectedBug::GcOvertakesFlashback => &[Tables, Gc, Flashback],
        InjectedBug::GcTrustsClient => &[ApiV2, Tables, Gc, CarelessGc],
        InjectedBug::FeedIgnoresLocks | InjectedBug::FeedIgnoresMemoryLocks | InjectedBug::ResolvedTsOvertakesRows => {
            &[Transactions, Tables, ChangeFeeds]
        }
        InjectedBug::ResolverMayDrift => &[Transactions, CarelessClient],
        InjectedBug::OutcomesUnchecked
        | InjectedBug::CommitAheadOfPd
        | InjectedBug::RangeDeleteIgnoresKind
        | InjectedBug::SharedStartTsAccepted => &[Tables, CarelessClient],
        InjectedBug::FlashbackRollsBackAll => &[Tables, Flashback, CarelessClient],
        InjectedBug::FeedIgnoresRawWrites => &[ApiV2, Raw, ChangeFeeds],
        InjectedBug::FeedIgnoresFlashback => &[Tables, Flashback, ChangeFeeds],
        InjectedBug::LogCheckpointAfterBuffer
        | InjectedBug::LogRetryRaisesCheckpoint
        | InjectedBug::LogIgnoresFailedScan
        | InjectedBug::LogFileNamesCollide => &[Transactions, Tables, Operators, LogBackup],
        InjectedBug::ScanOmitsRangeDeletes => &[Tables, Operators, Outages, ChangeFeeds],
        InjectedBug::RangeDeleteWithoutFence => &[Tables, ChangeFeeds],
        InjectedBug::LogOmitsGaps => &[Tables, Imports, Backups, LogBackup],
        InjectedBug::RangeCacheIgnoresWrites | InjectedBug::RangeCacheIgnoresPoolWrites => {
            &[ApiV2, Raw, Tables, Imports]
        }
        InjectedBug::RangeCacheKeepsRacedLoad => &[Transactions, BackgroundPauses],
        InjectedBug::WriteTimesIgnoreWrites => &[Transactions],
        InjectedBug::RangeCacheOutlivesPeer => &[ApiV2, Tables, HotScans, Rebuilds, Throttling, Operators, Rules],
        InjectedBug::RangeCacheOutlivesImport => &[ApiV2, Raw, Tables, Imports],
        InjectedBug::RangeCacheOutlivesDestruction => &[Tables, DestroyRange],
        InjectedBug::CorruptPeerLeads => &[Raw, Rules, SstCorruption],
        InjectedBug::VerdictIgnored => &[Raw, Operators, OddReplica],
        InjectedBug::MergeWaitsForCorruptSource => &[Tables, Merges, Operators, Cores, Hibernation, SstCorruption],
        InjectedBug::RepairIgnoresCorruptFollowers => &[Raw, SstCorruption],
        InjectedBug::RepairWaitIgnoresProgress => &[Raw, SstCorruption, Throttling],
        InjectedBug::FlushHoldsPoolThread => &[Raw, Throttling],
        InjectedBug::MirrorFenceAdmitsWrites
        | InjectedBug::RewindKeepsVersions
        | InjectedBug::RemovalTakesLaterVersions => &[Mirror],
        InjectedBug::ImportLeavesNoRecord => &[Mirror, Imports, Backups],
        InjectedBug::MirrorOmitsGaps => &[Mirror, Imports],
        InjectedBug::ClusterFactsIgnored => &[Raw, Ttl, DifferingSettings],
        InjectedBug::LostEntriesIgnored => &[Raw, OlderCopies],
        InjectedBug::OlderEngineAccepted => &[Raw, Cores, Operators, OlderCopies],
        InjectedBug::LeaseIgnoresWallClock | InjectedBug::LeaseIgnoresTimestamps => &[Tables, PausedMachines],
        InjectedBug::TtlTrustsOwnClock | InjectedBug::PdTrustsOwnClock => &[Raw, Ttl, WrongClocks],
        InjectedBug::PreVotesWakeFollowers => &[Raw, Hibernation],
        _ => return None,
    })
}

/// Returns a test of whether a seed panics with `bug` enabled and passes with `bug` disabled. `only_fault` overrides
/// the plan's field of that name.
pub fn detector(bug: InjectedBug, only_fault: Option<Fault>) -> impl Fn(u64) -> bool + Sync {
    let plan = plan(bug);
    let plan = Plan { only_fault: only_fault.or(plan.only_fault), ..plan };
    let run = if BUGS_WITH_SCENARIO.contains(&bug) { Cluster::run_scenario } else { run };
    let fails = move |seed, injected_bug| match crossing_features(bug) {
        Some(features) => {
            Mix { features: features.iter().copied().collect(), injected_bug, ..Mix::draw(seed) }.run().is_err()
        }
        None => catch_unwind(AssertUnwindSafe(|| run(Cluster::new(seed, Plan { injected_bug, ..plan }), bug))).is_err(),
    };
    move |seed| fails(seed, Some(bug)) && !fails(seed, None)
}

fn run(cluster: Cluster, _: InjectedBug) {
    cluster.run();
}
