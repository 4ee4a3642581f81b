//! The timestamp oracle (TSO). It does no I/O; the caller supplies the time.
//!
//! A timestamp is `physical << 18 | logical`, where physical is milliseconds since the Unix epoch. Timestamps are
//! allocated in memory below a durable upper bound that is [`WINDOW_MS`] ahead. After a crash the next leader starts at
//! the bound, so no timestamp is allocated twice, whatever the clock does.
//!
//! ```text
//!      allocated        may be allocated            needs a new bound
//! ──────────────────┬──────────────────────────┬───────────────────────────▶ physical
//!               physical                    durable
//! ```
//!
//! The scheme is Percolator's (OSDI 2010, section 2.3).

use base::LOGICAL_BITS;

/// The exclusive upper limit of the logical part.
pub const LOGICAL_END: u64 = 1 << LOGICAL_BITS;
/// How far ahead of physical the durable bound is set.
pub const WINDOW_MS: u64 = 5_000;
/// A new bound is saved in the background when less than this remains of the window. A busy leader therefore writes,
/// and detects a stalled disk, at least every 1.5 s.
const RENEW_MS: u64 = 3_500;
/// A save that takes longer than this widens the window.
const SLOW_SAVE_MS: u64 = 500;
/// The maximum widening of the window. The next leader starts that much further ahead of the clock.
const MARGIN_MS_MAX: u64 = 20_000;

/// How far a standby's timestamps trail its frontier. Each millisecond is a reserve of 262,144 for a stalled mirror.
const STANDBY_RESERVE_MS: u64 = 50;
/// How much further they may trail while a new bound is saved.
const STANDBY_DELAY_MS: u64 = 150;

/// A batch of timestamps: `logical - count + 1 ..= logical` at one physical value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Timestamp {
    /// Milliseconds since the epoch.
    pub physical: u64,
    /// The largest logical part of the batch.
    pub logical: u64,
}

impl Timestamp {
    /// Returns the timestamp as one integer.
    pub fn compose(self) -> u64 {
        self.physical << LOGICAL_BITS | self.logical
    }
}

/// The reason an allocation has to wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AllocError {
    /// The logical range of this millisecond is exhausted. Retry after the next [`Oracle::tick`].
    LogicalExhausted,
    /// A new upper bound must be persisted first; see [`Oracle::wanted_bound`].
    BoundReached,
}

/// Allocates strictly increasing timestamps.
#[derive(Debug)]
pub struct Oracle {
    physical: u64,
    logical: u64,
    /// The durable upper bound, exclusive, of the physical part.
    durable_bound: u64,
    /// The bound to persist next; equal to `durable_bound` if none is needed.
    wanted: u64,
    /// An allocation did not fit, so the next tick advances physical even if the clock has not moved.
    exhausted: bool,
    /// The clock has passed the bound, so any timestamp below the bound would be in the past.
    is_past_bound: bool,
    /// The minimum value that ticks assume for the clock.
    floor: u64,
    /// The widening of the window because of slow saves, in milliseconds.
    margin: u64,
}

impl Oracle {
    /// Resumes above `durable_bound`, the bound saved by the previous leader, or 0.
    ///
    /// No timestamp is allocated until a higher bound is durable.
    pub fn resume(durable_bound: u64) -> Oracle {
        Oracle {
            physical: durable_bound,
            logical: LOGICAL_END,
            durable_bound,
            wanted: durable_bound,
            exhausted: true,
            is_past_bound: true,
            floor: 0,
            margin: 0,
        }
    }

    /// Advances physical to `now_ms` (milliseconds since the epoch), never backwards. If the clock has not advanced and
    /// half of the logical range is used, physical advances by one.
    pub fn tick(&mut self, now_ms: u64) {
        let now_ms = now_ms.max(self.floor);
        let next = if now_ms > self.physical {
            now_ms
        } else if self.exhausted || self.logical >= LOGICAL_END / 2 {
            self.physical + 1
        } else {
            self.physical
        };
        if next + RENEW_MS + self.margin >= self.durable_bound {
            self.wanted = self.wanted.max(next + WINDOW_MS + self.margin);
        }
        self.is_past_bound = next >= self.durable_bound;
        if next > self.physical && !self.is_past_bound {
            self.physical = next;
            self.logical = 0;
            self.exhausted = false;
        }
    }

    /// Replaces [`Oracle::tick`] on a standby: advances physical to just below `frontier_ms`, and at least to `min_ms`.
    ///
    /// The bound stays close, so that the next leader resumes below the frontier too. Physical passes the frontier only
    /// if it was ahead already, or the reserve is used up. The nodes then refuse the reads.
    pub fn tick_below(&mut self, frontier_ms: u64, min_ms: u64) {
        let least = (self.physical + u64::from(self.exhausted)).max(min_ms);
        let target = least.max(frontier_ms.saturating_sub(STANDBY_RESERVE_MS));
        self.wanted = self.wanted.max(target + 1);
        let next = target.min(self.durable_bound.saturating_sub(1));
        self.is_past_bound = next < least || next + STANDBY_DELAY_MS < target;
        if next > self.physical && !self.is_past_bound {
            (self.physical, self.logical, self.exhausted) = (next, 0, false);
        }
    }

    /// Makes `physical` the minimum of all allocations from the next tick on, even if the clock is far behind it.
    pub fn raise(&mut self, physical: u64) {
        self.floor = self.floor.max(physical);
    }

    /// Returns the bound to persist, if a new one is needed. Call [`Oracle::on_bound_saved`] when it is durable.
    pub fn wanted_bound(&self) -> Option<u64> {
        (self.wanted > self.durable_bound).then_some(self.wanted)
    }

    /// Records the duration of the last save. A slow disk widens the window, so that a bound is not used up by the time
    /// it is durable.
    pub fn record_save_duration(&mut self, millis: u64) {
        let margin = millis.saturating_mul(2).clamp(self.margin, MARGIN_MS_MAX);
        self.margin = if millis > SLOW_SAVE_MS { margin } else { 0 };
    }

    /// Records that `bound` is durable.
    pub fn on_bound_saved(&mut self, bound: u64) {
        self.durable_bound = self.durable_bound.max(bound);
        // Ticks during the save raised `wanted` slightly; that can wait for the next save.
        if self.wanted < self.durable_bound || self.physical + RENEW_MS + self.margin < self.durable_bound {
            self.wanted = self.durable_bound;
        }
    }

    /// Allocates `count` timestamps. `count` must be positive.
    ///
    /// # Errors
    /// [`AllocError`] if the caller must wait for a tick, or for a save followed by a tick.
    pub fn allocate(&mut self, count: u32) -> Result<Timestamp, AllocError> {
        assert!(count > 0, "the caller refuses a count of zero");
        let logical = self.logical + u64::from(count);
        if !self.is_past_bound && logical < LOGICAL_END {
            self.logical = logical;
            return Ok(Timestamp { physical: self.physical, logical });
        }
        self.exhausted |= logical >= LOGICAL_END;
        let needs_bound = self.is_past_bound || self.physical + 1 >= self.durable_bound;
        Err(if needs_bound { AllocError::BoundReached } else { AllocError::LogicalExhausted })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::Prng;

    /// An oracle with a disk: the bound survives a restart, the oracle does not.
    struct Model {
        oracle: Oracle,
        disk: u64,
        last: u64,
        batches: u64,
    }

    impl Model {
        fn new() -> Model {
            Model { oracle: Oracle::resume(0), disk: 0, last: 0, batches: 0 }
        }

        fn save(&mut self) {
            if let Some(bound) = self.oracle.wanted_bound() {
                assert!(bound > self.disk, "a bound never falls");
                self.disk = bound;
                self.oracle.on_bound_saved(bound);
            }
        }

        fn allocate(&mut self, count: u32) -> Option<Timestamp> {
            let timestamp = self.oracle.allocate(count).ok()?;
            assert!(timestamp.logical < LOGICAL_END && timestamp.physical < self.disk);
            let first = timestamp.compose() - u64::from(count) + 1;
            assert!(first > self.last, "{first} after {}", self.last);
            self.last = timestamp.compose();
            self.batches += 1;
            Some(timestamp)
        }
    }

    #[test]
    fn nothing_is_allocated_before_a_bound_is_durable() {
        let mut oracle = Oracle::resume(0);
        assert_eq!(oracle.allocate(1), Err(AllocError::BoundReached));
        oracle.tick(1_000);
        assert_eq!(oracle.allocate(1), Err(AllocError::BoundReached));
        assert_eq!(oracle.wanted_bound(), Some(1_000 + WINDOW_MS));
        oracle.on_bound_saved(1_000 + WINDOW_MS);
        assert_eq!(oracle.allocate(1), Err(AllocError::BoundReached));
        oracle.tick(1_000);
        assert_eq!(oracle.allocate(3), Ok(Timestamp { physical: 1_000, logical: 3 }));
        assert_eq!(oracle.wanted_bound(), None);
    }

    #[test]
    fn no_past_timestamp_is_allocated_after_a_pause() {
        let mut model = Model::new();
        model.oracle.tick(1_000);
        model.save();
        model.oracle.tick(1_000);
        assert!(model.allocate(1).is_some());
        model.oracle.tick(60_000);
        assert_eq!(model.oracle.allocate(1), Err(AllocError::BoundReached));
        model.save();
        model.oracle.tick(60_000);
        assert_eq!(model.allocate(1).map(|timestamp| timestamp.physical), Some(60_000));
    }

    #[test]
    fn allocation_continues_above_a_raised_floor() {
        let mut model = Model::new();
        model.oracle.tick(1_000);
        model.save();
        model.oracle.tick(1_000);
        assert!(model.allocate(1).is_some());
        model.oracle.raise(90_000);
        model.oracle.tick(1_000);
        assert_eq!(model.oracle.allocate(1), Err(AllocError::BoundReached), "the raised bound is not durable yet");
        model.save();
        for now in [1_000, 1_050, 89_000] {
            model.oracle.tick(now);
            assert_eq!(model.allocate(1).map(|timestamp| timestamp.physical), Some(90_000));
        }
        model.oracle = Oracle::resume(model.disk);
        model.oracle.tick(2_000);
        model.save();
        model.oracle.tick(2_000);
        assert!(model.allocate(1).is_some_and(|timestamp| timestamp.physical > 90_000));
    }

    #[test]
    fn a_batch_never_spans_two_physical_values() {
        let mut model = Model::new();
        model.oracle.tick(1_000);
        model.save();
        model.oracle.tick(1_000);
        assert!(model.allocate((LOGICAL_END - 1) as u32).is_some());
        assert_eq!(model.oracle.allocate(1), Err(AllocError::LogicalExhausted));
        model.oracle.tick(1_000);
        assert_eq!(model.allocate(1), Some(Timestamp { physical: 1_001, logical: 1 }));
        assert_eq!(model.oracle.allocate(LOGICAL_END as u32), Err(AllocError::LogicalExhausted));
    }

    #[test]
    fn a_clock_that_steps_back_does_not_stop_the_oracle() {
        let mut model = Model::new();
        model.oracle.tick(10_000);
        model.save();
        for _ in 0..20_000 {
            model.oracle.tick(3);
            model.save();
            model.allocate(200_000);
        }
        assert!(model.batches > 19_000, "{}", model.batches);
    }

    #[test]
    fn timestamps_rise_through_restarts_and_steps_of_the_clock() {
        for seed in 0..200 {
            let mut prng = Prng::new(seed);
            let mut model = Model::new();
            let mut clock = 1_700_000_000_000_i64;
            for _ in 0..2_000 {
                match prng.below(100) {
                    0..=1 => model.oracle = Oracle::resume(model.disk),
                    2 => clock += prng.below(40_000) as i64 - 20_000,
                    3 => clock += prng.below(4_000_000) as i64 - 2_000_000,
                    // A save in flight during a crash may or may not have reached the disk.
                    4 => {
                        if let Some(bound) = model.oracle.wanted_bound() {
                            model.disk = bound;
                        }
                        model.oracle = Oracle::resume(model.disk);
                    }
                    5..=40 => model.oracle.tick(clock.max(0) as u64),
                    41..=59 => model.save(),
                    60 => model.oracle.raise(clock.max(0) as u64 + prng.below(2_000)),
                    61..=70 => clock += prng.below(60) as i64,
                    _ => drop(model.allocate(1 + prng.below(50_000) as u32)),
                }
            }
            assert!(model.batches > 50, "seed {seed} allocated {} batches", model.batches);
        }
    }
}
