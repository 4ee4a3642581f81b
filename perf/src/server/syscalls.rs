//! Counts the system calls of other processes with the `raw_syscalls:sys_enter` tracepoint, because `/proc` counts
//! neither `recv` nor `io_uring_enter`. See perf_event_open(2).
//!
//! This requires root, or `perf_event_paranoid` below 1 and a readable tracefs. Tracing slows every system call, so it
//! runs outside measurement windows.

use std::ffi::CString;
use std::fs;
use std::io::{self, Read as _};
use std::os::fd::{AsRawFd as _, FromRawFd as _};

/// The tracepoint's ID file under each possible tracefs mount.
const IDS: [&str; 2] = [
    "/sys/kernel/tracing/events/raw_syscalls/sys_enter/id",
    "/sys/kernel/debug/tracing/events/raw_syscalls/sys_enter/id",
];

/// `PERF_TYPE_TRACEPOINT` and `PERF_FLAG_FD_CLOEXEC`.
const TYPE_TRACE_POINT: u32 = 2;
const FLAG_CLOSE_ON_EXEC: libc::c_ulong = 8;
/// `PERF_EVENT_IOC_SET_FILTER`.
const SET_FILTER: libc::Ioctl = libc::_IOW::<*const libc::c_char>(b'$' as u32, 6);

/// The first version of `struct perf_event_attr`, which every kernel accepts.
#[repr(C)]
#[derive(Default)]
struct EventAttributes {
    kind: u32,
    size: u32,
    config: u64,
    sample_period: u64,
    sample_type: u64,
    read_format: u64,
    flags: u64,
    wakeup_events: u32,
    breakpoint_type: u32,
    config_1: u64,
}

/// Counts the system calls of the threads that exist when it is opened.
pub(crate) struct SyscallCounter(Vec<fs::File>);

impl SyscallCounter {
    /// Starts counting. Returns `None` if tracing is not permitted or there is no process.
    pub(crate) fn open(pids: &[u32]) -> Option<SyscallCounter> {
        let id = IDS.iter().find_map(|path| fs::read_to_string(path).ok()?.trim().parse::<u64>().ok())?;
        let mut events = Vec::new();
        for pid in pids {
            for thread in procfs::process::Process::new(pid.cast_signed()).ok()?.tasks().ok()?.flatten() {
                events.push(open_event(id, thread.tid).ok()?);
            }
        }
        (!events.is_empty()).then_some(SyscallCounter(events))
    }

    /// Like [`open`](SyscallCounter::open), but counts only the system call with number `call`.
    pub(crate) fn open_for(pids: &[u32], call: libc::c_long) -> Option<SyscallCounter> {
        let (counter, filter) = (SyscallCounter::open(pids)?, CString::new(format!("id == {call}")).ok()?);
        // SAFETY: the descriptor is open, and `filter` outlives the call.
        let narrow = |event: &fs::File| unsafe { libc::ioctl(event.as_raw_fd(), SET_FILTER, filter.as_ptr()) } == 0;
        counter.0.iter().all(narrow).then_some(counter)
    }

    /// Returns the number of calls since [`open`](SyscallCounter::open).
    pub(crate) fn count(&mut self) -> u64 {
        let read = |event: &mut fs::File| {
            let mut number = [0; 8];
            event.read_exact(&mut number).map_or(0, |()| u64::from_ne_bytes(number))
        };
        self.0.iter_mut().map(read).sum()
    }
}

fn open_event(id: u64, thread: i32) -> io::Result<fs::File> {
    let attributes = EventAttributes {
        kind: TYPE_TRACE_POINT,
        size: size_of::<EventAttributes>() as u32,
        config: id,
        ..EventAttributes::default()
    };
    const ANY_CPU: i32 = -1;
    const NO_GROUP: i32 = -1;
    // SAFETY: `attributes` outlives the call, and its `size` field is correct.
    let event = unsafe {
        libc::syscall(libc::SYS_perf_event_open, &raw const attributes, thread, ANY_CPU, NO_GROUP, FLAG_CLOSE_ON_EXEC)
    };
    let event = i32::try_from(event).map_err(io::Error::other)?;
    if event < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the descriptor was just opened and has no other owner.
    Ok(unsafe { fs::File::from_raw_fd(event) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_own_system_calls_if_tracing_is_permitted() {
        let Some(mut counter) = SyscallCounter::open(&[std::process::id()]) else {
            test_support::skip("tracing is not permitted");
            return;
        };
        let mut of_another =
            SyscallCounter::open_for(&[std::process::id()], libc::SYS_reboot).expect("tracing is permitted");
        let (before, others) = (counter.count(), of_another.count());
        for _ in 0..100 {
            fs::metadata("/proc/self").expect("/proc is mounted");
        }
        assert!(counter.count() - before >= 100);
        assert_eq!(of_another.count(), others);
    }
}
