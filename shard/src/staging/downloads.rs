//! The node-wide limits for downloads of backup files: how many run at once, and how fast.

use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwapOption;
use base::TokenBucket;
use executor::{Permit, Semaphore};

use crate::staging::StagingError;

/// The most downloads that run or wait. BR sends up to 128 at once.
const QUEUED_MAX: usize = 4096;

/// The downloads of a node, in the order of their arrival on any core.
#[derive(Default)]
pub struct Downloads {
    /// Each download that runs or waits holds one reference.
    turns: OnceLock<Arc<Semaphore>>,
    limiter: ArcSwapOption<TokenBucket>,
}

impl Downloads {
    /// Limits the downloads that start from now on to `bytes_per_second` together; 0 removes the limit.
    pub fn set_speed_limit(&self, bytes_per_second: u64) {
        self.limiter.store((bytes_per_second > 0).then(|| Arc::new(TokenBucket::new(bytes_per_second, 0))));
    }

    /// Returns the limiter that downloads share, if there is a limit.
    pub fn limiter(&self) -> Option<Arc<TokenBucket>> {
        self.limiter.load_full()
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
