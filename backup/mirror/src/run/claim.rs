//! One process at a time writes to a standby. It counts a heartbeat up, and another takes over when that stands still.
//!
//! No clocks are compared, and a wrong guess is safe: a claim starts a generation, which shuts the other process out.

use std::time::Duration;

use pd_client::{MirrorRecord, MirrorRole};

use crate::{Error, Result, Side};

pub(super) const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
const EXPIRY: Duration = Duration::from_secs(3);

/// Starts a generation for the process `runner`. Returns `None` if another process is alive.
///
/// It also records the present addresses of the primary, which a promotion tries.
pub(super) async fn claim(
    primary: &Side,
    standby: &Side,
    seen: &MirrorRecord,
    runner: u64,
) -> Result<Option<MirrorRecord>> {
    let (started, mut current) = (executor::now(), seen.clone());
    while ![0, runner].contains(&seen.runner) && executor::now().since(started) < EXPIRY {
        executor::sleep(HEARTBEAT_INTERVAL).await;
        current = standby.record().await?;
        if current.generation != seen.generation {
            return Err(Error::Superseded);
        } else if current.heartbeat != seen.heartbeat {
            return Ok(None);
        }
    }
    let change = |record: MirrorRecord| MirrorRecord {
        runner,
        peer: primary.as_peer(),
        // Only progress ends an obstacle.
        obstacle: record.obstacle.clone(),
        ..record.with_role(MirrorRole::Standby)
    };
    standby.update(&current, change).await.map(Some)
}
