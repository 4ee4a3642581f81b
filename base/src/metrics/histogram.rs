//! Histograms that one core updates.

use std::cell::Cell;
use std::time::Duration;

use super::Value;

/// Upper bounds of the buckets, in microseconds. Each is at most twice the one before, which bounds the error of a
/// quantile. Dashboards name bounds, so none may be removed.
const BOUNDS: [u64; 22] = [
    50, 100, 200, 300, 500, 1_000, 2_000, 3_000, 5_000, 10_000, 20_000, 30_000, 50_000, 100_000, 200_000, 300_000,
    500_000, 1_000_000, 2_000_000, 3_000_000, 5_000_000, 10_000_000,
];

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

/// Sizes or counts, in `BUCKETS` buckets whose upper bounds double, starting at `FIRST`.
#[derive(Debug)]
pub struct SizeHistogram<const FIRST: u64, const BUCKETS: usize> {
    buckets: [Cell<u64>; BUCKETS],
    count: Cell<u64>,
    sum: Cell<u64>,
}

impl<const FIRST: u64, const BUCKETS: usize> Default for SizeHistogram<FIRST, BUCKETS> {
    fn default() -> Self {
        SizeHistogram { buckets: [const { Cell::new(0) }; BUCKETS], count: Cell::new(0), sum: Cell::new(0) }
    }
}

impl<const FIRST: u64, const BUCKETS: usize> SizeHistogram<FIRST, BUCKETS> {
    /// Records one observation.
    pub fn observe(&self, size: u64) {
        if let Some(index) = (0..BUCKETS).find(|index| size <= FIRST << index) {
            super::add(&self.buckets[index], 1);
        }
        super::add(&self.count, 1);
        super::add(&self.sum, size);
    }

    /// Returns the histogram with cumulative buckets.
    pub fn read(&self) -> Value {
        self.read_in(1.0)
    }

    fn read_in(&self, unit: f64) -> Value {
        let mut below = 0;
        let buckets = self.buckets.iter().enumerate().map(|(index, bucket)| {
            below += bucket.get();
            ((FIRST << index) as f64 / unit, below)
        });
        Value::Histogram(buckets.collect(), self.count.get(), self.sum.get() as f64 / unit)
    }
}

/// Durations in buckets that double from 0.5 ms to 66 s, for alerts whose threshold is several seconds.
#[derive(Debug, Default)]
pub struct LongLatencyHistogram(SizeHistogram<500, 18>);

impl LongLatencyHistogram {
    /// Records one observation.
    pub fn observe(&self, latency: Duration) {
        self.0.observe(u64::try_from(latency.as_micros()).unwrap_or(u64::MAX));
    }

    /// Returns the histogram in seconds, with cumulative buckets.
    pub fn read(&self) -> Value {
        self.0.read_in(1e6)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bucket_includes_its_bound_and_all_smaller_sizes() {
        let sizes = SizeHistogram::<4, 3>::default();
        [0, 4, 5, 16, 17].into_iter().for_each(|size| sizes.observe(size));
        assert_eq!(sizes.read(), Value::Histogram(vec![(4.0, 2), (8.0, 3), (16.0, 4)], 5, 42.0));
    }

    #[test]
    fn latency_bounds_at_most_double_and_include_the_released_ones() {
        assert!(BOUNDS.windows(2).all(|pair| pair[0] < pair[1] && pair[1] <= 2 * pair[0]));
        let released = [50, 100, 200, 500, 1_000, 2_000, 5_000, 10_000, 50_000, 200_000, 1_000_000, 10_000_000];
        assert!(released.iter().all(|bound| BOUNDS.contains(bound)));
    }
}
