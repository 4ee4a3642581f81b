//! The thread that does one core's log I/O on the epoll and glommio backends.
//!
//! A log write must not wait behind other blocking work, so each core starts its own thread at its first log operation.

use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use crate::sync::oneshot::{OneshotReceiver, OneshotSender, oneshot};
use crate::system::affinity::{self, CpuSet};
use crate::system::direct_file::DirectFile;
use crate::system::panic::ABORT_ON_PANIC;
use crate::types::fault::FaultAction;
use crate::types::log::LogIo;
use crate::types::{AlignedBuf, LogFault};

/// A queued operation, which owns its file and buffer.
struct Request {
    file: Arc<DirectFile>,
    op: LogIo,
    reply: OneshotSender<io::Result<AlignedBuf>>,
}

/// One core's log thread. Dropping it waits for the queued operations and stops the thread.
#[derive(Debug)]
pub(crate) struct LogThread {
    /// Bounded by the callers, each of which waits for its operation; `CoreMetrics::log_queued` counts them.
    requests: Option<flume::Sender<Request>>,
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
            let _ = affinity::request_short_time_slice();
            for Request { file, mut op, reply } in queue {
                let result = perform(&file, &mut op);
                reply.send(result.map(|()| op.into_bytes()));
            }
        })?;
        Ok(LogThread { requests: Some(requests), thread: Some(thread) })
    }

    pub(crate) fn submit(&self, file: Arc<DirectFile>, op: LogIo) -> OneshotReceiver<io::Result<AlignedBuf>> {
        let (reply, receiver) = oneshot();
        let sent = self.requests.as_ref().expect("taken only when dropped").send(Request { file, op, reply });
        assert!(sent.is_ok(), "the log thread lives as long as its core");
        receiver
    }
}

impl Drop for LogThread {
    fn drop(&mut self) {
        self.requests = None;
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

fn perform(file: &DirectFile, op: &mut LogIo) -> io::Result<()> {
    if !op.is_read() {
        apply_injected_fault()?;
    }
    match op {
        LogIo::Write { offset, bytes, sync } => {
            file.write_all_at(bytes.as_slice(), *offset)?;
            if *sync { file.sync_data() } else { Ok(()) }
        }
        LogIo::Read { offset, bytes } => file.read_exact_at(bytes.as_mut_slice(), *offset),
        LogIo::Sync => file.sync_data(),
    }
}

fn apply_injected_fault() -> io::Result<()> {
    loop {
        match LogFault::before_write() {
            FaultAction::Proceed => return Ok(()),
            FaultAction::Error(error) => return Err(error),
            FaultAction::Delay { duration, recheck } => {
                std::thread::sleep(duration);
                if !recheck {
                    return Ok(());
                }
            }
        }
    }
}
