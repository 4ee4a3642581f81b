//! The limits that all backups of a node share.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use base::TokenBucket;
use executor::Semaphore;

use crate::config::BackupConfig;

/// Admits at most `backup.num-threads` ranges at a time, from the requests of all cores, in the order of their arrival.
pub struct BackupWorkers {
    piece_bytes: AtomicU64,
    /// The rate limit of the requests that have none.
    pub(super) default_rate: TokenBucket,
    pub(super) permits: Arc<Semaphore>,
    last_file_ms: AtomicU64,
}

impl BackupWorkers {
    /// Creates the workers of a node.
    pub fn new(config: BackupConfig) -> Arc<BackupWorkers> {
        let (piece_bytes, permits) = (config.piece_bytes.into(), Semaphore::new(config.threads.max(1)));
        let default_rate = bucket(config.default_bytes_per_second);
        Arc::new(BackupWorkers { piece_bytes, default_rate, permits, last_file_ms: AtomicU64::new(0) })
    }

    /// Replaces the limits. A running request never copies more ranges at a time than it could at its start.
    pub fn change(&self, config: BackupConfig) {
        self.piece_bytes.store(config.piece_bytes, Ordering::Relaxed);
        self.permits.resize(config.threads.max(1));
        self.default_rate.set_rate(config.default_bytes_per_second);
    }

    pub(super) fn piece_bytes(&self) -> u64 {
        self.piece_bytes.load(Ordering::Relaxed)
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

    #[test]
    fn a_change_admits_further_ranges() {
        use futures_util::FutureExt as _;
        let workers = BackupWorkers::new(BackupConfig::default());
        let admitted = || [(); 4].map(|()| workers.permits.acquire().now_or_never()).iter().flatten().count();
        assert_eq!(admitted(), 1);
        workers.change(BackupConfig { threads: 3, ..BackupConfig::default() });
        assert_eq!(admitted(), 3);
    }
}
