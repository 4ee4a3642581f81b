//! Executor configuration, I/O backend selection and scheduling classes.

use std::time::Duration;

/// The requested I/O backend.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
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

impl std::str::FromStr for IoChoice {
    type Err = UnknownIo;

    fn from_str(text: &str) -> Result<IoChoice, UnknownIo> {
        match text {
            "auto" => Ok(IoChoice::Auto),
            "uring" => Ok(IoChoice::Uring),
            "uring-basic" => Ok(IoChoice::UringBasic),
            "glommio" => Ok(IoChoice::Glommio),
            "epoll" => Ok(IoChoice::Epoll),
            _ => Err(UnknownIo(text.to_owned())),
        }
    }
}

impl std::fmt::Display for IoChoice {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            IoChoice::Auto => "auto",
            IoChoice::Uring => "uring",
            IoChoice::UringBasic => "uring-basic",
            IoChoice::Glommio => "glommio",
            IoChoice::Epoll => "epoll",
        })
    }
}

/// The error for a string that is not a valid [`IoChoice`].
#[derive(Debug, thiserror::Error)]
#[error("unknown I/O backend {0:?}; expected auto, uring, uring-basic, glommio or epoll")]
pub struct UnknownIo(String);

/// The I/O backend in use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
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

impl std::fmt::Display for IoKind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            IoKind::Uring => "uring",
            IoKind::Glommio => "glommio",
            IoKind::Epoll => "epoll",
            IoKind::Sim => "sim",
        })
    }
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
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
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
    pub const fn name(self) -> &'static str {
        match self {
            Class::Foreground => "foreground",
            Class::Raft => "raft",
            Class::Scan => "scan",
            Class::Background => "background",
        }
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
#[derive(Clone, Debug)]
pub struct CoresConfig {
    /// The number of cores, at least 1. If it exceeds the number of CPUs, no core is pinned.
    pub cores: usize,
    /// The I/O backend.
    pub io: IoChoice,
    /// Whether to pin each core to its own CPU within the process's affinity mask.
    pub pin: bool,
    /// The number of blocking pool threads; `None` means max(8, 2 × cores).
    pub pool_threads: Option<usize>,
    /// Prefix of the thread names. At most 9 bytes of it fit into the kernel's thread names.
    pub name: String,
    /// How long an idle core spins before it sleeps. Applies only to pinned cores, and not to epoll.
    pub idle_spin: Duration,
    /// Seed of the cores' PRNGs. With 0, the operating system provides the seed.
    pub seed: u64,
}

impl Default for CoresConfig {
    fn default() -> CoresConfig {
        CoresConfig {
            cores: 1,
            io: IoChoice::Auto,
            pin: true,
            pool_threads: None,
            name: "basalt".to_owned(),
            idle_spin: Duration::from_micros(20),
            seed: 0,
        }
    }
}
