//! Keeps the recorded differences current. When a region's range or peers have changed, or a replica is discarded, the
//! node that leads the first region compares the regions that now hold the record's keys, in key order.

use std::time::Duration;

use base::keys::ends_before;
use pd_client::Difference;

use super::{CompareError, Comparer};
use crate::Node;
use crate::coordinator::Coordinator;
use crate::coordinator::deadlock::leads_first_region;

const PERIOD_MAX: Duration = Duration::from_secs(60);

/// Runs until the node stops.
pub(super) async fn run(node: &Node, coordinator: &Coordinator, comparer: &Comparer) {
    loop {
        let interval = node.settings().shard.compare.interval;
        executor::sleep(if interval.is_zero() { PERIOD_MAX } else { interval.min(PERIOD_MAX) }).await;
        if !leads_first_region(coordinator).await {
            continue;
        }
        // The next round repeats a failed request.
        for difference in comparer.pd.differences().await.unwrap_or_default() {
            if let Err(error) = Box::pin(review(comparer, &difference, false)).await {
                tracing::debug!(region = difference.region, %error, "failed to compare a differing region again");
            }
        }
    }
}

pub(super) async fn review(comparer: &Comparer, record: &Difference, is_urgent: bool) -> Result<(), CompareError> {
    let old = record.compared_region();
    let mut key = old.start_key.clone();
    loop {
        let (region, _) = comparer.pd.region(key).await?.ok_or(CompareError::Changed)?;
        let is_unchanged = (region.id, region.region_epoch) == (old.id, old.region_epoch);
        if !is_unchanged || !record.lists_all(&region) || !record.discarded_stores().is_empty() {
            comparer.examine(&region, is_urgent).await?;
        }
        if !ends_before(&region.end_key, &old.end_key) {
            return Ok(());
        }
        key = region.end_key;
    }
}
