//! The kernel's clocks, and a cheaper one for timing polls.

use std::sync::OnceLock;

pub(crate) fn monotonic_nanos() -> u64 {
    read_clock(libc::CLOCK_MONOTONIC)
}

pub(crate) fn read_clock(clock: libc::clockid_t) -> u64 {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` is valid for writes.
    let result = unsafe { libc::clock_gettime(clock, &raw mut time) };
    assert_eq!(result, 0, "this clock exists on every Linux since 2.6.39");
    (time.tv_sec as u64).wrapping_mul(1_000_000_000).wrapping_add(time.tv_nsec as u64)
}

/// Times short intervals on one thread. It reads the CPU's time-stamp counter if that is invariant: 16 ns per reading
/// against 44 ns for `clock_gettime` on a virtual machine.
#[derive(Clone, Copy)]
pub(crate) struct Stopwatch(u64);

impl Stopwatch {
    pub(crate) fn start() -> Stopwatch {
        Stopwatch(ticks())
    }

    pub(crate) fn nanos(self) -> u64 {
        to_nanos(ticks().saturating_sub(self.0))
    }
}

#[cfg(target_arch = "x86_64")]
fn ticks() -> u64 {
    match scale() {
        // SAFETY: the instruction exists on every x86-64 CPU and has no side effects.
        Some(_) => unsafe { std::arch::x86_64::_rdtsc() },
        None => monotonic_nanos(),
    }
}

#[cfg(not(target_arch = "x86_64"))]
fn ticks() -> u64 {
    monotonic_nanos()
}

fn to_nanos(ticks: u64) -> u64 {
    match scale() {
        Some(scale) => ((u128::from(ticks) * u128::from(scale)) >> 32) as u64,
        None => ticks,
    }
}

/// Returns nanoseconds per tick of the time-stamp counter, times 2^32, or `None` if the counter is unusable.
fn scale() -> Option<u64> {
    static SCALE: OnceLock<Option<u64>> = OnceLock::new();
    *SCALE.get_or_init(calibrate)
}

/// Calibrates the time-stamp counter. Called before the first task runs.
pub(crate) fn prepare() {
    scale();
}

#[cfg(target_arch = "x86_64")]
fn calibrate() -> Option<u64> {
    const INVARIANT: u32 = 1 << 8;
    let highest = std::arch::x86_64::__cpuid(0x8000_0000).eax;
    if highest < 0x8000_0007 || std::arch::x86_64::__cpuid(0x8000_0007).edx & INVARIANT == 0 {
        return None;
    }
    let read = || {
        // SAFETY: the instruction exists on every x86-64 CPU and has no side effects.
        (monotonic_nanos(), unsafe { std::arch::x86_64::_rdtsc() })
    };
    let from = read();
    // Two milliseconds give a precision of about one part in ten thousand.
    let to = loop {
        let to = read();
        if to.0 - from.0 >= 2_000_000 {
            break to;
        }
        std::hint::spin_loop();
    };
    let ticks = to.1.checked_sub(from.1).filter(|ticks| *ticks > 0)?;
    u64::try_from((u128::from(to.0 - from.0) << 32) / u128::from(ticks)).ok()
}

#[cfg(not(target_arch = "x86_64"))]
fn calibrate() -> Option<u64> {
    None
}
