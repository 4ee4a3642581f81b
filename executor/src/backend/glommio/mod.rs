//! The glommio backend: one glommio executor per core, one task queue per class.
//!
//! Workarounds for glommio 0.9, each where it is made:
//! - its wakers stay on their thread (`remote`), since a task that ends while another thread drops a waker of it may be
//!   freed too early;
//! - its placement reads CPUs from /sys instead of the affinity mask, so threads pin themselves first (`affinity`), and
//!   placement only repeats that;
//! - its blocking pool and its file types are not used: files go through our helpers and our log thread;
//! - its listener binds with `SO_REUSEPORT`, which would let a second process share the port, so ours is bound here;
//! - when its preemption flag is up before a turn has begun, it sleeps though tasks are runnable (`rounds`);
//! - what its task handles do on drop does not matter: they are dropped right after the start, when that is a no-op.

pub(crate) mod net;
mod timer;
mod turn;

use std::cell::RefCell;
use std::future::Future;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use glommio::{Latency, LocalExecutorBuilder, Placement, Shares, TaskQueueHandle};

use crate::sync::remote_wake::with_dispatcher;
use crate::system::probe::memlock_limit;
use crate::types::{Class, CoreMetrics};
pub(crate) use timer::{Looked, Timer, timer};
use turn::Rounds;

thread_local! {
    static QUEUES: RefCell<Option<Queues>> = const { RefCell::new(None) };
}

/// glommio's task queue of each class.
///
/// What begins the turns must be in a queue of its own: glommio stays with a queue for as long as that has something to
/// run, so in a queue with others those would have each turn to themselves, and the other classes none.
struct Queues {
    classes: [TaskQueueHandle; Class::COUNT],
    rounds: Rc<Rounds>,
}

/// Shares of the core's own tasks, which are few and short: they are never the ones that wait.
const OWN_SHARES: usize = 1000;

/// Registered buffers per executor. We do no I/O through them, so this is small; glommio's default is 10 MiB.
const IO_MEMORY: usize = 1 << 20;

/// Whether glommio can register its buffers on every core. It asks twice per core, and goes on without when it cannot.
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

/// glommio's own limit of a turn, out of reach: when it runs out before the first task of a turn has begun, glommio
/// goes to sleep on runnable tasks. `rounds` limits turns instead.
const PREEMPT: Duration = Duration::from_secs(10);

/// How a core's executor is made.
pub(crate) struct Settings {
    /// The CPU that the thread has been pinned to.
    pub(crate) cpu: Option<usize>,
    pub(crate) idle_spin: Duration,
    pub(crate) metrics: Rc<CoreMetrics>,
}

/// Makes the executor of this thread, then runs `main` on it if `ready` says so.
pub(crate) fn run<T>(
    settings: &Settings,
    ready: impl FnOnce(io::Result<()>) -> bool,
    main: impl Future<Output = T>,
) -> Option<T> {
    let builder = |placement| {
        let builder = LocalExecutorBuilder::new(placement).io_memory(IO_MEMORY).preempt_timer(PREEMPT);
        if settings.idle_spin.is_zero() { builder } else { builder.spin_before_park(settings.idle_spin) }
    };
    // glommio spins only when it does the pinning itself. If it does not find our CPU in /sys, it does without.
    let pinned = settings.cpu.filter(|_| !settings.idle_spin.is_zero());
    let made = match pinned.map(|cpu| builder(Placement::Fixed(cpu)).make()) {
        Some(Ok(executor)) => Ok(executor),
        _ => builder(Placement::Unbound).make(),
    };
    let executor = match made {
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
        let own = Shares::Static(OWN_SHARES);
        let own = glommio::executor().create_task_queue(own, Latency::NotImportant, "core");
        let spawn_own = |task| spawn_into(own, task);
        let rounds = Rc::new(Rounds::default());
        QUEUES.set(Some(Queues { classes: Class::ALL.map(queue), rounds: Rc::clone(&rounds) }));
        let beat = glommio::spawn_local_into(Rc::clone(&rounds).serve(), own).expect("the queue was just created");
        let main = async {
            let output = main.await;
            rounds.close();
            beat.await;
            output
        };
        with_dispatcher(Rc::clone(&settings.metrics), spawn_own, async || Looked::default().await, main).await
    }))
}

pub(crate) fn spawn(class: Class, future: impl Future<Output = ()> + Unpin + 'static) {
    let (queue, rounds) = QUEUES.with_borrow(|queues| {
        let queues = queues.as_ref().expect("set before the first task");
        (queues.classes[class.index()], Rc::clone(&queues.rounds))
    });
    spawn_into(queue, rounds.limit(class, future));
}

fn spawn_into(queue: TaskQueueHandle, future: impl Future<Output = ()> + 'static) {
    let task = glommio::spawn_local_into(future, queue).expect("the queues live as long as the core");
    drop(task.detach());
}
