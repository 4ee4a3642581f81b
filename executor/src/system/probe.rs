//! Start-up checks for io_uring and `O_DIRECT`, with a remedy for each failure.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

use io_uring::{IoUring, opcode};

use super::direct_file::BUFFERED_ALLOWED;
use super::filesystem::{self, NoDirectIo};
use super::mounts::{self, UnfitPlace};
use super::ring_setup::{self, RingMode};
use crate::types::{Io, IoChoice, IoKind};

/// glommio refuses to start with a lower `RLIMIT_MEMLOCK`. Other rings are tried, since not all kernels charge them.
const MEMLOCK_MIN: u64 = 512 << 10;
const RAISE_MEMLOCK: &str =
    "Raise it: `ulimit -l 8192`, LimitMEMLOCK=8M in a systemd unit, or --ulimit memlock=8388608 for docker";

/// The opcodes that [`RingMode::Basic`] uses.
const BASIC_OPERATIONS: &[u8] = &[
    opcode::Accept::CODE,
    opcode::AsyncCancel::CODE,
    opcode::Connect::CODE,
    opcode::Fsync::CODE,
    opcode::Read::CODE,
    opcode::Recv::CODE,
    opcode::Send::CODE,
    opcode::Timeout::CODE,
    opcode::Write::CODE,
];

/// The opcodes that glommio 0.9 requires. It exits the process at start-up if one is missing.
const GLOMMIO_OPERATIONS: &[u8] =
    &[0, 1, 2, 3, 4, 5, 6, 7, 9, 10, 11, 12, 13, 14, 15, 16, 17, 18, 19, 21, 22, 23, 26, 27];

/// A failed start-up check, with its remedy.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the field names say it all")]
pub enum PreflightError {
    /// io_uring was requested but is unavailable.
    #[error(
        "io_uring cannot be used: {problem}. {remedy}. Or choose epoll (--io epoll), or let basalt choose (--io auto)"
    )]
    Uring { problem: String, remedy: String },
    /// The data directory's filesystem does not support `O_DIRECT`.
    #[error(transparent)]
    NoDirectIo(NoDirectIo),
    /// The data directory is in memory.
    #[error(transparent)]
    Unfit(#[from] UnfitPlace),
    /// The data directory is not writable.
    #[error("cannot create files in {}", dir.display())]
    DataDir { dir: PathBuf, source: io::Error },
}

/// Selects the I/O backend and checks that log files can be written in `data_dir`, which must exist.
///
/// Makes a few system calls, starts no thread and leaves no file behind.
///
/// # Errors
/// Returns the failed check and its remedy. With [`IoChoice::Auto`], unavailable io_uring is not an error;
/// [`Io::reason`] reports it instead.
pub fn preflight(choice: IoChoice, data_dir: Option<&Path>) -> Result<Io, PreflightError> {
    let Selected { kind, reason, .. } = select(choice)?;
    let direct_files = data_dir.map_or(Ok(true), check_data_dir)?;
    Ok(Io { kind, reason, direct_files })
}

/// The backend selected for an [`IoChoice`] on this machine.
#[derive(Clone)]
pub(crate) struct Selected {
    pub(crate) kind: IoKind,
    /// Only meaningful with [`IoKind::Uring`].
    pub(crate) mode: RingMode,
    pub(crate) reason: String,
}

/// Tries the full ring, then the basic ring, then epoll, as far as `choice` allows.
pub(crate) fn select(choice: IoChoice) -> Result<Selected, PreflightError> {
    let selected = |kind, mode, reason: &str| Ok(Selected { kind, mode, reason: reason.to_owned() });
    let operations = match choice {
        IoChoice::Epoll => return selected(IoKind::Epoll, RingMode::Basic, "epoll was requested"),
        IoChoice::Glommio => GLOMMIO_OPERATIONS,
        IoChoice::Auto | IoChoice::Uring | IoChoice::UringBasic => BASIC_OPERATIONS,
    };
    let limit = if choice == IoChoice::Glommio { check_memlock(memlock_limit()) } else { Ok(()) };
    match (limit.and_then(|()| check_uring(operations)), choice) {
        (Err(Unavailable { problem, remedy }), IoChoice::Auto) => {
            selected(IoKind::Epoll, RingMode::Basic, &format!("io_uring cannot be used: {problem}. {remedy}"))
        }
        (Err(Unavailable { problem, remedy }), _) => Err(PreflightError::Uring { problem, remedy }),
        (Ok(()), IoChoice::Glommio) => selected(IoKind::Glommio, RingMode::Basic, "glommio was requested and works"),
        (Ok(()), IoChoice::UringBasic) => {
            selected(IoKind::Uring, RingMode::Basic, "io_uring with basic operations was requested and works")
        }
        (Ok(()), _) => match ring_setup::check_full() {
            Ok(()) if choice == IoChoice::Auto => selected(IoKind::Uring, RingMode::Full, "io_uring works"),
            Ok(()) => selected(IoKind::Uring, RingMode::Full, "io_uring was requested and works"),
            Err(cause) => {
                let reason =
                    format!("io_uring works with basic operations only, since {cause}. Linux 6.1 has all features");
                selected(IoKind::Uring, RingMode::Basic, &reason)
            }
        },
    }
}

/// Returns the next backend that `choice` allows after a core has `failed` to start on one.
pub(crate) fn fall_back(choice: IoChoice, failed: &Selected, error: &io::Error) -> Option<Selected> {
    let (kind, outcome) = match (failed.kind, failed.mode, choice) {
        (IoKind::Uring, RingMode::Full, _) => (IoKind::Uring, "works with basic operations only"),
        (IoKind::Uring, RingMode::Basic, IoChoice::Auto) => (IoKind::Epoll, "cannot be used"),
        _ => return None,
    };
    Some(Selected { kind, mode: RingMode::Basic, reason: format!("io_uring {outcome}: {error}") })
}

fn check_data_dir(dir: &Path) -> Result<bool, PreflightError> {
    mounts::refuse_memory(dir)?;
    match filesystem::has_direct_io(dir) {
        Ok(false) if !BUFFERED_ALLOWED.load(Ordering::Relaxed) => Err(PreflightError::NoDirectIo(NoDirectIo::new(dir))),
        Ok(direct) => Ok(direct),
        Err(source) => Err(PreflightError::DataDir { dir: dir.to_owned(), source }),
    }
}

/// The reason why io_uring is unavailable.
#[derive(Debug, PartialEq, Eq)]
struct Unavailable {
    problem: String,
    remedy: String,
}

impl Unavailable {
    fn new(problem: impl Into<String>, remedy: impl Into<String>) -> Unavailable {
        Unavailable { problem: problem.into(), remedy: remedy.into() }
    }
}

fn check_uring(operations: &[u8]) -> Result<(), Unavailable> {
    let ring = ring_setup::create(RingMode::Basic, 2, 4).map_err(|error| {
        let sysctl = std::fs::read_to_string("/proc/sys/kernel/io_uring_disabled").ok();
        explain_setup(&error, sysctl.as_deref().map(str::trim))
    })?;
    check_operations(&ring, operations)
}

pub(crate) fn memlock_limit() -> u64 {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: `limit` is valid for writes.
    match unsafe { libc::getrlimit(libc::RLIMIT_MEMLOCK, &raw mut limit) } {
        0 => limit.rlim_cur,
        _ => 0,
    }
}

fn check_memlock(limit: u64) -> Result<(), Unavailable> {
    if limit >= MEMLOCK_MIN {
        return Ok(());
    }
    Err(Unavailable::new(
        format!("the locked memory limit is {} KiB, and 512 KiB are needed", limit >> 10),
        RAISE_MEMLOCK,
    ))
}

/// Adds the remedy to the error of a core's ring, which may exceed a limit that the probe's small ring did not.
pub(crate) fn explain_ring_error(error: io::Error) -> io::Error {
    let Unavailable { problem, remedy } = explain_setup(&error, None);
    io::Error::new(error.kind(), format!("{problem}. {remedy}. Or choose epoll (--io epoll)"))
}

/// Explains a failure of `io_uring_setup`. `sysctl` is the value of `kernel.io_uring_disabled`, if the kernel has it.
fn explain_setup(error: &io::Error, sysctl: Option<&str>) -> Unavailable {
    match (error.raw_os_error(), sysctl) {
        (Some(libc::ENOSYS), _) => Unavailable::new(
            "the kernel has no io_uring",
            "Use Linux 5.8 or newer, built with CONFIG_IO_URING; some sandboxes hide it",
        ),
        (Some(libc::EPERM), Some("2")) => Unavailable::new(
            "the sysctl kernel.io_uring_disabled is 2, which disables it for all processes",
            "Allow it: `sysctl -w kernel.io_uring_disabled=0`",
        ),
        (Some(libc::EPERM), Some("1")) => Unavailable::new(
            "the sysctl kernel.io_uring_disabled is 1, which disables it for processes outside the group in \
             kernel.io_uring_group",
            "Allow it: `sysctl -w kernel.io_uring_disabled=0`, or add the user to that group",
        ),
        (Some(libc::EPERM | libc::EACCES), _) => Unavailable::new(
            "the kernel forbids it (EPERM), most likely through a seccomp filter such as Docker's default one",
            "Allow io_uring_setup, io_uring_enter and io_uring_register in the filter (docker: --security-opt \
             seccomp=FILE, or seccomp=unconfined to try)",
        ),
        (Some(libc::ENOMEM), _) => Unavailable::new(
            "the kernel has no memory for a ring (ENOMEM), most likely because of the locked memory limit",
            RAISE_MEMLOCK,
        ),
        (Some(libc::EMFILE | libc::ENFILE), _) => {
            Unavailable::new("no file descriptor is left", "Raise the limit: `ulimit -n 65536`")
        }
        _ => Unavailable::new(format!("io_uring_setup failed: {error}"), "Check whether a security module blocks it"),
    }
}

fn check_operations(ring: &IoUring, operations: &[u8]) -> Result<(), Unavailable> {
    let remedy = "Use Linux 5.8 or newer";
    match ring_setup::missing_operation(ring, operations) {
        Err(error) if matches!(error.raw_os_error(), Some(libc::EPERM | libc::EACCES)) => {
            Err(explain_setup(&error, None))
        }
        Err(error) => Err(Unavailable::new(format!("the kernel cannot list its operations: {error}"), remedy)),
        Ok(Some(missing)) => Err(Unavailable::new(format!("the kernel lacks operation {missing}"), remedy)),
        Ok(None) if !ring.params().is_feature_nodrop() || !ring.params().is_feature_fast_poll() => {
            Err(Unavailable::new("the kernel may drop completions, or needs a thread for each waiting socket", remedy))
        }
        Ok(None) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn explained(errno: i32, sysctl: Option<&str>) -> String {
        let Unavailable { problem, remedy } = explain_setup(&io::Error::from_raw_os_error(errno), sysctl);
        format!("{problem}. {remedy}")
    }

    #[test]
    fn each_io_uring_setup_error_has_a_remedy() {
        let by_sysctl = explained(libc::EPERM, Some("2"));
        assert!(by_sysctl.contains("kernel.io_uring_disabled is 2") && by_sysctl.contains("sysctl -w"), "{by_sysctl}");
        let by_group = explained(libc::EPERM, Some("1"));
        assert!(by_group.contains("kernel.io_uring_group"), "{by_group}");
        let by_filter = explained(libc::EPERM, Some("0"));
        assert!(by_filter.contains("seccomp") && by_filter.contains("docker"), "{by_filter}");
        assert_eq!(by_filter, explained(libc::EPERM, None));
        assert!(explained(libc::ENOSYS, None).contains("5.8"));
        assert!(explained(libc::ENOMEM, None).contains("ulimit -l"));
        assert!(explained(libc::EMFILE, None).contains("ulimit -n"));
        assert!(explained(libc::EIO, None).contains("io_uring_setup failed"));
    }

    #[test]
    fn locked_memory_of_512_kib_suffices() {
        assert_eq!(check_memlock(512 << 10), Ok(()));
        let Unavailable { problem, remedy } = check_memlock((512 << 10) - 1).expect_err("too little");
        assert!(problem.contains("511 KiB") && remedy.contains("LimitMEMLOCK"), "{problem}: {remedy}");
    }

    #[test]
    fn a_missing_data_directory_is_an_error() {
        let error = preflight(IoChoice::Epoll, Some(Path::new("/nonexistent/dir"))).expect_err("no directory");
        assert!(error.to_string().contains("/nonexistent/dir"));
    }

    #[test]
    fn a_filesystem_without_direct_io_is_named() {
        let error = NoDirectIo { dir: "/data".into(), filesystem: "tmpfs".to_owned() };
        assert!(error.to_string().contains("/data (tmpfs) has no O_DIRECT"));
        let proc = filesystem::name(Path::new("/proc"));
        assert!(proc.contains("type 0x9fa0"), "{proc}");
    }
}
