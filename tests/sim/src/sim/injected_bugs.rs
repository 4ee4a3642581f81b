//! Which runs find which planted fault.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use shard::InjectedBug;

use super::{Fault, Focus, Plan, STORIES, World};

/// A run that is about what `fault` breaks.
pub fn plan(fault: InjectedBug) -> Plan {
    use InjectedBug as F;
    let (nodes, focus) = match fault {
        // One more than replicas.
        F::HardStateRecycled
        | F::SplitBeforeRecord
        | F::EngineBeforeRecord
        | F::EndWithoutFlush
        | F::EndKeepsData
        | F::ReplayPastEnd
        | F::NoRedo => (4, Focus::Quiet),
        _ if STORIES.contains(&fault) => (3, Focus::Quiet),
        F::AnswerBeforeLog
        | F::NoSync
        | F::ForgetTail
        | F::ForgetSplit
        | F::MoveUnfrozen
        | F::FlushUnfinished
        | F::NoLatches
        | F::MoveWithoutHome => (1, Focus::Crashes),
        F::RowsKeepOld => (1, Focus::Leaders),
        F::ReadTooEarly => (1, Focus::Leaders),
        F::AckBeforeSync | F::AnswerBeforeCommit | F::TimestampsFromClock => (3, Focus::Crashes),
        F::VoteBeforePersist
        | F::HardStateLost
        | F::VoteAtOnce
        | F::LeaseFromReceipt
        | F::LeaseTooLong
        | F::LeaseUnchecked
        | F::TransferKeepsLease
        | F::FollowerReads
        | F::ReplicaReadUnasked
        | F::UndecidedWriteRetried
        | F::SwapAcrossTerms => (3, Focus::Leaders),
        F::EpochUnchecked
        | F::SnapshotHalfApplied
        | F::SnapshotTooWide
        | F::IngestWithoutFlush
        | F::MergeWithoutCatchUp
        | F::MoveWithoutTail
        | F::MembersForgotten
        | F::ApplyOtherwise
        | F::LeadOtherwise
        | F::StalePeerStays => (3, Focus::Members),
        F::TxnReadUnasked => (3, Focus::Leaders),
        _ => (1, Focus::Any),
    };
    let merges = fault == F::MergeWithoutCatchUp;
    let pd_members = if fault == F::PdLeadsWithStalledDisk { 3 } else { 1 };
    let plan = Plan {
        nodes,
        pd_members,
        merges,
        focus,
        operations: 1000,
        duration: Duration::from_secs(40),
        ..Plan::default()
    };
    let plan = if is_of_transactions(fault) { plan.of_transactions() } else { plan };
    Plan { planted: Some(fault), only: scenario(fault), ..plan }
}

/// Whether a mistake shows with transactions only.
pub fn is_of_transactions(fault: InjectedBug) -> bool {
    use InjectedBug as F;
    (F::ReadsLeaveMaxTs..=F::SafeBeforeApplied).contains(&fault)
        || matches!(fault, F::StaleReadRaisesMaxTs | F::MaxTsInvalidatedPerCore)
}

/// The fault of several steps that leads to what `fault` breaks, where chance alone takes too many seeds.
fn scenario(fault: InjectedBug) -> Option<Fault> {
    match fault {
        InjectedBug::VoteAtOnce => Some(Fault::RestartBehindCut),
        InjectedBug::VoteBeforePersist => Some(Fault::LoseVote),
        InjectedBug::LeaseTooLong => Some(Fault::CutUntilReplaced),
        InjectedBug::SwapAcrossTerms => Some(Fault::ThereAndBack),
        InjectedBug::LeaseFromReceipt => Some(Fault::LateAnswers),
        InjectedBug::TransferKeepsLease => Some(Fault::HandOverBehindSlowLink),
        InjectedBug::UndecidedWriteRetried => Some(Fault::FrozenFollowers),
        _ => None,
    }
}

/// Tells of a seed whether its run finds `fault`: it panics, as a run must that finds something, and does not without it. `only`:
/// with nothing but this fault, in place of what leads to the mistake.
pub fn finder(fault: InjectedBug, only: Option<Fault>) -> impl Fn(u64) -> bool + Sync {
    let plan = plan(fault);
    let plan = Plan { only: only.or(plan.only), ..plan };
    let run = if STORIES.contains(&fault) { World::tell } else { run };
    let fails = move |seed, plan| catch_unwind(AssertUnwindSafe(|| run(World::new(seed, plan), fault))).is_err();
    move |seed| fails(seed, plan) && !fails(seed, Plan { planted: None, ..plan })
}

fn run(world: World, _: InjectedBug) {
    world.run();
}
