//! The disk bandwidth that all background work of a node shares.
//!
//! There is no limit while the Raft logs are fast. After a window in which most log writes were slow, the limit is cut to
//! a part of what background work has used. It grows again with each other window in which it is used, and finally
//! lapses. The further flushes and compactions are behind, the slower a log write may be. The same holds for a disk that
//! stays slow at the lowest limit, since background work is then not the cause.

use std::sync::Arc;
use std::time::Duration;

use base::Instant;
use parking_lot::Mutex;

const WINDOW: Duration = Duration::from_millis(200);
/// A window without a finished log write goes on for this long, because the writes may all be waiting.
const SILENT_WINDOW: Duration = Duration::from_secs(2);
/// A log write counts as slow from this duration without compaction debt, and from the second with the most.
const SLOW_WRITE: (Duration, Duration) = (Duration::from_millis(25), Duration::from_millis(150));
/// The time that a log write may take in addition for each byte: 100 MB/s.
const NANOS_PER_BYTE: u64 = 10;
/// Bytes per second that background work always gets, because the logs may be slow for another reason.
const RATE_MIN: u64 = 8 << 20;
const CUT_PERCENT: u64 = 70;
/// The limit grows by 1/N per window in which a quarter of it is used. If it grew between two bursts of compactions,
/// the second would fill the disk's queue before a window ends.
const GROWTH: u64 = 16;
/// Windows without a cut after which the limit lapses: five minutes.
const LAPSE_WINDOWS: u32 = 1500;
/// What each slow window at the lowest limit adds to the tolerance, and each window of fast writes takes off.
const TOLERANCE_STEP_PERCENT: u32 = 2;
/// How long a report of compaction debt counts.
const DEBT_LIFETIME: Duration = Duration::from_secs(3);

/// Slow writes in consecutive slow windows before a limit is set. Fewer may be one pause of the disk.
const SLOW_WRITES_MIN: u64 = 4;
/// For this many windows after a cut, any slow window cuts again.
const WARY_WINDOWS: u32 = 100;
/// Jobs take turns in pieces of this size, which is that of RocksDB's writes.
const PIECE_BYTES: u64 = 128 << 10;

/// While one exists, the node's flushes count against the budget but do not wait. They share RocksDB's threads.
#[derive(Clone, Debug, Default)]
pub struct UrgentFlush(Arc<()>);

/// A node's budget.
#[derive(Debug, Default)]
pub struct DiskBudget {
    state: Mutex<State>,
    urgency: UrgentFlush,
}

/// A shard's log writes since its last report.
#[derive(Debug, Default)]
pub struct LogDelays {
    writes: u64,
    /// The durations of those that may be slow, without the time for their size.
    long: Vec<Duration>,
}

impl LogDelays {
    /// Records a write that has waited for the disk for `waited`.
    pub fn record(&mut self, waited: Duration, bytes: u64) {
        let delay = waited.saturating_sub(Duration::from_nanos(bytes * NANOS_PER_BYTE));
        self.writes += 1;
        self.long.extend(Some(delay).filter(|delay| *delay >= SLOW_WRITE.0));
    }
}

#[derive(Debug, Default)]
struct State {
    configured: Option<u64>,
    ignores_logs: bool,
    automatic: Option<u64>,
    calm_windows: u32,
    /// The slow writes since the last calm window.
    slow_writes: u64,
    window: Window,
    /// The highest recent debt in percent, and when it expires.
    debt: (u32, Instant),
    /// Counts like debt.
    tolerance_percent: u32,
    /// When the limit will have covered the bytes taken so far, and when half of it will have covered those of flushes.
    paid_at: Instant,
    flushes_paid_at: Instant,
    bytes_total: u64,
}

#[derive(Debug, Default)]
struct Window {
    start: Instant,
    bytes: u64,
    writes: u64,
    /// Those that would be slow without debt and tolerance.
    long_writes: u64,
    slow_writes: u64,
}

impl DiskBudget {
    /// Sets an upper limit in bytes per second; 0 means none.
    pub fn set_limit(&self, rate: u64) {
        self.state.lock().configured = Some(rate).filter(|rate| *rate > 0);
    }

    /// Turns the automatic limit off, for Raft logs on another device. Call it before the first report.
    pub fn ignore_logs(&self) {
        self.state.lock().ignores_logs = true;
    }

    /// Returns the current limit in bytes per second.
    pub fn limit(&self) -> Option<u64> {
        self.state.lock().limit()
    }

    /// Returns the bytes that have been taken.
    pub fn bytes_total(&self) -> u64 {
        self.state.lock().bytes_total
    }

    /// Takes `bytes`, and waits for their turn.
    pub async fn pace(&self, bytes: u64) {
        for done in (0..bytes).step_by(PIECE_BYTES as usize) {
            let wait = self.take(executor::now(), PIECE_BYTES.min(bytes - done));
            if !wait.is_zero() {
                executor::sleep(wait).await;
            }
        }
    }

    /// Lets flushes run at full speed, because something waits for one.
    pub fn hurry_flushes(&self) -> UrgentFlush {
        self.urgency.clone()
    }

    /// Takes `bytes`, and returns the time until the limit has covered all earlier ones.
    pub fn take(&self, now: Instant, bytes: u64) -> Duration {
        self.state.lock().take(now, bytes)
    }

    /// Like [`take`](Self::take). Writes may wait for a flush, so flushes get half of the limit whatever else is queued.
    pub(crate) fn take_for_flush(&self, now: Instant, bytes: u64) -> Duration {
        let mut state = self.state.lock();
        if Arc::strong_count(&self.urgency.0) > 1 {
            let latest = state.paid_at.max(now + WINDOW);
            state.take(now, bytes);
            state.paid_at = state.paid_at.min(latest);
            return Duration::ZERO;
        }
        let wait = state.take(now, bytes).min(state.flushes_paid_at.since(now));
        state.flushes_paid_at = now + wait + 2 * state.time_for(bytes);
        wait
    }

    /// Reports a shard's log writes, and how far its flushes and compactions are behind. Returns `false` instead of
    /// waiting for another thread, which may have a low priority. The caller then reports these writes with its next.
    pub fn report(&self, now: Instant, delays: &LogDelays, debt_percent: u32) -> bool {
        let Some(mut state) = self.state.try_lock() else { return false };
        if state.ignores_logs {
            return true;
        }
        if debt_percent >= state.debt.0 || now >= state.debt.1 {
            state.debt = (debt_percent.min(100), now + DEBT_LIFETIME);
        }
        let slow = SLOW_WRITE.0 + (SLOW_WRITE.1 - SLOW_WRITE.0) * state.debt.0.max(state.tolerance_percent) / 100;
        state.window.long_writes += delays.long.len() as u64;
        state.window.writes += delays.writes;
        state.window.slow_writes += delays.long.iter().filter(|delay| **delay >= slow).count() as u64;
        state.close_window(now);
        true
    }
}

impl State {
    fn limit(&self) -> Option<u64> {
        self.configured.into_iter().chain(self.automatic).min()
    }

    fn time_for(&self, bytes: u64) -> Duration {
        self.limit().map_or(Duration::ZERO, |rate| Duration::from_secs_f64(bytes as f64 / rate as f64))
    }

    fn take(&mut self, now: Instant, bytes: u64) -> Duration {
        self.close_window(now);
        self.window.bytes += bytes;
        self.bytes_total += bytes;
        let start = if self.limit().is_some() { self.paid_at.max(now) } else { now };
        self.paid_at = start + self.time_for(bytes);
        start.since(now)
    }

    fn close_window(&mut self, now: Instant) {
        let length = now.since(self.window.start);
        if length < if self.window.writes == 0 { SILENT_WINDOW } else { WINDOW } {
            return;
        }
        let window = std::mem::replace(&mut self.window, Window { start: now, ..Window::default() });
        let used = (window.bytes as f64 / length.as_secs_f64()) as u64;
        self.slow_writes += window.slow_writes;
        if 2 * window.long_writes < window.writes {
            self.tolerance_percent = self.tolerance_percent.saturating_sub(TOLERANCE_STEP_PERCENT);
        }
        if 2 * window.slow_writes <= window.writes || used <= RATE_MIN / 2 {
            self.slow_writes = 0;
            let grow = |rate: u64| if used >= rate / 4 { rate + rate / GROWTH } else { rate };
            for _ in 0..(length.div_duration_f64(WINDOW) as u32).min(LAPSE_WINDOWS) {
                self.calm_windows = self.calm_windows.saturating_add(1);
                self.automatic = self.automatic.filter(|_| self.calm_windows < LAPSE_WINDOWS).map(grow);
            }
        } else if (self.automatic.is_some() && self.calm_windows < WARY_WINDOWS) || self.slow_writes >= SLOW_WRITES_MIN
        {
            let rate = used.min(self.automatic.unwrap_or(used)) / 100 * CUT_PERCENT;
            if rate <= RATE_MIN {
                self.tolerance_percent = (self.tolerance_percent + TOLERANCE_STEP_PERCENT).min(100);
            }
            (self.automatic, self.calm_windows) = (Some(rate.max(RATE_MIN)), 0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CHUNK: u64 = 128 << 10;

    fn at(millis: u64) -> Instant {
        Instant(millis * 1_000_000)
    }

    /// For a minute, a job writes at up to 131 MB/s with up to 32 MB queued at a disk of `disk_rate` MB/s, beside a log.
    /// Returns the job's MB/s, and the longest log write after the first five seconds.
    fn run(budget: &DiskBudget, disk_rate: u64, debt_percent: u32) -> (u64, Duration) {
        let (mut free_at, mut job_at, mut log, mut longest) = (at(0), at(0), (at(0), Duration::ZERO), Duration::ZERO);
        let time_for = |bytes: u64| Duration::from_micros(bytes / disk_rate);
        for now in (0..60_000).map(at) {
            if now >= job_at && free_at.since(now) < time_for(32_000_000) {
                free_at = free_at.max(now) + time_for(CHUNK);
                job_at = now + budget.take(now, CHUNK);
            }
            if now >= log.0 {
                let mut delays = LogDelays::default();
                delays.record(log.1, 4096);
                budget.report(now, &delays, debt_percent);
                log = (free_at, free_at.since(now));
                longest = if now < at(5000) { log.1 } else { longest.max(log.1) };
            }
        }
        (budget.bytes_total() / 60_000_000, longest)
    }

    #[test]
    fn a_slow_disk_stays_busy_with_a_short_queue() {
        let [(calm_rate, calm_wait), (rate, wait)] = [0, 100].map(|debt| run(&DiskBudget::default(), 50, debt));
        assert!(calm_rate >= 35 && calm_wait < Duration::from_millis(200), "{calm_rate}, {calm_wait:?}");
        assert!(rate >= 35 && calm_wait < wait && wait < Duration::from_millis(500), "{rate}, {wait:?}");
    }

    #[test]
    fn a_fast_disk_gets_only_the_configured_limit() {
        for (limit, expected) in [(0, 131), (20_000_000, 20)] {
            let budget = DiskBudget::default();
            budget.set_limit(limit);
            assert_eq!(run(&budget, 500, 0).0, expected);
        }
    }

    #[test]
    fn slow_logs_on_another_device_set_no_limit() {
        let budget = DiskBudget::default();
        budget.ignore_logs();
        run(&budget, 50, 0);
        assert_eq!(budget.limit(), None);
        budget.set_limit(RATE_MIN);
        assert_eq!(budget.limit(), Some(RATE_MIN));
    }

    #[test]
    fn the_limit_has_a_floor_and_lapses() {
        let (budget, mut delays) = (DiskBudget::default(), LogDelays::default());
        delays.record(Duration::from_secs(1), 0);
        for now in (0..5000).step_by(100).map(at) {
            budget.take(now, 4 << 20);
            budget.report(now, &delays, 0);
            assert_eq!(budget.limit().is_some(), now >= at(400));
        }
        assert_eq!(budget.limit(), Some(RATE_MIN));
        budget.report(at(5000), &LogDelays::default(), 0);
        for (millis, limit) in [(25_000, Some(RATE_MIN)), (305_000, None)] {
            budget.report(at(millis), &LogDelays::default(), 0);
            assert_eq!(budget.limit(), limit, "an unused limit stays until it lapses");
        }
        assert_eq!(budget.take(at(305_000), 1), Duration::ZERO);
    }

    #[test]
    fn flushes_overtake_other_work_at_half_the_limit() {
        let budget = DiskBudget::default();
        budget.set_limit(100);
        budget.take(at(0), 1000);
        assert_eq!([(); 3].map(|()| budget.take_for_flush(at(0), 100).as_secs()), [0, 2, 4]);
        assert_eq!(budget.take(at(0), 1).as_secs(), 13);
        let _urgency = budget.hurry_flushes();
        assert_eq!(budget.take_for_flush(at(0), 100), Duration::ZERO);
    }

    #[test]
    fn a_constant_latency_does_not_keep_the_limit_at_its_floor() {
        let budget = DiskBudget::default();
        let limit_after = |period: std::ops::Range<u64>, latency| {
            let mut delays = LogDelays::default();
            delays.record(Duration::from_millis(latency), 0);
            for now in period.step_by(50).map(at) {
                budget.take(now, 1 << 20);
                budget.report(now, &delays, 0);
            }
            budget.limit()
        };
        assert!(limit_after(0..30_000, 40) >= Some(80 << 20), "four times the demand");
        assert_eq!(limit_after(30_000..330_000, 40), None);
        assert_eq!(limit_after(330_000..333_000, 1), None);
        assert_eq!(limit_after(333_000..334_000, 40), Some(RATE_MIN));
    }

    #[test]
    fn one_pause_long_after_a_cut_changes_nothing() {
        let (budget, mut delays) = (DiskBudget::default(), LogDelays::default());
        budget.state.lock().automatic = Some(100 << 20);
        budget.take(at(30_000), 2 << 20);
        delays.record(Duration::from_secs(1), 0);
        budget.report(at(30_200), &delays, 0);
        assert_eq!(budget.limit(), Some(100 << 20));
    }

    #[test]
    fn the_raft_loop_does_not_wait_for_a_background_thread() {
        let budget = DiskBudget::default();
        let background = budget.state.lock();
        drop(budget.hurry_flushes());
        assert!(!budget.report(at(0), &LogDelays::default(), 0));
        drop(background);
        assert!(budget.report(at(0), &LogDelays::default(), 0));
    }
}
