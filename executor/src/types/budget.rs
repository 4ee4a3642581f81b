//! The budget of a turn: how long each scheduling class may run before the core polls for I/O again.
//!
//! A *turn* here is one iteration of the core's event loop, not of the Raft loop. A class's budget is proportional to
//! its shares.

use std::cell::Cell;

use super::config::Class;

/// Time budget of the classes with the most shares, and the minimum for any class.
const TURN_NANOS: u64 = 500_000;
const TURN_NANOS_MIN: u64 = 20_000;

/// The same budgets in polls, which bound tasks that are too short to use up their time.
const TURN_POLLS: u64 = 1024;
const TURN_POLLS_MIN: u64 = 16;

const SHARES_MAX: u64 = Class::Foreground.shares() as u64;

/// The time and polls that each class has used in the current turn.
#[derive(Default)]
pub(crate) struct Budget {
    nanos: [Cell<u64>; Class::COUNT],
    polls: [Cell<u64>; Class::COUNT],
}

impl Budget {
    pub(crate) fn is_spent(&self, class: Class) -> bool {
        let part = |whole: u64| whole * u64::from(class.shares()) / SHARES_MAX;
        self.nanos[class.index()].get() >= part(TURN_NANOS).max(TURN_NANOS_MIN)
            || self.polls[class.index()].get() >= part(TURN_POLLS).max(TURN_POLLS_MIN)
    }

    /// Charges one poll that took `nanos`.
    pub(crate) fn spend(&self, class: Class, nanos: u64) {
        self.nanos[class.index()].update(|used| used + nanos);
        self.polls[class.index()].update(|used| used + 1);
    }

    pub(crate) fn reset(&self) {
        self.nanos.iter().chain(&self.polls).for_each(|used| used.set(0));
    }
}
