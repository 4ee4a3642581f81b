//! The `KvPessimisticLock` RPC and its lock wait loop.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use base::{Instant, RegionId};
use executor::PoolDrop;
use futures_util::FutureExt as _;
use mvcc::txn::{Conflict, HolderChange, Reader, TimeStamp, TxnError, Wait, WakeUp, command};
use proto::kvrpcpb as kv;
use proto::kvrpcpb::write_conflict::Reason;

use super::scheduler::schedule;
use super::scheduler::{Job, Queued, RunResult, WaitOptions, holders};
use crate::request::Request;
use crate::state::waiter_manager::Edges;
use crate::types::response::{CommandError, Outcome};
use engine::RegionView;

/// Acquires pessimistic locks. If another transaction holds one, waits until its release, a timeout or a deadlock.
pub(crate) async fn kv_pessimistic_lock(
    request: &mut Request,
    message: kv::PessimisticLockRequest,
) -> Outcome<kv::PessimisticLockResponse> {
    let allows_conflict = message.wake_up_mode() == kv::PessimisticLockWakeUpMode::WakeUpModeForceLock;
    let message = Arc::new(PoolDrop::new(request.are_many(message.mutations.len()), message));
    match lock_or_wait(request, &message, allows_conflict).await {
        Err(CommandError::Key(error)) if allows_conflict => {
            let mut failed = kv::PessimisticLockKeyResult::default();
            failed.set_type(kv::PessimisticLockKeyResultType::LockResultFailed);
            Ok(kv::PessimisticLockResponse { errors: vec![*error], results: vec![failed], ..Default::default() })
        }
        outcome => outcome,
    }
}

async fn lock_or_wait(
    request: &mut Request,
    message: &Arc<PoolDrop<kv::PessimisticLockRequest>>,
    allows_conflict: bool,
) -> Outcome<kv::PessimisticLockResponse> {
    super::check_is_set("start_version", message.start_version)?;
    super::check_primary(&message.primary_lock)?;
    let lock_bytes = super::lock_bytes(request, &message.context, &message.primary_lock, &message.mutations)?;
    let context = message.context.clone().unwrap_or_default();
    let start_ts = TimeStamp(message.start_version);
    // Without the shard, the request fails before it can wait.
    let shard = request.service.host.local(RegionId(context.region_id));
    let wait_max = shard.map_or(Duration::ZERO, |shard| shard.ctx.settings().pessimistic.wait_max);
    let until = wait_until(message.wait_timeout, wait_max, request.deadline);
    // The handle of the last wait lives until the next attempt has ended.
    let mut turn = None;
    loop {
        let keys = message.mutations.iter().map(|mutation| mutation.key.clone()).collect();
        let job = Job {
            raises_max_ts_to: command::pessimistic_lock_read_ts(message),
            stored_ts: TimeStamp(message.start_version.max(message.for_update_ts).max(message.min_commit_ts)),
            lock_bytes,
            wait: until.map(|until| WaitOptions { start_ts, allows_conflict, until }),
            // A pipelined lock may be lost. A prewrite can make up for a lost exclusive lock, but not for a shared
            // one.
            is_pipelined: message.mutations.iter().all(|mutation| mutation.op() != kv::Op::SharedPessimisticLock),
            // A lock does not tell whether its transaction deletes or adds data, so the prewrite decides.
            ..Job::allowed_on_full_disk(message.context.clone(), keys).with_locking_txn(message.start_version)
        };
        let attempt = message.clone();
        let work = move |reader: &Reader<'_, RegionView>| command::pessimistic_lock(reader, &attempt);
        let Queued { info, handle, status } = match schedule(request, job, work).await? {
            RunResult::Done(done) => return Ok(done.response),
            RunResult::Waiting(queued) => queued,
        };
        let handle = turn.insert(handle);
        let wait =
            |holder| Wait { txn: start_ts, holder, key: info.key.clone(), tag: context.resource_group_tag.clone() };
        let edges = Edges::report(&request.service.host, holders(&info).into_iter().map(wait), message.is_first_lock);
        let (shard, region) = (request.shard(&context)?, RegionId(context.region_id));
        let mut region_changed = pin!(shard.wait_for_status_change(region, status).fuse());
        let since = executor::now();
        let woken = futures_util::select_biased! {
            woken = handle.wait(edges).fuse() => woken,
            // The retry detects what happened to the region.
            () = region_changed => Ok(WakeUp::Retry),
        };
        handle.leave_queue();
        request.record_lock_wait(&info, holders(&info).first().map_or(0, |holder| holder.0), since);
        match woken? {
            WakeUp::Retry | WakeUp::HeldBy(_) => {}
            WakeUp::TimedOut(change) => return Err(TxnError::KeyIsLocked(blocking_lock(info, change)).into()),
            WakeUp::Released { start_ts: conflict_ts, commit_ts } => {
                return Err(TxnError::WriteConflict(Box::new(Conflict {
                    start_ts,
                    conflict_ts,
                    conflict_commit_ts: commit_ts,
                    key: info.key.clone(),
                    primary: message.primary_lock.clone(),
                    reason: Reason::PessimisticRetry,
                }))
                .into());
            }
        }
    }
}

/// Returns the lock to report after a timeout: `original`, or the latest holder's lock if the key changed holders
/// during the wait. The time since that change tells the client that the holder is alive.
fn blocking_lock(original: Box<kv::LockInfo>, change: Option<Box<HolderChange>>) -> Box<kv::LockInfo> {
    let Some(change) = change else { return original };
    let HolderChange { locks, at } = *change;
    // 0 means unknown.
    let since_ms = (executor::now().since(at).as_millis() as u64).max(1);
    let mut info = kv::LockInfo { duration_to_last_update_ms: since_ms, ..locks.info(&original.key) };
    info.shared_lock_infos.iter_mut().for_each(|holder| holder.duration_to_last_update_ms = since_ms);
    Box::new(info)
}

/// Returns when a request with this `wait_timeout` stops waiting, or `None` if it does not wait.
fn wait_until(wait_timeout: i64, wait_max: Duration, deadline: Option<Instant>) -> Option<Instant> {
    let wait = match wait_timeout {
        0 => wait_max,
        timeout => Duration::from_millis(u64::try_from(timeout).ok()?).min(wait_max),
    };
    let until = executor::now() + wait;
    Some(deadline.map_or(until, |deadline| until.min(deadline)))
}
