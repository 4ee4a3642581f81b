//! What the requests that remove or predate history need to know about a native log backup.

use std::rc::Rc;
use std::time::Duration;

use base::RegionId;
use bytes::Bytes;

use super::TikvService;

/// How long a range delete waits for a subscription. A stock client may give up after 2 s.
const CATCH_UP_WAIT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The subscriptions of a native log backup on one core.
pub(crate) trait LogFollower {
    /// Returns whether a subscription is about to read the history of the region's encoded `range`.
    fn is_catching_up(&self, region: RegionId, range: &(Bytes, Bytes)) -> bool;

    /// Returns the ids of the region's subscriptions, and the highest timestamp that is known to be resolved there.
    fn position(&self, region: RegionId) -> (Vec<u64>, u64);
}

impl TikvService {
    pub(crate) fn log_follower(&self) -> Option<Rc<dyn LogFollower>> {
        self.log_follower.borrow().as_ref()?.upgrade()
    }

    /// Lets the log read what a range delete will remove.
    pub(crate) async fn prepare_range_delete(&self, region: RegionId, range: &(Bytes, Bytes)) {
        let deadline = executor::now() + CATCH_UP_WAIT;
        while executor::now() < deadline && self.log_follower().is_some_and(|log| log.is_catching_up(region, range)) {
            executor::sleep(POLL_INTERVAL).await;
        }
    }
}
