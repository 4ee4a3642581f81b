//! The TSO service: feeds the leader's adjusted wall-clock time (`cluster_clock`) to the `Oracle`, which allocates
//! timestamps in memory, and persists the upper bound below which the oracle may allocate.
//!
//! There is no background timer. A request ticks the oracle if its last tick is at least 50 ms old.

use super::LeaderState;
use super::regions::resolved_ts::min_resolved_ts;
use crate::metrics::add;
use crate::signal::Signal;
use base::{Instant, LOGICAL_BITS};
use executor::Class;
use pd_core::tso::{AllocError, LOGICAL_END, Oracle, Timestamp};
use proto::Watermarks;
use proto::rpc::Status;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

/// How often the physical part follows the clock.
const TICK: Duration = Duration::from_millis(50);
/// The same while the current millisecond has too few logical values left. It allows 130 million timestamps a second.
const EXHAUSTED_TICK: Duration = Duration::from_millis(2);
/// The number of those ticks that a request waits before it fails.
const ROUNDS_MAX: u32 = 250;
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
    #[error("[PD:tso:ErrResetUserTimestamp]reset user timestamp failed, a standby's timestamps follow its mirror")]
    Standby,
}

/// The oracle with its tick and save state.
pub(crate) struct TsoAllocator {
    oracle: RefCell<Oracle>,
    last_tick: Cell<Option<Instant>>,
    is_saving: Cell<bool>,
    save_finished: Signal,
    is_withheld: Cell<bool>,
    /// The revision of the mirror record at the last tick.
    mirror_revision: Cell<i64>,
}

impl TsoAllocator {
    pub(super) fn resume(bound: u64) -> TsoAllocator {
        TsoAllocator {
            oracle: RefCell::new(Oracle::resume(bound)),
            last_tick: Cell::new(None),
            is_saving: Cell::new(false),
            save_finished: Signal::default(),
            is_withheld: Cell::new(false),
            mirror_revision: Cell::new(0),
        }
    }

    /// Sets whether allocations fail because no store has reported since a recovery.
    pub(super) fn withhold(&self, is_withheld: bool) {
        self.is_withheld.set(is_withheld);
    }
}

/// Allocates `count` consecutive timestamps and returns the largest.
///
/// # Errors
/// UNKNOWN if `count` is zero or too large. UNAVAILABLE if the bound cannot be persisted or leadership is lost.
pub(crate) async fn alloc_timestamps(leader_state: &Rc<LeaderState>, count: u32) -> Result<Timestamp, Status> {
    let started = executor::now();
    let allocated = alloc_with_retries(leader_state, count).await;
    match &allocated {
        Ok(_) => {
            leader_state.metrics.latencies().tso_requests.observe(executor::now().since(started), 1);
            add(&leader_state.metrics.tso_requests_total, 1);
            add(&leader_state.metrics.tso_timestamps_total, u64::from(count));
        }
        Err(_) => add(&leader_state.metrics.tso_failures_total, 1),
    }
    allocated
}

async fn alloc_with_retries(leader_state: &Rc<LeaderState>, count: u32) -> Result<Timestamp, Status> {
    if count == 0 {
        return Err(Status::unknown("tso count should be positive"));
    }
    if leader_state.tso.is_withheld.get() {
        return Err(Status::unavailable(
            "PD was recovered and issues no timestamps until a node with data reports, whose clock agrees with most others",
        ));
    }
    leader_state.clock.settle().await?;
    tick_if_due(leader_state, TICK);
    let mut rounds = 0;
    loop {
        let allocated = leader_state.tso.oracle.borrow_mut().allocate(count);
        match allocated {
            // A lease that is still valid proves that no other leader has allocated a higher timestamp.
            Ok(timestamp) => {
                if leader_state.has_lease_lapsed() {
                    leader_state.wait_for_lease().await;
                }
                return leader_state.check_serving().map(|()| timestamp);
            }
            Err(AllocError::LogicalExhausted) if rounds == ROUNDS_MAX || u64::from(count) >= LOGICAL_END => {
                return Err(Status::unknown(
                    "[PD:tso:ErrGenerateTimestamp]generate timestamp failed, generate tso maximum number of retries exceeded",
                ));
            }
            Err(AllocError::LogicalExhausted) => {
                rounds += 1;
                executor::sleep(EXHAUSTED_TICK).await;
                tick_if_due(leader_state, EXHAUSTED_TICK);
            }
            Err(AllocError::BoundReached) => {
                tick(leader_state);
                wait_for_bound(leader_state).await?;
                tick(leader_state);
            }
        }
    }
}

fn tick_if_due(leader_state: &Rc<LeaderState>, interval: Duration) {
    let now = executor::now();
    let has_new_record =
        leader_state.mirror().is_some_and(|record| record.revision != leader_state.tso.mirror_revision.get());
    if has_new_record || leader_state.tso.last_tick.get().is_none_or(|last_tick| now.since(last_tick) >= interval) {
        tick(leader_state);
    }
}

fn tick(leader_state: &Rc<LeaderState>) {
    leader_state.tso.last_tick.set(Some(executor::now()));
    advance(leader_state);
    let wanted = leader_state.tso.oracle.borrow().wanted_bound();
    if let Some(bound) = wanted
        && !leader_state.tso.is_saving.replace(true)
    {
        let leader_state = Rc::clone(leader_state);
        drop(executor::spawn_local(Class::Foreground, async move { save_bound(leader_state, bound).await }));
    }
}

/// A standby's timestamps follow its frontier. Those of a promoted cluster start above its predecessor's.
fn advance(leader_state: &LeaderState) {
    let (oracle, record) = (&mut *leader_state.tso.oracle.borrow_mut(), leader_state.mirror());
    if let Some(record) = record {
        leader_state.tso.mirror_revision.set(record.revision);
        let after = |ts: u64| (ts >> LOGICAL_BITS).min(PHYSICAL_END) + 1;
        if record.is_standby() {
            return oracle.tick_below(after(record.position()), after(record.readable_from));
        }
        oracle.raise(after(record.opened_at));
        leader_state.clock.raise(after(record.opened_at));
    }
    oracle.tick(leader_state.clock.now().millis());
}

/// Persists a bound, together with the minimum resolved timestamp, and reports it to the oracle.
async fn save_bound(leader_state: Rc<LeaderState>, bound: u64) {
    if leader_state.config.faults.bound_not_persisted {
        leader_state.tso.oracle.borrow_mut().on_bound_saved(bound);
        leader_state.tso.is_saving.set(false);
        leader_state.tso.save_finished.raise();
        return;
    }
    let min_resolved_ts = min_resolved_ts(&leader_state);
    let started = executor::now();
    let outcome = leader_state
        .write(|state| {
            state.set_timestamp_bound(bound);
            if let Some(ts) = min_resolved_ts {
                state.set_min_resolved_ts(ts);
            }
        })
        .await;
    match outcome {
        Ok(()) => {
            add(&leader_state.metrics.tso_bounds_total, 1);
            let mut oracle = leader_state.tso.oracle.borrow_mut();
            let took = executor::now().since(started);
            oracle.record_save_duration(u64::try_from(took.as_millis()).unwrap_or(u64::MAX));
            oracle.on_bound_saved(bound);
        }
        Err(status) => tracing::warn!(%status, bound, "failed to persist the TSO upper bound"),
    }
    leader_state.tso.is_saving.set(false);
    leader_state.tso.save_finished.raise();
}

async fn wait_for_bound(leader_state: &LeaderState) -> Result<(), Status> {
    let saved = leader_state.tso.save_finished.wait(|| (!leader_state.tso.is_saving.get()).then_some(()));
    let timely = executor::timeout(SAVE_TIMEOUT, saved).await;
    leader_state.check_serving()?;
    if timely.is_err() {
        return Err(Status::unavailable(
            "[PD:tso:ErrGenerateTimestamp]generate timestamp failed, timed out persisting the TSO upper bound",
        ));
    }
    Ok(())
}

/// Allocates one timestamp and returns it as an integer.
pub(crate) async fn fresh_timestamp(leader_state: &Rc<LeaderState>) -> Result<u64, Status> {
    Ok(alloc_timestamps(leader_state, 1).await?.compose())
}

/// Makes all future timestamps exceed `to`, as needed after restoring a backup. With `force`, `to` may be in the
/// past or more than a day ahead.
pub(crate) async fn raise_timestamps(
    leader_state: &Rc<LeaderState>,
    to: u64,
    force: bool,
) -> Result<Result<(), RaiseError>, Status> {
    let (newest, physical) = (fresh_timestamp(leader_state).await?, to >> LOGICAL_BITS);
    if to < newest {
        return Ok(if force { Ok(()) } else { Err(RaiseError::Past) });
    }
    if leader_state.mirror().is_some_and(|record| record.is_standby()) {
        return Ok(Err(RaiseError::Standby));
    }
    if physical >= PHYSICAL_END || !force && physical - (newest >> LOGICAL_BITS) > RAISE_MS_MAX {
        return Ok(Err(RaiseError::Far));
    }
    if physical - (newest >> LOGICAL_BITS) > Watermarks::TIMESTAMP_STEP_MS && !leader_state.peek().stores().is_empty() {
        // The stores record the target first, so that it survives the loss of PD right after the jump.
        leader_state.write(|state| state.announce_timestamp(physical + 1)).await?;
        executor::sleep(Watermarks::POLL_INTERVAL * 3 / 2).await;
    }
    jump_to(leader_state, physical + 1);
    // This allocation completes only once the raised bound is durable.
    let next = fresh_timestamp(leader_state).await?;
    assert!(next > to, "{next} is not above {to}");
    Ok(Ok(()))
}

/// Makes `physical` the minimum of all further timestamps.
pub(super) fn jump_to(leader_state: &LeaderState, physical: u64) {
    leader_state.tso.oracle.borrow_mut().raise(physical);
    leader_state.clock.raise(physical);
    // The next allocation ticks first.
    leader_state.tso.last_tick.set(None);
}
