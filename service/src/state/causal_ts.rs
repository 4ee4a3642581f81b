//! Causal timestamps for API V2 raw writes. Each core fetches batches from PD through core 0 and uses them in order.

use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};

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
    /// Alive while a whole batch is on its way.
    refill: RefCell<Weak<()>>,
}

impl CausalTsProvider {
    /// Returns a timestamp above all that this core returned before, and above those of all writes to `region` on other
    /// cores or nodes. A write with a lower one would be hidden by an earlier write. Fails if PD does not respond.
    pub(crate) async fn next(&self, host: &CoreHost, region: RegionId) -> Result<u64, RegionError> {
        loop {
            let next = self.next.get();
            if self.has_next(host, region) {
                self.next.set(next + 1);
                return Ok(next);
            }
            let generation = host.ts_generation();
            let (count, _refill) = self.start_request();
            let (reply, receiver) = reply();
            host.control(CoreId(0), CoordinatorMessage::Timestamps { count, reply });
            // A leader that waits for PD may be evicted. The client's retry then finds its successor.
            let leads = || host.local(region).is_ok_and(|shard| shard.is_leader(region));
            let (led, waiting) = (leads(), executor::timeout(PD_TIMEOUT, receiver.wait()));
            let response = run_while(|| !led || leads(), waiting).await;
            let last = match response.ok_or(RegionError::MaxTimestampNotSynced(region))? {
                Ok(response) => response.ok_or(RegionError::Closing)?.map_err(|error| busy(error.to_string()))?,
                Err(_) => return Err(busy("PD did not respond in time".into())),
            };
            if count < BATCH_SIZE && self.has_next(host, region) {
                continue;
            }
            // Another task may have refilled meanwhile. Keep the higher batch: it is valid wherever the lower one is.
            self.generation.set(self.generation.get().max(generation));
            if last >= self.end.get() {
                self.next.set((last + 1).saturating_sub(u64::from(count)).max(self.end.get()));
                self.end.set(last + 1);
            }
        }
    }

    /// The batch is invalid for a region that this core began to lead, that gained keys, or that started an import after
    /// the batch was requested.
    fn has_next(&self, host: &CoreHost, region: RegionId) -> bool {
        self.next.get() < self.end.get() && host.is_ts_valid(self.generation.get(), region)
    }

    /// Returns the number of timestamps to request, and a guard to hold meanwhile. While a batch is on its way, other
    /// writers ask for only one each, in case that batch does not serve them.
    fn start_request(&self) -> (u32, Rc<()>) {
        let guard = Rc::new(());
        if self.refill.borrow().strong_count() > 0 {
            return (1, guard);
        }
        self.refill.replace(Rc::downgrade(&guard));
        (BATCH_SIZE, guard)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_waiting_writer_requests_a_whole_batch() {
        let provider = CausalTsProvider::default();
        let [first, second] = [(); 2].map(|()| provider.start_request());
        assert_eq!((first.0, second.0), (BATCH_SIZE, 1));
        drop(first);
        assert_eq!(provider.start_request().0, BATCH_SIZE);
    }
}
