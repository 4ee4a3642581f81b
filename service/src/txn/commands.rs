//! Handlers of the transactional write commands.

use base::RegionId;
use bytes::Bytes;
use mvcc::txn::command::{self, Prewritten};
use mvcc::txn::{LockScan, Plan, Planned, Reader, TimeStamp, TxnError, Whose};
use proto::kvrpcpb::{self as kv, Context};

use super::scheduler::Job;
use super::{check_length, fault};
use crate::raw::write::frees;
use crate::request::Request;
use crate::response::{Outcome, Refusal};
use engine::RegionView;
use shard::{PlantedFault, RegionError};

/// Locks that a command over a whole region takes up at once.
const LOCKS_AT_ONCE: usize = 256;

impl Request {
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
            match fault::least_commit_ts(&outcome).filter(|_| moves) {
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
                fault::let_come(&mut planned);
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
