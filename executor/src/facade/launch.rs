//! Starts a backend on a core's thread.

use std::io;
use std::rc::Rc;
use std::time::Duration;

use crate::backend::{epoll, glommio, uring};
use crate::runtime::context::{self, Core};
use crate::system::ring_setup::RingMode;
use crate::types::IoKind;
use crate::types::future::reschedule;

/// The settings that a backend needs besides its [`Core`].
pub(crate) struct Launch {
    pub(crate) mode: RingMode,
    /// The CPU that the thread is pinned to.
    pub(crate) cpu: Option<usize>,
    pub(crate) idle_spin: Duration,
}

/// Sets up the core's backend and passes the result to `ready`. If `ready` returns true, runs `main` to completion.
pub(crate) fn run<T: 'static>(
    core: &Core,
    Launch { mode, cpu, idle_spin }: Launch,
    ready: impl FnOnce(io::Result<()>) -> bool,
    main: impl Future<Output = T> + 'static,
) -> Option<T> {
    let metrics = Rc::clone(&core.metrics);
    match core.kind {
        IoKind::Uring => {
            // An unpinned core would spin on a CPU that other threads are waiting for.
            let idle_spin = if cpu.is_some() { idle_spin } else { Duration::ZERO };
            let (sizes, worker_cpus) = (uring::RingSizes::default(), core.pool_cpus.clone());
            uring::run(uring::Settings { mode, sizes, idle_spin, worker_cpus, metrics }, ready, main)
        }
        IoKind::Glommio => glommio::run(&glommio::Settings { cpu, idle_spin, metrics }, ready, main),
        IoKind::Epoll => epoll::run(metrics, ready, main),
        IoKind::Sim => unreachable!("the simulator runs its own cores"),
    }
}

/// Lets the core's tasks run. Only the `main` future of [`run`] may call this; tasks use `yield_now`.
pub(crate) async fn yield_to_tasks() {
    match context::backend() {
        // glommio stays on a task queue while it has a runnable task, so a self-wake would starve the other queues.
        IoKind::Glommio => glommio::ReactorPoll::default().await,
        _ => reschedule().await,
    }
}

/// Logs backend-specific resource limits.
pub(crate) fn log_limits(kind: IoKind, cores: usize) {
    if kind == IoKind::Glommio {
        tracing::info!(locked_memory_suffices = glommio::locked_memory_suffices(cores), "glommio's registered buffers");
    }
}
