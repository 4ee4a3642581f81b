//! The cluster time: the PD leader's wall-clock time, adjusted so that it never goes backwards or stops. Timestamps and
//! TTLs use it, so a backward step of the wall clock neither stalls timestamps nor extends TTLs.

use crate::clock::{SteadyClock, Step, lease_now};
use crate::metrics::{PdMetrics, add};
use base::UnixTime;
use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

/// A new leader warns if the cluster time is this far ahead of its wall clock. Smaller offsets are normal after
/// repeated elections, because each leader starts at the previous leader's TSO upper bound.
const OFFSET_WARN_THRESHOLD: Duration = Duration::from_secs(30);

pub(crate) struct ClusterClock {
    clock: RefCell<SteadyClock>,
    metrics: Rc<PdMetrics>,
}

impl ClusterClock {
    /// Creates the clock of a term, starting no earlier than the durable TSO upper bound.
    pub(super) fn resume(bound_ms: u64, metrics: Rc<PdMetrics>) -> ClusterClock {
        let clock = SteadyClock::new(from_millis(bound_ms), lease_now(), executor::unix_time());
        if clock.offset() >= OFFSET_WARN_THRESHOLD {
            tracing::warn!(
                by = ?clock.offset(),
                "the wall clock is behind the cluster's timestamps, which run slower until it catches up; check time synchronization"
            );
        }
        ClusterClock { clock: RefCell::new(clock), metrics }
    }

    /// Returns the cluster time. Logs and counts a step of the wall clock since the last call.
    pub(crate) fn now(&self) -> UnixTime {
        let mut clock = self.clock.borrow_mut();
        match clock.advance(lease_now(), executor::unix_time()) {
            Some(Step::Backward(by)) => {
                add(&self.metrics.clock_steps_backward_total, 1);
                tracing::warn!(
                    ?by,
                    "the wall clock stepped back; timestamps run slower until it catches up; check time synchronization"
                );
            }
            Some(Step::Forward(by)) => {
                add(&self.metrics.clock_steps_forward_total, 1);
                tracing::warn!(?by, "the wall clock stepped forward; locks and service safe points may expire early");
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
    }
}

fn from_millis(millis: u64) -> UnixTime {
    UnixTime(millis.saturating_mul(1_000_000))
}
