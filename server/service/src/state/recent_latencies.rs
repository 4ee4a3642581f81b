//! The latencies of a core's requests since its last report, precise enough for the console's quantiles.

use std::cell::RefCell;
use std::time::Duration;

use hdrhistogram::Histogram;
use proto::corepb::LatencyBucket;

const MICROS_MAX: u64 = 3_600_000_000;

/// Reads, and writes. A bucket is at most a sixteenth as wide as its lower bound.
#[derive(Debug)]
pub(super) struct RecentLatencies(RefCell<[Histogram<u64>; 2]>);

impl Default for RecentLatencies {
    fn default() -> RecentLatencies {
        RecentLatencies([(); 2].map(|()| Histogram::new_with_max(MICROS_MAX, 1).expect("valid bounds")).into())
    }
}

impl RecentLatencies {
    pub(super) fn record(&self, is_read: bool, latency: Duration, count: u64) {
        let micros = u64::try_from(latency.as_micros()).unwrap_or(u64::MAX);
        self.0.borrow_mut()[usize::from(!is_read)].saturating_record_n(micros, count);
    }

    /// Returns the buckets that have requests, and empties them.
    pub(super) fn take(&self) -> Vec<LatencyBucket> {
        let mut buckets = Vec::new();
        for (histogram, is_read) in self.0.borrow_mut().iter_mut().zip([true, false]) {
            for bucket in histogram.iter_recorded() {
                let (reads, writes) = if is_read { (bucket.count_at_value(), 0) } else { (0, bucket.count_at_value()) };
                buckets.push(LatencyBucket {
                    latency_us: histogram.lowest_equivalent(bucket.value_iterated_to()),
                    reads,
                    writes,
                });
            }
            histogram.reset();
        }
        buckets
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_is_reported_once_and_never_as_slower() {
        let latencies = RecentLatencies::default();
        latencies.record(false, Duration::from_millis(327), 2);
        assert_eq!(latencies.take(), [LatencyBucket { latency_us: 311_296, reads: 0, writes: 2 }]);
        assert_eq!(latencies.take(), []);
    }
}
