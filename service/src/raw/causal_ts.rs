//! Timestamps for raw writes of API V2: batches from the placement driver by way of core 0, handed out in order.

use std::cell::Cell;
use std::time::Duration;

use base::{CoreId, RegionId};

use crate::txn::concurrency_manager::busy;
use shard::{Control, CoreHost, RegionError, reply};

/// Timestamps fetched at once. An idle core keeps none longer than it needs: unused ones are simply skipped.
const BATCH: u32 = 256;

/// How long a write waits for one. A placement driver that restarts, or hands over, is back by
/// then; and some clients tell their user where the server says that it is busy.
const WAIT: Duration = Duration::from_secs(3);

/// One core's supply.
#[derive(Default)]
pub(crate) struct CausalClock {
    next: Cell<u64>,
    end: Cell<u64>,
    /// The [`CoreHost::ts_generation`] in which the supply was requested.
    generation: Cell<u64>,
}

impl CausalClock {
    /// A timestamp above all that this core handed out before, and above all that `region` was written with
    /// elsewhere: a write with a lower one would be hidden behind an earlier write.
    ///
    /// # Errors
    /// [`RegionError::ServerIsBusy`] if the placement driver does not answer.
    pub(crate) async fn next(&self, host: &CoreHost, region: RegionId) -> Result<u64, RegionError> {
        loop {
            let next = self.next.get();
            if next < self.end.get() && host.is_ts_valid(self.generation.get(), region) {
                self.next.set(next + 1);
                return Ok(next);
            }
            let generation = host.ts_generation();
            let (place, answer) = reply();
            host.control(CoreId(0), Control::Timestamps { count: BATCH, reply: place });
            let last = match executor::timeout(WAIT, answer.wait()).await {
                Ok(answer) => answer.ok_or(RegionError::Closing)?.map_err(busy)?,
                Err(_) => return Err(busy("the placement driver does not answer".into())),
            };
            // Another task may have refilled meanwhile. The higher batch stays, and is valid wherever the lower one is.
            self.generation.set(self.generation.get().max(generation));
            if last >= self.end.get() {
                self.next.set((last + 1).saturating_sub(u64::from(BATCH)).max(self.end.get()));
                self.end.set(last + 1);
            }
        }
    }
}
