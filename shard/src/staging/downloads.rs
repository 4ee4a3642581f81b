//! The node-wide limits for downloads of backup files: how many run at once, and how fast.
//!
//! Each restore sets a speed limit under an ID of its own, and renews it while it runs. The lowest limit applies to all
//! downloads, because a download does not name its restore.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arc_swap::ArcSwap;
use base::{Instant, TokenBucket};
use executor::{Permit, Semaphore};

use crate::staging::StagingError;

/// The most downloads that run or wait. BR sends up to 128 at once.
const QUEUED_MAX: usize = 4096;

/// The most tasks that have a speed limit.
const TASKS_MAX: usize = 256;

/// The longest ID of a task. BR's is a UUID.
const TASK_ID_BYTES_MAX: usize = 256;

/// The downloads of a node, in the order of their arrival on any core.
#[derive(Default)]
pub struct Downloads {
    /// Each download that runs or waits holds one reference.
    turns: OnceLock<Arc<Semaphore>>,
    /// By task. Each change removes the expired ones.
    limits: ArcSwap<BTreeMap<String, SpeedLimit>>,
}

#[derive(Clone)]
struct SpeedLimit {
    bucket: Arc<TokenBucket>,
    since: Instant,
    ttl: Option<Duration>,
}

impl SpeedLimit {
    fn applies_at(&self, now: Instant) -> bool {
        self.ttl.is_none_or(|ttl| now.since(self.since) < ttl)
    }
}

impl Downloads {
    /// Replaces the limit of `task`, for the files that are fetched from `now` on. A rate of 0 removes the limit, and one
    /// without a `ttl` stays until then.
    ///
    /// # Errors
    /// [`StagingError::Invalid`] if the ID is too long, or too many other tasks have a limit.
    pub fn set_speed_limit(
        &self,
        task: &str,
        bytes_per_second: u64,
        ttl: Option<Duration>,
        now: Instant,
    ) -> Result<(), StagingError> {
        if task.len() > TASK_ID_BYTES_MAX {
            return Err(StagingError::Invalid(format!("a task ID may have at most {TASK_ID_BYTES_MAX} bytes")));
        }
        let mut is_refused = false;
        self.limits.rcu(|limits| {
            let mut limits = BTreeMap::clone(limits);
            limits.retain(|_, limit| limit.applies_at(now));
            // A renewal keeps the bucket that running downloads share.
            let kept = limits.remove(task).map(|limit| limit.bucket).filter(|bucket| bucket.rate() == bytes_per_second);
            is_refused = limits.len() >= TASKS_MAX && bytes_per_second > 0;
            if bytes_per_second > 0 && !is_refused {
                let bucket = kept.unwrap_or_else(|| Arc::new(TokenBucket::new(bytes_per_second, 0)));
                limits.insert(task.to_owned(), SpeedLimit { bucket, since: now, ttl });
            }
            limits
        });
        if is_refused {
            let why = format!("{TASKS_MAX} tasks have a speed limit already; remove one, or wait until one expires");
            return Err(StagingError::Invalid(why));
        }
        Ok(())
    }

    /// Returns the limiter that downloads share at `now`, if there is a limit.
    pub fn limiter(&self, now: Instant) -> Option<Arc<TokenBucket>> {
        let limits = self.limits.load();
        let buckets = limits.values().filter(|limit| limit.applies_at(now)).map(|limit| &limit.bucket);
        buckets.min_by_key(|bucket| bucket.rate()).cloned()
    }

    /// Waits until fewer than `running_max` earlier downloads are left. The first call fixes that number.
    ///
    /// # Errors
    /// [`StagingError::TooManyStreams`] if too many wait already.
    pub async fn wait_for_turn(&self, running_max: usize) -> Result<Permit, StagingError> {
        let turns = self.turns.get_or_init(|| Semaphore::new(running_max.max(1)));
        if Arc::strong_count(turns) > QUEUED_MAX {
            return Err(StagingError::TooManyStreams);
        }
        Ok(turns.clone().acquire().await)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Instant {
        Instant::default() + Duration::from_secs(seconds)
    }

    fn ttl(seconds: u64) -> Option<Duration> {
        Some(Duration::from_secs(seconds))
    }

    #[test]
    fn the_lowest_speed_limit_applies_until_it_expires_or_is_removed() {
        let downloads = Downloads::default();
        let rate = |seconds| downloads.limiter(at(seconds)).map(|bucket| bucket.rate());
        for (task, rate, ttl) in [("", 300, None), ("a", 100, ttl(10)), ("b", 200, ttl(u64::MAX))] {
            downloads.set_speed_limit(task, rate, ttl, at(0)).expect("a limit");
        }
        assert_eq!([9, 10].map(rate), [Some(100), Some(200)]);

        let before = downloads.limiter(at(5)).expect("a limit");
        downloads.set_speed_limit("a", 100, ttl(10), at(5)).expect("a renewal");
        assert!(Arc::ptr_eq(&before, &downloads.limiter(at(14)).expect("a limit")));
        for (task, rest) in [("a", Some(200)), ("unknown", Some(200)), ("b", Some(300)), ("", None)] {
            downloads.set_speed_limit(task, 0, None, at(6)).expect("a removal");
            assert_eq!(rate(6), rest, "{task}");
        }
    }

    #[test]
    fn speed_limits_are_bounded() {
        let downloads = Downloads::default();
        let set = |task: &str, rate, seconds| downloads.set_speed_limit(task, rate, ttl(10), at(seconds)).is_ok();
        assert!(!set(&"x".repeat(TASK_ID_BYTES_MAX + 1), 1, 0));
        assert!((0..TASKS_MAX).all(|task| set(&task.to_string(), 100, 0)));
        assert_eq!([set("new", 1, 9), set("new", 0, 9), set("7", 50, 9)], [false, true, true]);
        assert_eq!(downloads.limiter(at(9)).map(|bucket| bucket.rate()), Some(50));
        assert!(set("new", 1, 10));
        assert_eq!(downloads.limits.load().len(), 2);
    }
}
