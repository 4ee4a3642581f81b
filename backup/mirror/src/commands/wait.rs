//! Waits for the process that runs the mirror.

use std::time::Duration;

use pd_client::{MirrorRecord, MirrorRole};

use crate::{Error, Result, Side};

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Returns the standby's record once its frontier has reached `ts`. Fails if its checkpoint stands still for `timeout`.
pub(super) async fn frontier(standby: &Side, epoch: u64, ts: u64, timeout: Duration) -> Result<MirrorRecord> {
    let mut last = (0, executor::now());
    loop {
        let record = standby.record().await?;
        if (record.role, record.epoch) != (MirrorRole::Standby, epoch) {
            return Err(Error::Superseded);
        } else if record.frontier >= ts {
            return Ok(record);
        } else if record.checkpoint != last.0 {
            last = (record.checkpoint, executor::now());
        } else if executor::now().since(last.1) > timeout {
            return Err(Error::Refused(format!(
                "the standby has not advanced for {} s; {}",
                timeout.as_secs(),
                hint(&record)
            )));
        }
        executor::sleep(POLL_INTERVAL).await;
    }
}

/// Returns what may keep a standby behind.
pub(super) fn hint(record: &MirrorRecord) -> String {
    match &record.obstacle[..] {
        "" => "check that `basalt mirror run` is running".into(),
        obstacle => format!("`basalt mirror run` has last reported: {obstacle}"),
    }
}
