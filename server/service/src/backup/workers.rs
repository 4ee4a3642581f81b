//! The limits that all backups of a node share.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use base::TokenBucket;
use executor::Semaphore;

use crate::config::BackupConfig;

/// Admits at most `backup.num-threads` ranges at a time, from the requests of all cores, in the order of their arrival.
pub struct BackupWorkers {
    pub(super) config: BackupConfig,
    /// The rate limit of the requests that have none.
    pub(super) default_rate: TokenBucket,
    pub(super) permits: Arc<Semaphore>,
    last_file_ms: AtomicU64,
}

impl BackupWorkers {
    /// Creates the workers of a node.
    pub fn new(config: BackupConfig) -> Arc<BackupWorkers> {
        let config = BackupConfig { threads: config.threads.max(1), ..config };
        let permits = Semaphore::new(config.threads);
        let default_rate = bucket(config.default_bytes_per_second);
        Arc::new(BackupWorkers { config, default_rate, permits, last_file_ms: AtomicU64::new(0) })
    }

    /// Returns the time for a file's name: the Unix time in milliseconds, raised so that no two pieces share one.
    pub(super) fn file_time_ms(&self, now_ms: u64) -> u64 {
        self.last_file_ms.fetch_max(now_ms, Ordering::Relaxed);
        self.last_file_ms.fetch_add(1, Ordering::Relaxed)
    }
}

/// Returns a rate limiter with a burst of 100 ms. A rate of 0 is unlimited.
pub(super) fn bucket(bytes_per_second: u64) -> TokenBucket {
    TokenBucket::new(bytes_per_second, bytes_per_second / 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_times_are_unique() {
        let workers = BackupWorkers::new(BackupConfig::default());
        assert_eq!([7, 7, 5, 20].map(|now_ms| workers.file_time_ms(now_ms)), [7, 8, 9, 20]);
    }
}
