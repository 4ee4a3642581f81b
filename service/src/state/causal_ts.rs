//! Causal timestamps for API V2 raw writes. Each core fetches batches from PD through core 0 and uses them in order.

use std::cell::Cell;

use base::{CoreId, RegionId};

use crate::state::concurrency_manager::{PD_TIMEOUT, busy, run_while};
use shard::{CoordinatorMessage, CoreHost, RegionError, reply};

/// Timestamps per batch. Unused ones are skipped.
const BATCH_SIZE: u32 = 256;

/// One core's current batch of timestamps.
#[derive(Default)]
pub(crate) struct CausalTsProvider {
    next: Cell<u64>,
    end: Cell<u64>,
    /// The [`CoreHost::ts_generation`] in which the batch was requested.
    generation: Cell<u64>,
}

impl CausalTsProvider {
    /// Returns a timestamp above all that this core returned before, and above those of all writes to `region` on other
    /// cores or nodes. A write with a lower one would be hidden by an earlier write. Fails if PD does not respond.
    pub(crate) async fn next(&self, host: &CoreHost, region: RegionId) -> Result<u64, RegionError> {
        loop {
            let next = self.next.get();
            // The batch is invalid for a region that this core began to lead, that gained keys, or that started an
            // import after the batch was requested.
            if next < self.end.get() && host.is_ts_valid(self.generation.get(), region) {
                self.next.set(next + 1);
                return Ok(next);
            }
            let generation = host.ts_generation();
            let (reply, receiver) = reply();
            host.control(CoreId(0), CoordinatorMessage::Timestamps { count: BATCH_SIZE, reply });
            // A leader that waits for PD may be evicted. The client's retry then finds its successor.
            let leads = || host.local(region).is_ok_and(|shard| shard.is_leader(region));
            let (led, waiting) = (leads(), executor::timeout(PD_TIMEOUT, receiver.wait()));
            let response = run_while(|| !led || leads(), waiting).await;
            let last = match response.ok_or(RegionError::MaxTimestampNotSynced(region))? {
                Ok(response) => response.ok_or(RegionError::Closing)?.map_err(|error| busy(error.to_string()))?,
                Err(_) => return Err(busy("PD did not respond in time".into())),
            };
            // Another task may have refilled meanwhile. Keep the higher batch: it is valid wherever the lower one is.
            self.generation.set(self.generation.get().max(generation));
            if last >= self.end.get() {
                self.next.set((last + 1).saturating_sub(u64::from(BATCH_SIZE)).max(self.end.get()));
                self.end.set(last + 1);
            }
        }
    }
}
