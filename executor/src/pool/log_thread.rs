//! The thread that does one core's log I/O on the epoll and glommio backends.
//!
//! A log write must not wait behind other blocking work, so each core has its own thread, started with its first log file.

use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use crate::sync::oneshot::{Fill, Filled, oneshot};
use crate::system::affinity::{self, CpuSet};
use crate::system::direct_file::DirectFile;
use crate::system::panic::FATAL;
use crate::types::fault::Injected;
use crate::types::log::Work;
use crate::types::{AlignedBuf, LogFault};

/// One operation, which owns all it needs.
struct Op {
    file: Arc<DirectFile>,
    work: Work,
    fill: Fill<io::Result<AlignedBuf>>,
}

/// One core's log thread. Dropping it lets the thread end after what it was given.
#[derive(Debug)]
pub(crate) struct LogThread {
    /// Bounded by the callers, each of which waits for its operation; `CoreMetrics::log_queued` counts them.
    ops: Option<flume::Sender<Op>>,
    thread: Option<std::thread::JoinHandle<()>>,
}

impl LogThread {
    pub(crate) fn start(name: &str, cpus: CpuSet) -> io::Result<LogThread> {
        let (ops, queue) = flume::unbounded();
        let fatal = FATAL.get();
        let thread = std::thread::Builder::new().name(format!("{name}-log")).spawn(move || {
            FATAL.set(fatal);
            // Started from a pinned core; a thread that may not leave it works all the same.
            let _ = cpus.apply();
            // So does one that has to wait for its CPU.
            let _ = affinity::ask_for_short_slices();
            for Op { file, mut work, fill } in queue {
                let result = perform(&file, &mut work);
                fill.fill(result.map(|()| work.into_bytes()));
            }
        })?;
        Ok(LogThread { ops: Some(ops), thread: Some(thread) })
    }

    pub(crate) fn submit(&self, file: Arc<DirectFile>, work: Work) -> Filled<io::Result<AlignedBuf>> {
        let (fill, filled) = oneshot();
        let sent = self.ops.as_ref().expect("taken only when dropped").send(Op { file, work, fill });
        assert!(sent.is_ok(), "the log thread lives as long as its core");
        filled
    }
}

impl Drop for LogThread {
    fn drop(&mut self) {
        self.ops = None;
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

fn perform(file: &DirectFile, work: &mut Work) -> io::Result<()> {
    if !work.is_read() {
        apply_injected_fault()?;
    }
    match work {
        Work::Write { offset, bytes, sync } => {
            file.write_all_at(bytes.as_slice(), *offset)?;
            if *sync { file.sync_data() } else { Ok(()) }
        }
        Work::Read { offset, bytes } => file.read_exact_at(bytes.as_mut_slice(), *offset),
        Work::Sync => file.sync_data(),
    }
}

fn apply_injected_fault() -> io::Result<()> {
    loop {
        match LogFault::before_write() {
            Injected::Nothing => return Ok(()),
            Injected::Error(error) => return Err(error),
            Injected::Delay { duration, again } => {
                std::thread::sleep(duration);
                if !again {
                    return Ok(());
                }
            }
        }
    }
}
