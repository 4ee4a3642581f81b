//! The TSO service: feeds the leader's adjusted wall-clock time (`cluster_clock`) to the `Oracle`, which allocates
//! timestamps in memory, and persists the upper bound below which the oracle may allocate.
//!
//! There is no background timer. A request ticks the oracle if its last tick is at least 50 ms old.

use super::LeaderState;
use crate::metrics::add;
use crate::signal::Signal;
use base::{Instant, LOGICAL_BITS};
use executor::Class;
use pd_core::tso::{AllocError, Oracle, Timestamp};
use proto::Watermarks;
use proto::pdpb::{self, TsoRequest, TsoResponse};
use proto::rpc::{Inbound, Outbound, Status};
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

/// How often the physical part follows the clock.
const TICK: Duration = Duration::from_millis(50);
/// The number of ticks that a request waits before it fails, if the current millisecond has too few logical values
/// left.
const ROUNDS_MAX: u32 = 10;
/// How long a request waits for the bound to become durable before it fails.
const SAVE_TIMEOUT: Duration = Duration::from_secs(3);

/// How far `raise_timestamps` may advance timestamps without `force`, in milliseconds; PD's `max-gap-reset-ts`.
const RAISE_MS_MAX: u64 = 24 * 3600 * 1000;
/// The limit of the physical part for `raise_timestamps`, even with `force`: the year 2248. The bound is persisted in
/// nanoseconds and must fit in 64 bits.
const PHYSICAL_END: u64 = 1 << 43;

/// The reason a timestamp reset is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum RaiseError {
    #[error("[PD:tso:ErrResetUserTimestamp]reset user timestamp failed, the specified ts is smaller than now")]
    Past,
    #[error("[PD:tso:ErrResetUserTimestamp]reset user timestamp failed, the specified ts is too larger than now")]
    Far,
}

/// The oracle with its tick and save state.
pub(crate) struct TsoAllocator {
    oracle: RefCell<Oracle>,
    last_tick: Cell<Option<Instant>>,
    is_saving: Cell<bool>,
    save_finished: Signal,
    is_withheld: Cell<bool>,
}

impl TsoAllocator {
    pub(super) fn resume(bound: u64) -> TsoAllocator {
        TsoAllocator {
            oracle: RefCell::new(Oracle::resume(bound)),
            last_tick: Cell::new(None),
            is_saving: Cell::new(false),
            save_finished: Signal::default(),
            is_withheld: Cell::new(false),
        }
    }

    /// Sets whether allocations fail because no store has reported since a recovery.
    pub(super) fn withhold(&self, is_withheld: bool) {
        self.is_withheld.set(is_withheld);
    }
}

impl LeaderState {
    /// Allocates `count` consecutive timestamps and returns the largest.
    ///
    /// # Errors
    /// UNKNOWN if `count` is zero or too large. UNAVAILABLE if the bound cannot be persisted or leadership is lost.
    pub(crate) async fn alloc_timestamps(self: &Rc<Self>, count: u32) -> Result<Timestamp, Status> {
        let allocated = self.alloc_with_retries(count).await;
        match &allocated {
            Ok(_) => {
                add(&self.metrics.tso_requests_total, 1);
                add(&self.metrics.tso_timestamps_total, u64::from(count));
            }
            Err(_) => add(&self.metrics.tso_failures_total, 1),
        }
        allocated
    }

    async fn alloc_with_retries(self: &Rc<Self>, count: u32) -> Result<Timestamp, Status> {
        if count == 0 {
            return Err(Status::unknown("tso count should be positive"));
        }
        if self.tso.is_withheld.get() {
            return Err(Status::unavailable(
                "PD was recovered and issues no timestamps until a node with data reports",
            ));
        }
        self.tick_if_due();
        let mut rounds = 0;
        loop {
            let allocated = self.tso.oracle.borrow_mut().allocate(count);
            match allocated {
                // A lease that is still valid proves that no other leader has allocated a higher timestamp.
                Ok(timestamp) => {
                    if self.has_lease_lapsed() {
                        self.wait_for_lease().await;
                    }
                    return self.check_serving().map(|()| timestamp);
                }
                Err(AllocError::LogicalExhausted) if rounds == ROUNDS_MAX => {
                    return Err(Status::unknown(
                        "[PD:tso:ErrGenerateTimestamp]generate timestamp failed, generate tso maximum number of retries exceeded",
                    ));
                }
                Err(AllocError::LogicalExhausted) => {
                    rounds += 1;
                    executor::sleep(TICK).await;
                    self.tick_if_due();
                }
                Err(AllocError::BoundReached) => {
                    self.tick();
                    self.wait_for_bound().await?;
                    self.tick();
                }
            }
        }
    }

    fn tick_if_due(self: &Rc<Self>) {
        let now = executor::now();
        if self.tso.last_tick.get().is_none_or(|last_tick| now.since(last_tick) >= TICK) {
            self.tick();
        }
    }

    fn tick(self: &Rc<Self>) {
        self.tso.last_tick.set(Some(executor::now()));
        self.tso.oracle.borrow_mut().tick(self.now().millis());
        let wanted = self.tso.oracle.borrow().wanted_bound();
        if let Some(bound) = wanted
            && !self.tso.is_saving.replace(true)
        {
            let leader_state = Rc::clone(self);
            drop(executor::spawn_local(Class::Foreground, async move { leader_state.save_bound(bound).await }));
        }
    }

    /// Persists a bound, together with the minimum resolved timestamp, and reports it to the oracle.
    async fn save_bound(self: Rc<Self>, bound: u64) {
        if self.config.faults.bound_not_persisted {
            self.tso.oracle.borrow_mut().on_bound_saved(bound);
            self.tso.is_saving.set(false);
            self.tso.save_finished.raise();
            return;
        }
        let min_resolved_ts = self.min_resolved_ts();
        let started = executor::now();
        let outcome = self
            .write(|state| {
                state.set_timestamp_bound(bound);
                if let Some(ts) = min_resolved_ts {
                    state.set_min_resolved_ts(ts);
                }
            })
            .await;
        match outcome {
            Ok(()) => {
                add(&self.metrics.tso_bounds_total, 1);
                let mut oracle = self.tso.oracle.borrow_mut();
                let took = executor::now().since(started);
                oracle.record_save_duration(u64::try_from(took.as_millis()).unwrap_or(u64::MAX));
                oracle.on_bound_saved(bound);
            }
            Err(status) => tracing::warn!(%status, bound, "failed to persist the TSO upper bound"),
        }
        self.tso.is_saving.set(false);
        self.tso.save_finished.raise();
    }

    async fn wait_for_bound(&self) -> Result<(), Status> {
        let saved = self.tso.save_finished.wait(|| (!self.tso.is_saving.get()).then_some(()));
        let timely = executor::timeout(SAVE_TIMEOUT, saved).await;
        self.check_serving()?;
        if timely.is_err() {
            return Err(Status::unavailable(
                "[PD:tso:ErrGenerateTimestamp]generate timestamp failed, timed out persisting the TSO upper bound",
            ));
        }
        Ok(())
    }

    /// Allocates one timestamp and returns it as an integer.
    pub(crate) async fn fresh_timestamp(self: &Rc<Self>) -> Result<u64, Status> {
        Ok(self.alloc_timestamps(1).await?.compose())
    }

    /// Makes all future timestamps exceed `to`, as needed after restoring a backup. With `force`, `to` may be in the
    /// past or more than a day ahead.
    pub(crate) async fn raise_timestamps(
        self: &Rc<Self>,
        to: u64,
        force: bool,
    ) -> Result<Result<(), RaiseError>, Status> {
        let (newest, physical) = (self.fresh_timestamp().await?, to >> LOGICAL_BITS);
        if to < newest {
            return Ok(if force { Ok(()) } else { Err(RaiseError::Past) });
        }
        if physical >= PHYSICAL_END || !force && physical - (newest >> LOGICAL_BITS) > RAISE_MS_MAX {
            return Ok(Err(RaiseError::Far));
        }
        if physical - (newest >> LOGICAL_BITS) > Watermarks::TIMESTAMP_STEP_MS && !self.peek().stores().is_empty() {
            // The stores record the target first, so that it survives the loss of PD right after the jump.
            self.write(|state| state.announce_timestamp(physical + 1)).await?;
            executor::sleep(Watermarks::POLL_INTERVAL * 3 / 2).await;
        }
        self.jump_to(physical + 1);
        // This allocation completes only once the raised bound is durable.
        let next = self.fresh_timestamp().await?;
        assert!(next > to, "{next} is not above {to}");
        Ok(Ok(()))
    }

    /// Makes `physical` the minimum of all further timestamps.
    pub(super) fn jump_to(&self, physical: u64) {
        self.tso.oracle.borrow_mut().raise(physical);
        self.cluster_clock.borrow_mut().raise(super::cluster_clock::from_millis(physical));
        // The next allocation ticks first.
        self.tso.last_tick.set(None);
    }

    /// Serves a stream's requests in order until the client half-closes.
    pub(super) async fn serve_tso(
        self: &Rc<Self>,
        mut requests: Inbound<TsoRequest>,
        responses: Outbound<TsoResponse>,
    ) -> Result<(), Status> {
        while let Some(request) = requests.next().await? {
            self.check_cluster(request.header.as_ref().map_or(0, |header| header.cluster_id))?;
            let timestamp = self.alloc_timestamps(request.count).await?;
            let response =
                TsoResponse { header: self.header(), count: request.count, timestamp: Some(to_wire(timestamp)) };
            responses.send(&response).await?;
        }
        Ok(())
    }
}

/// Converts a timestamp to its protobuf form.
pub(super) fn to_wire(timestamp: Timestamp) -> pdpb::Timestamp {
    pdpb::Timestamp {
        physical: i64::try_from(timestamp.physical).expect("milliseconds stay below 2^46"),
        logical: i64::try_from(timestamp.logical).expect("below 2^18"),
        suffix_bits: 0,
    }
}
