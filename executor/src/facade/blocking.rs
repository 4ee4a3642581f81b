//! Runs blocking work on the blocking pool.

use crate::backend::sim;
use crate::pool::Lane;
use crate::runtime::context;
use crate::types::{Class, IoKind};

/// Runs `work` on a pool thread and waits for its result.
///
/// The work is submitted on the first poll and runs to completion even if the future is dropped. A panic in it aborts
/// the process. In the simulator it runs on the simulator's thread.
pub async fn blocking<T: Send + 'static>(class: Class, work: impl FnOnce() -> T + Send + 'static) -> T {
    if context::backend() == IoKind::Sim {
        return sim::blocking(class, work).await;
    }
    context::current().pool.run(Lane::Class(class), work).await
}

/// [`blocking`] for a foreground point read that missed the cache. Reads that are submitted together share a thread and
/// their wake-ups while they are fast, so `work` must wait for nothing but a few disk reads.
pub async fn blocking_read<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    if context::backend() == IoKind::Sim {
        return sim::blocking(Class::Foreground, work).await;
    }
    context::current().pool.run(Lane::Reads, work).await
}
