//! The cluster time: the PD leader's wall-clock time, adjusted so that it never goes backwards or stops, and takes a
//! long step forward only with most of the stores' clocks. Timestamps and TTLs use it, so one wrong clock neither stalls
//! timestamps nor ends a TTL.

use super::clock_votes::ClockVotes;
use crate::clock::{SteadyClock, Step, lease_now};
use crate::metrics::{PdMetrics, add};
use base::{Instant, UnixTime};
use pd_core::state::State;
use proto::Watermarks;
use proto::metapb::StoreState;
use proto::rpc::Status;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

/// A new leader warns if the cluster time is this far ahead of its wall clock. Smaller offsets are normal after
/// repeated elections, because each leader starts at the previous leader's TSO upper bound.
const OFFSET_WARN_THRESHOLD: Duration = Duration::from_secs(30);
/// For how long after the start of a term timestamps may wait for the stores to confirm a downtime.
const CONFIRMATION_WAIT: Duration = Duration::from_secs(2);
/// How long after the start of a term every running store has noticed a recovery, and reported.
const OBJECTION_WAIT: Duration = Duration::from_secs(8);
const CONFIRMATION_POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(crate) struct ClusterClock {
    clock: RefCell<SteadyClock>,
    votes: RefCell<ClockVotes>,
    started: Instant,
    started_wall: UnixTime,
    /// Whether the start of the term is over.
    is_settled: Cell<bool>,
    /// After a downtime, the stores that may know of later timestamps than PD's data, until one of them has reported.
    awaited_stores: RefCell<Vec<u64>>,
    /// An injected bug.
    trusts_own_clock: bool,
    metrics: Rc<PdMetrics>,
}

impl ClusterClock {
    /// Creates the clock of a term, starting no earlier than the durable TSO upper bound.
    pub(super) fn resume(state: &State, trusts_own_clock: bool, metrics: Rc<PdMetrics>) -> ClusterClock {
        let (bound, now, wall) = (from_millis(state.timestamp_bound()), lease_now(), executor::unix_time());
        let mut stores = state.stores();
        stores.retain(|store| store.state() != StoreState::Tombstone);
        // A new cluster has no other clock to ask.
        let is_new = state.incarnation() == 0 && (stores.is_empty() || bound.0 == 0);
        let start = if is_new { bound.max(wall) } else { bound };
        let votes = ClockVotes::new(offset_of(start, now), stores.iter().map(|store| store.id), now);
        // TiKV needs a timestamp before it reports.
        if !votes.awaits_stores(offset_of(wall, now)) || stores.iter().any(|store| proto::Release::of(store).is_tikv())
        {
            stores.clear();
        }
        let clock = SteadyClock::new(start, now, wall);
        // A recovery puts the timestamps ahead on purpose.
        if clock.offset() >= OFFSET_WARN_THRESHOLD && !state.is_awaiting_store() {
            tracing::warn!(
                by = ?clock.offset(),
                "the wall clock is behind the cluster's timestamps, which run slower until it catches up; check time synchronization"
            );
        }
        let (clock, votes) = (RefCell::new(clock), RefCell::new(votes));
        ClusterClock {
            clock,
            votes,
            started: now,
            started_wall: wall,
            is_settled: Cell::new(false),
            awaited_stores: RefCell::new(stores.iter().map(|store| store.id).collect()),
            trusts_own_clock,
            metrics,
        }
    }

    /// Gives a registered store's wall clock, which shows `theirs`, its vote.
    pub(super) fn record_store(&self, state: &State, store: u64, theirs: UnixTime) {
        self.votes.borrow_mut().forget(|id| is_gone(state, id));
        let (now, wall) = (lease_now(), executor::unix_time());
        if self.votes.borrow_mut().record(store, offset_of(theirs, now), offset_of(wall, now), now) {
            let ahead_seconds = theirs.seconds().cast_signed() - wall.seconds().cast_signed();
            tracing::warn!(store, ahead_seconds, "a store's wall clock differs from PD's; check time synchronization");
        }
    }

    /// Returns whether the other clocks agree with that of `store`, which shows `theirs`. A time far beyond PD's timestamps
    /// waits until the running stores have had the chance to contradict it.
    pub(super) fn is_agreed(&self, state: &State, store: u64, theirs: UnixTime) -> bool {
        let now = lease_now();
        let is_near = theirs.millis() <= state.timestamp_bound().saturating_add(Watermarks::TIMESTAMP_MARGIN_MS);
        (is_near || now.since(self.started) >= OBJECTION_WAIT)
            && self.votes.borrow().is_agreed(store, offset_of(theirs, now), offset_of(executor::unix_time(), now))
    }

    /// Notes that PD's counters are above the watermarks of `store`. Those of a new store prove nothing.
    pub(super) fn on_reported(&self, state: &State, store: u64, has_regions: bool) {
        let mut awaited_stores = self.awaited_stores.borrow_mut();
        if has_regions || awaited_stores.contains(&store) || awaited_stores.iter().all(|id| is_gone(state, *id)) {
            awaited_stores.clear();
        }
    }

    /// Returns the wall clock without the steps forward that it has taken in this term.
    pub(crate) fn wall_without_steps(&self) -> UnixTime {
        let elapsed = lease_now().0.saturating_sub(self.started.0);
        executor::unix_time().min(UnixTime(self.started_wall.0.saturating_add(elapsed)))
    }

    /// Waits a moment at the start of a term, if the stores have yet to confirm a downtime. The timestamps from before
    /// their reports are as old as the downtime is long, so the locks that carry them would expire at once.
    ///
    /// # Errors
    /// No store has reported by then. Only a store can show that PD's data is an older copy, whose timestamps were issued.
    pub(super) async fn settle(&self) -> Result<(), Status> {
        while !self.is_settled.get() {
            let now = lease_now();
            let awaits_stores = self.votes.borrow().awaits_stores(offset_of(executor::unix_time(), now));
            let awaits_report = !self.awaited_stores.borrow().is_empty();
            if (awaits_stores || awaits_report) && now.since(self.started) < CONFIRMATION_WAIT {
                executor::sleep(CONFIRMATION_POLL_INTERVAL).await;
            } else if awaits_report {
                return Err(Status::unavailable("after a downtime, PD issues no timestamps until a node reports"));
            } else {
                self.is_settled.set(true);
            }
        }
        Ok(())
    }

    /// Extends a positive TTL by the step that the cluster time may still take, so that it does not end early.
    pub(crate) fn lasting(&self, ttl_seconds: i64) -> i64 {
        let (time, wall) = (self.now(), executor::unix_time());
        let may_step = ttl_seconds > 0 && self.votes.borrow().is_undecided(offset_of(wall, lease_now()));
        ttl_seconds.saturating_add_unsigned(if may_step { wall.seconds().saturating_sub(time.seconds()) } else { 0 })
    }

    /// Returns the cluster time. Logs and counts a step of the wall clock since the last call.
    pub(crate) fn now(&self) -> UnixTime {
        let (mut clock, now, wall) = (self.clock.borrow_mut(), lease_now(), executor::unix_time());
        let reference =
            UnixTime(now.0.saturating_add_signed(self.votes.borrow_mut().reference(offset_of(wall, now), now)));
        match clock.advance(now, wall, if self.trusts_own_clock { wall } else { reference }) {
            Some(Step::Backward(by)) => {
                add(&self.metrics.clock_steps_backward_total, 1);
                tracing::warn!(
                    ?by,
                    "the wall clock stepped back; timestamps may run slower until it catches up; check time synchronization"
                );
            }
            Some(Step::Forward(by)) => {
                add(&self.metrics.clock_steps_forward_total, 1);
                tracing::warn!(
                    ?by,
                    "the wall clock stepped forward; timestamps follow by more than a minute only if most stores' clocks agree"
                );
            }
            None => {}
        }
        clock.time()
    }

    /// Returns how far the cluster time is ahead of this member's wall clock.
    pub(crate) fn offset(&self) -> Duration {
        self.now();
        self.clock.borrow().offset()
    }

    pub(super) fn raise(&self, millis: u64) {
        self.clock.borrow_mut().raise(from_millis(millis));
        self.votes.borrow_mut().raise(offset_of(from_millis(millis), lease_now()));
    }
}

fn is_gone(state: &State, store: u64) -> bool {
    state.store(store).is_none_or(|store| store.state() != StoreState::Up)
}

fn offset_of(time: UnixTime, now: Instant) -> i64 {
    i64::try_from(time.0).unwrap_or(i64::MAX).saturating_sub_unsigned(now.0)
}

pub(super) fn from_millis(millis: u64) -> UnixTime {
    UnixTime(millis.saturating_mul(1_000_000))
}
