//! The node-wide limits for downloads of backup files: how many run at once, and how fast.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use base::TokenBucket;

use crate::staging::StagingError;
use crate::staging::store::lock;

/// The most downloads that run or wait. BR sends up to 128 at once.
const QUEUED_MAX: usize = 4096;

/// How often a download that is next in line checks for its turn. Those further back check up to ten times less often.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The downloads of a node, in the order of their arrival on any core.
#[derive(Debug, Default)]
pub struct Downloads {
    /// Ascending numbers. The first ones run.
    queue: Mutex<VecDeque<u64>>,
    limiter: Mutex<Option<Arc<TokenBucket>>>,
}

/// A place in the queue of [`Downloads`], which is given up when it is dropped.
#[derive(Debug)]
pub struct DownloadTurn<'a> {
    downloads: &'a Downloads,
    number: u64,
}

impl Downloads {
    /// Limits the downloads that start from now on to `bytes_per_second` together; 0 removes the limit.
    pub fn set_speed_limit(&self, bytes_per_second: u64) {
        *lock(&self.limiter) = (bytes_per_second > 0).then(|| Arc::new(TokenBucket::new(bytes_per_second, 0)));
    }

    /// Returns the limiter that downloads share, if there is a limit.
    pub fn limiter(&self) -> Option<Arc<TokenBucket>> {
        lock(&self.limiter).clone()
    }

    /// Waits until fewer than `running_max` earlier downloads are left.
    ///
    /// # Errors
    /// [`StagingError::TooManyStreams`] if too many wait already.
    pub async fn wait_for_turn(&self, running_max: usize) -> Result<DownloadTurn<'_>, StagingError> {
        let turn = self.enqueue()?;
        loop {
            match turn.position() / running_max.max(1) {
                0 => return Ok(turn),
                rounds => executor::sleep(POLL_INTERVAL * rounds.min(10) as u32).await,
            }
        }
    }

    fn enqueue(&self) -> Result<DownloadTurn<'_>, StagingError> {
        let mut queue = lock(&self.queue);
        if queue.len() >= QUEUED_MAX {
            return Err(StagingError::TooManyStreams);
        }
        let number = queue.back().map_or(0, |last| last + 1);
        queue.push_back(number);
        Ok(DownloadTurn { downloads: self, number })
    }
}

impl DownloadTurn<'_> {
    fn position(&self) -> usize {
        lock(&self.downloads.queue).partition_point(|number| *number < self.number)
    }
}

impl Drop for DownloadTurn<'_> {
    fn drop(&mut self) {
        lock(&self.downloads.queue).retain(|number| *number != self.number);
    }
}
