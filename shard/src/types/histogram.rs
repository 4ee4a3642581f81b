//! A histogram of latencies.

use std::cell::Cell;
use std::time::Duration;

use base::metrics::Value;

/// Upper bounds of the buckets, in microseconds.
const BOUNDS: [u64; 12] = [50, 100, 200, 500, 1_000, 2_000, 5_000, 10_000, 50_000, 200_000, 1_000_000, 10_000_000];

/// The latencies that one core has observed, in buckets from 50 µs to 10 s.
#[derive(Debug, Default)]
pub struct LatencyHistogram {
    /// The last bucket has no upper bound.
    buckets: [Cell<u64>; BOUNDS.len() + 1],
    sum_micros: Cell<u64>,
}

impl LatencyHistogram {
    /// The upper bounds of all buckets but the last, in microseconds.
    pub const BOUNDS_MICROS: [u64; BOUNDS.len()] = BOUNDS;

    /// Returns the number of observations in each bucket.
    pub fn counts(&self) -> impl Iterator<Item = u64> {
        self.buckets.iter().map(Cell::get)
    }

    /// Records `count` observations of `latency`, rounded to microseconds.
    #[inline]
    pub fn observe(&self, latency: Duration, count: u64) {
        let micros = u64::try_from((latency + Duration::from_nanos(500)).as_micros()).unwrap_or(u64::MAX);
        let bucket = BOUNDS.iter().position(|bound| micros <= *bound).unwrap_or(BOUNDS.len());
        self.buckets[bucket].update(|before| before.saturating_add(count));
        self.sum_micros.update(|before| before.saturating_add(micros.saturating_mul(count)));
    }

    /// Returns the number of observations.
    pub fn count(&self) -> u64 {
        self.buckets.iter().map(Cell::get).fold(0, u64::saturating_add)
    }

    /// Returns the histogram in seconds, with cumulative buckets.
    pub fn read(&self) -> Value {
        let mut below = 0_u64;
        let buckets = BOUNDS.iter().zip(&self.buckets).map(|(bound, bucket)| {
            below = below.saturating_add(bucket.get());
            (*bound as f64 / 1e6, below)
        });
        Value::Histogram(buckets.collect(), self.count(), self.sum_micros.get() as f64 / 1e6)
    }
}
