//! The round trip to another node, by which Raft's timeouts grow.

use std::time::Duration;

/// Samples per window of [`RoundTrip`].
const WINDOW_SAMPLES: u32 = 32;
/// Longer round trips come from queues rather than distance, and extend no timeout.
const ROUND_TRIP_MAX: Duration = Duration::from_millis(500);

/// Estimates a round trip as the minimum of the last two windows of samples, which ignores queueing.
#[derive(Clone, Copy, Debug, Default)]
pub struct RoundTrip {
    current: Option<Duration>,
    previous: Option<Duration>,
    samples: u32,
}

impl RoundTrip {
    /// Adds a measured round trip.
    pub fn record(&mut self, sample: Duration) {
        if self.samples == WINDOW_SAMPLES {
            *self = RoundTrip { previous: self.current, ..RoundTrip::default() };
        }
        self.samples += 1;
        self.current = Some(self.current.map_or(sample, |lowest| lowest.min(sample)));
    }

    /// Returns the estimate; zero before the first sample.
    pub fn estimate(&self) -> Duration {
        self.current.into_iter().chain(self.previous).min().unwrap_or_default().min(ROUND_TRIP_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_round_trip_ignores_spikes_and_follows_a_longer_route() {
        let (near, far) = (Duration::from_millis(60), Duration::from_millis(150));
        let mut round_trip = RoundTrip::default();
        [near, 10 * far, near].into_iter().for_each(|sample| round_trip.record(sample));
        assert_eq!(round_trip.estimate(), near);
        (0..2 * WINDOW_SAMPLES).for_each(|_| round_trip.record(far));
        assert_eq!(round_trip.estimate(), far);
    }
}
