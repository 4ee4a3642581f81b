//! The cluster's request rates and latencies over time, and its recent slow requests, from the core heartbeats.

use base::{Instant, UnixTime};
use proto::corepb::{CoreHeartbeatRequest, SlowRequest};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// 15 minutes.
const POINTS_MAX: usize = 450;
/// A report counts until the next one is overdue by this much.
const GRACE: Duration = Duration::from_secs(4);
const SLOW_REQUESTS_MAX: usize = 200;
/// Only the slowest requests of a report are kept, so that one node cannot displace all others at once.
const SLOW_REQUESTS_PER_REPORT: usize = 16;
/// Larger descriptions of a slow request, and further buckets, are ignored.
const SLOW_REQUEST_BYTES_MAX: usize = 2048;
const BUCKETS_MAX: usize = 1024;

/// Requests per second by latency bucket. The key is the bucket's upper bound in microseconds.
#[derive(Clone, Debug, Default)]
struct Rates(BTreeMap<u64, f64>);

impl Rates {
    fn add(&mut self, rates: impl Iterator<Item = (u64, f64)>) {
        for (bound, rate) in rates {
            if self.0.len() < BUCKETS_MAX || self.0.contains_key(&bound) {
                *self.0.entry(bound).or_default() += rate;
            }
        }
    }

    /// Interpolates within the quantile's bucket. For the unbounded bucket, returns its lower bound.
    fn quantile(&self, quantile: f64, total: f64) -> Option<f64> {
        let (mut rank, mut lower) = (quantile * total, 0.0);
        for (&bound, &rate) in &self.0 {
            if rate > 0.0 && rank <= rate {
                return Some(if bound == u64::MAX { lower } else { lower + (bound as f64 - lower) * rank / rate });
            }
            (rank, lower) = (rank - rate, bound as f64);
        }
        None
    }

    fn summary(&self) -> Summary {
        let rate = self.0.values().fold(0.0, |total, rate| total + rate);
        Summary { rate, p50_us: self.quantile(0.5, rate), p99_us: self.quantile(0.99, rate) }
    }
}

/// The reads or the writes at one time. There are no latencies without requests.
#[derive(Clone, Copy, Debug, PartialEq, serde::Serialize)]
pub(crate) struct Summary {
    rate: f64,
    p50_us: Option<f64>,
    p99_us: Option<f64>,
}

/// One point of the charts.
#[derive(Clone, Copy, Debug, serde::Serialize)]
pub(crate) struct Point {
    time_s: u64,
    reads: Summary,
    writes: Summary,
}

/// A slow request, and where it ran.
pub(crate) struct SlowEntry {
    pub(crate) store: u64,
    pub(crate) core: u32,
    pub(crate) request: SlowRequest,
}

#[derive(Default)]
struct Report {
    expires: Instant,
    reads: Rates,
    writes: Rates,
}

/// The recent requests of the cluster.
#[derive(Default)]
pub(crate) struct Requests {
    /// The last report of each store.
    reports: BTreeMap<u64, Report>,
    /// Oldest first, like `slow`.
    pub(crate) points: VecDeque<Point>,
    pub(crate) slow: VecDeque<SlowEntry>,
}

impl Requests {
    /// Records a heartbeat that the scheduler has accepted.
    pub(crate) fn record(&mut self, now: Instant, heartbeat: CoreHeartbeatRequest) {
        let interval = Duration::from_millis(heartbeat.interval_ms.clamp(1, 3_600_000));
        let (mut report, mut slow) = (Report { expires: now + interval + GRACE, ..Report::default() }, Vec::new());
        let per_second = |count: u64| count as f64 / interval.as_secs_f64();
        for bucket in heartbeat.cores.iter().flat_map(|core| &core.requests).flat_map(|stats| &stats.latencies) {
            // The empty bucket below leaves nothing to interpolate.
            let exact = |count| {
                [(bucket.latency_us.saturating_sub(1), 0.0), (bucket.latency_us, per_second(count))].into_iter()
            };
            report.reads.add(exact(bucket.reads));
            report.writes.add(exact(bucket.writes));
        }
        let is_coarse = report.reads.0.is_empty();
        for (core, stats) in heartbeat.cores.into_iter().filter_map(|core| Some((core.core, core.requests?))) {
            for (rates, counts) in [(&mut report.reads, &stats.reads), (&mut report.writes, &stats.writes)] {
                let bounds = stats.bounds_us.iter().copied().chain([u64::MAX]);
                rates.add(bounds.zip(counts.iter().copied().map(per_second)).filter(|_| is_coarse));
            }
            let is_small = |request: &SlowRequest| prost::Message::encoded_len(request) <= SLOW_REQUEST_BYTES_MAX;
            let requests = stats.slow_requests.into_iter().filter(is_small);
            slow.extend(requests.map(|request| SlowEntry { store: heartbeat.store_id, core, request }));
        }
        self.reports.insert(heartbeat.store_id, report);
        slow.sort_by_key(|entry| std::cmp::Reverse(entry.request.total_us));
        slow.truncate(SLOW_REQUESTS_PER_REPORT);
        slow.sort_by_key(|entry| entry.request.finished_unix_ms);
        for lock in slow.iter_mut().filter_map(|entry| entry.request.lock.as_mut()) {
            // The keys would keep the whole heartbeat in memory.
            (lock.key, lock.primary) = (lock.key.to_vec().into(), lock.primary.to_vec().into());
        }
        self.slow.extend(slow);
        self.slow.drain(..self.slow.len().saturating_sub(SLOW_REQUESTS_MAX));
    }

    /// Returns whether the last report of `store` is recent.
    pub(crate) fn is_reporting(&self, store: u64, now: Instant) -> bool {
        self.reports.get(&store).is_some_and(|report| now < report.expires)
    }

    /// Adds a point with the sum of the recent reports.
    pub(crate) fn sample(&mut self, now: Instant, time: UnixTime) {
        self.reports.retain(|_, report| now < report.expires);
        let sum = |kind: fn(&Report) -> &Rates| {
            let mut sum = Rates::default();
            sum.add(self.reports.values().flat_map(|report| &kind(report).0).map(|(bound, rate)| (*bound, *rate)));
            sum.summary()
        };
        let point =
            Point { time_s: time.seconds(), reads: sum(|report| &report.reads), writes: sum(|report| &report.writes) };
        self.points.push_back(point);
        self.points.drain(..self.points.len().saturating_sub(POINTS_MAX));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::corepb::{CoreLoad, RequestStats};

    fn heartbeat(store_id: u64, stats: RequestStats) -> CoreHeartbeatRequest {
        let cores = vec![CoreLoad { requests: Some(stats), ..Default::default() }, CoreLoad::default()];
        CoreHeartbeatRequest { store_id, interval_ms: 2000, cores, ..Default::default() }
    }

    fn reads(counts: [u64; 3]) -> RequestStats {
        RequestStats { bounds_us: vec![100, 1000], reads: counts.into(), ..Default::default() }
    }

    #[test]
    fn a_point_sums_the_stores_that_still_report() {
        let (mut requests, at) = (Requests::default(), |seconds| Instant(0) + Duration::from_secs(seconds));
        requests.record(at(0), heartbeat(1, reads([0, 0, 100])));
        requests.record(at(3), heartbeat(2, reads([200, 100, 0])));
        [4, 7, 10].into_iter().for_each(|seconds| requests.sample(at(seconds), UnixTime(0)));
        let found: Vec<_> = requests.points.iter().map(|point| point.reads).collect();
        let none = Summary { rate: 0.0, p50_us: None, p99_us: None };
        let both = Summary { rate: 200.0, p50_us: Some(100.0), p99_us: Some(1000.0) };
        assert_eq!(found, [both, Summary { rate: 150.0, p50_us: Some(75.0), p99_us: Some(973.0) }, none]);
        assert_eq!(requests.points[0].writes, none);
    }

    #[test]
    fn slow_requests_and_points_are_bounded() {
        let slow = |total_us| SlowRequest { total_us, finished_unix_ms: total_us, ..Default::default() };
        let huge = SlowRequest { command: "x".repeat(SLOW_REQUEST_BYTES_MAX), ..slow(1000) };
        let stats = RequestStats { slow_requests: (0..100).map(slow).chain([huge]).collect(), ..Default::default() };
        let mut requests = Requests::default();
        requests.record(Instant(0), heartbeat(1, stats.clone()));
        assert!(requests.slow.iter().map(|entry| entry.request.total_us).eq(84..100));
        for _ in 0..POINTS_MAX + 1 {
            requests.record(Instant(0), heartbeat(1, stats.clone()));
            requests.sample(Instant(0), UnixTime(0));
        }
        assert_eq!((requests.slow.len(), requests.points.len()), (SLOW_REQUESTS_MAX, POINTS_MAX));
    }

    #[test]
    fn fine_buckets_replace_the_coarse_ones() {
        let latencies = vec![proto::corepb::LatencyBucket { latency_us: 320, reads: 200, writes: 0 }];
        let mut requests = Requests::default();
        requests.record(Instant(0), heartbeat(1, RequestStats { latencies, ..reads([0, 200, 0]) }));
        requests.sample(Instant(0), UnixTime(0));
        let Summary { rate, p50_us, p99_us } = requests.points[0].reads;
        assert_eq!((rate, [p50_us, p99_us].map(|us| us.map(f64::ceil))), (100.0, [Some(320.0); 2]));
    }
}
