//! Executor configuration, I/O backend selection and scheduling classes.

use std::time::Duration;

/// The requested I/O backend.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, strum::Display, strum::EnumString)]
#[strum(serialize_all = "kebab-case", parse_err_ty = UnknownIo, parse_err_fn = UnknownIo::from)]
pub enum IoChoice {
    /// io_uring where it works, else epoll, with the reason in [`Io::reason`].
    #[default]
    Auto,
    /// io_uring with the best features that the kernel supports. Start-up fails if io_uring is unavailable.
    Uring,
    /// io_uring with only the operations of Linux 5.8.
    UringBasic,
    /// The glommio runtime, which uses io_uring only to wait.
    Glommio,
    /// epoll, which works in every container.
    Epoll,
}

/// The error for a string that is not a valid [`IoChoice`].
#[derive(Debug, thiserror::Error, derive_more::From)]
#[error("unknown I/O backend {0:?}; expected auto, uring, uring-basic, glommio or epoll")]
#[from(forward)]
pub struct UnknownIo(String);

/// The I/O backend in use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::Display)]
#[strum(serialize_all = "kebab-case")]
pub enum IoKind {
    /// One io_uring ring per core, for sockets, log files, timers and wake-ups.
    Uring,
    /// One glommio executor per core.
    Glommio,
    /// One tokio current-thread runtime per core, on epoll.
    Epoll,
    /// The deterministic simulator.
    Sim,
}

/// The result of [`preflight`](crate::preflight): the selected backend and the reason for the choice.
#[derive(Clone, Debug)]
pub struct Io {
    /// The selected backend.
    pub kind: IoKind,
    /// The reason for the choice, shown in the log and on the status page.
    pub reason: String,
    /// Whether files in the data directory bypass the page cache (`O_DIRECT`). True if no directory was given.
    pub direct_files: bool,
}

/// A task's scheduling class. Each class has its own CPU shares, blocking pool queue and metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, strum::IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum Class {
    /// Point requests and connections.
    Foreground,
    /// Consensus: the shards' Raft loops, log writes, heartbeats.
    Raft,
    /// Long reads, which run in short parts so that other work can run in between.
    Scan,
    /// Work that no request waits for: flushes, statistics, purging.
    Background,
}

impl Class {
    /// The number of classes.
    pub const COUNT: usize = 4;
    /// Every class, in the order of [`Class::index`].
    pub const ALL: [Class; Class::COUNT] = [Class::Foreground, Class::Raft, Class::Scan, Class::Background];

    /// Returns the index into per-class arrays, below [`Class::COUNT`].
    pub const fn index(self) -> usize {
        self as usize
    }

    /// Returns the name used in logs and metrics.
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// Returns the class's weight when classes compete for a core or for pool threads.
    pub(crate) const fn shares(self) -> u32 {
        match self {
            Class::Foreground | Class::Raft => 1000,
            Class::Scan => 200,
            Class::Background => 100,
        }
    }
}

/// Configuration of the cores of one process.
#[derive(Clone, Debug, smart_default::SmartDefault)]
pub struct CoresConfig {
    /// The number of cores, at least 1. If it exceeds the number of CPUs, no core is pinned.
    #[default(1)]
    pub cores: usize,
    /// The I/O backend.
    #[default(IoChoice::Auto)]
    pub io: IoChoice,
    /// Whether to pin each core to its own CPU within the process's affinity mask.
    #[default(true)]
    pub pin: bool,
    /// The number of blocking pool threads; `None` means max(8, 2 × cores).
    pub pool_threads: Option<usize>,
    /// Prefix of the thread names. At most 9 bytes of it fit into the kernel's thread names.
    #[default("basalt")]
    pub name: String,
    /// How long an idle core spins before it sleeps. Applies only to pinned cores, and not to epoll.
    #[default(Duration::from_micros(20))]
    pub idle_spin: Duration,
    /// Seed of the cores' PRNGs. With 0, the operating system provides the seed.
    pub seed: u64,
}
