//! The rate of log writes that the shards of a node share.
//!
//! Each shard writes as soon as it can, so many shards can use up a disk's operations and leave none for reads. Small
//! writes then queue: several are in flight, and most take far longer than the disk's best. After a window like that,
//! the logs are limited to a share of the rate that they have reached, and each write carries more. The limit lapses
//! after a while. It is derived only from windows without one, so a wrong guess cannot lower it step by step.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use base::Instant;
use parking_lot::Mutex;

/// Larger writes are limited by bandwidth. They neither count nor wait.
pub(crate) const SMALL_WRITE_BYTES: usize = 128 << 10;
const WINDOW: Duration = Duration::from_millis(100);
/// A shard reports its writes at most this often, which keeps the lock off the path of a fast disk.
const REPORT_INTERVAL: Duration = Duration::from_millis(2);
/// A write has queued if it has taken twice the disk's best time and this much more.
const QUEUE_DELAY: Duration = Duration::from_millis(1);
/// The best time is that of the current period of this length, or of the last.
const BEST_PERIOD: Duration = Duration::from_secs(600);
/// With fewer writes in flight on average, or fewer in a window, the disk is slow for another reason.
const IN_FLIGHT_MIN: u32 = 4;
const WRITES_MIN: u32 = 40;
const SHARE_PERCENT: u32 = 60;
/// The duration of a limit doubles from two windows up to this.
const HOLD_MAX: Duration = Duration::from_secs(3);
/// No write waits for longer, because its shard handles no message meanwhile.
const WAIT_MAX: Duration = Duration::from_millis(50);

/// The durations of one shard's small writes since its last report.
#[derive(Default)]
pub(crate) struct WriteSamples {
    durations: Vec<(Duration, Duration)>,
    reported_at: Instant,
}

/// A node's budget. The atomics are in nanoseconds.
#[derive(Default)]
pub(crate) struct LogBudget {
    /// The time between two writes, until `limited_until`.
    interval: AtomicU64,
    limited_until: AtomicU64,
    next_write: AtomicU64,
    observer: Mutex<Observer>,
}

#[derive(Default)]
struct Observer {
    window: Window,
    best: [Option<Duration>; 2],
    period_end: Instant,
    hold: Duration,
}

#[derive(Default)]
struct Window {
    start: Instant,
    writes: u32,
    queued: u32,
    total: Duration,
}

impl LogBudget {
    /// Returns when a write may start, if there is a limit. A `fixed_rate` other than 0 replaces the automatic limit.
    pub(crate) fn reserve(&self, now: Instant, fixed_rate: u64) -> Option<Instant> {
        let automatic =
            || (now.0 < self.limited_until.load(Ordering::Relaxed)).then(|| self.interval.load(Ordering::Relaxed));
        let interval = 1_000_000_000_u64.checked_div(fixed_rate).or_else(automatic)?;
        let start = |next: u64| next.clamp(now.0, (now + WAIT_MAX).0);
        let next =
            self.next_write.try_update(Ordering::Relaxed, Ordering::Relaxed, |next| Some(start(next) + interval));
        next.ok().map(|next| Instant(start(next)))
    }

    /// Records a small write that has ended `now`. Its core has worked for `busy` of that time, which may have delayed
    /// the completion.
    pub(crate) fn record(&self, samples: &mut WriteSamples, took: Duration, busy: Duration, now: Instant) {
        samples.durations.push((took, busy));
        if now.since(samples.reported_at) < REPORT_INTERVAL {
            return;
        }
        // While another core reports, the samples wait for the next write.
        let Some(mut observer) = self.observer.try_lock() else { return };
        samples.reported_at = now;
        samples.durations.drain(..).for_each(|(took, busy)| observer.add(took, busy, now));
        if let Some(interval) = observer.close_window(now) {
            self.interval.store(interval.as_nanos() as u64, Ordering::Relaxed);
            self.limited_until.store((now + observer.hold).0, Ordering::Relaxed);
        }
    }
}

impl Observer {
    fn add(&mut self, took: Duration, busy: Duration, now: Instant) {
        if now >= self.period_end {
            (self.best, self.period_end) = ([None, self.best[0]], now + BEST_PERIOD);
        }
        self.best[0] = Some(self.best[0].map_or(took, |best| best.min(took)));
        if now >= self.window.start {
            self.window.writes += 1;
            self.window.queued +=
                u32::from(self.best.iter().flatten().any(|best| took > 2 * *best + QUEUE_DELAY + busy));
            self.window.total += took;
        }
    }

    /// Ends a window that is due. If its writes have queued, returns the interval that applies until the next one.
    fn close_window(&mut self, now: Instant) -> Option<Duration> {
        let Window { start, writes, queued, total } = self.window;
        let length = Some(now.since(start)).filter(|length| *length >= WINDOW)?;
        let is_scarce = writes >= WRITES_MIN && queued >= writes / 4 * 3 && total >= length * IN_FLIGHT_MIN;
        self.hold = if is_scarce { (2 * self.hold).clamp(2 * WINDOW, HOLD_MAX) } else { Duration::ZERO };
        // The writes that have been told to wait must be over before the next window.
        self.window = Window { start: if is_scarce { now + self.hold + WAIT_MAX } else { now }, ..Window::default() };
        is_scarce.then(|| length * 100 / SHARE_PERCENT / writes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the writes per second of `shards` that always have records. `disk` maps a write's start to its end, in
    /// microseconds.
    fn rate(shards: usize, fixed_rate: u64, mut disk: impl FnMut(u64) -> u64) -> u64 {
        let (budget, mut writes) = (LogBudget::default(), 0);
        let mut shards: Vec<_> = (0..shards).map(|_| (Instant(0), None, WriteSamples::default())).collect();
        while let Some((now, took, samples)) =
            shards.iter_mut().min_by_key(|shard| shard.0).filter(|shard| shard.0.0 < 20_000_000_000)
        {
            took.iter().for_each(|took| budget.record(samples, *took, Duration::ZERO, *now));
            let start = budget.reserve(*now, fixed_rate).unwrap_or(*now);
            *now = Instant(disk(start.0 / 1000) * 1000);
            (*took, writes) = (Some(now.since(start)), writes + 1);
        }
        writes / 20
    }

    #[test]
    fn logs_leave_a_third_of_scarce_operations() {
        for shards in [16, 64] {
            let mut free_at = 0;
            let rate = rate(shards, 0, |start| {
                free_at = start.max(free_at) + 333;
                free_at + 600
            });
            assert!((1700..2000).contains(&rate), "{rate} with {shards} shards");
        }
    }

    #[test]
    fn a_disk_without_a_queue_gets_only_a_fixed_limit() {
        assert_eq!(rate(16, 0, |start| start + 500), 32_000);
        assert_eq!(rate(16, 0, |start| start + 5000), 3200);
        assert_eq!(rate(16, 1000, |start| start + 500), 1000);
        let with_pauses = |start| start + if start % 1_000_000 == 500_000 { 101_000 } else { 1000 };
        assert_eq!(rate(16, 0, with_pauses), 14_400);
    }

    #[test]
    fn a_disk_that_has_become_slow_keeps_most_of_its_rate() {
        assert!(rate(32, 0, |start| start + if start == 0 { 100 } else { 4000 }) >= 8000 * 6 / 10);
    }

    #[test]
    fn busy_cores_are_not_taken_for_a_queue() {
        for (busy_millis, is_limited) in [(0, true), (3, false)] {
            let mut observer = Observer::default();
            observer.add(Duration::from_micros(50), Duration::ZERO, Instant(0));
            (0..500)
                .for_each(|_| observer.add(Duration::from_millis(3), Duration::from_millis(busy_millis), Instant(0)));
            assert_eq!(observer.close_window(Instant(0) + WINDOW).is_some(), is_limited);
        }
    }

    #[test]
    fn samples_are_kept_while_another_core_reports() {
        let (budget, mut samples) = (LogBudget::default(), WriteSamples::default());
        let mut write = || budget.record(&mut samples, QUEUE_DELAY, Duration::ZERO, Instant(0) + REPORT_INTERVAL);
        let other = budget.observer.lock();
        write();
        drop(other);
        write();
        assert_eq!(budget.observer.lock().window.writes, 2);
    }
}
