//! Planted faults of transactions: requests and plans that are altered on their way. See [`PlantedFault`].

use base::RegionId;
use mvcc::txn::{Plan, Planned, TxnError, WriteKind, WriteRecord};
use mvcc::{Cf, Modify};
use proto::kvrpcpb::{self as kv, Context};

use crate::request::Request;
use shard::PlantedFault;

impl Request {
    /// Whether a mistake is to be made.
    pub(super) fn is_planted(&self, context: &Context, fault: PlantedFault) -> bool {
        self.planted(context) == Some(fault)
    }

    /// The mistake to make, if there is one.
    pub(super) fn planted(&self, context: &Context) -> Option<PlantedFault> {
        let shard = self.service.host.local(RegionId(context.region_id)).ok()?;
        shard.config.planted
    }

    /// The same for a request that was not taken apart yet.
    pub(super) fn planted_for(&self, context: &Option<Context>) -> Option<PlantedFault> {
        self.planted(context.as_ref()?)
    }

    /// Alters a prewrite.
    pub(super) fn misread_prewrite(&self, message: &mut kv::PrewriteRequest) {
        match self.planted_for(&message.context) {
            Some(PlantedFault::ConflictsUnseen) => message.skip_constraint_check = true,
            Some(PlantedFault::LostLockUnseen) => message.pessimistic_actions.clear(),
            Some(PlantedFault::SecondariesForgotten) => message.secondaries.clear(),
            Some(PlantedFault::InsertUnchecked) => {
                let inserts = message.mutations.iter_mut().filter(|mutation| mutation.op() == kv::Op::Insert);
                inserts.for_each(|mutation| mutation.set_op(kv::Op::Put));
            }
            _ => {}
        }
    }

    /// Alters the decision that a request carries to locks.
    pub(super) fn misread_decision(&self, message: &mut kv::ResolveLockRequest) {
        if self.planted_for(&message.context) == Some(PlantedFault::ResolvedByWrongStatus) {
            message.commit_version = 0;
            message.txn_infos.iter_mut().for_each(|info| info.status = 0);
        }
    }
}

/// Alters what a command wants to have changed.
pub(super) fn misplan(fault: Option<PlantedFault>, plan: &mut Plan) {
    match fault {
        Some(PlantedFault::RollbackForgotten) => {
            plan.changes.retain(|change| record_of(change) != Some(WriteKind::Rollback))
        }
        Some(PlantedFault::CommitLosesARecord) => {
            let is_commit = |change: &Modify| record_of(change).is_some_and(|kind| kind != WriteKind::Rollback);
            if plan.changes.iter().filter(|change| is_commit(change)).count() > 1
                && let Some(last) = plan.changes.iter().rposition(is_commit)
            {
                plan.changes.remove(last);
            }
        }
        _ => {}
    }
}

/// Leaves nothing behind that would keep a late prewrite away.
pub(super) fn let_come<A>(planned: &mut Planned<A>) {
    planned.plan.changes.retain(|change| record_of(change) != Some(WriteKind::Rollback));
}

/// When a transaction may commit that asks for less, if that is why it may not.
pub(super) fn least_commit_ts<A>(outcome: &Result<A, TxnError>) -> Option<u64> {
    match outcome {
        Err(TxnError::CommitTsExpired { min_commit_ts, .. }) => Some(min_commit_ts.0),
        _ => None,
    }
}

fn record_of(change: &Modify) -> Option<WriteKind> {
    match change {
        Modify::Put { cf: Cf::Write, value, .. } => Some(WriteRecord::decode(value).ok()?.kind),
        _ => None,
    }
}
