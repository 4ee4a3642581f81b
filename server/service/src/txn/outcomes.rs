//! Runs the commands that finish locks for a client, which may be wrong about their transactions.
//!
//! ```text
//!  command ─▶ outcomes known? ── yes ─▶ write, or refuse
//!     ▲              │ no
//!     └── ask the primaries, without latches
//! ```

use std::rc::Rc;
use std::sync::Arc;

use executor::PoolDrop;
use futures_util::future::try_join_all;
use mvcc::txn::command::{self, Outcomes};
use mvcc::txn::{Plan, Planned, Reader, TimeStamp, TxnError};
use proto::command::DIRECT_SOURCE;
use proto::kvrpcpb::{self as kv, Context, RequestOrigin};

use super::fault::injected_bug;
use super::scheduler::Job;
use super::scheduler::run_command;
use crate::LockResolver;
use crate::request::Request;
use crate::types::response::{CommandError, Outcome};
use engine::RegionView;
use shard::{InjectedBug, RegionError};

/// Returns whether the caller is known to ask the primaries itself.
pub(super) fn is_trusted(request: &Request, context: &Context) -> bool {
    // The check would make up for the bugs that misreport or misapply an outcome.
    let masked = InjectedBug::RollbackWritesNoRecord..=InjectedBug::PrimaryOmitsSecondaries;
    context.request_origin() == RequestOrigin::TiDb
        || context.request_source == DIRECT_SOURCE
        || injected_bug(request, context)
            .is_some_and(|bug| bug == InjectedBug::OutcomesUnchecked || masked.contains(&bug))
}

/// Like [`command`], but fails if `work` would contradict the outcome of a transaction.
pub(super) async fn finishing_command<A: Send + 'static>(
    request: &mut Request,
    job: Job,
    work: impl Fn(&Reader<'_, RegionView>) -> Result<Planned<A>, TxnError> + Send + Sync + 'static,
) -> Outcome<A> {
    let work = Arc::new(PoolDrop::new(request.are_many(job.keys.len()), work));
    let (is_trusted, mut outcomes) = (is_trusted(request, &job.context), Outcomes::new());
    loop {
        let (work, known) = (work.clone(), outcomes.clone());
        let checked = move |reader: &Reader<'_, RegionView>| {
            let Planned { plan, response } = work(reader)?;
            let unknown = if is_trusted { Vec::new() } else { command::check_outcomes(reader, &plan, &known)? };
            Ok(match unknown.is_empty() {
                true => Planned { plan, response: Ok(response) },
                false => Planned { plan: Plan::default(), response: Err(unknown) },
            })
        };
        match run_command(request, job.clone(), checked).await? {
            Ok(response) => return Ok(response),
            Err(unknown) => outcomes.extend(Box::pin(decide(request, &job.context, unknown)).await?),
        }
    }
}

async fn decide(request: &Request, context: &Context, locks: Vec<kv::LockInfo>) -> Outcome<Outcomes> {
    let resolver = lock_resolver(request)?;
    let decide = async |lock: kv::LockInfo| {
        let txn = (TimeStamp(lock.lock_version), lock.primary_lock.clone());
        resolver.clone().decide(lock).await.map(|commit_ts| (txn, TimeStamp(commit_ts)))
    };
    let decided = try_join_all(locks.into_iter().map(decide)).await;
    Ok(decided.map_err(|reason| undecided(request, context, &reason))?.into_iter().collect())
}

pub(super) fn lock_resolver(request: &Request) -> Outcome<Rc<dyn LockResolver>> {
    let resolver = request.service.lock_resolver.get().cloned();
    resolver.ok_or_else(|| CommandError::Request("the node resolves no locks".into()))
}

/// Returns the error for a failure of the resolver. If this node cannot reach PD, the region's leader moves.
pub(super) fn undecided(request: &Request, context: &Context, reason: &str) -> CommandError {
    request.service.require_pd(context.region_id.into());
    let reason = format!("the outcome of a transaction is unknown: {reason}");
    RegionError::ServerIsBusy { reason, backoff_ms: 100 }.into()
}
