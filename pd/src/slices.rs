//! Cuts long work into short slices, because Raft and timestamps share the member's thread with it.

use base::Instant;
use bytes::Bytes;
use executor::Class;
use std::time::Duration;

const SLICE_DURATION: Duration = Duration::from_micros(40);
/// Ends the slices in the simulator, where work takes no time.
const SLICE_STEPS: u32 = 256;

/// The work that a task has done since it last yielded.
pub(crate) struct Slice {
    started: Instant,
    steps: u32,
}

impl Slice {
    pub(crate) fn start() -> Slice {
        Slice { started: executor::now(), steps: 0 }
    }

    /// Counts a small step, and yields if the slice is used up.
    pub(crate) async fn step(&mut self) {
        self.steps += 1;
        if self.steps >= SLICE_STEPS || executor::now().since(self.started) >= SLICE_DURATION {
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

/// Encodes and frees a message, on the blocking pool if it `is_large`.
pub(crate) async fn encode(is_large: bool, message: impl prost::Message + 'static) -> Bytes {
    let work = move || proto::rpc::encode(&message);
    if is_large { executor::blocking(Class::Scan, work).await } else { work() }
}
