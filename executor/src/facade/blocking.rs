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

/// [`blocking`] for a foreground point read that missed the block cache. While reads are fast, those that are submitted
/// together run in sequence on one thread, which wakes the core once for all of them. A slow `work` delays the others,
/// so it must wait for nothing but a few disk reads.
pub async fn blocking_read<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    if context::backend() == IoKind::Sim {
        return sim::blocking(Class::Foreground, work).await;
    }
    context::current().pool.run(Lane::Reads, work).await
}
