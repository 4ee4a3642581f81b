//! The results of the scenarios that measure more than rates and latencies.

use std::ops::Range;
use std::time::Duration;

use super::pairs::median;

/// Maximum number of histogram buckets, and the candidate bucket widths.
const BUCKETS_MAX: f64 = 12.0;
const BUCKET_MILLIS: [f64; 9] = [10.0, 20.0, 50.0, 100.0, 200.0, 500.0, 1000.0, 2000.0, 5000.0];

#[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
#[serde(default)]
pub(crate) struct Failover {
    pub(crate) server: String,
    pub(crate) kills: u32,
    /// Number of acknowledged writes. A lost write fails the scenario.
    pub(crate) writes: u64,
    /// Number of regions checked for consistency afterwards. A mismatch fails the scenario.
    pub(crate) regions: usize,
    /// The outage of each range whose leader was killed.
    #[serde(rename = "gaps_millis")]
    pub(crate) range_millis: Outages,
    /// For each kill, the time until all ranges were writable.
    #[serde(rename = "whole_millis")]
    pub(crate) all_ranges_millis: Outages,
}

/// Sorted outage durations in milliseconds.
#[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
pub(crate) struct Outages(pub(crate) Vec<f64>);

impl FromIterator<Duration> for Outages {
    fn from_iter<T: IntoIterator<Item = Duration>>(outages: T) -> Outages {
        let mut outages: Vec<f64> = outages.into_iter().map(|outage| outage.as_nanos() as f64 / 1e6).collect();
        outages.sort_by(f64::total_cmp);
        Outages(outages)
    }
}

impl Outages {
    pub(crate) fn count(&self) -> usize {
        self.0.len()
    }

    /// Returns the nearest-rank `quantile` (0 to 1), or 0 without samples.
    pub(crate) fn quantile(&self, quantile: f64) -> f64 {
        let rank = (quantile * self.0.len() as f64).ceil() as usize;
        self.0.get(rank.saturating_sub(1)).copied().unwrap_or(0.0)
    }

    /// Returns equal-width buckets from the shortest outage to the longest, as `(start, end, count)`.
    pub(crate) fn histogram(&self) -> Vec<(f64, f64, usize)> {
        let (Some(first), Some(last)) = (self.0.first(), self.0.last()) else {
            return Vec::new();
        };
        let fits = |width: &f64| (last / width).floor() - (first / width).floor() < BUCKETS_MAX;
        let width = BUCKET_MILLIS.into_iter().find(fits).unwrap_or(last - first);
        let bucket = |outage: &f64| (outage / width) as usize;
        let count = |at: usize| self.0.iter().filter(|outage| bucket(outage) == at).count();
        (bucket(first)..=bucket(last)).map(|at| (at as f64 * width, (at + 1) as f64 * width, count(at))).collect()
    }
}

/// The results of offering twice the peak rate.
#[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
#[serde(default)]
pub(crate) struct Overload {
    pub(crate) server: String,
    /// The name of the measured requests, such as `raw put, batched`.
    #[serde(rename = "path")]
    pub(crate) workload: String,
    pub(crate) offered_per_second: f64,
    /// Goodput: the requests that the server accepted.
    pub(crate) operations_per_second: f64,
    pub(crate) refused_per_second: f64,
    /// p99 of the accepted requests in microseconds, at half of the peak rate and at twice the peak rate.
    pub(crate) p99_before: f64,
    pub(crate) p99: f64,
    /// The same during the onset of the overload, which the other figures leave out.
    pub(crate) p99_onset: f64,
    /// The server's latency target.
    pub(crate) target_micros: f64,
    /// Time from the last request to the last response.
    pub(crate) recovery_seconds: f64,
    /// CPU usage of the generator. Near 1, it may have offered less than it should.
    pub(crate) generator_cpus: f64,
    /// Fraction of the window in which the generator was stalled. Stalls add to the latency.
    pub(crate) stalled_share: f64,
}

impl Overload {
    /// Returns the goodput divided by the peak rate.
    pub(crate) fn goodput_share(&self) -> f64 {
        self.operations_per_second / (self.offered_per_second / 2.0)
    }
}

#[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
#[serde(default)]
pub(crate) struct Restart {
    pub(crate) server: String,
    /// Size of the Raft log to replay.
    pub(crate) unflushed_bytes: u64,
    /// Time from process start to the ready line, and to the first response to a new client.
    pub(crate) ready_seconds: f64,
    #[serde(rename = "answer_seconds")]
    pub(crate) response_seconds: f64,
}

/// Length of one interval. A steady load has at least two.
pub(crate) const INTERVAL_SECONDS: u64 = 10;

/// The results of raw gets and puts at a fixed rate, by interval.
#[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
#[serde(default)]
pub(crate) struct SteadyLoad {
    pub(crate) server: String,
    /// Half of the closed-loop peak.
    pub(crate) offered_per_second: f64,
    /// Consecutive intervals of [`INTERVAL_SECONDS`].
    #[serde(rename = "slots")]
    pub(crate) intervals: Vec<Interval>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, serde::Serialize, serde::Deserialize)]
pub(crate) struct Interval {
    /// Completed, not offered.
    pub(crate) operations_per_second: f64,
    /// In microseconds, measured from the scheduled send time.
    pub(crate) p99: f64,
    /// The node's CPU microseconds per operation.
    pub(crate) cpu_micros: f64,
    /// CPU usage of all processes other than the node and the generator.
    pub(crate) other_cpus: f64,
    /// See [`Case::stalled_share`](crate::case::Case::stalled_share).
    #[serde(default)]
    pub(crate) stalled_share: f64,
    /// The node's resident memory at the end of the interval.
    pub(crate) resident_bytes: u64,
}

impl Interval {
    pub(crate) fn resident_mebibytes(&self) -> f64 {
        self.resident_bytes as f64 / f64::from(1 << 20)
    }
}

impl SteadyLoad {
    /// Returns a metric's standard deviation over the intervals, in percent of its mean.
    pub(crate) fn spread_percent(&self, of: impl Fn(&Interval) -> f64) -> f64 {
        let count = self.intervals.len() as f64;
        let mean = self.intervals.iter().map(&of).sum::<f64>() / count;
        let variance = self.intervals.iter().map(|interval| (of(interval) - mean).powi(2)).sum::<f64>() / count;
        variance.sqrt() / mean * 100.0
    }

    /// Returns a metric's median over the given quarters of the run (numbered from 0), or 0 if they are empty.
    pub(crate) fn median(&self, quarters: Range<usize>, of: impl Fn(&Interval) -> f64) -> f64 {
        let interval = |quarter| self.intervals.len() * quarter / 4;
        median(self.intervals[interval(quarters.start)..interval(quarters.end)].iter().map(of).collect())
    }

    /// Returns the memory growth in percent from the second quarter to the last; the first quarter is warm-up. Returns
    /// `None` with fewer than four intervals.
    pub(crate) fn growth_percent(&self) -> Option<f64> {
        let resident = |quarter| self.median(quarter..quarter + 1, Interval::resident_mebibytes);
        (self.intervals.len() >= 4).then(|| (resident(3) / resident(1) - 1.0) * 100.0)
    }
}

#[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
pub(crate) struct EmptyNode {
    pub(crate) cores: usize,
    /// Time from spawning `basalt dev` with an empty data directory to the first response. It includes PD's start and
    /// the cluster bootstrap.
    pub(crate) first_start_millis: f64,
    /// The same time for a restart on the existing data directory.
    pub(crate) second_start_millis: f64,
    /// This and the following fields cover only the node, not PD.
    pub(crate) resident_bytes: u64,
    pub(crate) threads: u64,
    /// CPU usage; 0.01 is 1% of one CPU.
    pub(crate) cpus: f64,
    pub(crate) switches_per_second: f64,
    /// Duration of the observation.
    pub(crate) seconds: f64,
}
