//! The thread that does one core's log I/O on the epoll and glommio backends.
//!
//! A log write must not wait behind other blocking work, so each core starts its own thread at its first log operation.

use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use crate::sync::oneshot::{Fill, Filled, oneshot};
use crate::system::affinity::{self, CpuSet};
use crate::system::direct_file::DirectFile;
use crate::system::panic::ABORT_ON_PANIC;
use crate::types::fault::Injected;
use crate::types::log::Work;
use crate::types::{AlignedBuf, LogFault};

/// A queued operation, which owns its file and buffer.
//RENAME Op Request
struct Op {
    file: Arc<DirectFile>,
    //RENAME work op
    work: Work,
    //RENAME fill reply
    fill: Fill<io::Result<AlignedBuf>>,
}

/// One core's log thread. Dropping it waits for the queued operations and stops the thread.
#[derive(Debug)]
pub(crate) struct LogThread {
    /// Bounded by the callers, each of which waits for its operation; `CoreMetrics::log_queued` counts them.
    //RENAME ops requests
    ops: Option<flume::Sender<Op>>,
    thread: Option<std::thread::JoinHandle<()>>,
}

impl LogThread {
    pub(crate) fn start(name: &str, cpus: CpuSet) -> io::Result<LogThread> {
        let (requests, queue) = flume::unbounded();
        let fatal = ABORT_ON_PANIC.get();
        let thread = std::thread::Builder::new().name(format!("{name}-log")).spawn(move || {
            ABORT_ON_PANIC.set(fatal);
            // The thread inherits the pinned core's affinity. Both calls only affect latency, so errors are ignored.
            let _ = cpus.apply();
            let _ = affinity::ask_for_short_slices();
            for Op { file, work: mut op, fill: reply } in queue {
                let result = perform(&file, &mut op);
                reply.fill(result.map(|()| op.into_bytes()));
            }
        })?;
        Ok(LogThread { ops: Some(requests), thread: Some(thread) })
    }

    pub(crate) fn submit(&self, file: Arc<DirectFile>, op: Work) -> Filled<io::Result<AlignedBuf>> {
        let (reply, receiver) = oneshot();
        let sent = self.ops.as_ref().expect("taken only when dropped").send(Op { file, work: op, fill: reply });
        assert!(sent.is_ok(), "the log thread lives as long as its core");
        receiver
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

fn perform(file: &DirectFile, op: &mut Work) -> io::Result<()> {
    if !op.is_read() {
        apply_injected_fault()?;
    }
    match op {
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
