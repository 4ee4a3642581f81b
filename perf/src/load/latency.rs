//! Latency histograms.

use std::time::Duration;

use hdrhistogram::Histogram;

/// Longer latencies are recorded as this value: one minute.
const LIMIT_NANOS: u64 = 60_000_000_000;

/// A histogram of nanosecond latencies with three significant digits.
#[derive(Clone)]
pub(crate) struct Latency(Histogram<u64>);

/// The percentiles shown in tables and stored in reports, in microseconds.
#[derive(Clone, Copy, Debug, PartialEq, Default, serde::Serialize, serde::Deserialize)]
pub(crate) struct LatencySummary {
    pub(crate) mean: f64,
    pub(crate) p50: f64,
    pub(crate) p90: f64,
    pub(crate) p99: f64,
    pub(crate) p999: f64,
    pub(crate) p9999: f64,
    pub(crate) max: f64,
}

impl Latency {
    pub(crate) fn new() -> Latency {
        Latency(Histogram::new_with_bounds(1, LIMIT_NANOS, 3).expect("valid bounds"))
    }

    /// Adds `count` requests that took `time` each.
    pub(crate) fn record(&mut self, time: Duration, count: u64) {
        let nanos = u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
        self.0.saturating_record_n(nanos.max(1), count);
    }

    pub(crate) fn merge(&mut self, other: &Latency) {
        self.0.add(&other.0).expect("equal bounds");
    }

    pub(crate) fn count(&self) -> u64 {
        self.0.len()
    }

    /// Returns the latency at `quantile` (0 to 1) in microseconds.
    pub(crate) fn quantile(&self, quantile: f64) -> f64 {
        self.0.value_at_quantile(quantile) as f64 / 1000.0
    }

    /// Returns points `(n, micros)` for a percentile plot: one request in `n` is slower than `micros`.
    pub(crate) fn tail(&self) -> Vec<(f64, f64)> {
        const ONE_IN: [f64; 13] = [1.1, 1.5, 2.0, 4.0, 10.0, 20.0, 50.0, 100.0, 200.0, 500.0, 1e3, 1e4, 1e5];
        // Percentiles beyond the sample count would only repeat the maximum.
        let covered = ONE_IN.into_iter().take_while(|one_in| *one_in <= self.count() as f64);
        covered.map(|one_in| (one_in, self.quantile(1.0 - 1.0 / one_in))).collect()
    }

    pub(crate) fn summary(&self) -> LatencySummary {
        LatencySummary {
            mean: self.0.mean() / 1000.0,
            p50: self.quantile(0.5),
            p90: self.quantile(0.9),
            p99: self.quantile(0.99),
            p999: self.quantile(0.999),
            p9999: self.quantile(0.9999),
            max: self.0.max() as f64 / 1000.0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn near(value: f64, expected: f64) -> bool {
        (value - expected).abs() <= expected / 500.0
    }

    #[test]
    fn a_merged_histogram_has_all_samples() {
        let (mut fast, mut slow) = (Latency::new(), Latency::new());
        fast.record(Duration::from_micros(100), 990);
        slow.record(Duration::from_millis(5), 9);
        slow.record(Duration::from_secs(1), 1);
        let mut all = Latency::new();
        all.merge(&fast);
        all.merge(&slow);
        let summary = all.summary();
        assert_eq!(all.count(), 1000);
        assert!(near(summary.p50, 100.0) && near(summary.p99, 100.0), "{summary:?}");
        assert!(near(summary.p999, 5000.0), "{summary:?}");
        assert!(near(summary.max, 1_000_000.0), "{summary:?}");
    }

    #[test]
    fn the_tail_stops_at_the_sample_count() {
        let mut latency = Latency::new();
        latency.record(Duration::from_micros(10), 150);
        latency.record(Duration::from_micros(90), 50);
        let tail = latency.tail();
        assert_eq!(tail.last().map(|point| point.0), Some(200.0));
        assert!(tail.iter().all(|(one_in, micros)| near(*micros, if *one_in > 4.0 { 90.0 } else { 10.0 })), "{tail:?}");
    }

    #[test]
    fn out_of_range_latencies_are_clamped() {
        let mut latency = Latency::new();
        latency.record(Duration::from_secs(3600), 1);
        latency.record(Duration::ZERO, 1);
        assert_eq!(latency.count(), 2);
        assert!(latency.summary().max >= 60e6 * 0.99);
    }
}
