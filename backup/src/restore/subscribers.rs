//! Finds the log backups and TiCDC changefeeds that would miss the keys of a restore.

use serde_json::Value;

use super::Run;
use crate::{Error, Mode, Result};
use base::KeyRange;

impl Run<'_> {
    pub(super) async fn refuse_subscribers(&self) -> Result<()> {
        let overlaps = |start: &[u8], end: &[u8]| KeyRange::new(start, end).intersect(&self.scope.range).is_some();
        if self.options.allows_unlogged || !self.scope.is_versioned() {
            return Ok(());
        }
        if let Some(task) = self.cluster.log_task_of(&self.scope.range).await? {
            return Err(Error::Unlogged(format!("the log backup {:?}", task.info.name)));
        }
        if self.scope.mode == Mode::Txn && (overlaps(b"m", b"n") || overlaps(b"t", b"u")) {
            for pair in self
                .cluster
                .retry("list the changefeeds", async || Ok(self.cluster.pd.etcd_list("/tidb/cdc/").await?))
                .await?
            {
                let info: Value = serde_json::from_slice(&pair.value).unwrap_or_default();
                if let Some((_, name)) = String::from_utf8_lossy(&pair.key).split_once("/changefeed/info/")
                    && !matches!(info["state"].as_str(), Some("finished" | "removed"))
                {
                    return Err(Error::Unlogged(format!("the TiCDC changefeed {name:?}")));
                }
            }
        }
        Ok(())
    }
}
