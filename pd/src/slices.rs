//! Cuts long work into short slices, because Raft and timestamps share the member's thread with it.

use base::Instant;
use bytes::Bytes;
use executor::{Class, IoKind, Task};
use std::mem::DropGuard;
use std::time::Duration;

const SLICE_DURATION: Duration = Duration::from_micros(40);
const SLICE_STEPS: u32 = 256;
/// In the simulator work takes no time, and clusters have few regions.
const SIMULATED_SLICE_STEPS: u32 = 3;

/// The work that a task has done since it last yielded.
pub(crate) struct Slice {
    started: Instant,
    steps_left: u32,
}

impl Slice {
    pub(crate) fn start() -> Slice {
        let steps_left = if executor::io_kind() == IoKind::Sim { SIMULATED_SLICE_STEPS } else { SLICE_STEPS };
        Slice { started: executor::now(), steps_left }
    }

    /// Counts a small step, and yields if the slice is used up.
    pub(crate) async fn step(&mut self) {
        self.steps_left -= 1;
        if self.steps_left == 0 || executor::now().since(self.started) >= SLICE_DURATION {
            executor::yield_now().await;
            *self = Slice::start();
        }
    }
}

/// Calls `visit` for each item, and lets other tasks run in between.
pub(crate) async fn visit_all<T>(items: impl IntoIterator<Item = T>, mut visit: impl FnMut(T)) {
    let mut slice = Slice::start();
    for item in items {
        visit(item);
        slice.step().await;
    }
}

/// Runs `work` in a task of `class`, which ends if the future is dropped.
pub(crate) async fn run_in<T: 'static>(class: Class, work: impl Future<Output = T> + 'static) -> T {
    let mut task = DropGuard::new(executor::spawn_local(class, work), Task::cancel);
    (&mut *task).await
}

/// Encodes and frees a message, on the blocking pool if it `is_large`.
pub(crate) async fn encode(is_large: bool, message: impl prost::Message + 'static) -> Bytes {
    let work = move || proto::rpc::encode(&message);
    if is_large { executor::blocking(Class::Scan, work).await } else { work() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt as _;
    use std::rc::Rc;

    #[test]
    fn a_long_visit_yields() {
        executor::run_one(executor::IoChoice::Epoll, async || {
            let mut visited = 0;
            assert_eq!(visit_all(0..1000, |_| visited += 1).now_or_never(), None);
            assert!((1..=SLICE_STEPS).contains(&visited), "{visited}");
        });
    }

    #[test]
    fn work_ends_with_its_caller() {
        executor::run_one(executor::IoChoice::Epoll, async || {
            let dropped = Rc::new(executor::Notify::new());
            let guard = DropGuard::new(Rc::clone(&dropped), |dropped| dropped.notify());
            let work = std::future::pending().map(move |()| drop(guard));
            assert_eq!(run_in(Class::Scan, work).now_or_never(), None);
            executor::timeout(Duration::from_secs(60), dropped.notified()).await.expect("the work is dropped");
        });
    }
}
