//! Decides whether an idle core polls before it sleeps.
//!
//! Polling pays only if the next event arrives in time. Under a moderate load it rarely does, and the polling costs more
//! CPU than the requests. Each spin in vain therefore doubles the number of sleeps that start without one.

use std::cell::Cell;

/// The maximum number of sleeps between two spins.
const SKIPS_MAX: u32 = 31;

#[derive(Default)]
pub(super) struct SpinBackoff {
    /// The number of sleeps to start without a spin after the latest one.
    skips: Cell<u32>,
    skipped: Cell<u32>,
}

impl SpinBackoff {
    /// Returns whether to spin before the next sleep.
    pub(super) fn is_due(&self) -> bool {
        let is_due = self.skipped.get() >= self.skips.get();
        if !is_due {
            self.skipped.update(|skipped| skipped + 1);
        }
        is_due
    }

    /// Records whether a spin ended with an event. A request often brings one short wait and one long wait, so a
    /// single failure after a success skips nothing.
    pub(super) fn record(&self, found_event: bool) {
        let skips = if found_event { 0 } else { (2 * self.skips.get() + 1).min(SKIPS_MAX) };
        self.skips.set(skips);
        self.skipped.set(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the number of spins in `waits` idle periods. `is_short(n)` says whether a spin would end period `n`.
    fn spins(backoff: &SpinBackoff, waits: u32, is_short: impl Fn(u32) -> bool) -> usize {
        (0..waits).filter(|_| backoff.is_due()).inspect(|wait| backoff.record(is_short(*wait))).count()
    }

    #[test]
    fn a_core_spins_only_while_events_arrive_in_time() {
        let backoff = SpinBackoff::default();
        assert_eq!(spins(&backoff, 100, |wait| wait % 2 == 0), 100);
        spins(&backoff, 100, |_| false);
        assert_eq!(spins(&backoff, 10 * SKIPS_MAX, |_| false), 10);
        spins(&backoff, SKIPS_MAX, |_| true);
        assert_eq!(spins(&backoff, 100, |_| true), 100);
    }
}
