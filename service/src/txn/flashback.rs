//! Flashback: a region becomes again what it was at an earlier timestamp (`mvcc::txn::command::Flashback`).
//!
//! ```text
//!  prepare      the region closes ─▶ its locks are rolled back ─▶ answer
//!  flash back   what was there is written again ─▶ the region opens ─▶ answer
//! ```
//!
//! A region may have millions of keys, so each step plans a slice of them on a view of its own and writes it. All that is known
//! of a flashback is in the region and its data: a call that comes again, at another leader or after a restart, goes on where the
//! last one stopped, and is answered at once if nothing was left.
//!
//! Nobody holds latches: while the region is closed, nobody else writes (`core/flashback.rs`), and what two calls for one
//! flashback write is the same.

use mvcc::txn::TimeStamp;
use mvcc::txn::command::Flashback;
use proto::kvrpcpb::{self as kv, Context};

use super::scheduler::awaited;
use crate::request::Request;
use crate::response::Outcome;

impl Request {
    pub(super) async fn kv_prepare_flashback(
        &mut self,
        message: kv::PrepareFlashbackToVersionRequest,
    ) -> Outcome<kv::PrepareFlashbackToVersionResponse> {
        let (context, start_ts) = (awaited(message.context.clone()), TimeStamp(message.start_ts));
        self.check_txn_range(&context, &message.start_key, &message.end_key)?;
        let work = Flashback::prepare(&message)?;
        // Before the region is closed. During a flashback this read is refused, and the first attempt has made the check.
        if let Ok((_, read)) = self.view_of_leader(&context).await {
            let range = (&read.region.start_key, &read.region.end_key);
            super::gc_horizon::check_read(&read, TimeStamp(message.version), [range])?;
        }
        self.shard(&context)?.prepare_flashback(&context, start_ts).await?;
        self.flash_back(&context, start_ts, work).await?;
        Ok(kv::PrepareFlashbackToVersionResponse::default())
    }

    pub(super) async fn kv_flashback(
        &mut self,
        message: kv::FlashbackToVersionRequest,
    ) -> Outcome<kv::FlashbackToVersionResponse> {
        let (context, start_ts) = (awaited(message.context.clone()), TimeStamp(message.start_ts));
        self.check_txn_range(&context, &message.start_key, &message.end_key)?;
        let work = Flashback::to_version(&message)?;
        // Whoever picks a commit timestamp from now on picks one above the flashback's.
        let (service, commit_ts) = (self.service.clone(), TimeStamp(message.commit_ts));
        service.memory.allow(&service.host, commit_ts).await?;
        service.memory.read_at(commit_ts);
        self.flash_back(&context, start_ts, work).await?;
        self.shard(&context)?.finish_flashback(&context, start_ts).await?;
        Ok(kv::FlashbackToVersionResponse::default())
    }

    /// Carries out what is left of `work`. If the region is not in the flashback, it is refused unless that is nothing.
    async fn flash_back(&mut self, context: &Context, start_ts: TimeStamp, mut work: Flashback) -> Outcome<()> {
        loop {
            let (shard, read) = self.view_of_leader_at(context, start_ts.prev()).await?;
            work = self.walk(&read, work, 0).await?;
            drop(read);
            let changes = work.drain();
            if changes.is_empty() {
                return Ok(());
            }
            self.ledger.wrote(&shard.write_flashback(context, start_ts, changes, self.deadline).await?);
        }
    }
}
