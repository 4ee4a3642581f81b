//! Keeps the recorded differences current. When a region's range or peers have changed, the node that leads the first
//! region compares the regions that now hold its keys. The old record stays until all of them have a result.

use std::time::Duration;

use proto::metapb;

use super::{CompareError, Comparer};
use crate::coordinator::deadlock::leads_first_region;
use crate::coordinator::{Coordinator, version_of};

const PERIOD_MAX: Duration = Duration::from_secs(60);

/// Runs until the node stops. `interval` is that of the passes.
pub(super) async fn run(coordinator: &Coordinator, comparer: &Comparer, interval: Duration) {
    loop {
        executor::sleep(if interval.is_zero() { PERIOD_MAX } else { interval.min(PERIOD_MAX) }).await;
        if !leads_first_region(coordinator).await {
            continue;
        }
        // The next round repeats a failed request.
        for difference in comparer.pd.differences().await.unwrap_or_default() {
            if let Err(error) = Box::pin(review(comparer, &difference.compared_region())).await {
                tracing::debug!(region = difference.region, %error, "failed to compare a differing region again");
            }
        }
    }
}

async fn review(comparer: &Comparer, old: &metapb::Region) -> Result<(), CompareError> {
    let mut key = old.start_key.clone();
    loop {
        let (region, _) = comparer.pd.region(key).await?.ok_or(CompareError::Changed)?;
        if (region.id, region.region_epoch) == (old.id, old.region_epoch) {
            return Ok(());
        }
        comparer.compare(&region, false).await?;
        if (region.id, version_of(&region)) == (old.id, version_of(old)) {
            // The new result has replaced the record.
            return Ok(());
        }
        key = region.end_key;
        if key.is_empty() || (!old.end_key.is_empty() && key >= old.end_key) {
            return Ok(comparer.pd.record_comparison(old, None).await.map(drop)?);
        }
    }
}
