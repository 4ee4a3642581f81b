//! Stops the writes of a former primary, each of which would be lost.

use std::time::Duration;

use pd_client::{MirrorRecord, MirrorRole};

use crate::{Result, Side};

/// How long the stores get to learn of the fence. One that does not respond polls for it.
const PUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// Fences a primary without a time limit, and returns its new record.
pub(crate) async fn fence_for_good(former: &Side, seen: &MirrorRecord, stopped_stores: &[u64]) -> Result<MirrorRecord> {
    let fence = |record: MirrorRecord| MirrorRecord {
        fence_ms: 0,
        awaits_stores: true,
        stopped_stores: stopped_stores.into(),
        ..record.with_role(MirrorRole::Fenced)
    };
    former.update(seen, fence).await
}

/// Fences a cluster whose standby was promoted, if it is still a primary and can refuse writes. Returns whether it has.
pub(crate) async fn fence_former(former: &Side, seen: &MirrorRecord) -> Result<bool> {
    if former.is_tikv || !seen.is_primary() || (seen.role, seen.fence_ms) == (MirrorRole::Fenced, 0) {
        return Ok(false);
    }
    base::rare::reached("mirror fences a former primary");
    former.reload_all(&fence_for_good(former, seen, &[]).await?, PUSH_TIMEOUT).await.map(|_| true)
}
