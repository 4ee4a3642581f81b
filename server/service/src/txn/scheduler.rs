//! The transaction scheduler: takes a command's latches, runs it on a snapshot, and proposes its changes.

use std::sync::Arc;
use std::time::Duration;

use base::{Instant, RegionId};
use bytes::Bytes;
use executor::{Class, PoolDrop};
use futures_util::FutureExt as _;
use mvcc::txn::{LocksByKey, Plan, Planned, Reader, TimeStamp, TxnError, Waiter, holder_infos, key};
use proto::kvrpcpb::{self as kv, Context};

use super::fault::injected_bug;
use super::finish::Finish;
use super::late_commit::{late_keys, propose_late, record_prewrite};
use super::max_ts::{self, Lead};
use super::propose::propose;
use super::propose::{Proposal, written_locks};
use super::timestamps::{check_resolver_ts, check_stored_ts};
use super::{check_inside, check_length, check_txn, check_txn_api};
use super::{encode_all, fault, is_storable, reader};
use crate::raw::write::allow_on_full_disk;
use crate::request::cost::with_busy_time;
use crate::request::{BYTES_PER_POOL_JOB, Request};
use crate::state::waiter_manager::WaitHandle;
use crate::types::response::{CommandError, Outcome};
use crate::types::response_quota::{COUNTED_MIN, Reservation};
use engine::RegionView;
use shard::{InjectedBug, LatchSet, RegionError, RegionRead, RegionStatus};

/// How long an async commit or 1PC prewrite repeats its read because `max_ts` was invalidated during the read. That
/// happens when this core begins to lead the region or the region gains keys; see `concurrency_manager`.
const SYNC_TIMEOUT: Duration = Duration::from_secs(1);

/// The scheduling parameters of a command.
#[derive(Clone, Default)]
pub(super) struct Job {
    pub(super) context: Context,
    /// The user keys to latch.
    pub(super) keys: Vec<Bytes>,
    /// The timestamp that the command raises `max_ts` to.
    pub(super) raises_max_ts_to: TimeStamp,
    /// Whether the command inspects another transaction, for which only TiDB may be ahead of PD.
    pub(super) is_from_resolver: bool,
    /// The highest timestamp of the request that the command may store.
    pub(super) stored_ts: TimeStamp,
    /// The transaction for which the command checks conflicts and takes locks. Lock resolution has none.
    pub(super) locking_txn: Option<TimeStamp>,
    /// The keys for which an optimistic prewrite only needs to know that no record is newer than the transaction.
    pub(super) blind_writes: usize,
    /// Whether the command stores the locks that a commit turns into versions.
    pub(super) is_prewrite: bool,
    /// The memory of the new locks, if they are much larger than the request. It is reserved like a response.
    pub(super) lock_bytes: u64,
    /// Whether the store calculates the commit timestamp (async commit or 1PC).
    pub(super) calculates_commit_ts: bool,
    /// Whether the client may take any successful response for a commit. Only those that limit its timestamp look closer.
    pub(super) cannot_fall_back: bool,
    /// Whether the command's entry may commit the transaction.
    pub(super) may_commit_txn: bool,
    /// How to wait if another transaction has locked a key. `None` fails at once.
    pub(super) wait: Option<WaitOptions>,
    /// Whether the command takes only pessimistic locks and may respond before they are applied.
    pub(super) is_pipelined: bool,
    /// Whether the command also runs in a region that a flashback has closed.
    pub(super) enters_flashback: bool,
    /// An injected bug.
    pub(super) ignores_max_ts: bool,
}

#[derive(Clone, Copy)]
pub(super) struct WaitOptions {
    pub(super) start_ts: TimeStamp,
    /// Whether the request may take the lock despite a newer commit (`WakeUpModeForceLock`).
    pub(super) allows_conflict: bool,
    pub(super) until: Instant,
}

pub(super) enum RunResult<A> {
    /// The plan has been written.
    Done(Box<Planned<A>>),
    /// The request is queued for a key that another transaction has locked.
    Waiting(Queued),
}

/// What a command has found on its snapshot.
enum Examined<T> {
    Planned {
        read: RegionRead,
        /// The memory locks of a command with many keys.
        batch: LocksByKey,
        output: Box<T>,
        /// The command found a lock in the engine.
        met_stored_lock: bool,
    },
    Waiting(Queued),
}

/// A request in a key's wait queue.
pub(super) struct Queued {
    /// The blocking lock.
    pub(super) info: Box<kv::LockInfo>,
    pub(super) handle: WaitHandle,
    /// The region's status when the lock was read.
    pub(super) status: Option<RegionStatus>,
}

impl Job {
    /// Creates a job that takes no locks and leaves `max_ts` unchanged.
    pub(super) fn new(context: Option<Context>, keys: Vec<Bytes>) -> Job {
        Job { context: context.unwrap_or_default(), keys, ..Job::default() }
    }

    /// Marks the job as taking locks for the transaction `start_ts`.
    pub(super) fn with_locking_txn(self, start_ts: u64) -> Job {
        Job { locking_txn: Some(TimeStamp(start_ts)), ..self }
    }

    /// Marks the job as one that may write a rollback record of the transaction `start_ts`. It raises `max_ts`, so that
    /// no later async commit or 1PC gets the timestamp of that record.
    pub(super) fn with_rollback_of(self, start_ts: u64) -> Job {
        Job { raises_max_ts_to: TimeStamp(start_ts), stored_ts: TimeStamp(start_ts), ..self }
    }

    /// Marks the job as a step of lock resolution. Those of Basalt's own resolver run during a flashback, which needs them.
    pub(super) fn for_resolver(self) -> Job {
        Job { enters_flashback: self.context.request_source == proto::command::DIRECT_SOURCE, ..self }
    }

    /// Creates a job that stores no new value, and is therefore allowed on a full disk.
    pub(super) fn allowed_on_full_disk(context: Option<Context>, keys: Vec<Bytes>) -> Job {
        Job::new(Some(allow_on_full_disk(context)), keys)
    }
}

/// Runs a command that does not wait for locks.
pub(super) fn run_command<A: Send + 'static>(
    request: &mut Request,
    job: Job,
    work: impl Fn(&Reader<'_, RegionView>) -> Result<Planned<A>, TxnError> + Send + Sync + 'static,
) -> impl Future<Output = Outcome<A>> {
    schedule(request, job, work).map(|result| result?.into_response())
}

/// Latches the keys of `job`, runs `work` on a snapshot, and writes the plan of its result.
pub(super) fn schedule<T: Finish>(
    request: &mut Request,
    job: Job,
    work: impl Fn(&Reader<'_, RegionView>) -> Result<T, TxnError> + Send + Sync + 'static,
) -> impl Future<Output = Outcome<RunResult<T::Response>>> {
    // Both have hundreds of bytes, which each nested future would copy.
    let work = Arc::new(PoolDrop::new(request.are_many(job.keys.len()), work));
    check_and_run(request, Box::new(job), work)
}

async fn check_and_run<T: Finish>(
    request: &mut Request,
    job: Box<Job>,
    work: Arc<PoolDrop<impl Fn(&Reader<'_, RegionView>) -> Result<T, TxnError> + Send + Sync + 'static>>,
) -> Outcome<RunResult<T::Response>> {
    if job.locking_txn.is_some() {
        let check = |keys: &[Bytes]| {
            check_txn(request, &job.context, keys)?;
            keys.iter().try_for_each(|key| check_length(request, key))
        };
        request.in_slices(&job.keys, check).await?;
    } else {
        check_txn_api(request, &job.context)?;
    }
    request.region.set(Some(RegionId(job.context.region_id)));
    let limit = request.service.background_limit(&job.context);
    if request.is_detached && limit.is_none() {
        request.service.metrics.tikv().start_command();
        let result = run_job(request, job, work).await;
        request.service.metrics.tikv().finish_command();
        return result;
    }
    // A task of its own, so that a client's disconnect cannot release the latches between the read and the write.
    let mut inner = request.fork();
    inner.body_bytes = request.body_bytes;
    let (result, tracker, reservation) = executor::spawn_local(Class::Foreground, async move {
        let charged = inner.tracker.offloaded;
        inner.service.metrics.tikv().start_command();
        let (result, busy) = with_busy_time(std::pin::pin!(run_job(&mut inner, job, work))).await;
        inner.service.metrics.tikv().finish_command();
        inner.record_offloaded(busy);
        if let Some(limit) = limit {
            limit.charge_write(executor::now(), inner.tracker.offloaded - charged);
        }
        (result, inner.tracker, std::mem::take(&mut inner.reservation))
    })
    .await;
    (request.tracker, request.reservation) = (tracker, reservation);
    result
}

async fn run_job<T: Finish>(
    request: &mut Request,
    mut job: Box<Job>,
    work: Arc<PoolDrop<impl Fn(&Reader<'_, RegionView>) -> Result<T, TxnError> + Send + Sync + 'static>>,
) -> Outcome<RunResult<T::Response>> {
    let keys = std::mem::take(&mut job.keys);
    let (job, context) = (&*job, &job.context);
    let (service, count, is_large) = (request.service.clone(), keys.len(), request.are_many(keys.len()));
    let (concurrency, host) = (&service.concurrency, &service.host);
    if job.is_from_resolver {
        check_resolver_ts(request, context, job.raises_max_ts_to).await?;
    }
    concurrency.validate_ts(host, job.raises_max_ts_to).await?;
    check_stored_ts(request, job.stored_ts).await?;
    let permit = request.admit_command(job.locking_txn, job.stored_ts)?;
    job.locking_txn.map_or(Ok(()), |start_ts| request.check_snapshot(start_ts))?;
    host.write_permits.record_ts(job.stored_ts);
    let bug = injected_bug(request, context);
    let follows_pd = job.calculates_commit_ts && !fault::commits_ahead_of_pd(bug);
    if follows_pd && max_ts::needs_estimate(&service, job.stored_ts) {
        Box::pin(max_ts::renew_estimate(&service)).await;
    }
    let encode = move || {
        let encoded = encode_all(&keys);
        let latches = if bug == Some(InjectedBug::TxnNoLatches) { LatchSet::default() } else { LatchSet::of(&encoded) };
        (PoolDrop::new(is_large, encoded), latches)
    };
    let (encoded, latches) = request.for_keys(count, encode).await;
    let latch_guard = request.latch(context, latches).await?;
    let region = RegionId(context.region_id);
    let pass = service.fences.enter(region, &encoded).await?;
    let (read, batch, mut output, met_stored_lock) =
        match examine(request, job, (&encoded, bug), &work, permit.as_ref().err()).await? {
            Examined::Planned { read, batch, output, met_stored_lock } => (read, batch, output, met_stored_lock),
            Examined::Waiting(queued) => return Ok(RunResult::Waiting(queued)),
        };
    let max_ts = if job.ignores_max_ts { TimeStamp::ZERO } else { concurrency.max_ts() };
    host.write_permits.record_ts(max_ts);
    let lead = if follows_pd { Lead::of(&service, job.stored_ts) } else { Lead::Harmless };
    if lead == Lead::Ahead {
        fall_back(job, &mut *output)?;
    }
    // Readers see the memory locks from the moment at which `max_ts` was read until the write completes, so none
    // misses a commit at or below its timestamp. With few keys, `for_keys` does not suspend.
    let shows_locks = bug != Some(InjectedBug::PrewriteSkipsMemoryLocks);
    let batch_guard = (shows_locks && is_large).then(|| concurrency.insert_batch(batch));
    let finish = move || {
        let mut planned = output.finish(max_ts);
        (complete_plan(&mut planned.plan, bug, is_large), planned)
    };
    let (locks, mut planned) = request.for_keys(count, finish).await;
    let Plan { changes, in_memory, released } = std::mem::take(&mut planned.plan);
    if !(changes.is_empty() && in_memory.is_empty()) {
        permit.as_ref().map_err(|refusal| CommandError::Request(refusal.clone()))?;
    }
    let guard = batch_guard.or_else(|| shows_locks.then(|| concurrency.insert_locks(&in_memory)));
    let confirmation = (lead == Lead::Unconfirmed && (!changes.is_empty() || context.is_retry_request))
        .then(|| executor::spawn_local(Class::Foreground, max_ts::confirm(service.clone(), region, max_ts)));
    if changes.is_empty() {
        latch_guard.release().await;
    } else if read.region.is_in_flashback {
        let (shard, flashback) = (request.shard(context)?, TimeStamp(read.region.flashback_start_ts));
        Box::pin(shard::admin::write_flashback(&shard, context, flashback, changes, request.deadline)).await?;
        latch_guard.release().await;
    } else {
        let late_keys = if job.locking_txn.is_none() { late_keys(request, &changes) } else { None };
        let proposal = Proposal {
            // Write only in the snapshot's term. Otherwise another leader may have written since the read.
            term: (bug != Some(InjectedBug::TxnSkipsTermCheck)).then_some(read.term),
            last_flashback_ts: read.last_flashback_ts,
            is_atomic: bug != Some(InjectedBug::TxnSplitAcrossEntries),
            context,
            changes,
            released: request.pool_dropped(released),
            locks: request.pool_dropped(locks),
            met_stored_lock,
            is_pipelined: job.is_pipelined,
            may_commit_txn: job.may_commit_txn,
            latch_guard,
            pass,
        };
        match late_keys {
            None => propose(request, proposal).await?,
            Some(range) => Box::pin(propose_late(request, proposal, range)).await?,
        }
        if let Some(start_ts) = job.locking_txn.filter(|_| job.is_prewrite && !job.calculates_commit_ts) {
            record_prewrite(request, start_ts);
        }
    }
    drop(guard);
    if let Some(confirmation) = confirmation {
        confirmation.await?;
    }
    Ok(RunResult::Done(planned))
}

/// Runs `work` on a snapshot of the latched keys. With a `refusal`, only a command that writes nothing may succeed.
async fn examine<T: Finish>(
    request: &mut Request,
    job: &Job,
    (encoded, bug): (&[Bytes], Option<InjectedBug>),
    work: &Arc<PoolDrop<impl Fn(&Reader<'_, RegionView>) -> Result<T, TxnError> + Send + Sync + 'static>>,
    refusal: Option<&String>,
) -> Outcome<Examined<T>> {
    let (service, context, is_large) = (request.service.clone(), &job.context, request.are_many(encoded.len()));
    let (concurrency, host, region) = (&service.concurrency, &service.host, RegionId(context.region_id));
    let must_sync = job.calculates_commit_ts && bug != Some(InjectedBug::MaxTsNotSynced);
    if job.lock_bytes > 0 {
        Box::pin(request.reserve_under_latches(job.lock_bytes)).await?;
    }
    let started = executor::now();
    let read_ts = if job.enters_flashback { TimeStamp::ZERO } else { TimeStamp::MAX };
    let lease_ts = if job.raises_max_ts_to.is_zero() { TimeStamp::MAX } else { job.raises_max_ts_to };
    loop {
        if must_sync {
            concurrency.sync(host, region).await?;
        }
        let (shard, read) = request.leader_snapshot_for(context, read_ts, lease_ts).await?;
        let status = shard.region_status(region);
        concurrency.update_max_ts(job.raises_max_ts_to);
        let locks = shard::locks::with_pessimistic_locks(&shard, region, |locks| locks.get_all(encoded));
        let newest_ts = job.locking_txn.and_then(|_| shard.find_newest_ts(&read, encoded));
        let needs_bound =
            |ts: &TimeStamp| job.blind_writes > 0 && !is_large && newest_ts.is_none_or(|newest| newest >= *ts);
        let bound = job.locking_txn.filter(needs_bound);
        let bound = bound.and_then(|ts| shard::read::record_bound(&shard, &read, encoded, ts, job.blind_writes));
        request.in_slices(encoded, |encoded| check_inside(request, &read, encoded)).await?;
        let (work, progress) = (work.clone(), mvcc::txn::command::Progress::default());
        let response_limit = request.reservation.bytes().max(BYTES_PER_POOL_JOB);
        let execute = move |view: &RegionView| {
            let reader = reader(view).with_pessimistic_locks(&locks).with_newest_ts(newest_ts);
            let reader = reader.with_record_bound(bound.as_ref()).with_progress(&progress);
            let reader = reader.with_response_limit(response_limit);
            match work(&reader).map(Box::new) {
                Err(TxnError::Read(error)) => Err(error),
                // `overwritten_commit_ts`: the newest commit above `for_update_ts` that the command overwrites, or 0.
                output => Ok((
                    output.map(|output| (if is_large { output.memory_locks() } else { LocksByKey::new() }, output)),
                    reader.met_stored_lock(),
                    reader.overwritten_commit_ts(),
                    (reader.stats().entries_visited, reader.response_bytes()),
                )),
            }
        };
        let (output, met_stored_lock, overwritten_commit_ts, (entries_visited, response_bytes)) =
            request.point_read(&read, encoded.len(), |_| 0, execute).await?;
        request.tracker.entries_visited += entries_visited;
        if let Some(start_ts) = job.locking_txn {
            super::gc_horizon::check_write(&read, start_ts, encoded)?;
        }
        let output = match (output, job.wait) {
            (Err(_), _) if let Some(refusal) = refusal => return Err(CommandError::Request(refusal.clone())),
            (Err(TxnError::KeyIsLocked(info)), Some(wait)) => {
                // The lock's holder may need that memory to finish.
                request.reservation = Reservation::default();
                return enqueue(request, info, wait, status).map(Examined::Waiting);
            }
            (output, _) => output?,
        };
        if response_bytes >= COUNTED_MIN as u64 {
            let bytes = response_bytes.max(job.lock_bytes);
            let more = bytes.saturating_sub(request.reservation.bytes());
            if response_bytes > response_limit || !request.can_grow(more) {
                drop(output);
                Box::pin(request.reserve_under_latches(bytes)).await?;
                continue;
            }
            request.reserve_quota(bytes)?;
        }
        // If the overwritten commit was an async commit or 1PC, PD may not have allocated its timestamp yet. Wait
        // until it has, or this transaction could get the same `commit_ts` and replace that commit's record.
        concurrency.wait_until_allocated(host, overwritten_commit_ts).await?;
        if !must_sync || concurrency.is_synced(host, region) {
            return Ok(Examined::Planned { read, batch: output.0, output: output.1, met_stored_lock });
        }
        // `max_ts` was invalidated during the read, so it may be below reads that the region served elsewhere. Sync
        // it and read again.
        if executor::now().since(started) > SYNC_TIMEOUT {
            return Err(RegionError::MaxTimestampNotSynced(region).into());
        }
    }
}

/// Queues the request for a key that another transaction has locked.
fn enqueue(
    request: &Request,
    info: Box<kv::LockInfo>,
    wait: WaitOptions,
    status: Option<RegionStatus>,
) -> Outcome<Queued> {
    let WaitOptions { start_ts, allows_conflict, until } = wait;
    let waiter = Waiter { start_ts, holders: holders(&info), allows_conflict, deadline: until };
    match request.service.waiters.enqueue(&key::encode(&info.key), waiter) {
        Ok(handle) => Ok(Queued { info, handle, status }),
        Err(full) => Err(RegionError::ServerIsBusy { reason: full.to_string(), backoff_ms: 100 }.into()),
    }
}

/// Prepares a plan for its proposal, and returns the locks that it writes. Readers already see those of a large command.
fn complete_plan(plan: &mut Plan, bug: Option<InjectedBug>, is_large: bool) -> Vec<(Bytes, Bytes)> {
    fault::inject_into_plan(bug, plan);
    plan.changes.retain(is_storable);
    if is_large {
        plan.in_memory = Vec::new();
    }
    written_locks(&plan.changes)
}

/// Makes a command use two phases, because a read has gone ahead of PD.
#[cold]
fn fall_back(job: &Job, output: &mut impl Finish) -> Result<(), RegionError> {
    if job.cannot_fall_back {
        let reason = "a read has gone ahead of PD; retry, or set max_commit_ts to allow two phases".into();
        return Err(RegionError::ServerIsBusy { reason, backoff_ms: 500 });
    }
    output.fall_back();
    Ok(())
}

impl<A> RunResult<A> {
    /// Returns the response of a command that does not wait for locks.
    pub(super) fn into_response(self) -> Outcome<A> {
        match self {
            RunResult::Done(done) => Ok(done.response),
            RunResult::Waiting(queued) => Err(TxnError::KeyIsLocked(queued.info).into()),
        }
    }
}

/// Lets a request through on an almost full disk, because other transactions wait for it.
pub(super) fn allow_on_almost_full_disk(context: Option<Context>) -> Context {
    let mut context = context.unwrap_or_default();
    if context.disk_full_opt() == kv::DiskFullOpt::NotAllowedOnFull {
        context.set_disk_full_opt(kv::DiskFullOpt::AllowedOnAlmostFull);
    }
    context
}

/// Returns the `start_ts` of each transaction that holds a lock.
pub(super) fn holders(info: &kv::LockInfo) -> Vec<TimeStamp> {
    holder_infos(info).iter().map(|holder| TimeStamp(holder.lock_version)).collect()
}
