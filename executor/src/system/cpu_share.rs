//! Lets background work share a CPU with a core in short slices.
//!
//! The kernel would run such work for milliseconds at a time, so the work yields after each slice. A core with little to
//! do returns the CPU soon, and the slices stay short. A saturated core keeps it, so the next slice is as long as the
//! work needs for its share. Without a competitor, a yield returns at once.

use std::cell::Cell;

use super::affinity::yield_cpu;
use super::clock::Stopwatch;

const SLICE_NANOS_MIN: u64 = 100_000;
/// Far above the kernel's own time slices, so that only the threads' nice values divide the CPU.
const SLICE_NANOS_MAX: u64 = 20_000_000;
/// The share of the blocking pool's background jobs.
const JOB_PERCENT: u64 = 25;

thread_local! {
    /// The start and the length of this thread's slice.
    static SLICE: Cell<Option<(Stopwatch, u64)>> = const { Cell::new(None) };
    pub(crate) static IN_BACKGROUND_JOB: Cell<bool> = const { Cell::new(false) };
}

/// Yields the CPU if this thread's slice has ended. `percent` returns its share of a contended CPU. Call it every few
/// microseconds, and never with a lock that a core may need.
#[inline]
pub fn share_cpu(percent: impl FnOnce() -> u64) {
    if SLICE.get().is_none_or(|(start, nanos)| start.nanos() >= nanos) {
        end_slice(percent());
    }
}

/// Calls [`share_cpu`] if this thread runs a pool job of the background class.
#[inline]
pub fn share_cpu_in_background() {
    if IN_BACKGROUND_JOB.get() {
        share_cpu(|| JOB_PERCENT);
    }
}

#[cold]
fn end_slice(percent: u64) {
    let away = Stopwatch::start();
    yield_cpu();
    SLICE.set(Some((Stopwatch::start(), next_slice(away.nanos(), percent))));
}

fn next_slice(away_nanos: u64, percent: u64) -> u64 {
    let earned = away_nanos.saturating_mul(percent).checked_div(100_u64.saturating_sub(percent));
    earned.unwrap_or(u64::MAX).clamp(SLICE_NANOS_MIN, SLICE_NANOS_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slices_are_short_unless_the_share_needs_more() {
        assert_eq!([0, 300_000, 3_000_000].map(|away| next_slice(away, 25)), [100_000, 100_000, 1_000_000]);
        assert_eq!([next_slice(u64::MAX, 10), next_slice(0, 100)], [SLICE_NANOS_MAX; 2]);
    }
}
