//! The cluster's time, as the leader keeps it. Timestamps and times to live go by it, so a wall clock that steps back
//! neither stops the one nor prolongs the other.

use super::Core;
use crate::clock::{SteadyClock, Step, lease_now};
use crate::metrics::add;
use base::UnixTime;
use std::time::Duration;

/// A leader that begins further ahead of its wall clock says so. Less is usual after a few elections in a row.
const LEAD_LOGGED: Duration = Duration::from_secs(30);

/// The clock of a term. It goes on from the durable bound of timestamps.
pub(super) fn resume(bound_ms: u64) -> SteadyClock {
    let clock = SteadyClock::new(from_millis(bound_ms), lease_now(), executor::unix_time());
    if clock.lead() >= LEAD_LOGGED {
        tracing::warn!(
            by = ?clock.lead(),
            "the wall clock is behind the cluster's timestamps, which run slower until it catches up; check time synchronization"
        );
    }
    clock
}

pub(super) fn from_millis(millis: u64) -> UnixTime {
    UnixTime(millis.saturating_mul(1_000_000))
}

impl Core {
    /// The cluster's time. A step of the wall clock since the last call is logged and counted.
    pub(crate) fn now(&self) -> UnixTime {
        let mut clock = self.time.borrow_mut();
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

    /// How far the cluster's time is ahead of this member's wall clock.
    pub(crate) fn clock_lead(&self) -> Duration {
        self.now();
        self.time.borrow().lead()
    }
}
