//! Injected log I/O faults for tests. They are run-time switches, so that tests run the binary that ships.

use std::io;
use std::path::PathBuf;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use strum::VariantArray;

/// Names the trigger file. [`LogFault::Hang`], [`LogFault::Fail`] and [`LogFault::Slow`] act only while it exists.
const TRIGGER_FILE_ENV: &str = "BASALT_PLANT_WHILE";
/// How often a hung log write checks the trigger file.
const HANG_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A fault that can be injected into the log I/O of this process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, strum::IntoStaticStr, strum::VariantArray)]
#[repr(u8)]
#[strum(serialize_all = "kebab-case")]
pub enum LogFault {
    /// No fault.
    #[default]
    None,
    /// Log writes are reported and counted as durable without a sync. A power failure loses acknowledged writes.
    NoSync,
    /// Log writes complete before their sync, which follows shortly after.
    LateSync,
    /// Log writes and syncs hang while the trigger file exists. The variable `BASALT_PLANT_WHILE` holds its path.
    Hang,
    /// Log writes and syncs fail while the trigger file exists.
    Fail,
    /// Log writes and syncs are delayed by the number of milliseconds in the trigger file.
    Slow,
}

static ACTIVE_FAULT: AtomicU8 = AtomicU8::new(LogFault::None as u8);

fn trigger_file() -> Option<&'static PathBuf> {
    static FILE: OnceLock<Option<PathBuf>> = OnceLock::new();
    FILE.get_or_init(|| std::env::var_os(TRIGGER_FILE_ENV).map(PathBuf::from)).as_ref()
}

impl LogFault {
    /// Injects this fault into the process. Every log write checks it, but a file that is already open with `O_DSYNC`
    /// still syncs its writes. Does not apply to the simulator, whose disk has its own faults.
    pub fn inject(self) {
        match self {
            LogFault::None => {}
            LogFault::NoSync | LogFault::LateSync => {
                tracing::error!(fault = ?self, "fault injected: this process may lose acknowledged writes");
            }
            LogFault::Hang | LogFault::Fail | LogFault::Slow => {
                tracing::error!(fault = ?self, file = ?trigger_file(), "fault injected: log writes may fail or stall");
            }
        }
        ACTIVE_FAULT.store(self as u8, Ordering::Relaxed);
    }

    /// Returns the name that `--inject-fault` accepts.
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// Returns the name of the fault that is injected into this process, if any.
    pub fn injected() -> Option<&'static str> {
        Some(LogFault::active()).filter(|fault| *fault != LogFault::None).map(LogFault::name)
    }

    pub(crate) fn active() -> LogFault {
        LogFault::VARIANTS[usize::from(ACTIVE_FAULT.load(Ordering::Relaxed))]
    }

    /// Whether writes are reported as durable before any sync.
    pub(crate) fn skips_sync(self) -> bool {
        matches!(self, LogFault::NoSync | LogFault::LateSync)
    }

    /// Returns the action that the injected fault requires before a write or sync starts.
    pub(crate) fn before_write() -> FaultAction {
        let is_on = || trigger_file().is_some_and(|file| file.exists());
        match LogFault::active() {
            LogFault::Hang if is_on() => FaultAction::Delay { duration: HANG_POLL_INTERVAL, recheck: true },
            LogFault::Fail if is_on() => FaultAction::Error(io::Error::other("injected disk failure")),
            LogFault::Slow => {
                match trigger_file().and_then(|file| std::fs::read_to_string(file).ok()?.trim().parse().ok()) {
                    Some(ms) => FaultAction::Delay { duration: Duration::from_millis(ms), recheck: false },
                    None => FaultAction::Proceed,
                }
            }
            _ => FaultAction::Proceed,
        }
    }
}

/// See [`LogFault::before_write`].
pub(crate) enum FaultAction {
    Proceed,
    Error(io::Error),
    /// Wait for `duration`, then check the fault again if `recheck` is set, or else proceed.
    Delay {
        duration: Duration,
        recheck: bool,
    },
}

impl std::str::FromStr for LogFault {
    type Err = String;

    fn from_str(text: &str) -> Result<LogFault, String> {
        let fault = LogFault::VARIANTS.iter().copied().find(|fault| fault.name() == text);
        fault.ok_or_else(|| format!("unknown fault `{text}`; expected none, no-sync, late-sync, hang, fail or slow"))
    }
}
