//! The limits that all backups of a node share.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use base::TokenBucket;
use executor::{Full, MailboxSender};
use shard::BackupConfig;

/// Admits at most `backup.num-threads` ranges at a time, from the requests of all cores, in the order of their arrival.
pub struct BackupWorkers {
    pub(super) config: BackupConfig,
    /// The rate limit of the requests that have none.
    pub(super) default_rate: TokenBucket,
    queue: Mutex<Queue>,
    last_file_ms: AtomicU64,
}

struct Queue {
    idle: usize,
    waiters: VecDeque<MailboxSender<Permit>>,
}

/// The right to copy one range. Dropping it admits the next.
pub(super) struct Permit(Option<Arc<BackupWorkers>>);

impl BackupWorkers {
    /// Creates the workers of a node.
    pub fn new(config: BackupConfig) -> Arc<BackupWorkers> {
        let config = BackupConfig { threads: config.threads.max(1), ..config };
        let queue = Mutex::new(Queue { idle: config.threads, waiters: VecDeque::new() });
        let default_rate = bucket(config.default_bytes_per_second);
        Arc::new(BackupWorkers { config, default_rate, queue, last_file_ms: AtomicU64::new(0) })
    }

    /// Waits for a permit.
    pub(super) async fn acquire(self: &Arc<Self>) -> Permit {
        let mut receiver = {
            let mut queue = self.queue();
            if queue.idle > 0 {
                queue.idle -= 1;
                return Permit(Some(self.clone()));
            }
            let (sender, receiver) = executor::mailbox(1);
            queue.waiters.retain(|waiter| !waiter.is_closed());
            queue.waiters.push_back(sender);
            receiver
        };
        receiver.recv().await.expect("a live waiter leaves the queue only with a permit")
    }

    /// Returns the time for a file's name: the Unix time in milliseconds, raised so that no two pieces share one.
    pub(super) fn file_time_ms(&self, now_ms: u64) -> u64 {
        self.last_file_ms.fetch_max(now_ms, Ordering::Relaxed);
        self.last_file_ms.fetch_add(1, Ordering::Relaxed)
    }

    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes the first waiter, or counts the worker as idle.
    fn next_waiter(&self) -> Option<MailboxSender<Permit>> {
        let mut queue = self.queue();
        let waiter = queue.waiters.pop_front();
        queue.idle += usize::from(waiter.is_none());
        waiter
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let Some(workers) = self.0.take() else { return };
        while let Some(waiter) = workers.next_waiter() {
            match waiter.try_send(Permit(Some(workers.clone()))) {
                Ok(()) => return,
                // The waiter has left. Disarm its permit, so that this loop passes it on.
                Err(Full(mut unwanted)) => unwanted.0 = None,
            }
        }
    }
}

/// Returns a rate limiter with a burst of 100 ms. A rate of 0 is unlimited.
pub(super) fn bucket(bytes_per_second: u64) -> TokenBucket {
    TokenBucket::new(bytes_per_second, bytes_per_second / 10)
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn permits_pass_in_order_and_skip_waiters_that_left() {
        let workers = BackupWorkers::new(BackupConfig { threads: 1, ..BackupConfig::default() });
        let first = workers.acquire().now_or_never().expect("a worker is idle");
        let [mut left, mut admitted, mut second, mut third] = [(); 4].map(|()| Box::pin(workers.acquire()));
        for waiter in [&mut left, &mut admitted, &mut second, &mut third] {
            assert!(waiter.now_or_never().is_none());
        }
        drop(left);
        drop(first);
        assert!((&mut second).now_or_never().is_none());
        drop(admitted);
        assert!((&mut third).now_or_never().is_none());
        drop(second.now_or_never().expect("the earlier waiters are gone"));
        drop(third.now_or_never().expect("it is the last waiter"));
        assert_eq!(workers.queue().idle, 1);
    }

    #[test]
    fn file_times_are_unique() {
        let workers = BackupWorkers::new(BackupConfig::default());
        assert_eq!([7, 7, 5, 20].map(|now_ms| workers.file_time_ms(now_ms)), [7, 8, 9, 20]);
    }
}
