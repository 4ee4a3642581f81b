//! A simulated machine: its name, clock, disk and current process.

use super::clock::Clock;
use super::disk::Disk;
use super::pool::Pool;
use super::process::{Parked, Process};
use std::cell::{Cell, RefCell};
use std::net::IpAddr;
use std::task::Waker;

/// A machine. Its clock and disk outlive its processes.
pub(super) struct Node {
    pub(super) index: usize,
    pub(super) name: String,
    pub(super) ip: IpAddr,
    pub(super) clock: Cell<Clock>,
    pub(super) disk: RefCell<Disk>,
    /// Incremented when a process starts or exits. State with another generation belongs to a dead process.
    pub(super) generation: Cell<u32>,
    pub(super) process: RefCell<Option<Process>>,
    /// Whether the process is stopped as by SIGSTOP. Its tasks are not polled, but time advances.
    pub(super) paused: Cell<bool>,
    /// Counts the pauses, so that only the latest one's `Resume` event takes effect.
    pub(super) pauses: Cell<u64>,
    /// Tasks and jobs that became runnable during the pause.
    pub(super) parked: RefCell<Vec<Parked>>,
    pub(super) next_port: Cell<u16>,
    pub(super) pool: Pool,
    /// An injected delay before each blocking job starts, in nanoseconds.
    pub(super) pool_delay: Cell<u64>,
    /// One in how many polls of background tasks is delayed, and the longest delay in nanoseconds.
    pub(super) background_delay: Cell<(u64, u64)>,
}

impl Node {
    pub(super) fn is_running(&self) -> bool {
        self.process.borrow().is_some()
    }

    /// Requests shutdown, which resolves the process's `shutdown_signal` futures.
    pub(super) fn stop(&self) {
        let wakers = match &mut *self.process.borrow_mut() {
            Some(process) => {
                process.stopping = true;
                std::mem::take(&mut process.stop_wakers)
            }
            None => Vec::new(),
        };
        wakers.into_iter().for_each(Waker::wake);
    }
}
