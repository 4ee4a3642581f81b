//! The glommio backend: one glommio executor per core, and one task queue per scheduling class.
//!
//! A *turn* here is the time in which tasks run between two polls of glommio's rings, not a turn of the Raft loop.
//!
//! Workarounds for glommio 0.9:
//! - Its wakers stay on their thread (`remote_wake`). A task that finishes while another thread drops its waker may
//!   otherwise be freed too early.
//! - Its placement reads CPUs from /sys instead of the affinity mask, so threads pin themselves first (`affinity`).
//! - Its blocking pool and file types are not used. File I/O runs on this crate's blocking pool and log thread.
//! - Its listener binds with `SO_REUSEPORT`, which lets a second process share the port, so this crate binds it.
//! - If its preemption flag is set before a turn starts, it sleeps although tasks are runnable (`turn`).
//! - Its task handles are detached right after the spawn, so their drop behaviour does not matter.

pub(crate) mod net;
mod timer;
mod turn;

use std::cell::RefCell;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use glommio::{Latency, LocalExecutorBuilder, Placement, Shares, TaskQueueHandle};

use crate::sync::remote_wake::with_dispatcher;
use crate::system::probe::memlock_limit;
use crate::types::{Class, CoreMetrics};
pub(crate) use timer::{ReactorPoll, Timer};
use turn::TurnLimiter;

thread_local! {
    static QUEUES: RefCell<Option<Queues>> = const { RefCell::new(None) };
}

/// glommio's task queue of each class.
///
/// The task that starts turns (`TurnLimiter::serve`) needs its own queue. glommio stays on a queue while it has
/// runnable tasks, so a class that shared that task's queue would run first in every turn and starve the others.
struct Queues {
    classes: [TaskQueueHandle; Class::COUNT],
    limiter: Rc<TurnLimiter>,
}

/// Shares of the backend's internal tasks, which are few and short and must not wait.
const INTERNAL_SHARES: usize = 1000;

/// Registered buffers per executor. Basalt does no I/O through them, so this is far below the default of 10 MiB.
const IO_MEMORY: usize = 1 << 20;

/// Returns whether the locked memory limit lets glommio register its buffers on every core. glommio registers them
/// twice per core, and keeps running if that fails.
pub(crate) fn locked_memory_suffices(cores: usize) -> bool {
    let unlimited = {
        const CAP_IPC_LOCK: u32 = 14;
        let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
        let effective = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
        let effective = effective.and_then(|bits| u64::from_str_radix(bits.trim(), 16).ok()).unwrap_or(0);
        effective >> CAP_IPC_LOCK & 1 == 1
    };
    unlimited || memlock_limit() >= (2 * IO_MEMORY * cores) as u64
}

/// glommio's preemption timer, set high enough to never fire. If it fires before the first task of a turn starts,
/// glommio sleeps although tasks are runnable. [`TurnLimiter`] limits turns instead.
const PREEMPT: Duration = Duration::from_secs(10);

pub(crate) struct Settings {
    /// The CPU that the thread has been pinned to.
    pub(crate) cpu: Option<usize>,
    pub(crate) idle_spin: Duration,
    pub(crate) metrics: Rc<CoreMetrics>,
}

/// Builds this thread's executor and passes the result to `ready`. If `ready` returns true, runs `main`.
pub(crate) fn run<T>(
    settings: &Settings,
    ready: impl FnOnce(io::Result<()>) -> bool,
    main: impl Future<Output = T>,
) -> Option<T> {
    let builder = |placement| {
        let builder = LocalExecutorBuilder::new(placement).io_memory(IO_MEMORY).preempt_timer(PREEMPT);
        if settings.idle_spin.is_zero() { builder } else { builder.spin_before_park(settings.idle_spin) }
    };
    // glommio spins only if it pins the thread itself. If it cannot find the CPU in /sys, run without spinning.
    let pinned = settings.cpu.filter(|_| !settings.idle_spin.is_zero());
    let built = match pinned.map(|cpu| builder(Placement::Fixed(cpu)).make()) {
        Some(Ok(executor)) => Ok(executor),
        _ => builder(Placement::Unbound).make(),
    };
    let executor = match built {
        Ok(executor) => executor,
        Err(error) => {
            ready(Err(io::Error::other(error.to_string())));
            return None;
        }
    };
    if !ready(Ok(())) {
        return None;
    }
    Some(executor.run(async {
        let queue = |class: Class| {
            let shares = Shares::Static(class.shares() as usize);
            glommio::executor().create_task_queue(shares, Latency::NotImportant, class.name())
        };
        let internal = Shares::Static(INTERNAL_SHARES);
        let internal = glommio::executor().create_task_queue(internal, Latency::NotImportant, "core");
        let spawn_internal = |task| spawn_into(internal, task);
        let limiter = Rc::new(TurnLimiter::default());
        QUEUES.set(Some(Queues { classes: Class::ALL.map(queue), limiter: Rc::clone(&limiter) }));
        let limiter_task =
            glommio::spawn_local_into(Rc::clone(&limiter).serve(), internal).expect("the queue was just created");
        let main = async {
            let output = main.await;
            limiter.close();
            limiter_task.await;
            output
        };
        with_dispatcher(Rc::clone(&settings.metrics), spawn_internal, async || ReactorPoll::default().await, main).await
    }))
}

pub(crate) fn spawn(class: Class, future: impl Future<Output = ()> + Unpin + 'static) {
    let (queue, limiter) = QUEUES.with_borrow(|queues| {
        let queues = queues.as_ref().expect("set before the first task");
        (queues.classes[class.index()], Rc::clone(&queues.limiter))
    });
    spawn_into(queue, limiter.limit(class, future));
}

fn spawn_into(queue: TaskQueueHandle, future: impl Future<Output = ()> + 'static) {
    let task = glommio::spawn_local_into(future, queue).expect("the queues live as long as the core");
    drop(task.detach());
}
