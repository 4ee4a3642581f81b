//! What a core tells PD's console about its requests: their latencies, and where the slowest spent their time.

use std::cell::RefCell;
use std::time::Duration;

use base::Instant;
use bytes::Bytes;
use proto::{corepb, kvrpcpb};
use shard::LatencyHistogram;

use crate::request::Request;
use crate::stage::{Stage, StageTimes};
use crate::{TikvService, admission, command};

/// The slow requests that a core keeps between two reports.
const SLOW_REQUESTS_MAX: usize = 8;
/// Longer keys are truncated.
const KEY_BYTES_MAX: usize = 128;
/// The name of the time outside all stages.
const EXECUTION: &str = "execution";

/// A core's state between two reports.
#[derive(Default)]
pub(crate) struct RequestStats {
    /// Slowest first.
    slow: RefCell<Vec<corepb::SlowRequest>>,
    /// The bucket counts of reads and of writes at the last report.
    reported: RefCell<[Vec<u64>; 2]>,
}

impl RequestStats {
    /// Keeps a request that took `total_us` if it is among the slowest. Calls `describe` only then.
    fn offer(&self, total_us: u64, describe: impl FnOnce() -> corepb::SlowRequest) {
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
        corepb::RequestStats { bounds_us, reads, writes, slow_requests: self.request_stats.slow.take() }
    }
}

impl Request {
    /// Records the completion of `requests` requests that this one has served together.
    #[inline]
    pub(crate) fn observe(&self, tag: u32, requests: usize, now: Instant) {
        self.service.metrics.observe(tag, requests, &self.tracker, now);
        let elapsed = now.since(self.tracker.arrived);
        if elapsed >= self.service.host.node.resources.slow_request_threshold() && requests > 0 {
            self.report_slow(tag, elapsed);
        }
    }

    #[cold]
    fn report_slow(&self, tag: u32, elapsed: Duration) {
        self.service.request_stats.offer(micros(elapsed), || corepb::SlowRequest {
            finished_unix_ms: executor::unix_time().0 / 1_000_000,
            command: command::name(tag).to_owned(),
            region_id: self.region.get().map_or(0, |region| region.0),
            total_us: micros(elapsed),
            stages: stage_times(&self.tracker.all_stages(), elapsed),
            lock: self.awaited_lock.as_deref().cloned(),
        });
    }

    /// Records a wait for `lock`, which belongs to the transaction `start_ts`, from `since` until now.
    pub(crate) fn record_lock_wait(&mut self, lock: &kvrpcpb::LockInfo, start_ts: u64, since: Instant) {
        self.tracker.record_wait(Stage::LockWait, since);
        let copy = |key: &[u8]| Bytes::copy_from_slice(&key[..key.len().min(KEY_BYTES_MAX)]);
        let holder = corepb::LockHolder { start_ts, key: copy(&lock.key), primary: copy(&lock.primary_lock) };
        self.awaited_lock = Some(Box::new(holder));
    }
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

fn stage_times(stages: &StageTimes, elapsed: Duration) -> Vec<corepb::StageTime> {
    let rest = stages.iter().fold(micros(elapsed), |rest, (_, time)| rest.saturating_sub(micros(time)));
    let times = stages.iter().map(|(index, time)| (Stage::NAMES[index], micros(time))).chain([(EXECUTION, rest)]);
    times
        .filter(|(_, time)| *time > 0)
        .map(|(stage, time_us)| corepb::StageTime { stage: stage.into(), time_us })
        .collect()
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

    #[test]
    fn the_time_outside_all_stages_is_execution() {
        let mut stages = StageTimes::default();
        stages.record(Stage::Queue, Instant(0), Instant(0));
        stages.record(Stage::LockWait, Instant(1_000), Instant(71_000));
        let times = stage_times(&stages, Duration::from_micros(100));
        let times: Vec<_> = times.iter().map(|time| (time.stage.as_str(), time.time_us)).collect();
        assert_eq!(times, [("lock_wait", 70), ("execution", 30)]);
    }
}
