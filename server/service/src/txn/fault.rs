//! Injected transaction bugs, which alter requests and plans to show that the tests detect them.

use base::RegionId;
use mvcc::txn::{Plan, TxnError, WriteKind, WriteRecord};
use mvcc::{Cf, Modify};
use proto::kvrpcpb::{self as kv, Context};

use crate::request::Request;
use shard::InjectedBug;

pub(super) fn has_bug(request: &Request, context: &Context, bug: InjectedBug) -> bool {
    injected_bug(request, context) == Some(bug)
}

/// Returns the bug that is injected into the region's shard, if any.
pub(super) fn injected_bug(request: &Request, context: &Context) -> Option<InjectedBug> {
    let shard = request.service.host.local(RegionId(context.region_id)).ok()?;
    shard.ctx.config.testing.injected_bug
}

/// Like `injected_bug`, for the optional context of a request.
pub(super) fn injected_bug_in(request: &Request, context: &Option<Context>) -> Option<InjectedBug> {
    injected_bug(request, context.as_ref()?)
}

pub(super) fn inject_into_prewrite(request: &Request, message: &mut kv::PrewriteRequest) {
    match injected_bug_in(request, &message.context) {
        Some(InjectedBug::PrewriteSkipsConflictCheck) => message.skip_constraint_check = true,
        Some(InjectedBug::PrewriteSkipsPessimisticLockCheck) => {
            message.pessimistic_actions.fill(kv::prewrite_request::PessimisticAction::SkipPessimisticCheck as i32);
        }
        Some(InjectedBug::PrimaryOmitsSecondaries) => message.secondaries.clear(),
        Some(InjectedBug::InsertSkipsExistenceCheck) => {
            let inserts = message.mutations.iter_mut().filter(|mutation| mutation.op() == kv::Op::Insert);
            inserts.for_each(|mutation| mutation.set_op(kv::Op::Put));
        }
        _ => {}
    }
}

/// Drops the error about a start timestamp that another transaction has.
pub(super) fn inject_into_refusal(request: &Request, region: RegionId, errors: &mut Vec<kv::KeyError>) {
    let has_bug = |shard: std::rc::Rc<shard::Shard>| shard.ctx.config.is_injected(InjectedBug::SharedStartTsAccepted);
    errors.retain(|error| {
        !(error.abort.starts_with("start_version") && request.service.host.local(region).is_ok_and(has_bug))
    });
}

/// Turns the commits of a `ResolveLock` request into rollbacks.
pub(super) fn inject_into_resolve_lock(request: &Request, message: &mut kv::ResolveLockRequest) {
    if injected_bug_in(request, &message.context) == Some(InjectedBug::ResolveLockRollsBackCommitted) {
        message.commit_version = 0;
        message.txn_infos.iter_mut().for_each(|info| info.status = 0);
    }
}

pub(super) fn inject_into_plan(bug: Option<InjectedBug>, plan: &mut Plan) {
    match bug {
        Some(InjectedBug::RollbackWritesNoRecord) => drop_rollbacks(plan),
        Some(InjectedBug::InlineValueDropped) => {
            for change in &mut plan.changes {
                if let Modify::Put { cf: Cf::Write, value, .. } = change
                    && let Ok(mut record) = WriteRecord::decode(value)
                    && record.take_inline_value().is_some()
                {
                    *value = record.encode();
                }
            }
        }
        Some(InjectedBug::CommitDropsLastWriteRecord) => {
            let is_commit = |change: &Modify| write_kind(change).is_some_and(|kind| kind != WriteKind::Rollback);
            if plan.changes.iter().filter(|change| is_commit(change)).count() > 1
                && let Some(last) = plan.changes.iter().rposition(is_commit)
            {
                plan.changes.remove(last);
            }
        }
        _ => {}
    }
}

/// Returns whether commits follow `max_ts` ahead of PD. The bugs that raise it would otherwise do no harm.
pub(super) fn commits_ahead_of_pd(bug: Option<InjectedBug>) -> bool {
    matches!(
        bug,
        Some(InjectedBug::CommitAheadOfPd | InjectedBug::StaleReadRaisesMaxTs | InjectedBug::ResolverMayDrift)
    )
}

/// Drops the rollback records that would block a late prewrite.
pub(super) fn drop_rollbacks(plan: &mut Plan) {
    plan.changes.retain(|change| write_kind(change) != Some(WriteKind::Rollback));
}

/// Returns the lock's `min_commit_ts` if a commit failed because its timestamp was below it.
pub(super) fn expired_min_commit_ts<A>(outcome: &Result<A, TxnError>) -> Option<u64> {
    match outcome {
        Err(TxnError::CommitTsExpired { min_commit_ts, .. }) => Some(min_commit_ts.0),
        _ => None,
    }
}

fn write_kind(change: &Modify) -> Option<WriteKind> {
    match change {
        Modify::Put { cf: Cf::Write, value, .. } => Some(WriteRecord::decode(value).ok()?.kind),
        _ => None,
    }
}
