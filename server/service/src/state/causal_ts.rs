//! Causal timestamps for API V2 raw writes. Each core fetches batches from PD through core 0 and uses them in order.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::{Rc, Weak};
use std::time::Duration;

use base::{CoreId, Instant, RegionId};
use executor::Class;

use crate::state::concurrency_manager::run_while;
use crate::state::pd_clock::{PD_TIMEOUT, busy};
use shard::{CoordinatorMessage, CoreHost, RegionError, reply};

/// Timestamps per batch. Unused ones are skipped.
const BATCH_SIZE: u32 = 256;
/// A write takes no timestamp from a batch that was requested longer before it, since a restore selects by timestamps.
const AGE_MAX: Duration = Duration::from_millis(800);
/// The age at which a batch is replaced in the background, so that occasional writes do not wait for PD.
const RENEWAL_AGE: Duration = Duration::from_millis(100);
/// How long after a core's last write those renewals go on.
const RENEWAL_PERIOD: Duration = Duration::from_secs(60);

/// One core's current batch of timestamps.
#[derive(Default)]
pub(crate) struct CausalTsProvider {
    next: Cell<u64>,
    end: Cell<u64>,
    /// The [`CoreHost::ts_generation`] in which the batch was requested.
    generation: Cell<u64>,
    requested_at: Cell<Instant>,
    /// The time of the last write, while the renewals run.
    written_at: Cell<Option<Instant>>,
    /// Alive while a whole batch is on its way.
    refill: RefCell<Weak<()>>,
    in_flight: Rc<RefCell<BTreeSet<(RegionId, u64)>>>,
}

/// Keeps the change feeds of a region below the timestamp of a write, until it is dropped.
pub(crate) struct InFlight {
    all: Rc<RefCell<BTreeSet<(RegionId, u64)>>>,
    write: (RegionId, u64),
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.all.borrow_mut().remove(&self.write);
    }
}

impl CausalTsProvider {
    /// Returns a timestamp above all that this core returned before, and above those of all writes to `region` on other
    /// cores or nodes. A write with a lower one would be hidden by an earlier write. Fails if PD does not respond.
    pub(crate) async fn next(self: &Rc<Self>, host: &Rc<CoreHost>, region: RegionId) -> Result<u64, RegionError> {
        let arrived = executor::now();
        if self.written_at.replace(Some(arrived)).is_none() {
            executor::spawn_local(Class::Foreground, self.clone().keep_fresh(host.clone()));
        }
        loop {
            let next = self.next.get();
            if self.has_next(host, region, arrived) {
                self.next.set(next + 1);
                return Ok(next);
            }
            let (generation, requested_at) = (host.ts_generation(), executor::now());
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
            if count < BATCH_SIZE && self.has_next(host, region, arrived) {
                continue;
            }
            self.install(generation, requested_at, last, count);
        }
    }

    async fn keep_fresh(self: Rc<Self>, host: Rc<CoreHost>) {
        while self.written_at.get().is_some_and(|last| executor::now().since(last) < RENEWAL_PERIOD) {
            executor::sleep(RENEWAL_AGE).await;
            if executor::now().since(self.requested_at.get()) >= RENEWAL_AGE {
                self.renew(&host, PD_TIMEOUT).await;
            }
        }
        self.written_at.set(None);
    }

    /// Replaces the batch. Returns a fresh timestamp below all that later writes get, unless PD fails to respond.
    pub(crate) async fn renew(&self, host: &CoreHost, wait: Duration) -> Option<u64> {
        let (generation, requested_at, (reply, receiver)) = (host.ts_generation(), executor::now(), reply());
        host.control(CoreId(0), CoordinatorMessage::Timestamps { count: BATCH_SIZE + 1, reply });
        let last = executor::timeout(wait, receiver.wait()).await.ok()??.ok()?;
        self.install(generation, requested_at, last, BATCH_SIZE);
        last.checked_sub(BATCH_SIZE.into())
    }

    /// Returns whether all later writes get a timestamp above `ts`.
    pub(crate) fn is_above(&self, ts: u64) -> bool {
        self.next.get() > ts
    }

    /// Another task may have refilled meanwhile. The higher batch stays: it is valid wherever the lower one is.
    fn install(&self, generation: u64, requested_at: Instant, last: u64, count: u32) {
        self.requested_at.set(self.requested_at.get().max(requested_at));
        self.generation.set(self.generation.get().max(generation));
        if last >= self.end.get() {
            self.next.set((last + 1).saturating_sub(u64::from(count)).max(self.end.get()));
            self.end.set(last + 1);
        }
    }

    /// Records a write at `ts`. No await may lie between [`next`](Self::next) and this call.
    pub(crate) fn start_write(&self, region: RegionId, ts: u64) -> InFlight {
        self.in_flight.borrow_mut().insert((region, ts));
        InFlight { all: self.in_flight.clone(), write: (region, ts) }
    }

    /// Returns the lowest timestamp of the region's writes that are not applied yet.
    pub(crate) fn oldest_write(&self, region: RegionId) -> Option<u64> {
        self.in_flight.borrow().range((region, 0)..=(region, u64::MAX)).next().map(|(_, ts)| *ts)
    }

    /// The batch is invalid for a region that this core began to lead, that gained keys, or that started an import after
    /// the batch was requested.
    fn has_next(&self, host: &CoreHost, region: RegionId, arrived: Instant) -> bool {
        self.next.get() < self.end.get()
            && arrived.since(self.requested_at.get()) <= AGE_MAX
            && host.is_ts_valid(self.generation.get(), region)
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
