//! Handlers of the transactional write commands.

use std::sync::Arc;

use base::RegionId;
use bytes::Bytes;
use executor::PoolDrop;
use mvcc::txn::command;
use mvcc::txn::{LockFilter, LockScan, Plan, Planned, Reader, TimeStamp, TxnError};
use proto::kvrpcpb::{self as kv, Context};

use super::check_txn_api;
use super::fault;
use super::fault::{has_bug, inject_into_prewrite, inject_into_refusal, inject_into_resolve_lock, injected_bug_in};
use super::full_disk::prewrite_context;
use super::outcomes::{finishing_command, is_trusted};
use super::scheduler::Job;
use super::scheduler::{run_command, schedule};
use super::timestamps::is_future;
use crate::request::Request;
use crate::types::response::{CommandError, Outcome};
use engine::RegionView;
use shard::locks::with_pessimistic_locks;
use shard::{InjectedBug, RegionError};

/// Locks per batch in a command that covers a whole region.
pub(super) const LOCKS_PER_BATCH: usize = 256;

pub(crate) async fn kv_prewrite(
    request: &mut Request,
    mut message: kv::PrewriteRequest,
) -> Outcome<kv::PrewriteResponse> {
    super::check_is_set("start_version", message.start_version)?;
    super::check_primary(&message.primary_lock)?;
    if message.primary_lock.is_empty() && !message.mutations.iter().any(|mutation| mutation.key.is_empty()) {
        return Err(CommandError::Request("primary_lock is empty; set it to one key of the transaction".into()));
    }
    // A 1PC writes locks too, if it falls back.
    let lock_bytes = super::lock_bytes(request, &message.context, &message.primary_lock, &message.mutations)?;
    // Without the check, a write could land below another commit, or replace it.
    message.skip_constraint_check = false;
    inject_into_prewrite(request, &mut message);
    let ignores_max_ts = match injected_bug_in(request, &message.context) {
        Some(InjectedBug::OnePcIgnoresMaxTs) => message.try_one_pc,
        Some(InjectedBug::AsyncCommitIgnoresMaxTs) => !message.try_one_pc,
        _ => false,
    };
    let keys = message.mutations.iter().map(|mutation| mutation.key.clone()).collect();
    let calculates_commit_ts = message.use_async_commit || message.try_one_pc;
    let job = Job {
        raises_max_ts_to: command::prewrite_read_ts(&message),
        stored_ts: TimeStamp(message.start_version.max(message.for_update_ts).max(message.min_commit_ts)),
        calculates_commit_ts,
        is_prewrite: true,
        lock_bytes,
        cannot_fall_back: message.use_async_commit && message.max_commit_ts == 0,
        may_commit_txn: calculates_commit_ts,
        blind_writes: command::blind_writes(&message),
        ignores_max_ts,
        ..Job::new(prewrite_context(request, &message.context, &message.mutations), keys)
            .with_locking_txn(message.start_version)
    };
    let region = RegionId(job.context.region_id);
    let inline_bytes = request.service.config.inline_value_bytes;
    let work = move |reader: &Reader<'_, RegionView>| {
        Ok(command::prewrite(reader, &message)?.with_inline_values(inline_bytes))
    };
    match schedule(request, job, work).await {
        // An ordinary prewrite commits nothing, so a plain retry is all that its client needs.
        Err(CommandError::Region(RegionError::Undetermined)) if !calculates_commit_ts => {
            Err(RegionError::StaleCommand.into())
        }
        result => {
            let mut response = result?.into_response()?;
            inject_into_refusal(request, region, &mut response.errors);
            Ok(response)
        }
    }
}

pub(crate) async fn kv_commit(request: &mut Request, message: kv::CommitRequest) -> Outcome<kv::CommitResponse> {
    if message.keys.is_empty() {
        return Err(CommandError::Request("keys is empty; name the keys to commit".into()));
    }
    let job = Job {
        may_commit_txn: true,
        stored_ts: TimeStamp(message.commit_version),
        ..Job::allowed_on_full_disk(message.context.clone(), message.keys.clone())
    };
    let changes_ts = has_bug(request, &job.context, InjectedBug::CommitTsSilentlyRaised);
    let is_trusted = changes_ts || is_trusted(request, &job.context);
    let timestamps = (TimeStamp(message.start_version), TimeStamp(message.commit_version));
    let min_commit_ts = request.service.late_commits.check(timestamps.0, timestamps.1);
    run_command(request, job, move |reader| {
        if let Some(min_commit_ts) = min_commit_ts {
            super::late_commit::refuse_primary(reader, &message.keys, timestamps, min_commit_ts)?;
        }
        if !is_trusted {
            return command::commit_checked(reader, &message, |key| reader.view().contains(key));
        }
        let outcome = command::commit(reader, &message);
        match fault::expired_min_commit_ts(&outcome).filter(|_| changes_ts) {
            Some(commit_version) => command::commit(reader, &kv::CommitRequest { commit_version, ..message.clone() }),
            None => outcome,
        }
    })
    .await
}

pub(crate) async fn kv_cleanup(request: &mut Request, message: kv::CleanupRequest) -> Outcome<kv::CleanupResponse> {
    let job = Job::allowed_on_full_disk(message.context.clone(), vec![message.key.clone()]);
    let job = Job { is_from_resolver: true, ..job.with_rollback_of(message.start_version) };
    let ignores_commit = has_bug(request, &job.context, InjectedBug::RollbackOfCommittedSucceeds);
    finishing_command(request, job, move |reader| match command::cleanup(reader, &message) {
        Ok(planned) if ignores_commit && planned.response.commit_version > 0 => Ok(Planned::default()),
        outcome => outcome,
    })
    .await
}

pub(crate) async fn kv_batch_rollback(
    request: &mut Request,
    message: kv::BatchRollbackRequest,
) -> Outcome<kv::BatchRollbackResponse> {
    let job = Job::allowed_on_full_disk(message.context.clone(), message.keys.clone())
        .with_rollback_of(message.start_version);
    let ignores_commit = has_bug(request, &job.context, InjectedBug::RollbackOfCommittedSucceeds);
    finishing_command(request, job, move |reader| match command::batch_rollback(reader, &message) {
        Err(TxnError::Committed { .. }) if ignores_commit => Ok(Planned::default()),
        outcome => outcome,
    })
    .await
}

pub(crate) async fn kv_heart_beat(
    request: &mut Request,
    message: kv::TxnHeartBeatRequest,
) -> Outcome<kv::TxnHeartBeatResponse> {
    let job = Job {
        stored_ts: TimeStamp(message.min_commit_ts),
        ..Job::allowed_on_full_disk(message.context.clone(), vec![message.primary_lock.clone()])
    };
    run_command(request, job, move |reader| command::heart_beat(reader, &message)).await
}

pub(crate) async fn kv_check_txn_status(
    request: &mut Request,
    mut message: kv::CheckTxnStatusRequest,
) -> Outcome<kv::CheckTxnStatusResponse> {
    let bug = injected_bug_in(request, &message.context);
    message.force_sync_commit |= bug == Some(InjectedBug::AsyncCommitRollbackSkipsSecondaryCheck);
    let raises_max_ts_to = command::check_txn_status_read_ts(&message);
    let job = Job {
        raises_max_ts_to,
        is_from_resolver: true,
        stored_ts: TimeStamp(message.lock_ts),
        ..Job::allowed_on_full_disk(message.context.clone(), vec![message.primary_key.clone()])
    }
    .for_resolver();
    let is_trusted = is_trusted(request, &job.context);
    let needs_primary = !message.verify_is_primary && !is_trusted;
    if message.force_sync_commit && !is_trusted {
        // The caller may be wrong, and a push would then put the primary above an acknowledged async commit.
        message.caller_start_ts = 0;
    }
    finishing_command(request, job, move |reader| {
        if needs_primary {
            command::check_is_primary(reader, &message)?;
        }
        let mut planned = command::check_txn_status(reader, &message)?;
        let is_pushed = planned.response.action() == kv::Action::MinCommitTsPushed;
        if is_pushed && bug == Some(InjectedBug::MinCommitTsPushNotWritten) {
            planned.plan = Plan::default();
        }
        Ok(planned)
    })
    .await
}

pub(crate) async fn kv_check_secondary_locks(
    request: &mut Request,
    message: kv::CheckSecondaryLocksRequest,
) -> Outcome<kv::CheckSecondaryLocksResponse> {
    let job = Job::allowed_on_full_disk(message.context.clone(), message.keys.clone()).for_resolver();
    let job = Job { is_from_resolver: true, ..job.with_rollback_of(message.start_version) };
    let skips_rollback = has_bug(request, &job.context, InjectedBug::MissingSecondaryNotRolledBack);
    run_command(request, job, move |reader| {
        let mut planned = command::check_secondary_locks(reader, &message)?;
        if skips_rollback {
            fault::drop_rollbacks(&mut planned.plan);
        }
        Ok(planned)
    })
    .await
}

pub(crate) async fn kv_resolve_lock(
    request: &mut Request,
    mut message: kv::ResolveLockRequest,
) -> Outcome<kv::ResolveLockResponse> {
    // The timestamps are not checked, so that a transaction that is stored with a future one can still be finished.
    inject_into_resolve_lock(request, &mut message);
    if !message.keys.is_empty() {
        let job = Job::allowed_on_full_disk(message.context.clone(), message.keys.clone()).for_resolver();
        // A rollback record in the future would fail all writes of its key. It is not needed either, because no
        // prewrite with that timestamp is accepted.
        let skips_record = message.commit_version == 0 && is_future(request, TimeStamp(message.start_version)).await;
        if skips_record {
            let work = move |reader: &Reader<'_, RegionView>| {
                let mut planned = command::resolve_keys(reader, &message)?;
                planned.plan.changes.retain(|change| change.cf() != mvcc::Cf::Write);
                Ok(planned)
            };
            return run_command(request, job, work).await;
        }
        return finishing_command(request, job, move |reader| command::resolve_keys(reader, &message)).await;
    }
    let (context, count) = (message.context.take(), message.txn_infos.len());
    let decide =
        move || command::decisions(&message).map(|all| (LockFilter::OfTxns(all.keys().copied().collect()), all));
    let (filter, decisions) = request.for_keys(count, decide).await?;
    let decisions = Arc::new(PoolDrop::new(request.are_many(count), decisions));
    for_each_lock_batch(request, context, filter, move |reader, keys| {
        command::resolve_scanned(reader, &decisions, keys)
    })
    .await?;
    Ok(kv::ResolveLockResponse::default())
}

pub(crate) async fn kv_pessimistic_rollback(
    request: &mut Request,
    message: kv::PessimisticRollbackRequest,
) -> Outcome<kv::PessimisticRollbackResponse> {
    if !message.keys.is_empty() {
        let job = Job::allowed_on_full_disk(message.context.clone(), message.keys.clone());
        return run_command(request, job, move |reader| command::pessimistic_rollback(reader, &message)).await;
    }
    let filter = LockFilter::PessimisticOf(TimeStamp(message.start_version));
    for_each_lock_batch(request, message.context.clone(), filter, move |reader, keys| {
        let batch = kv::PessimisticRollbackRequest { keys: keys.to_vec(), ..message.clone() };
        Ok(command::pessimistic_rollback(reader, &batch)?.plan)
    })
    .await?;
    Ok(kv::PessimisticRollbackResponse::default())
}

/// Scans the whole region for locks, and runs `work` as one command per batch of keys.
async fn for_each_lock_batch(
    request: &mut Request,
    context: Option<Context>,
    filter: LockFilter,
    work: impl Fn(&Reader<'_, RegionView>, &[Bytes]) -> Result<Plan, TxnError> + Send + Sync + Clone + 'static,
) -> Outcome<()> {
    let context = context.unwrap_or_default();
    check_txn_api(request, &context)?;
    let mut from = Bytes::new();
    loop {
        let (shard, read) = request.leader_snapshot(&context).await?;
        let (start, end) = (&read.region.start_key, &read.region.end_key);
        let mut scan = LockScan::new(filter.clone(), &from, b"", start, end, LOCKS_PER_BATCH);
        with_pessimistic_locks(&shard, RegionId(read.region.id), |locks| scan.include_pessimistic_locks(locks))?;
        let found = request.run_scan(&read, scan, 0).await?.into_locks();
        drop(read);
        let mut keys: Vec<Bytes> = found.into_iter().map(|(key, _)| key).collect();
        let Some(last) = keys.last().cloned() else { return Ok(()) };
        let is_last = keys.len() < LOCKS_PER_BATCH;
        // A key with shared locks is found once for each holder.
        keys.dedup();
        let (batch, work) = (keys.clone(), work.clone());
        finishing_command(request, Job::allowed_on_full_disk(Some(context.clone()), keys), move |reader| {
            Ok(Planned { plan: work(reader, &batch)?, response: () })
        })
        .await?;
        if is_last {
            return Ok(());
        }
        from = [&last[..], &[0]].concat().into();
    }
}
