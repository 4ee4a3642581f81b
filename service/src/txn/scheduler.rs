//! The transaction scheduler: takes a command's latches, runs it on a snapshot, and proposes its changes.

use std::sync::Arc;
use std::time::Duration;

use base::{Instant, RegionId};
use bytes::Bytes;
use executor::Class;
use mvcc::txn::{Plan, Planned, Reader, TimeStamp, TxnError, Waiter, holder_infos, key};
use proto::kvrpcpb::{self as kv, Context};

use super::propose::Change;
use super::waiter_manager::Place;
use super::{check_length, encode_all, fault, is_storable, reader};
use crate::request::Request;
use crate::response::Outcome;
use engine::RegionView;
use shard::{PlantedFault, RegionError, Standing};

/// How long a command looks at the data again because regions come to its core meanwhile.
const SYNC_LIMIT: Duration = Duration::from_secs(1);

/// What a command needs before it looks at anything.
pub(super) struct Job {
    pub(super) context: Context,
    /// The client's keys, to be latched.
    pub(super) keys: Vec<Bytes>,
    /// What it reads at, for `max_ts`.
    pub(super) reads_at: TimeStamp,
    /// The transaction for which it checks conflicts and takes locks. Lock resolution has none.
    pub(super) locks_for: Option<TimeStamp>,
    /// It picks its commit timestamp.
    pub(super) picks_ts: bool,
    /// Its entry may be the one that commits the transaction.
    pub(super) commits: bool,
    /// If another transaction holds a key, it waits.
    pub(super) waits: Option<WaitFor>,
    /// It only locks, pessimistically: its answer need not wait until that is applied.
    pub(super) is_pipelined: bool,
}

/// How a request waits for a lock.
#[derive(Clone, Copy)]
pub(super) struct WaitFor {
    pub(super) start_ts: TimeStamp,
    pub(super) allows_conflict: bool,
    pub(super) until: Instant,
}

/// What came of a command.
pub(super) enum Ran<A> {
    Done(A),
    /// It stands in the queue of a key that another transaction holds.
    Waits(Queued),
}

/// A request in the queue of a key.
pub(super) struct Queued {
    /// The lock that it met.
    pub(super) info: Box<kv::LockInfo>,
    pub(super) place: Place,
    /// How its region stood when it met the lock.
    pub(super) seen: Option<Standing>,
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
    pub(super) fn ending(context: Option<Context>, keys: Vec<Bytes>) -> Job {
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
    pub(super) async fn latched<T: Send + 'static, A: 'static>(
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
                super::gc_horizon::check_write(&read, start_ts, &encoded)?;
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
        fault::misplan(fault, &mut plan);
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
}

impl<A> Ran<A> {
    /// The answer of a command that does not wait.
    pub(super) fn done(self) -> Outcome<A> {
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

/// The transactions that hold a key.
pub(super) fn holders(info: &kv::LockInfo) -> Vec<TimeStamp> {
    holder_infos(info).iter().map(|holder| TimeStamp(holder.lock_version)).collect()
}
