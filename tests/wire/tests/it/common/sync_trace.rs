//! Observes a node's Raft log writes through ptrace, independently of the node's own counters. It traces the node's log
//! threads if there are any. Otherwise the cores write the log through io_uring, so it traces them and reads their
//! queues from /proc at each `io_uring_enter`. It counts completed durable writes, and can delay their completion.
//!
//! A durable write is an `fdatasync` of a previously written log file, or a write to a log file opened with O_DSYNC.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

/// Traces one node's log writes until the node exits.
pub(crate) struct SyncTracer {
    shared: Arc<Shared>,
    tracers: Vec<std::thread::JoinHandle<()>>,
}

#[derive(Default)]
struct Shared {
    /// The number of completed durable writes.
    done: AtomicU64,
    /// Set by the test to block durable writes.
    hold: AtomicBool,
    /// Set by a tracer while it blocks a write.
    held: AtomicBool,
}

#[derive(Clone, Copy)]
enum Operation {
    Sync(u64),
    DurableWrite,
    Write(u64),
}

impl Operation {
    fn is_durable(self) -> bool {
        !matches!(self, Operation::Write(_))
    }
}

#[derive(Default)]
struct ThreadState {
    /// Log files that were written since their last sync.
    unsynced: BTreeSet<u64>,
    /// The system call in progress, if it is an operation on a log file.
    running: Option<Operation>,
    /// The ring of the `io_uring_enter` in progress.
    entered: Option<u64>,
    /// Operations on log files that are in flight on the ring, by their `user_data`.
    on_ring: BTreeMap<String, Operation>,
}

impl ThreadState {
    fn succeeded(&mut self, operation: Operation, shared: &Shared) {
        let is_durable = match operation {
            Operation::Write(file) => {
                self.unsynced.insert(file);
                false
            }
            Operation::Sync(file) => self.unsynced.remove(&file),
            Operation::DurableWrite => true,
        };
        shared.done.fetch_add(u64::from(is_durable), Ordering::SeqCst);
    }

    fn enter_ring(&mut self, pid: u32, ring: u64) {
        for entry in ring_entries(pid, ring).iter().filter(|entry| entry.contains_key("opcode")) {
            let call = match entry["opcode"].as_str() {
                "WRITE" => libc::SYS_pwrite64,
                "FSYNC" => libc::SYS_fdatasync,
                _ => continue,
            };
            if let Some(operation) = operation(pid, call, entry["fd"].parse().expect("a descriptor")) {
                self.on_ring.insert(entry["user_data"].clone(), operation);
            }
        }
        self.entered = Some(ring);
    }

    fn leave_ring(&mut self, pid: u32, shared: &Shared) {
        let Some(ring) = self.entered.take() else { return };
        let mut is_durable = false;
        for entry in ring_entries(pid, ring).iter().filter(|entry| entry.contains_key("res")) {
            if let Some(operation) = self.on_ring.remove(&entry["user_data"])
                && !entry["res"].starts_with('-')
            {
                self.succeeded(operation, shared);
                is_durable |= operation.is_durable();
            }
        }
        if is_durable {
            wait_if_held(shared);
        }
    }
}

/// Parses a ring's submission and completion queues from lines like `7: user_data:12, res:4096, flags:0`.
fn ring_entries(pid: u32, ring: u64) -> Vec<BTreeMap<String, String>> {
    let info = std::fs::read_to_string(format!("/proc/{pid}/fdinfo/{ring}")).unwrap_or_default();
    let field = |field: &str| field.split_once(':').map(|(name, value)| (name.to_owned(), value.to_owned()));
    let entry = |line: &str| line.split([' ', ',']).filter_map(field).collect();
    info.lines().filter(|line| line.contains("user_data:")).map(entry).collect()
}

impl SyncTracer {
    /// Attaches to the log-writing threads of a descendant process.
    pub(crate) fn attach(pid: u32) -> SyncTracer {
        let shared = Arc::new(Shared::default());
        let (attached, is_attached) = mpsc::channel();
        let mut tracers = Vec::new();
        for thread in log_writers(pid) {
            let (shared, attached) = (shared.clone(), attached.clone());
            // Only the thread that attached may trace, so each traced thread gets its own tracer.
            tracers.push(std::thread::spawn(move || trace(pid, thread, &shared, &attached)));
        }
        assert!(!tracers.is_empty(), "a node has log threads or cores");
        for _ in &tracers {
            is_attached.recv_timeout(Duration::from_secs(60)).expect("the thread is traced");
        }
        SyncTracer { shared, tracers }
    }

    /// Returns the number of completed durable writes.
    pub(crate) fn completed(&self) -> u64 {
        self.shared.done.load(Ordering::SeqCst)
    }

    /// Blocks the next durable write. A log thread is stopped before the kernel sees the write. A core is stopped
    /// before it sees the completion, so until then it can still send a premature acknowledgement.
    pub(crate) fn hold(&self) {
        self.shared.held.store(false, Ordering::SeqCst);
        self.shared.hold.store(true, Ordering::SeqCst);
    }

    /// Returns whether a durable write is blocked.
    pub(crate) fn is_holding(&self) -> bool {
        self.shared.held.load(Ordering::SeqCst)
    }

    /// Unblocks the write.
    pub(crate) fn release(&self) {
        self.shared.hold.store(false, Ordering::SeqCst);
    }

    /// Joins the tracer threads. Call this after the process has exited.
    pub(crate) fn join(self) {
        for tracer in self.tracers {
            tracer.join().expect("no panic");
        }
    }
}

fn log_writers(pid: u32) -> Vec<libc::pid_t> {
    let log_threads = threads(pid, |name| name.ends_with("-log"));
    let is_core = |name: &str| name.strip_prefix("basalt-").is_some_and(|number| number.parse::<u16>().is_ok());
    if log_threads.is_empty() { threads(pid, is_core) } else { log_threads }
}

fn threads(pid: u32, is_wanted: impl Fn(&str) -> bool) -> Vec<libc::pid_t> {
    let tasks = std::fs::read_dir(format!("/proc/{pid}/task")).expect("the node runs");
    let mut threads = Vec::new();
    for task in tasks {
        let task = task.expect("a thread").path();
        if std::fs::read_to_string(task.join("comm")).is_ok_and(|name| is_wanted(name.trim())) {
            let id = task.file_name().and_then(|name| name.to_str()).and_then(|name| name.parse().ok());
            threads.push(id.expect("a thread id"));
        }
    }
    threads
}

fn ptrace(request: libc::c_uint, thread: libc::pid_t, address: usize, data: usize) -> io::Result<libc::c_long> {
    // SAFETY: of the requests used, only GET_SYSCALL_INFO writes to our memory. Its caller passes a valid buffer in
    // `data` and the buffer's size in `address`.
    match unsafe { libc::ptrace(request, thread, address, data) } {
        -1 => Err(io::Error::last_os_error()),
        value => Ok(value),
    }
}

/// Traces one thread until it exits.
fn trace(pid: u32, thread: libc::pid_t, shared: &Shared, attached: &mpsc::Sender<()>) {
    const SYSCALL_STOP: i32 = libc::SIGTRAP | 0x80;
    const EVENT_STOP: i32 = 128;
    ptrace(libc::PTRACE_SEIZE, thread, 0, libc::PTRACE_O_TRACESYSGOOD as usize)
        .expect("permission to trace child processes (docker: --cap-add SYS_PTRACE)");
    ptrace(libc::PTRACE_INTERRUPT, thread, 0, 0).expect("the thread runs");
    let mut state = ThreadState::default();
    let mut is_first = true;
    loop {
        let mut status = 0;
        // SAFETY: `status` is valid for writes.
        if unsafe { libc::waitpid(thread, &raw mut status, libc::__WALL) } != thread || !libc::WIFSTOPPED(status) {
            // The thread has exited.
            shared.held.store(false, Ordering::SeqCst);
            return;
        }
        if std::mem::take(&mut is_first) {
            attached.send(()).expect("the test waits");
        }
        let mut signal = 0;
        match libc::WSTOPSIG(status) {
            SYSCALL_STOP => on_syscall_stop(pid, thread, shared, &mut state),
            _ if status >> 16 == EVENT_STOP => {}
            other => signal = other,
        }
        // If the thread was killed meanwhile, the next wait reports that.
        let _ = ptrace(libc::PTRACE_SYSCALL, thread, 0, signal as usize);
    }
}

/// Handles a stop at the entry or exit of a system call.
fn on_syscall_stop(pid: u32, thread: libc::pid_t, shared: &Shared, state: &mut ThreadState) {
    let mut info = std::mem::MaybeUninit::<libc::ptrace_syscall_info>::zeroed();
    let size = size_of::<libc::ptrace_syscall_info>();
    if ptrace(libc::PTRACE_GET_SYSCALL_INFO, thread, size, info.as_mut_ptr() as usize).is_err() {
        return;
    }
    // SAFETY: all zeros are a valid value, and the kernel has filled it.
    let info = unsafe { info.assume_init() };
    match info.op {
        libc::PTRACE_SYSCALL_INFO_ENTRY => {
            // SAFETY: `info.op` selects this union field.
            let entry = unsafe { info.u.entry };
            if entry.nr as libc::c_long == libc::SYS_io_uring_enter {
                state.enter_ring(pid, entry.args[0]);
            }
            state.running = operation(pid, entry.nr as libc::c_long, entry.args[0]);
            if state.running.is_some_and(Operation::is_durable) {
                wait_if_held(shared);
            }
        }
        libc::PTRACE_SYSCALL_INFO_EXIT => {
            // SAFETY: `info.op` selects this union field.
            let failed = unsafe { info.u.exit }.is_error != 0;
            if let Some(operation) = state.running.take().filter(|_| !failed) {
                state.succeeded(operation, shared);
            }
            state.leave_ring(pid, shared);
        }
        _ => {}
    }
}

fn operation(pid: u32, call: libc::c_long, file: u64) -> Option<Operation> {
    if ![libc::SYS_fdatasync, libc::SYS_fsync, libc::SYS_pwrite64, libc::SYS_write].contains(&call) {
        return None;
    }
    let path = std::fs::read_link(format!("/proc/{pid}/fd/{file}")).ok()?;
    if path.extension()? != "raftlog" {
        return None;
    }
    if call == libc::SYS_fdatasync || call == libc::SYS_fsync {
        return Some(Operation::Sync(file));
    }
    let info = std::fs::read_to_string(format!("/proc/{pid}/fdinfo/{file}")).ok()?;
    let flags = info.lines().find_map(|line| line.strip_prefix("flags:"))?;
    let flags = i32::from_str_radix(flags.trim(), 8).ok()?;
    Some(if flags & libc::O_DSYNC != 0 { Operation::DurableWrite } else { Operation::Write(file) })
}

fn wait_if_held(shared: &Shared) {
    while shared.hold.load(Ordering::SeqCst) {
        shared.held.store(true, Ordering::SeqCst);
        std::thread::sleep(Duration::from_millis(1));
    }
    shared.held.store(false, Ordering::SeqCst);
}
