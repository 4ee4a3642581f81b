//! Records the latency of a finished request, and reports it if it was slow.

use std::time::Duration;

use base::Instant;
use bytes::Bytes;
use proto::{corepb, kvrpcpb};

use crate::request::Request;
use crate::types::command;
use crate::types::stage::{Stage, StageTimes};

/// Longer keys are truncated.
const KEY_BYTES_MAX: usize = 128;
/// The name of the time outside all stages.
const EXECUTION: &str = "execution";

impl Request {
    /// Records the completion of `requests` requests that this one has served together.
    #[inline]
    pub(crate) fn observe(&self, tag: u32, requests: usize, now: Instant) {
        self.service.metrics.observe(tag, requests, &self.tracker, now);
        let elapsed = now.since(self.tracker.arrived);
        if elapsed >= self.service.shared.slow_request_threshold.get() && requests > 0 {
            self.report_slow(tag, requests, elapsed);
        }
    }

    #[cold]
    fn report_slow(&self, tag: u32, requests: usize, elapsed: Duration) {
        let now = self.tracker.arrived + elapsed;
        if let Some(omitted) = self.service.request_stats.admit_log_line(now) {
            let (command, micros, stages) = (command::name(tag), micros(elapsed), self.tracker.all_stages());
            tracing::warn!(command, requests, micros, ?stages, details = ?self.tracker.details(now), omitted, "slow request");
        }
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
        let shown_bytes = if base::redact::is_enabled() { 0 } else { KEY_BYTES_MAX };
        let copy = |key: &[u8]| Bytes::copy_from_slice(&key[..key.len().min(shown_bytes)]);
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
    fn the_time_outside_all_stages_is_execution() {
        let mut stages = StageTimes::default();
        stages.record(Stage::Queue, Instant(0), Instant(0));
        stages.record(Stage::LockWait, Instant(1_000), Instant(71_000));
        let times = stage_times(&stages, Duration::from_micros(100));
        let times: Vec<_> = times.iter().map(|time| (time.stage.as_str(), time.time_us)).collect();
        assert_eq!(times, [("lock_wait", 70), ("execution", 30)]);
    }
}
