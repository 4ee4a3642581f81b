//! The typical duration of a node's Raft log writes, by which it compares its disk with those of other stores.

use std::collections::VecDeque;
use std::time::Duration;

use base::Instant;

/// The latency is the median of this many windows with writes, so that a burst or a pause does not count.
const WINDOWS: usize = 9;
/// A window counts for this many times its length. An idle node thus forgets that it was slow.
const LIFETIME_WINDOWS: u32 = 60;
/// A disk is slow if its writes take this long, and [`SLOW_FACTOR`] times as long as another's.
const SLOW_MIN: Duration = Duration::from_millis(50);
const SLOW_FACTOR: u32 = 4;

/// Some log writes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LogWrites {
    pub(crate) count: u32,
    pub(crate) total: Duration,
}

impl LogWrites {
    pub(crate) fn plus(self, other: LogWrites) -> LogWrites {
        LogWrites { count: self.count.saturating_add(other.count), total: self.total + other.total }
    }
}

#[derive(Default)]
pub(super) struct LogLatency {
    current: LogWrites,
    window_end: Instant,
    /// The end and the mean of recent windows.
    windows: VecDeque<(Instant, Duration)>,
}

impl LogLatency {
    pub(super) fn record(&mut self, writes: LogWrites, window: Duration, now: Instant) {
        self.current = self.current.plus(writes);
        if now < self.window_end {
            return;
        }
        let LogWrites { count, total } = std::mem::take(&mut self.current);
        self.windows.extend(total.checked_div(count).map(|mean| (now, mean)));
        self.windows.drain(..self.windows.len().saturating_sub(WINDOWS));
        self.windows.retain(|(end, _)| now.since(*end) < window * LIFETIME_WINDOWS);
        self.window_end = now + window;
    }

    /// Returns `None` after too few writes.
    pub(super) fn typical(&self) -> Option<Duration> {
        let mut means: Vec<Duration> = self.windows.iter().map(|(_, mean)| *mean).collect();
        means.sort_unstable();
        means.into_iter().nth_back(WINDOWS / 2)
    }
}

/// Returns whether a disk with the latency `own` is slow compared with one that has `other`.
pub(super) fn is_much_slower(own: Duration, other: Duration) -> bool {
    own >= SLOW_MIN.max(other.saturating_mul(SLOW_FACTOR))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_latency_follows_most_windows_and_is_forgotten_without_writes() {
        let (mut latency, mut now, window) = (LogLatency::default(), Instant(0), Duration::from_secs(1));
        for (windows, count, millis, expected) in
            [(4, 2, 1, None), (20, 2, 1, Some(1)), (4, 1, 300, Some(1)), (1, 3, 300, Some(300)), (60, 0, 0, None)]
        {
            for _ in 0..windows {
                now = now + window;
                latency.record(LogWrites { count, total: count * Duration::from_millis(millis) }, window, now);
            }
            assert_eq!(latency.typical(), expected.map(Duration::from_millis));
        }
    }
}
