//! The last step of a switch: the standby becomes the primary.

use std::time::Duration;

use futures_util::future::{join, try_join};
use pd_client::{MirrorRecord, MirrorRole};
use serde_json::json;

use super::tikv_guards::suspend_imports;
use crate::{Result, Side};

/// A TiKV renews its cached timestamps for raw writes within this time.
const TIKV_RENEWAL: Duration = Duration::from_secs(1);

/// Opens `standby`, whose record is `seen`, after the demotion of `former`. Returns the new record.
pub(crate) async fn open(
    (former, demoted): (&Side, &MirrorRecord),
    (standby, seen): (&Side, &MirrorRecord),
) -> Result<MirrorRecord> {
    // The former primary's reads must end first. The new one then commits above all of them.
    let used = former.announce(demoted).await?;
    let (theirs, ours) = try_join(former.timestamp(), standby.timestamp()).await?;
    let opened_at =
        [used, theirs, ours, seen.checkpoint, seen.last_commit].into_iter().fold(demoted.frontier, u64::max);
    if standby.is_tikv {
        prepare_tikv(standby, opened_at).await?;
    }
    let opened = standby
        .update(seen, |record| MirrorRecord {
            epoch: demoted.epoch,
            opened_at,
            promoted_at: demoted.frontier,
            frontier: demoted.frontier,
            checkpoint: demoted.frontier,
            awaits_stores: false,
            ..super::rewinding::without_progress(record).with_role(MirrorRole::Primary)
        })
        .await?;
    // The hold of the standby is still in force, and the next `run` renews it.
    let held_at = if standby.is_tikv { opened_at } else { demoted.frontier };
    // A store that still takes itself for a standby would miss the last commits in its reads of the latest data.
    drop(join(standby.announce(&opened), standby.hold_gc(held_at, opened.gc_hold_s)).await);
    if standby.is_tikv && standby.has_mirror_pd().await? {
        executor::sleep(TIKV_RENEWAL).await;
    }
    Ok(opened)
}

/// Makes a TiKV ready for clients whose last timestamp was `ts`.
pub(super) async fn prepare_tikv(side: &Side, ts: u64) -> Result<()> {
    let body = json!({ "tso": ts.to_string(), "force-use-larger": true });
    // `basalt pd` takes the timestamp from the record.
    if side.timestamp().await? < ts && !side.has_mirror_pd().await? {
        side.retry("raise the timestamps", async || side.call_pd("POST", "/pd/api/v1/admin/reset-ts", &body).await)
            .await?;
    }
    suspend_imports(side, Duration::ZERO).await?;
    executor::sleep(TIKV_RENEWAL).await;
    Ok(())
}
