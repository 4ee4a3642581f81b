//! Waits for the process that runs the mirror.

use std::time::Duration;

use pd_client::{MirrorRecord, MirrorRole};

use crate::{Error, Result, Side};

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Returns the standby's record once `is_done`. Fails if the result of `position` stays the same for `timeout`.
async fn until(
    (standby, epoch): (&Side, u64),
    (timeout, position): (Duration, fn(&MirrorRecord) -> u64),
    is_done: impl Fn(&MirrorRecord) -> bool,
) -> Result<MirrorRecord> {
    let mut last = (None, executor::now());
    loop {
        let record = standby.record().await?;
        if (record.role, record.epoch) != (MirrorRole::Standby, epoch) {
            return Err(Error::Superseded);
        } else if is_done(&record) {
            return Ok(record);
        } else if Some(position(&record)) != last.0 {
            last = (Some(position(&record)), executor::now());
        } else if executor::now().since(last.1) > timeout {
            let (seconds, hint) = (timeout.as_secs(), hint(&record));
            return Err(Error::Refused(format!("the standby has not advanced for {seconds} s; {hint}")));
        }
        executor::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the standby's record once its frontier has reached `ts`, and it has nothing left to remove or to compare. Fails
/// if its checkpoint stands still for `timeout`.
pub(super) async fn frontier(standby: &Side, epoch: u64, ts: u64, timeout: Duration) -> Result<MirrorRecord> {
    let is_idle =
        |record: &MirrorRecord| record.removals.is_empty() && record.doubts.iter().all(|doubt| doubt.is_running);
    // A timestamp below every frontier only asks for the record.
    let is_done = |record: &MirrorRecord| record.frontier >= ts && (ts <= 1 || is_idle(record));
    until((standby, epoch), (timeout, |record| record.checkpoint), is_done).await
}

/// Returns the record of a standby that runs TiKV once it knows all commits of other clients so far.
pub(super) async fn watched(standby: &Side, epoch: u64, timeout: Duration) -> Result<MirrorRecord> {
    let ts = standby.timestamp().await?;
    until((standby, epoch), (timeout, |record| record.watched_until), |record| record.watched_until >= ts).await
}

/// Returns what may keep a standby behind.
pub(super) fn hint(record: &MirrorRecord) -> String {
    match &record.obstacle[..] {
        "" => "check that `basalt mirror run` is running".into(),
        obstacle => format!("`basalt mirror run` has last reported: {obstacle}"),
    }
}
