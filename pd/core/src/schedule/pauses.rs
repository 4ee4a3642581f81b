//! What stops a scheduler or a checker: its pause, or `halt-scheduling`.

use super::Scheduler;
use base::{Instant, UnixTime};
use std::time::Duration;

impl Scheduler {
    /// Applies the pauses of the configuration. `time` is the wall clock's reading at `now`.
    pub fn load_pauses(&mut self, now: Instant, time: UnixTime) {
        let end = |until: UnixTime| now + Duration::from_nanos(until.0.saturating_sub(time.0));
        self.paused = self.config.pauses.iter().map(|(name, period)| (name.clone(), end(period.end))).collect();
    }

    /// Returns whether a scheduler or a checker is paused.
    pub fn is_paused(&self, name: &str, now: Instant) -> bool {
        self.paused.get(name).is_some_and(|end| *end > now)
    }

    /// Returns whether a scheduler or a checker may not start operators.
    pub fn is_stopped(&self, name: &str, now: Instant) -> bool {
        self.config.halt_scheduling || self.is_paused(name, now)
    }
}
