//! Cores, tasks, clocks, sockets, files, mailboxes and the blocking pool. No other crate depends on an async runtime.
//!
//! Other crates call plain functions and never see a runtime's types. Thread-local state selects the backend. Each
//! module imports only those listed below it:
//!
//! ```text
//!   run        starting and stopping cores
//!   facade/    task, time, net, fs, logfile, blocking: the only code that chooses among backends
//!   runtime/   a core's context, its tasks, the stall watchdog
//!   backend/   uring    one ring per core for sockets, log files, timers and wake-ups (the default)
//!              glommio  one glommio executor per core
//!              epoll    one tokio current-thread runtime per core
//!              sim      a whole cluster in one thread, deterministic
//!   pool/      threads for blocking work, with queues per core; the log thread of glommio and epoll
//!   sync/      mailboxes and other wake-ups
//!   system/    the operating system: CPUs, clocks, files, signals, feature probes
//!   types/     configuration, counters, buffers
//! ```
//!
//! The executor never retries a failed operation or hides a failed sync.

mod backend;
mod facade;
mod pool;
mod run;
mod runtime;
mod sync;
mod system;
mod types;

pub use backend::sim;
pub use facade::blocking::{blocking, blocking_read, blocking_scan, blocking_wait};
pub use facade::current::{core, cores, describe_io, io_kind, metrics, resident_bytes, with_rng};
pub use facade::dns::lookup_host;
pub use facade::logfile::{LogFile, LogOp};
pub use facade::page_cache::FileRange;
pub use facade::pool_drop::PoolDrop;
pub use facade::shutdown::{request_shutdown, shutdown_signal};
pub use facade::task::{Task, spawn_local, yield_now};
pub use facade::time::{Clocks, Elapsed, Sleep, clocks, now, sleep, sleep_until, thread_cpu_time, timeout, unix_time};
pub use facade::{fs, net};
pub use run::{StartError, run_cores, run_one};
pub use runtime::watchdog::STALL_THRESHOLD;
pub use sync::mailbox::{Closed, Full, MailboxReceiver, MailboxSender, mailbox};
pub use sync::notify::{Notified, Notify};
pub use sync::semaphore::{Permit, Semaphore};
pub use system::affinity::{sleep_thread, thread_name, with_low_priority, yield_cpu};
pub use system::allocations::{CountingAllocator, allocations};
pub use system::buffered_file::{BufferedFile, CachedRead};
pub use system::cpu_share::{share_cpu, share_cpu_in_background};
pub use system::mounts;
pub use system::probe::{PreflightError, preflight};
pub use system::process::{
    allowed_cpus, die_with_parent, disable_core_dumps, memory_bytes, raise_open_files_limit, terminate, usable_cpus,
};
pub use types::{
    ALIGNMENT, AlignedBuf, Class, CoreMetrics, CoresConfig, FillRate, Io, IoChoice, IoKind, LocalFuture, LogFault,
    LogSync, UnknownIo,
};

/// The I/O traits that [`net::TcpStream`] implements. They are tokio's, because h2 requires them. Also the
/// reuse of socket buffers.
pub mod io {
    pub use crate::types::spare::{borrow_spare, return_spare};
    pub use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
}
