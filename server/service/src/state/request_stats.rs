//! What a core tells PD's console about its requests: their latencies, and where the slowest spent their time.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use base::Instant;
use base::metrics::LatencyHistogram;
use proto::corepb;

use super::admission;
use crate::TikvService;
use crate::types::command;

/// The least time between two slow requests in a core's log. Under overload every request is slow.
const LOG_INTERVAL: Duration = Duration::from_millis(100);
/// The slow requests that a core keeps between two reports.
const SLOW_REQUESTS_MAX: usize = 8;

/// A core's state between two reports.
#[derive(Default)]
pub(crate) struct RequestStats {
    /// When the log may take the next slow request, and how many it has omitted since the last.
    log: Cell<(Instant, u64)>,
    /// Slowest first.
    slow: RefCell<Vec<corepb::SlowRequest>>,
    /// The bucket counts of reads and of writes at the last report.
    reported: RefCell<[Vec<u64>; 2]>,
}

impl RequestStats {
    /// If a slow request may be logged now, returns the number of those that were omitted before it.
    pub(crate) fn admit_log_line(&self, now: Instant) -> Option<u64> {
        let (due, omitted) = self.log.get();
        self.log.set(if now < due { (due, omitted + 1) } else { (now + LOG_INTERVAL, 0) });
        (now >= due).then_some(omitted)
    }

    /// Keeps a request that took `total_us` if it is among the slowest. Calls `describe` only then.
    pub(crate) fn offer(&self, total_us: u64, describe: impl FnOnce() -> corepb::SlowRequest) {
        let mut slow = self.slow.borrow_mut();
        let rank = slow.partition_point(|other| other.total_us >= total_us);
        if rank < SLOW_REQUESTS_MAX {
            slow.truncate(SLOW_REQUESTS_MAX - 1);
            slow.insert(rank, describe());
        }
    }
}

impl TikvService {
    /// Returns the statistics of the requests that have finished since the last call.
    pub fn take_request_stats(&self) -> corepb::RequestStats {
        let bounds_us = LatencyHistogram::BOUNDS_MICROS.to_vec();
        let mut totals = [(); 2].map(|()| vec![0_u64; bounds_us.len() + 1]);
        for (tag, latencies) in command::tags().zip(self.metrics.latencies_by_command()) {
            let totals = &mut totals[usize::from(!admission::is_read(tag))];
            totals.iter_mut().zip(latencies.counts()).for_each(|(total, count)| *total = total.saturating_add(count));
        }
        let before = self.request_stats.reported.replace(totals.clone());
        for (totals, before) in totals.iter_mut().zip(before) {
            totals.iter_mut().zip(before).for_each(|(total, before)| *total -= before);
        }
        let [reads, writes] = totals;
        let latencies = self.metrics.recent_latencies().take();
        corepb::RequestStats { bounds_us, reads, writes, latencies, slow_requests: self.request_stats.slow.take() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_slowest_requests_are_described_and_kept() {
        let (stats, mut described) = (RequestStats::default(), 0);
        for total_us in [5, 90, 20, 70, 10, 60, 30, 80, 40, 50, 15, 20] {
            stats.offer(total_us, || {
                described += 1;
                corepb::SlowRequest { total_us, ..Default::default() }
            });
        }
        let kept: Vec<u64> = stats.slow.take().iter().map(|request| request.total_us).collect();
        assert_eq!((kept, described), (vec![90, 80, 70, 60, 50, 40, 30, 20], 10));
    }
}
