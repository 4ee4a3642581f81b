//! The clocks that measure the leader lease, and the steady clock used for timestamps and TTLs.

use base::{Instant, UnixTime};
use executor::Clocks;
use std::cell::Cell;
use std::time::Duration;

/// The smallest jump of the wall clock against the monotonic clock that counts as a step, on top of NTP slewing.
const STEP_MIN: Duration = Duration::from_secs(1);
/// While more than `SMALL_OFFSET` ahead of the wall clock, the steady clock loses 1/`SLOWDOWN` of the elapsed time.
const SLOWDOWN: u32 = 20;
/// While at most this far ahead of the wall clock, the steady clock runs at half speed. Such an offset is normal,
/// because a new leader starts its clock at the TSO upper bound that the previous leader persisted.
const SMALL_OFFSET: Duration = Duration::from_millis(pd_core::tso::WINDOW_MS);

/// Returns the boot time clock, which also advances during suspend, so that a lease expires while the machine sleeps.
pub(crate) fn lease_now() -> Instant {
    executor::clocks().boottime
}

/// Ends the leader lease when the machine may have been paused. A renewal that is sent afterwards restores it.
#[derive(Debug)]
pub(crate) struct LeaseWatch {
    length: Duration,
    /// The reading from which the clocks are compared.
    base: Cell<Clocks>,
    /// The end of the last lease that is in doubt.
    doubted_until: Cell<Instant>,
}

impl LeaseWatch {
    /// Creates the watch of leases that last for `length`.
    pub(crate) fn new(length: Duration, clocks: Clocks) -> LeaseWatch {
        LeaseWatch { length, base: Cell::new(clocks), doubted_until: Cell::default() }
    }

    /// Returns the instant that a lease must outlast to be valid at `clocks`.
    pub(crate) fn now(&self, clocks: Clocks) -> Instant {
        let base = self.base.get();
        if !clocks.agree(self.length, base) {
            self.doubt(clocks);
        } else if clocks.boottime.since(base.boottime) > self.length {
            self.base.set(clocks);
        }
        clocks.boottime.max(self.doubted_until.get())
    }

    /// Ends the leases that have started so far.
    pub(crate) fn doubt(&self, clocks: Clocks) {
        self.base.set(clocks);
        self.doubted_until.set(clocks.boottime + self.length);
    }
}

/// A step of the wall clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Backward(Duration),
    Forward(Duration),
}

/// Wall-clock time that never goes backwards or stops.
///
/// It follows a reference time, which normally is the wall clock, and takes its forward steps at once. While ahead of
/// it, it advances more slowly than the monotonic clock.
#[derive(Debug)]
pub(crate) struct SteadyClock {
    time: UnixTime,
    /// Both clocks at the last reading.
    wall: UnixTime,
    monotonic: Instant,
}

impl SteadyClock {
    /// Creates a clock that starts at `time`.
    pub(crate) fn new(time: UnixTime, monotonic: Instant, wall: UnixTime) -> SteadyClock {
        SteadyClock { time, wall, monotonic }
    }

    /// Updates the time. Returns the wall clock's step since the last update, if any.
    pub(crate) fn advance(&mut self, monotonic: Instant, wall: UnixTime, reference: UnixTime) -> Option<Step> {
        let elapsed = monotonic.since(self.monotonic);
        let now = since_epoch(reference);
        // How far this clock would be ahead of the reference if it had run at full speed.
        let offset = (since_epoch(self.time) + elapsed).saturating_sub(now);
        // The part of `elapsed` in which the offset exceeded `SMALL_OFFSET`. The rest passes at half speed.
        let slowed = elapsed.min(offset.saturating_sub(SMALL_OFFSET) * SLOWDOWN);
        let offset = offset.saturating_sub(slowed / SLOWDOWN + (elapsed - slowed) / 2);
        let expected = since_epoch(self.wall) + elapsed;
        let time = UnixTime(u64::try_from((now + offset).as_nanos()).unwrap_or(u64::MAX));
        *self = SteadyClock { time, wall, monotonic };
        let by = expected.abs_diff(since_epoch(wall));
        let step = if since_epoch(wall) < expected { Step::Backward(by) } else { Step::Forward(by) };
        // NTP slews by at most one part in two thousand.
        (by >= STEP_MIN + elapsed / 1_000).then_some(step)
    }

    /// Advances the clock to `floor`, if that is later.
    pub(crate) fn raise(&mut self, floor: UnixTime) {
        self.time = self.time.max(floor);
    }

    /// Returns the time at the last update.
    pub(crate) fn time(&self) -> UnixTime {
        self.time
    }

    /// Returns how far this clock was ahead of the wall clock at the last update.
    pub(crate) fn offset(&self) -> Duration {
        since_epoch(self.time).saturating_sub(since_epoch(self.wall))
    }
}

fn since_epoch(time: UnixTime) -> Duration {
    Duration::from_nanos(time.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000_000;

    fn read(clock: &mut SteadyClock, monotonic_s: u64, wall_s: u64) -> (Option<Step>, u64) {
        let wall = UnixTime(wall_s * SECOND);
        (clock.advance(Instant(monotonic_s * SECOND), wall, wall), clock.time().millis())
    }

    #[test]
    fn only_a_renewal_after_the_clocks_disagree_is_valid() {
        let at = |steady_ms: u64, wall_ms: u64| {
            let steady = Instant(steady_ms * 1_000_000);
            Clocks { boottime: steady, monotonic_raw: steady, wall: UnixTime(wall_ms * 1_000_000) }
        };
        for wall_ms in [2_000, 9_000] {
            let watch = LeaseWatch::new(Duration::from_millis(450), at(0, 5_000));
            assert_eq!(watch.now(at(100, 5_110)), Instant(100_000_000));
            assert_eq!(watch.now(at(200, wall_ms)), Instant(650_000_000));
            assert_eq!(watch.now(at(300, wall_ms + 100)), Instant(650_000_000));
            assert_eq!(watch.now(at(700, wall_ms + 500)), Instant(700_000_000));
        }
    }

    #[test]
    fn after_a_step_back_it_runs_slower_until_the_wall_clock_catches_up() {
        let mut clock = SteadyClock::new(UnixTime(10_000 * SECOND), Instant(0), UnixTime(10_000 * SECOND));
        assert_eq!(read(&mut clock, 10, 10_010), (None, 10_010_000));
        assert_eq!(read(&mut clock, 11, 6_411), (Some(Step::Backward(Duration::from_secs(3_600))), 10_010_950));
        assert_eq!(read(&mut clock, 111, 6_511), (None, 10_105_950));
        assert_eq!(read(&mut clock, 80_000, 86_400), (None, 86_400_000));
        assert_eq!(read(&mut clock, 80_001, 90_001), (Some(Step::Forward(Duration::from_secs(3_600))), 90_001_000));
    }

    #[test]
    fn offset_of_a_new_leader_decays_at_half_speed() {
        let mut clock = SteadyClock::new(UnixTime(105 * SECOND), Instant(0), UnixTime(100 * SECOND));
        assert_eq!(read(&mut clock, 2, 102), (None, 106_000));
        assert_eq!(read(&mut clock, 10, 110), (None, 110_000));
        assert_eq!(clock.offset(), Duration::ZERO);
    }
}
