//! The `KvPessimisticLock` RPC and its lock wait loop.

use std::pin::pin;
use std::time::Duration;

use base::{Instant, RegionId};
use futures_util::FutureExt as _;
use mvcc::txn::{Conflict, Taken, TimeStamp, TxnError, Wait, Woken, command};
use proto::kvrpcpb as kv;
use proto::kvrpcpb::write_conflict::Reason;

use super::scheduler::{Job, Queued, Ran, WaitFor, holders};
use super::waiter_manager::Edges;
use crate::request::Request;
use crate::response::{Outcome, Refusal};

/// How long a request waits for a lock at most, and by default (`pessimistic-txn.wait-for-lock-timeout`).
const WAIT_MS_MAX: u64 = 1000;

impl Request {
    /// Locks keys. Where another transaction holds one, the request waits for a while, unless that would be for ever.
    pub(super) async fn kv_pessimistic_lock(
        &mut self,
        message: kv::PessimisticLockRequest,
    ) -> Outcome<kv::PessimisticLockResponse> {
        let allows_conflict = message.wake_up_mode() == kv::PessimisticLockWakeUpMode::WakeUpModeForceLock;
        match self.lock_or_wait(&message, allows_conflict).await {
            Err(Refusal::Key(error)) if allows_conflict => {
                let mut failed = kv::PessimisticLockKeyResult::default();
                failed.set_type(kv::PessimisticLockKeyResultType::LockResultFailed);
                Ok(kv::PessimisticLockResponse { errors: vec![*error], results: vec![failed], ..Default::default() })
            }
            outcome => outcome,
        }
    }

    async fn lock_or_wait(
        &mut self,
        message: &kv::PessimisticLockRequest,
        allows_conflict: bool,
    ) -> Outcome<kv::PessimisticLockResponse> {
        let context = message.context.clone().unwrap_or_default();
        let start_ts = TimeStamp(message.start_version);
        let until = wait_until(message.wait_timeout, self.deadline);
        loop {
            let keys = message.mutations.iter().map(|mutation| mutation.key.clone()).collect();
            let job = Job {
                reads_at: command::pessimistic_lock_reads_at(message),
                waits: until.map(|until| WaitFor { start_ts, allows_conflict, until }),
                // A prewrite cannot amend a lost shared lock.
                is_pipelined: message.mutations.iter().all(|mutation| mutation.op() != kv::Op::SharedPessimisticLock),
                ..Job::new(message.context.clone(), keys).locking_for(message.start_version)
            };
            let request = message.clone();
            let ran = self
                .latched(job, move |reader| command::pessimistic_lock(reader, &request), |planned, _| planned)
                .await?;
            let Queued { info, place, seen } = match ran {
                Ran::Done(answer) => return Ok(answer),
                Ran::Waits(queued) => queued,
            };
            let wait =
                |holder| Wait { txn: start_ts, holder, key: info.key.clone(), tag: context.resource_group_tag.clone() };
            let edges = Edges::note(&self.service.host, holders(&info).into_iter().map(wait), message.is_first_lock);
            let (shard, region) = (self.shard(&context)?, RegionId(context.region_id));
            let mut turn = pin!(place.wait(edges).fuse());
            let mut change = pin!(shard.stands_otherwise(region, seen).fuse());
            let woken = futures_util::select_biased! {
                woken = turn => woken?,
                // Another look tells what has become of the region.
                () = change => Woken::Retry,
            };
            match woken {
                Woken::Retry | Woken::HeldBy(_) => {}
                Woken::TimedOut(taken) => return Err(TxnError::KeyIsLocked(in_the_way(info, taken)).into()),
                Woken::Released { start_ts: conflict_ts, commit_ts } => {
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
}

/// The lock for which a request has waited in vain: the one that it `met`, or whoever took the key since. That it has changed hands
/// just now tells the client that its holder lives.
fn in_the_way(met: Box<kv::LockInfo>, taken: Option<Box<Taken>>) -> Box<kv::LockInfo> {
    let Some(taken) = taken else { return met };
    let Taken { locks, at } = *taken;
    // 0 says that it is not known.
    let since_ms = (executor::now().since(at).as_millis() as u64).max(1);
    let mut info = kv::LockInfo { duration_to_last_update_ms: since_ms, ..locks.info(&met.key) };
    info.shared_lock_infos.iter_mut().for_each(|holder| holder.duration_to_last_update_ms = since_ms);
    Box::new(info)
}

/// When a request with this `wait_timeout` gives up; `None`: it does not wait at all.
fn wait_until(wait_timeout: i64, deadline: Option<Instant>) -> Option<Instant> {
    let millis = match wait_timeout {
        0 => WAIT_MS_MAX,
        some => u64::try_from(some).ok()?.min(WAIT_MS_MAX),
    };
    let until = executor::now() + Duration::from_millis(millis);
    Some(deadline.map_or(until, |deadline| until.min(deadline)))
}
