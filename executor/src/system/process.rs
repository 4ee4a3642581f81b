//! Process control and resource limits.

use std::io;

use super::cgroup::Cgroups;

/// Makes the kernel send SIGTERM to this process when its parent exits for any reason.
///
/// # Errors
/// Returns the OS error, or an error if the parent has already exited.
pub fn die_with_parent() -> io::Result<()> {
    // SAFETY: no pointer is involved.
    let parent = unsafe { libc::getppid() };
    // SAFETY: the option takes an integer argument.
    if unsafe { libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGTERM as libc::c_ulong, 0, 0, 0) } != 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: no pointer is involved.
    if unsafe { libc::getppid() } != parent || parent == 1 {
        return Err(io::Error::other("the parent process has already exited"));
    }
    Ok(())
}

/// Keeps the kernel from writing this process's memory to a core dump.
pub fn disable_core_dumps() {
    let limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: `limit` is valid during the call, and lowering a limit cannot fail.
    unsafe { libc::setrlimit(libc::RLIMIT_CORE, &raw const limit) };
    // A dump that is piped to a program ignores the limit. This leaves all mappings out of it.
    if let Err(error) = std::fs::write("/proc/self/coredump_filter", "0") {
        tracing::warn!(%error, "failed to exclude memory from core dumps");
    }
}

/// Sends SIGTERM to another process. Does nothing if the process has already exited.
pub fn terminate(pid: u32) {
    if let Ok(pid) = libc::pid_t::try_from(pid) {
        // SAFETY: no pointer is involved.
        unsafe { libc::kill(pid, libc::SIGTERM) };
    }
}

/// Returns the memory available to this process: the machine's, or the cgroup's limit if that is lower.
pub fn memory_bytes() -> u64 {
    // SAFETY: no pointer is involved.
    let (pages, page) = unsafe { (libc::sysconf(libc::_SC_PHYS_PAGES), libc::sysconf(libc::_SC_PAGESIZE)) };
    let machine = u64::try_from(pages).unwrap_or(0).saturating_mul(u64::try_from(page).unwrap_or(0));
    machine.min(Cgroups::current().memory_bytes().unwrap_or(u64::MAX))
}

/// Returns the resident set size of this process, or 0 without `/proc`.
pub(crate) fn resident_bytes() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let kib = status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.split_whitespace().next()?.parse().ok());
    kib.unwrap_or(0u64) << 10
}

/// Raises the soft limit on open files to the hard limit, and returns the limit in effect.
pub fn raise_open_files_limit() -> u64 {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: `limit` is valid for writes.
    if unsafe { libc::getrlimit(libc::RLIMIT_NOFILE, &raw mut limit) } != 0 {
        return 1024;
    }
    let raised = libc::rlimit { rlim_cur: limit.rlim_max, ..limit };
    // SAFETY: `raised` is a valid limit, no higher than the process may set.
    match unsafe { libc::setrlimit(libc::RLIMIT_NOFILE, &raw const raised) } {
        0 => raised.rlim_cur,
        _ => limit.rlim_cur,
    }
}

/// Returns the number of CPUs in the affinity mask, which a cgroup's cpuset restricts. At least 1.
pub fn allowed_cpus() -> usize {
    super::affinity::CpuSet::allowed().cpus().len().max(1)
}

/// Returns [`allowed_cpus`], or the cgroup's CPU quota if that is lower. At least 1.
pub fn usable_cpus() -> usize {
    allowed_cpus().min(Cgroups::current().cpus().unwrap_or(usize::MAX))
}
