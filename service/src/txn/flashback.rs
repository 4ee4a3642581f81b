//! Flashback restores a region to its state at an earlier timestamp (`mvcc::txn::command::Flashback`).
//!
//! ```text
//!  prepare      close the region ─▶ roll back its locks ─▶ respond
//!  flash back   rewrite the old values ─▶ open the region ─▶ respond
//! ```
//!
//! A region may have millions of keys, so each step plans a batch on a new snapshot and writes it. All progress is
//! stored in the region and its data. A retry, at another leader or after a restart, resumes where the last call
//! stopped, and returns at once if no work is left.
//!
//! No latches are needed. A closed region rejects other writes, and two calls for one flashback write the same data.

use mvcc::txn::TimeStamp;
use mvcc::txn::command::Flashback;
use proto::kvrpcpb::{self as kv, Context};

use super::scheduler::allow_on_almost_full_disk;
use crate::request::Request;
use crate::response::Outcome;

impl Request {
    pub(super) async fn kv_prepare_flashback(
        &mut self,
        message: kv::PrepareFlashbackToVersionRequest,
    ) -> Outcome<kv::PrepareFlashbackToVersionResponse> {
        let (context, start_ts) = (allow_on_almost_full_disk(message.context.clone()), TimeStamp(message.start_ts));
        self.check_txn_range(&context, &message.start_key, &message.end_key)?;
        let work = Flashback::prepare(&message)?;
        // Check the GC horizon before closing the region. On a retry the region is already closed and this read fails,
        // but the first attempt has made the check.
        if let Ok((_, read)) = self.leader_snapshot(&context).await {
            let range = (&read.region.start_key, &read.region.end_key);
            super::gc_horizon::check_read(&read, TimeStamp(message.version), [range])?;
        }
        shard::admin::prepare_flashback(&*self.shard(&context)?, &context, start_ts).await?;
        self.run_flashback(&context, start_ts, work).await?;
        Ok(kv::PrepareFlashbackToVersionResponse::default())
    }

    pub(super) async fn kv_flashback(
        &mut self,
        message: kv::FlashbackToVersionRequest,
    ) -> Outcome<kv::FlashbackToVersionResponse> {
        let (context, start_ts) = (allow_on_almost_full_disk(message.context.clone()), TimeStamp(message.start_ts));
        self.check_txn_range(&context, &message.start_key, &message.end_key)?;
        let work = Flashback::to_version(&message)?;
        // Later async commits and 1PCs must get a commit timestamp above the flashback's.
        let (service, commit_ts) = (self.service.clone(), TimeStamp(message.commit_ts));
        service.concurrency.validate_ts(&service.host, commit_ts).await?;
        service.concurrency.update_max_ts(commit_ts);
        self.run_flashback(&context, start_ts, work).await?;
        shard::admin::finish_flashback(&*self.shard(&context)?, &context, start_ts).await?;
        Ok(kv::FlashbackToVersionResponse::default())
    }

    /// Completes `work`. Fails if work is left and the region is not in this flashback.
    async fn run_flashback(&mut self, context: &Context, start_ts: TimeStamp, mut work: Flashback) -> Outcome<()> {
        loop {
            let (shard, read) = self.leader_snapshot_at(context, start_ts.prev()).await?;
            work = self.run_scan(&read, work, 0).await?;
            drop(read);
            let changes = work.drain();
            if changes.is_empty() {
                return Ok(());
            }
            let done = shard::admin::write_flashback(&shard, context, start_ts, changes, self.deadline).await?;
            self.tracker.record_write(&done);
        }
    }
}
