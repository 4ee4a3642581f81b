//! Waiting for latches. A waiter checks its region again whenever the region's status changes, because the latch holder
//! may stay blocked for a while after this peer has stopped serving.

use std::pin::pin;

use base::RegionId;
use futures_util::FutureExt as _;
use proto::kvrpcpb::Context;

use crate::request::Request;
use crate::types::response::Outcome;
use crate::types::response_quota::{COUNTED_MIN, RESPONSE_BYTES_MAX};
use crate::types::stage::Stage;
use shard::{LatchGuard, LatchSet, RegionError};

impl Request {
    /// Waits for a set of latches. While it waits, it fails if this peer can no longer serve the region as leader.
    ///
    /// A large request does not join a queue that would take the memory of its connection's requests for other keys.
    pub(crate) async fn latch(&mut self, context: &Context, set: LatchSet) -> Outcome<LatchGuard> {
        let latches = self.service.host.latches.clone();
        let bytes_max = if self.body_bytes < COUNTED_MIN { u64::MAX } else { self.service.config.latch_queue_bytes };
        let busy = || {
            RegionError::ServerIsBusy { reason: "too many requests wait for one key".into(), backoff_ms: 500 }.into()
        };
        let mut acquire = pin!(latches.acquire_for(set, self.body_bytes as u64, bytes_max).fuse());
        if let Some(latched) = acquire.as_mut().now_or_never() {
            return latched.ok_or_else(busy);
        }
        let since = executor::now();
        let latched = loop {
            let mut region_changed = pin!(self.region_changed(context).fuse());
            futures_util::select_biased! {
                latched = acquire => break latched.ok_or_else(busy),
                result = region_changed => if let Err(error) = result { break Err(error) },
            }
        };
        self.tracker.record_wait(Stage::LatchWait, since);
        latched
    }

    /// Reserves `bytes` for the response or the locks of a command that holds latches. Others wait for those, so the
    /// command does not wait for its own client to read.
    pub(crate) async fn reserve_under_latches(&mut self, bytes: u64) -> Outcome<()> {
        let more = bytes.saturating_sub(self.reservation.bytes());
        if bytes <= RESPONSE_BYTES_MAX && !self.can_grow(more) {
            self.service.response_quota.check_all_sent(&self.origin)?;
            self.wait_for_quota(more).await?;
        }
        self.reserve_quota(bytes)
    }

    /// Checks that this peer serves the region of `context`, then waits until the region's status changes.
    async fn region_changed(&mut self, context: &Context) -> Outcome<()> {
        let (shard, region) = (self.shard(context)?, RegionId(context.region_id));
        let status = shard.region_status(region);
        self.leader_snapshot(context).await?;
        shard.wait_for_status_change(region, status).await;
        Ok(())
    }
}
