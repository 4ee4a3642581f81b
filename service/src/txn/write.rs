//! Commands of transactions that write: their latches, their moment, their entry.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use base::{Instant, RegionId};
use bytes::Bytes;
use executor::Class;
use futures_util::FutureExt as _;
use mvcc::txn::command::{self, Prewritten};
use mvcc::txn::{
    Conflict, LockScan, Plan, Planned, Reader, Taken, TimeStamp, TxnError, Wait, Waiter, Whose, Woken, holder_infos,
    key,
};
use proto::kvrpcpb::write_conflict::Reason;
use proto::kvrpcpb::{self as kv, Context};

use super::change::Change;
use super::{check_length, encode_all, is_storable, planted, reader};
use crate::raw::{Outcome, Refusal, Request};
use crate::raw_write::frees;
use crate::waits::{Edges, Place};
use engine::RegionView;
use shard::{PlantedFault, RegionError, Standing};

/// Locks that a command over a whole region takes up at once.
const LOCKS_AT_ONCE: usize = 256;

/// How long a request waits for a lock at most, and by default (`pessimistic-txn.wait-for-lock-timeout`).
const WAIT_MS_MAX: u64 = 1000;

/// How long a command looks at the data again because regions come to its core meanwhile.
const SYNC_LIMIT: Duration = Duration::from_secs(1);

/// What a command needs before it looks at anything.
pub(super) struct Job {
    context: Context,
    /// The client's keys, to be latched.
    keys: Vec<Bytes>,
    /// What it reads at, for `max_ts`.
    reads_at: TimeStamp,
    /// The transaction for which it checks conflicts and takes locks. Lock resolution has none.
    locks_for: Option<TimeStamp>,
    /// It picks its commit timestamp.
    picks_ts: bool,
    /// Its entry may be the one that commits the transaction.
    commits: bool,
    /// If another transaction holds a key, it waits.
    waits: Option<WaitFor>,
    /// It only locks, pessimistically: its answer need not wait until that is applied.
    is_pipelined: bool,
}

/// How a request waits for a lock.
#[derive(Clone, Copy)]
struct WaitFor {
    start_ts: TimeStamp,
    allows_conflict: bool,
    until: Instant,
}

/// What came of a command.
enum Ran<A> {
    Done(A),
    /// It stands in the queue of a key that another transaction holds.
    Waits(Queued),
}

/// A request in the queue of a key.
struct Queued {
    /// The lock that it met.
    info: Box<kv::LockInfo>,
    place: Place,
    /// How its region stood when it met the lock.
    seen: Option<Standing>,
}

impl Job {
    /// One that reads below all others and takes no timestamp.
    pub(super) fn new(context: Option<Context>, keys: Vec<Bytes>) -> Job {
        let context = context.unwrap_or_default();
        Job {
            context,
            keys,
            reads_at: TimeStamp::ZERO,
            locks_for: None,
            picks_ts: false,
            commits: false,
            waits: None,
            is_pipelined: false,
        }
    }

    /// The same at a timestamp that other transactions are to commit above.
    pub(super) fn reading_at(self, reads_at: TimeStamp) -> Job {
        Job { reads_at, ..self }
    }

    /// The same for a command that takes locks for the transaction of `start_ts`.
    pub(super) fn locking_for(self, start_ts: u64) -> Job {
        Job { locks_for: Some(TimeStamp(start_ts)), ..self }
    }

    /// One that brings a transaction to its end, or asks how it stands. What it leaves is less than what there was.
    fn ending(context: Option<Context>, keys: Vec<Bytes>) -> Job {
        Job::new(Some(awaited(context)), keys)
    }
}

impl Request {
    /// Runs a command to its end.
    pub(super) async fn command<A: Send + 'static>(
        &mut self,
        job: Job,
        work: impl Fn(&Reader<'_, RegionView>) -> Result<Planned<A>, TxnError> + Send + Sync + 'static,
    ) -> Outcome<A> {
        self.latched(job, work, |planned, _| planned).await?.done()
    }

    /// Latches the keys of `job`, has `work` look at the data, and carries out what `finish` makes of that and `max_ts`.
    ///
    /// In a task of its own: a client that hangs up must not free the latches between the look and the write.
    async fn latched<T: Send + 'static, A: 'static>(
        &mut self,
        job: Job,
        work: impl Fn(&Reader<'_, RegionView>) -> Result<T, TxnError> + Send + Sync + 'static,
        finish: impl FnOnce(T, TimeStamp) -> Planned<A> + 'static,
    ) -> Outcome<Ran<A>> {
        if job.locks_for.is_some() {
            self.check_txn(&job.context, &job.keys)?;
            job.keys.iter().try_for_each(check_length)?;
        } else {
            self.check_txn_api(&job.context)?;
        }
        self.region.set(Some(RegionId(job.context.region_id)));
        let mut inner = Request::new(self.service.clone(), self.deadline, self.ledger);
        let (result, ledger) = executor::spawn_local(Class::Foreground, async move {
            let result = inner.run(job, work, finish).await;
            (result, inner.ledger)
        })
        .await;
        self.ledger = ledger;
        result
    }

    async fn run<T: Send + 'static, A>(
        &mut self,
        job: Job,
        work: impl Fn(&Reader<'_, RegionView>) -> Result<T, TxnError> + Send + Sync + 'static,
        finish: impl FnOnce(T, TimeStamp) -> Planned<A>,
    ) -> Outcome<Ran<A>> {
        let Job { context, keys, reads_at, locks_for, picks_ts, commits, waits, is_pipelined } = job;
        let service = self.service.clone();
        let (memory, host) = (&service.memory, &service.host);
        memory.allow(host, reads_at).await?;
        let encoded = encode_all(&keys);
        let fault = self.planted(&context);
        let latched = if fault == Some(PlantedFault::TxnNoLatches) { &[] } else { &encoded[..] };
        let latched = self.latch(&context, latched.iter().map(|key| &key[..])).await?;
        let must_sync = picks_ts && fault != Some(PlantedFault::MaxTsNotSynced);
        let region = RegionId(context.region_id);
        let work = Arc::new(work);
        let begun = executor::now();
        let (read, looked, met_stored_lock) = loop {
            if must_sync {
                memory.sync(host, region).await?;
            }
            let (shard, read) = self.view_of_leader(&context).await?;
            let seen = shard.standing(region);
            memory.read_at(reads_at);
            self.check_inside(&read, &encoded)?;
            let locks = shard.look_beside(region, |locks| locks.of(&encoded));
            let work = work.clone();
            let look = move |view: &RegionView| {
                let reader = reader(view).beside(&locks);
                match work(&reader) {
                    Err(TxnError::Read(error)) => Err(error),
                    looked => Ok((looked, reader.met_stored_lock(), reader.unseen(), reader.stats().stepped)),
                }
            };
            let (looked, met_stored_lock, unseen, stepped) = self.look(&read, encoded.len(), |_| 0, look).await?;
            self.ledger.stepped += stepped;
            if let Some(start_ts) = locks_for {
                super::horizon::check_write(&read, start_ts, &encoded)?;
            }
            let looked = match (looked, waits) {
                (Err(TxnError::KeyIsLocked(info)), Some(wait)) => return self.stand(info, wait, seen),
                (looked, _) => looked?,
            };
            memory.give_out(host, unseen).await?;
            if !must_sync || memory.is_synced(host, region) {
                break (read, looked, met_stored_lock);
            }
            // A region has come to this core meanwhile, perhaps this one.
            if executor::now().since(begun) > SYNC_LIMIT {
                return Err(RegionError::MaxTimestampNotSynced(region).into());
            }
        };
        let Planned { mut plan, answer } = finish(looked, memory.max_ts());
        planted::misplan(fault, &mut plan);
        let Plan { mut changes, in_memory, released } = plan;
        changes.retain(is_storable);
        let _held = (fault != Some(PlantedFault::MemoryLocksUnheld)).then(|| memory.hold(&in_memory));
        if !changes.is_empty() {
            let change = Change {
                // Only while this peer has led without a break since it was read: others may have written otherwise.
                term: (fault != Some(PlantedFault::TxnAcrossTerms)).then_some(read.term),
                is_atomic: fault != Some(PlantedFault::TxnCutApart),
                context,
                changes,
                released,
                met_stored_lock,
                is_pipelined,
                commits,
                latched,
            };
            self.carry_out(change).await?;
        }
        Ok(Ran::Done(answer))
    }

    /// Takes a place in the queue of a key that another transaction holds.
    fn stand<A>(&self, info: Box<kv::LockInfo>, wait: WaitFor, seen: Option<Standing>) -> Outcome<Ran<A>> {
        let WaitFor { start_ts, allows_conflict, until } = wait;
        let waiter = Waiter { start_ts, holders: holders(&info), allows_conflict, until };
        match self.service.waits.stand(&key::encode(&info.key), waiter) {
            Ok(place) => Ok(Ran::Waits(Queued { info, place, seen })),
            Err(full) => Err(RegionError::ServerIsBusy { reason: full.to_string(), backoff_ms: 100 }.into()),
        }
    }

    pub(super) async fn kv_prewrite(&mut self, mut message: kv::PrewriteRequest) -> Outcome<kv::PrewriteResponse> {
        self.misread_prewrite(&mut message);
        let is_below = match self.planted_for(&message.context) {
            Some(PlantedFault::OnePcBelowReads) => message.try_one_pc,
            Some(PlantedFault::AsyncCommitBelowReads) => !message.try_one_pc,
            _ => false,
        };
        let keys = message.mutations.iter().map(|mutation| mutation.key.clone()).collect();
        let picks_ts = message.use_async_commit || message.try_one_pc;
        let job = Job {
            reads_at: command::prewrite_reads_at(&message),
            picks_ts,
            commits: picks_ts,
            ..Job::new(message.context.clone(), keys).locking_for(message.start_version)
        };
        let ran = self.latched(
            job,
            move |reader| Ok(command::prewrite(reader, &message)?),
            move |prewritten: Prewritten, max_ts| prewritten.finish(if is_below { TimeStamp::ZERO } else { max_ts }),
        );
        match ran.await {
            // An ordinary prewrite commits nothing, so a plain retry is all that its client needs.
            Err(Refusal::Region(RegionError::Undetermined)) if !picks_ts => Err(RegionError::StaleCommand.into()),
            ran => ran?.done(),
        }
    }

    pub(super) async fn kv_commit(&mut self, message: kv::CommitRequest) -> Outcome<kv::CommitResponse> {
        let job = Job { commits: true, ..Job::ending(message.context.clone(), message.keys.clone()) };
        let moves = self.is_planted(&job.context, PlantedFault::CommitAtAnotherTs);
        self.command(job, move |reader| {
            let outcome = command::commit(reader, &message);
            match planted::least_commit_ts(&outcome).filter(|_| moves) {
                Some(commit_version) => {
                    command::commit(reader, &kv::CommitRequest { commit_version, ..message.clone() })
                }
                None => outcome,
            }
        })
        .await
    }

    pub(super) async fn kv_cleanup(&mut self, message: kv::CleanupRequest) -> Outcome<kv::CleanupResponse> {
        // No commit that is picked later may fall on the rollback that it leaves.
        let reads_at = TimeStamp(message.start_version);
        let job = Job { reads_at, ..Job::ending(message.context.clone(), vec![message.key.clone()]) };
        let grants = self.is_planted(&job.context, PlantedFault::RollbackOfCommittedGranted);
        self.command(job, move |reader| match command::cleanup(reader, &message) {
            Ok(planned) if grants && planned.answer.commit_version > 0 => Ok(Planned::default()),
            outcome => outcome,
        })
        .await
    }

    pub(super) async fn kv_batch_rollback(
        &mut self,
        message: kv::BatchRollbackRequest,
    ) -> Outcome<kv::BatchRollbackResponse> {
        // As for a cleanup.
        let reads_at = TimeStamp(message.start_version);
        let job = Job { reads_at, ..Job::ending(message.context.clone(), message.keys.clone()) };
        let grants = self.is_planted(&job.context, PlantedFault::RollbackOfCommittedGranted);
        self.command(job, move |reader| match command::batch_rollback(reader, &message) {
            Err(TxnError::Committed { .. }) if grants => Ok(Planned::default()),
            outcome => outcome,
        })
        .await
    }

    pub(super) async fn kv_heart_beat(
        &mut self,
        message: kv::TxnHeartBeatRequest,
    ) -> Outcome<kv::TxnHeartBeatResponse> {
        let job = Job::ending(message.context.clone(), vec![message.primary_lock.clone()]);
        self.command(job, move |reader| command::heart_beat(reader, &message)).await
    }

    pub(super) async fn kv_check_txn_status(
        &mut self,
        mut message: kv::CheckTxnStatusRequest,
    ) -> Outcome<kv::CheckTxnStatusResponse> {
        let fault = self.planted_for(&message.context);
        message.force_sync_commit |= fault == Some(PlantedFault::AsyncCommitTakenForOrdinary);
        let reads_at = command::check_txn_status_reads_at(&message);
        let job = Job { reads_at, ..Job::ending(message.context.clone(), vec![message.primary_key.clone()]) };
        self.command(job, move |reader| {
            let mut planned = command::check_txn_status(reader, &message)?;
            let is_pushed = planned.answer.action() == kv::Action::MinCommitTsPushed;
            if is_pushed && fault == Some(PlantedFault::PushForgotten) {
                planned.plan = Plan::default();
            }
            Ok(planned)
        })
        .await
    }

    pub(super) async fn kv_check_secondary_locks(
        &mut self,
        message: kv::CheckSecondaryLocksRequest,
    ) -> Outcome<kv::CheckSecondaryLocksResponse> {
        let reads_at = TimeStamp(message.start_version);
        let job = Job { reads_at, ..Job::ending(message.context.clone(), message.keys.clone()) };
        let may_come = self.is_planted(&job.context, PlantedFault::MissingSecondaryMayCome);
        self.command(job, move |reader| {
            let mut planned = command::check_secondary_locks(reader, &message)?;
            if may_come {
                planted::let_come(&mut planned);
            }
            Ok(planned)
        })
        .await
    }

    pub(super) async fn kv_resolve_lock(
        &mut self,
        mut message: kv::ResolveLockRequest,
    ) -> Outcome<kv::ResolveLockResponse> {
        self.misread_decision(&mut message);
        if !message.keys.is_empty() {
            let job = Job::ending(message.context.clone(), message.keys.clone());
            return self.command(job, move |reader| command::resolve_keys(reader, &message)).await;
        }
        let decisions = command::decisions(&message)?;
        let whose = Whose::Of(decisions.keys().copied().collect());
        self.over_region(message.context.clone(), whose, move |reader, keys| {
            command::resolve_found(reader, &decisions, keys)
        })
        .await?;
        Ok(kv::ResolveLockResponse::default())
    }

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

    pub(super) async fn kv_pessimistic_rollback(
        &mut self,
        message: kv::PessimisticRollbackRequest,
    ) -> Outcome<kv::PessimisticRollbackResponse> {
        if !message.keys.is_empty() {
            let job = Job::ending(message.context.clone(), message.keys.clone());
            return self.command(job, move |reader| command::pessimistic_rollback(reader, &message)).await;
        }
        let whose = Whose::PessimisticOf(TimeStamp(message.start_version));
        self.over_region(message.context.clone(), whose, move |reader, keys| {
            let part = kv::PessimisticRollbackRequest { keys: keys.to_vec(), ..message.clone() };
            Ok(command::pessimistic_rollback(reader, &part)?.plan)
        })
        .await?;
        Ok(kv::PessimisticRollbackResponse::default())
    }

    /// Looks for locks over the whole region, some at a time, and runs a command on each part.
    async fn over_region(
        &mut self,
        context: Option<Context>,
        whose: Whose,
        work: impl Fn(&Reader<'_, RegionView>, &[Bytes]) -> Result<Plan, TxnError> + Send + Sync + Clone + 'static,
    ) -> Outcome<()> {
        let context = context.unwrap_or_default();
        self.check_txn_api(&context)?;
        let mut from = Bytes::new();
        loop {
            let (shard, read) = self.view_of_leader(&context).await?;
            let (start, end) = (&read.region.start_key, &read.region.end_key);
            let mut scan = LockScan::new(whose.clone(), &from, b"", start, end, LOCKS_AT_ONCE);
            shard.look_beside(RegionId(read.region.id), |locks| scan.look_beside(locks))?;
            let found = self.walk(&read, scan, 0).await?.into_locks();
            drop(read);
            let mut keys: Vec<Bytes> = found.into_iter().map(|(key, _)| key).collect();
            let Some(last) = keys.last().cloned() else { return Ok(()) };
            let is_last = keys.len() < LOCKS_AT_ONCE;
            // A key with shared locks is found once for each holder.
            keys.dedup();
            let (part, work) = (keys.clone(), work.clone());
            self.command(Job::ending(Some(context.clone()), keys), move |reader| {
                Ok(Planned { plan: work(reader, &part)?, answer: () })
            })
            .await?;
            if is_last {
                return Ok(());
            }
            from = [&last[..], &[0]].concat().into();
        }
    }

    pub(super) async fn kv_delete_range(
        &mut self,
        message: kv::DeleteRangeRequest,
    ) -> Outcome<kv::DeleteRangeResponse> {
        let context = frees(message.context.clone());
        self.check_txn_range(&context, &message.start_key, &message.end_key)?;
        check_length(&message.start_key)?;
        check_length(&message.end_key)?;
        let changes = command::delete_range(&message);
        if changes.is_empty() {
            self.view_of_leader(&context).await?;
            return Ok(kv::DeleteRangeResponse::default());
        }
        let (shard, region) = (self.shard(&context)?, RegionId(context.region_id));
        let replaced = shard.look_beside(region, |locks| locks.replaced_by(&changes));
        let retry = self.no_retry(&context, shard.config.tick);
        let done = shard.write_in(None, &context, changes, true, self.deadline, retry).await?;
        shard.forget_locks(region, &replaced);
        shard.note_erasure(region);
        self.ledger.wrote(&done);
        Ok(kv::DeleteRangeResponse::default())
    }
}

impl<A> Ran<A> {
    /// The answer of a command that does not wait.
    fn done(self) -> Outcome<A> {
        match self {
            Ran::Done(answer) => Ok(answer),
            Ran::Waits(queued) => Err(TxnError::KeyIsLocked(queued.info).into()),
        }
    }
}

/// The context of a request for which others wait: it is let through while a disk is almost full.
pub(super) fn awaited(context: Option<Context>) -> Context {
    let mut context = context.unwrap_or_default();
    if context.disk_full_opt() == kv::DiskFullOpt::NotAllowedOnFull {
        context.set_disk_full_opt(kv::DiskFullOpt::AllowedOnAlmostFull);
    }
    context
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

/// The transactions that hold a key.
fn holders(info: &kv::LockInfo) -> Vec<TimeStamp> {
    holder_infos(info).iter().map(|holder| TimeStamp(holder.lock_version)).collect()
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
