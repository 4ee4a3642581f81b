//! Faults that are planted on purpose, to prove that a test would notice them. They are switches of the running process
//! and not features of the build: what is tested is the binary that ships.

use std::io;
use std::path::PathBuf;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

/// Names the file during whose existence [`LogFault::Hang`], [`LogFault::Fail`] and [`LogFault::Slow`] happen.
const SWITCH: &str = "BASALT_PLANT_WHILE";
/// How often a log write that hangs looks whether it is to go on.
const LOOK_EVERY: Duration = Duration::from_millis(5);

/// What a process may do wrong on purpose.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(u8)]
pub enum LogFault {
    /// Nothing.
    #[default]
    None,
    /// Log writes are called durable, and counted so, without any sync: power loss takes acknowledged writes.
    NoSync,
    /// Log writes are answered when they are written, and synced a moment later.
    LateSync,
    /// Log writes and syncs hang while there is a file of the name that the variable `BASALT_PLANT_WHILE` holds.
    Hang,
    /// They fail meanwhile.
    Fail,
    /// Each takes as many milliseconds longer as that file says.
    Slow,
}

static PLANTED: AtomicU8 = AtomicU8::new(LogFault::None as u8);

fn switch() -> Option<&'static PathBuf> {
    static FILE: OnceLock<Option<PathBuf>> = OnceLock::new();
    FILE.get_or_init(|| std::env::var_os(SWITCH).map(PathBuf::from)).as_ref()
}

impl LogFault {
    /// Plants this fault in the process. Each log write looks at it, but a log file that was opened with `O_DSYNC` before
    /// goes on to sync by itself. Not for the simulator, whose disk has its own faults.
    pub fn plant(self) {
        match self {
            LogFault::None => {}
            LogFault::NoSync | LogFault::LateSync => {
                tracing::error!(fault = ?self, "a fault is planted: this process loses acknowledged writes on purpose");
            }
            LogFault::Hang | LogFault::Fail | LogFault::Slow => {
                tracing::error!(fault = ?self, file = ?switch(), "a fault is planted: its log fails on purpose");
            }
        }
        PLANTED.store(self as u8, Ordering::Relaxed);
    }

    /// The name that `--plant` takes.
    pub fn name(self) -> &'static str {
        match self {
            LogFault::None => "none",
            LogFault::NoSync => "no-sync",
            LogFault::LateSync => "late-sync",
            LogFault::Hang => "hang",
            LogFault::Fail => "fail",
            LogFault::Slow => "slow",
        }
    }

    /// The name of the fault that is injected into this process, if there is one.
    pub fn injected() -> Option<&'static str> {
        Some(LogFault::planted()).filter(|fault| *fault != LogFault::None).map(LogFault::name)
    }

    pub(crate) fn planted() -> LogFault {
        match PLANTED.load(Ordering::Relaxed) {
            fault if fault == LogFault::NoSync as u8 => LogFault::NoSync,
            fault if fault == LogFault::LateSync as u8 => LogFault::LateSync,
            fault if fault == LogFault::Hang as u8 => LogFault::Hang,
            fault if fault == LogFault::Fail as u8 => LogFault::Fail,
            fault if fault == LogFault::Slow as u8 => LogFault::Slow,
            _ => LogFault::None,
        }
    }

    /// Whether writes are reported as durable before any sync.
    pub(crate) fn skips_sync(self) -> bool {
        matches!(self, LogFault::NoSync | LogFault::LateSync)
    }

    /// What the injected fault does before a write or sync begins.
    pub(crate) fn before_write() -> Injected {
        let is_on = || switch().is_some_and(|file| file.exists());
        match LogFault::planted() {
            LogFault::Hang if is_on() => Injected::Delay { duration: LOOK_EVERY, again: true },
            LogFault::Fail if is_on() => Injected::Error(io::Error::other("a planted failure of the disk")),
            LogFault::Slow => switch()
                .and_then(|file| std::fs::read_to_string(file).ok()?.trim().parse().ok())
                .map_or(Injected::Nothing, |ms| Injected::Delay { duration: Duration::from_millis(ms), again: false }),
            _ => Injected::Nothing,
        }
    }
}

/// See [`LogFault::before_write`].
pub(crate) enum Injected {
    Nothing,
    Error(io::Error),
    /// Wait for `duration`; then ask again if `again` is set, or else go on.
    Delay {
        duration: Duration,
        again: bool,
    },
}

impl std::str::FromStr for LogFault {
    type Err = String;

    fn from_str(text: &str) -> Result<LogFault, String> {
        match text {
            "none" => Ok(LogFault::None),
            "no-sync" => Ok(LogFault::NoSync),
            "late-sync" => Ok(LogFault::LateSync),
            "hang" => Ok(LogFault::Hang),
            "fail" => Ok(LogFault::Fail),
            "slow" => Ok(LogFault::Slow),
            other => Err(format!("`{other}` is none of the faults none, no-sync, late-sync, hang, fail and slow")),
        }
    }
}
