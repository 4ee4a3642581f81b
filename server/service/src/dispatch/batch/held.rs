//! The rejections that a stream holds back, so that a client which retries at once cannot fill the core with them.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::time::Duration;

use base::Instant;
use proto::shallow::Command;

/// Rejections that are due within this time of each other are sent together.
const GRANULARITY: Duration = Duration::from_millis(2);
/// The most rejections that are released without a yield.
const RELEASED_MAX: usize = 1024;

#[derive(Default)]
pub(super) struct HeldRejections {
    queue: RefCell<VecDeque<(Instant, Command)>>,
    has_sender: Cell<bool>,
}

impl HeldRejections {
    /// Returns their memory. They share their bodies.
    pub(super) fn bytes(&self) -> u64 {
        (self.queue.borrow().len() * size_of::<(Instant, Command)>()) as u64
    }

    /// Returns whether they take little enough of a connection's `allowance`.
    pub(super) fn has_space(&self, allowance: u64) -> bool {
        self.bytes() < allowance / 4
    }

    /// Adds a rejection. Returns whether the caller must start a task that calls [`next_due`](Self::next_due).
    pub(super) fn push(&self, rejection: Command, due: Instant) -> bool {
        self.queue.borrow_mut().push_back((due, rejection));
        !self.has_sender.replace(true)
    }

    /// Waits for the oldest rejections, or returns `None` if none is left.
    pub(super) async fn next_due(&self) -> Option<Vec<Command>> {
        let first = self.queue.borrow().front().map(|(due, _)| *due);
        let Some(first) = first else {
            self.queue.take();
            self.has_sender.set(false);
            return None;
        };
        executor::sleep_until(first + GRANULARITY).await;
        executor::yield_now().await;
        let (mut queue, now) = (self.queue.borrow_mut(), executor::now());
        let due = std::iter::from_fn(|| queue.pop_front_if(|(due, _)| *due <= now));
        Some(due.take(RELEASED_MAX).map(|(_, rejection)| rejection).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_rejection_leaves_before_it_is_due() {
        executor::run_one(executor::IoChoice::Epoll, async || {
            let (held, start) = (HeldRejections::default(), executor::now());
            let push =
                |id| held.push(Command { id, tag: 0, body: Default::default() }, start + Duration::from_millis(id));
            assert_eq!([5, 40, 20].map(push), [true, false, false]);
            let mut ids = Vec::new();
            while let Some(due) = held.next_due().await {
                assert!(
                    due.iter().all(|rejection| executor::now().since(start) >= Duration::from_millis(rejection.id))
                );
                ids.extend(due.iter().map(|rejection| rejection.id));
            }
            assert_eq!((ids, held.bytes(), push(1)), (vec![5, 40, 20], 0, true));
        });
    }
}
