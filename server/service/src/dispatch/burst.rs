//! Limits on the work that one task does for requests that have arrived together.

use std::cell::Cell;
use std::time::Duration;

use base::Instant;
use executor::Class;

use crate::types::arena::Arena;

/// Later requests start in tasks of their own, between which the core can do other work.
const RUN_TIME_MAX: Duration = Duration::from_millis(1);
/// Bytes of values that the groups of gets may copy.
const VALUE_BYTES_MAX: usize = 1 << 20;

/// The requests that start in one poll.
pub(crate) struct Burst {
    started: Instant,
    value_bytes: Cell<usize>,
    /// Holds the responses to the gets.
    pub(super) arena: Arena,
}

impl Burst {
    pub(super) fn new(started: Instant, gets: usize) -> Burst {
        Burst { started, value_bytes: Cell::new(0), arena: Arena::new(gets) }
    }

    /// Counts a value, and returns whether it may be copied.
    pub(super) fn charge(&self, bytes: usize) -> bool {
        self.value_bytes.update(|before| before + bytes);
        self.has_space()
    }

    pub(super) fn has_space(&self) -> bool {
        self.value_bytes.get() <= VALUE_BYTES_MAX
    }

    pub(super) fn may_continue(&self, now: Instant) -> bool {
        now.since(self.started) < RUN_TIME_MAX && self.has_space()
    }

    /// Calls `start` with `owner` and the current time: at once, or in a new task if the burst has reached a limit.
    pub(super) fn start<T: Clone + 'static>(&self, owner: &T, start: impl FnOnce(&T, Instant) + 'static) {
        let now = executor::now();
        if self.may_continue(now) {
            return start(owner, now);
        }
        let owner = owner.clone();
        executor::spawn_local(Class::Foreground, async move { start(&owner, executor::now()) });
    }
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use super::*;

    #[test]
    fn a_request_after_the_time_limit_starts_in_its_own_task() {
        executor::run_one(executor::IoChoice::Epoll, async || {
            let (burst, started) = (Burst::new(executor::now(), 0), Rc::new(executor::Notify::new()));
            executor::sleep(RUN_TIME_MAX).await;
            burst.start(&started, |started, _| started.notify());
            assert_eq!(Rc::strong_count(&started), 2, "a task holds the request");
            executor::timeout(Duration::from_secs(60), started.notified()).await.expect("the task runs");
        });
    }
}
