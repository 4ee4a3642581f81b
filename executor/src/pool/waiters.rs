//! Threads for jobs that mostly sleep, such as a flush under a rate limit. Each job has its own, so it delays no other.

use std::sync::mpsc::channel;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::task::Waker;
use std::thread::JoinHandle;

use super::queues::Job;
use crate::system::cpu_share::IN_BACKGROUND_JOB;
use crate::system::panic::ABORT_ON_PANIC;

/// The threads that may still run.
#[derive(Default)]
pub(super) struct Waiters(Mutex<Vec<JoinHandle<()>>>);

impl Waiters {
    /// Starts `job` on a new thread. A worker calls this, so the thread inherits the pool's CPUs and costs no core any
    /// time. If the system refuses the thread, the worker runs the job and returns its waker.
    pub(super) fn start(&self, job: Job) -> Option<Waker> {
        let ((sender, receiver), is_fatal) = (channel::<Job>(), ABORT_ON_PANIC.get());
        let run = move || {
            ABORT_ON_PANIC.set(is_fatal);
            IN_BACKGROUND_JOB.set(true);
            if let Some(waker) = receiver.recv().ok().and_then(|job| job()) {
                waker.wake();
            }
        };
        match std::thread::Builder::new().name("pool-waiter".into()).spawn(run) {
            Ok(thread) => {
                let mut threads = self.threads();
                threads.retain(|thread| !thread.is_finished());
                threads.push(thread);
            }
            Err(error) => tracing::warn!(%error, "failed to start a thread; raise the process's limit of threads"),
        }
        sender.send(job).err().and_then(|unsent| unsent.0())
    }

    /// Waits for all jobs. The workers must have stopped.
    pub(super) fn join(&self) {
        for thread in self.threads().drain(..) {
            // Jobs catch their panics, so there is none to report.
            let _ = thread.join();
        }
    }

    fn threads(&self) -> MutexGuard<'_, Vec<JoinHandle<()>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
