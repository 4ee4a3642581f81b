//! The order in which scans get the blocking pool: by priority, and short requests first.
//!
//! Each job is due some time after it was queued, and the pool starts the one that is due first. The delay is bounded,
//! so no request starves. It only orders jobs: an idle pool starts any job at once.

use std::sync::Arc;
use std::time::Duration;

use proto::kvrpcpb::{CommandPri, Context};
use shard::RegionError;

use crate::request::Request;
use crate::request::cost::with_cpu_time;
use crate::shared::BackgroundLimit;
use crate::state::metrics::count;

/// The delay of each lower priority.
const PRIORITY_STEP: Duration = Duration::from_millis(400);
/// The delay for each unit of CPU time that a request has used, up to [`AGE_DELAY_MAX`].
const AGE_FACTOR: u32 = 4;
const AGE_DELAY_MAX: Duration = Duration::from_millis(200);
/// How often a request that waits for the background limit checks whether it should still run.
const RECHECK_INTERVAL: Duration = Duration::from_millis(100);

fn delay(priority: CommandPri, used: Duration) -> Duration {
    let steps = match priority {
        CommandPri::High => 0,
        CommandPri::Normal => 1,
        CommandPri::Low => 2,
    };
    PRIORITY_STEP * steps + used.saturating_mul(AGE_FACTOR).min(AGE_DELAY_MAX)
}

/// Returns a pool job that runs `work`, charges `limit` for it, and also returns its CPU time.
pub(crate) fn charged<T>(
    limit: Option<Arc<BackgroundLimit>>,
    work: impl FnOnce() -> T,
) -> impl FnOnce() -> (T, Duration) {
    let queued = executor::now();
    move || {
        let (output, cpu) = with_cpu_time(work);
        if let Some(limit) = limit {
            limit.charge(queued, cpu);
        }
        (output, cpu)
    }
}

/// Waits until `limit` allows the next job, or the caller `must_stop` waiting.
pub(crate) async fn wait_for_limit(limit: &BackgroundLimit, must_stop: impl Fn() -> bool) {
    // Later charges do not prolong the wait, or other requests could starve this one.
    let start = limit.next_start();
    while executor::now() < start.min(limit.next_start()) && !must_stop() {
        executor::sleep_until(start.min(executor::now() + RECHECK_INTERVAL)).await;
    }
}

impl crate::TikvService {
    /// Returns the limit for a request that is one of TiDB's background tasks.
    pub(crate) fn background_limit(&self, context: &Context) -> Option<Arc<BackgroundLimit>> {
        self.shared.background.of(context).inspect(|_| count(&self.metrics.background))
    }
}

impl Request {
    /// Waits until the background limit allows the next job, and checks that the request should still run.
    pub(crate) async fn wait_for_turn(&self) -> Result<(), RegionError> {
        if let Some(limit) = &self.background {
            wait_for_limit(limit, || self.holds_scarce_memory() || self.check_deadline().is_err()).await;
        }
        self.check_deadline()
    }

    /// Such a request must finish instead of waiting. The next background tasks pay for its CPU time.
    fn holds_scarce_memory(&self) -> bool {
        self.oversize.is_some() || self.service.response_quota.is_needed_by_others(&self.reservation)
    }

    /// Runs `work` in the scan class of the blocking pool, and also returns its CPU time.
    pub(crate) fn scan_job<T: Send + 'static, W: FnOnce() -> T + Send + 'static>(
        &self,
        work: W,
    ) -> impl Future<Output = (T, Duration)> + use<T, W> {
        let priority = if self.background.is_some() { CommandPri::Low } else { self.priority.get() };
        let due = executor::now() + delay(priority, self.tracker.offloaded);
        executor::blocking_scan(due, charged(self.background.clone(), work))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn priority_comes_before_age_and_no_delay_exceeds_a_second() {
        let ages = [Duration::ZERO, Duration::from_millis(8), Duration::MAX];
        let delays = [CommandPri::High, CommandPri::Normal, CommandPri::Low].map(|of| ages.map(|age| delay(of, age)));
        assert!(delays.concat().is_sorted_by(|a, b| a < b), "{delays:?}");
        assert_eq!(delays[2][2], Duration::from_secs(1));
    }
}
