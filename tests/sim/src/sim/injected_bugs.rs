//! Maps each injected bug to the runs that detect it.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use shard::InjectedBug;

use super::{BUGS_WITH_SCENARIO, Cluster, Fault, Focus, Plan};

/// Returns a plan that injects `bug` and is likely to expose it.
pub fn plan(bug: InjectedBug) -> Plan {
    use InjectedBug as Bug;
    let (nodes, focus) = match bug {
        // These need one more node than replicas.
        Bug::HardStateRecycled
        | Bug::SplitBeforeRecord
        | Bug::EngineBeforeRecord
        | Bug::DestroyWithoutFlush
        | Bug::DestroyKeepsData
        | Bug::ReplayPastDestroy
        | Bug::NoRedo => (4, Focus::FaultFree),
        _ if BUGS_WITH_SCENARIO.contains(&bug) => (3, Focus::FaultFree),
        Bug::AckBeforeLog
        | Bug::NoSync
        | Bug::ForgetTail
        | Bug::ForgetSplit
        | Bug::MigrateUnfrozen
        | Bug::FlushUnfinished
        | Bug::NoLatches
        | Bug::MigrateWithoutRecord => (1, Focus::Crashes),
        Bug::StaleRowCache => (1, Focus::Leaders),
        Bug::ReadTooEarly => (1, Focus::Leaders),
        Bug::AckBeforeSync | Bug::AckBeforeCommit | Bug::TimestampsFromClock => (3, Focus::Crashes),
        Bug::VoteBeforePersist
        | Bug::HardStateLost
        | Bug::VoteAtOnce
        | Bug::LeaseFromReceipt
        | Bug::LeaseTooLong
        | Bug::LeaseUnchecked
        | Bug::TransferKeepsLease
        | Bug::FollowerReads
        | Bug::ReplicaReadWithoutReadIndex
        | Bug::UndecidedWriteRetried
        | Bug::SwapAcrossTerms => (3, Focus::Leaders),
        Bug::EpochUnchecked
        | Bug::SnapshotHalfApplied
        | Bug::SnapshotTooWide
        | Bug::IngestWithoutFlush
        | Bug::MergeWithoutCatchUp
        | Bug::MigrateWithoutTail
        | Bug::ConfChangeIgnored
        | Bug::FollowerDiverges
        | Bug::LeaderDiverges
        | Bug::StalePeerStays => (3, Focus::Membership),
        Bug::ImportSkipsLostFile | Bug::ImportUnconfirmed => (3, Focus::Any),
        Bug::TxnReadWithoutReadIndex => (3, Focus::Leaders),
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
    (Bug::ReadsLeaveMaxTs..=Bug::SafeBeforeApplied).contains(&bug)
        || matches!(bug, Bug::StaleReadRaisesMaxTs | Bug::MaxTsInvalidatedPerCore)
}

/// Returns the multi-step fault that triggers `bug`, if random faults would need too many seeds.
fn triggering_fault(bug: InjectedBug) -> Option<Fault> {
    match bug {
        InjectedBug::VoteAtOnce => Some(Fault::RestartDuringPartition),
        InjectedBug::VoteBeforePersist => Some(Fault::LoseVote),
        InjectedBug::LeaseTooLong => Some(Fault::IsolateLeader),
        InjectedBug::SwapAcrossTerms => Some(Fault::TransferAndBack),
        InjectedBug::LeaseFromReceipt => Some(Fault::DelayedResponses),
        InjectedBug::TransferKeepsLease => Some(Fault::TransferOverSlowLink),
        InjectedBug::UndecidedWriteRetried => Some(Fault::FrozenFollowers),
        _ => None,
    }
}

/// Returns a test of whether a seed panics with `bug` and passes without it. `only_fault` overrides the plan's.
pub fn detector(bug: InjectedBug, only_fault: Option<Fault>) -> impl Fn(u64) -> bool + Sync {
    let plan = plan(bug);
    let plan = Plan { only_fault: only_fault.or(plan.only_fault), ..plan };
    let run = if BUGS_WITH_SCENARIO.contains(&bug) { Cluster::run_scenario } else { run };
    let fails = move |seed, plan| catch_unwind(AssertUnwindSafe(|| run(Cluster::new(seed, plan), bug))).is_err();
    move |seed| fails(seed, plan) && !fails(seed, Plan { injected_bug: None, ..plan })
}

fn run(cluster: Cluster, _: InjectedBug) {
    cluster.run();
}
