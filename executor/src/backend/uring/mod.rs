//! The io_uring backend: one ring per core for sockets, files, timers and wake-ups from other threads.
//!
//! ```text
//!   loop:  run tasks (scheduler) ── they queue operations (stream, listener, file, timer)
//!          submit them all, and wait if no task is runnable: one io_uring_enter (ring)
//!          handle completions, which wake tasks
//! ```
//!
//! A *turn* here is one iteration of this loop, not a turn of the Raft loop.
//!
//! The ring owns every operation's buffers and descriptor until its last completion, so a future may be dropped at any
//! time. An idle core sleeps until a completion arrives; no periodic timer runs.

mod buffers;
mod file;
mod inbox;
mod listener;
mod pages;
mod ring;
mod scheduler;
mod spin;
mod stream;
#[cfg(test)]
mod tests;
mod timer;

use std::cell::{Cell, RefCell};
use std::io;
use std::rc::Rc;
use std::time::Duration;

use crate::system::affinity::CpuSet;
use crate::system::clock::monotonic_nanos;
use crate::system::probe::explain_ring_error;
use crate::system::ring_setup::RingMode;
use crate::types::budget::Budget;
use crate::types::{Class, CoreMetrics};

pub(crate) use file::{File, FileOp};
pub(crate) use listener::Listener;
pub(crate) use pages::load_pages;
pub(crate) use ring::RingSizes;
pub(crate) use scheduler::spawn;
pub(crate) use stream::{Stream, connect};
pub(crate) use timer::Timer;

use inbox::InboxReader;
use ring::Ring;
use scheduler::Scheduler;
use spin::SpinBackoff;
use timer::Timers;

/// Settings of a core's event loop.
pub(crate) struct Settings {
    pub(crate) mode: RingMode,
    pub(crate) sizes: RingSizes,
    /// How long an idle core polls before it sleeps.
    pub(crate) idle_spin: Duration,
    /// CPUs for the kernel's worker threads, which run the operations that cannot start without blocking.
    pub(crate) worker_cpus: CpuSet,
    pub(crate) metrics: Rc<CoreMetrics>,
}

/// Sets up this thread's ring, then runs `main` on it if `ready` returns true.
pub(crate) fn run<T: 'static>(
    settings: Settings,
    ready: impl FnOnce(io::Result<()>) -> bool,
    main: impl Future<Output = T> + 'static,
) -> Option<T> {
    let event_loop = match EventLoop::new(settings) {
        Ok(event_loop) => event_loop,
        Err(error) => {
            ready(Err(explain_ring_error(error)));
            return None;
        }
    };
    ready(Ok(())).then(|| event_loop.block_on(main))
}

struct EventLoop {
    ring: Rc<Ring>,
    scheduler: Rc<Scheduler>,
    timers: Rc<Timers>,
    inbox: Rc<InboxReader>,
    idle_spin: Duration,
    spin_backoff: SpinBackoff,
}

impl EventLoop {
    fn new(settings: Settings) -> io::Result<EventLoop> {
        let ring = Ring::new(settings.mode, settings.sizes, &settings.worker_cpus, settings.metrics)?;
        let inbox = InboxReader::new(&ring)?;
        let scheduler = Scheduler::new(inbox.inbox());
        let timers = Rc::new(Timers::default());
        Ring::set_current(Some(Rc::clone(&ring)));
        Scheduler::set_current(Some(Rc::clone(&scheduler)));
        Timers::set_current(Some(Rc::clone(&timers)));
        Ok(EventLoop {
            ring,
            scheduler,
            timers,
            inbox,
            idle_spin: settings.idle_spin,
            spin_backoff: SpinBackoff::default(),
        })
    }

    fn block_on<T: 'static>(&self, main: impl Future<Output = T> + 'static) -> T {
        let (output, done) = (Rc::new(RefCell::new(None)), Rc::new(Cell::new(false)));
        let (task_output, task_done) = (Rc::clone(&output), Rc::clone(&done));
        spawn(
            Class::Foreground,
            Box::pin(async move {
                task_output.replace(Some(main.await));
                task_done.set(true);
            }),
        );
        self.inbox.start(&self.ring);
        loop {
            self.run_turn();
            if done.get() {
                return output.take().expect("set before the flag");
            }
            self.poll_ring();
        }
    }

    /// Runs tasks until none is runnable, or until each scheduling class with runnable tasks has used its budget.
    fn run_turn(&self) {
        let budget = Budget::default();
        while self.scheduler.run_next(&budget) {
            // Submit a log write or overdue wake-ups of other cores now, so that they proceed while the remaining tasks run.
            if self.ring.has_urgent() && self.scheduler.has_runnable() {
                self.ring.submit();
            }
        }
    }

    /// Submits the turn's operations, sleeps if no task is runnable, and handles the completions.
    fn poll_ring(&self) {
        self.ring.flush();
        if self.scheduler.has_runnable() {
            self.ring.submit();
        } else {
            self.timers.arm(&self.ring);
            self.park();
        }
        self.ring.reap();
        self.inbox.drain(|task| self.scheduler.schedule(task));
        self.timers.fire(monotonic_nanos());
    }

    fn park(&self) {
        if !self.idle_spin.is_zero() && self.spin_backoff.is_due() && self.spin() {
            return self.ring.submit();
        }
        if self.inbox.prepare_sleep() {
            self.ring.submit_and_wait();
        } else {
            self.ring.submit();
        }
        self.inbox.finish_sleep();
    }

    /// Polls for events for up to `idle_spin`. Returns whether the event loop has work, so that it must not sleep.
    fn spin(&self) -> bool {
        self.ring.submit();
        self.ring.reap();
        if self.scheduler.has_runnable() || self.ring.has_unsubmitted() || !self.timers.is_armed() {
            return true;
        }
        let until = monotonic_nanos().saturating_add(u64::try_from(self.idle_spin.as_nanos()).unwrap_or(u64::MAX));
        while monotonic_nanos() < until {
            if self.ring.has_completions() || !self.inbox.is_empty() {
                self.spin_backoff.record(true);
                return true;
            }
            std::hint::spin_loop();
        }
        self.spin_backoff.record(false);
        false
    }
}

impl Drop for EventLoop {
    fn drop(&mut self) {
        self.scheduler.drop_tasks();
        self.ring.shut_down();
        Timers::set_current(None);
        Scheduler::set_current(None);
        Ring::set_current(None);
    }
}
