//! Finishes the transactions of dead clients, which would hold the checkpoint up until a reader met their locks.

use std::time::Duration;

use base::TimeStamp;
use bytes::Bytes;
use client::{Client, Error, Extent, LockPolicy};
use futures_util::{StreamExt as _, stream};
use proto::kvrpcpb::ScanLockRequest;
use service::log_backup::Recorder;

use super::run::Run;

/// The age from which a lock is checked, and the pause between rounds.
const LOCK_WAIT: Duration = Duration::from_secs(3);
const LOCKS_PER_SCAN: u32 = 256;
const REGIONS_PER_ROUND: usize = 256;
const REGIONS_IN_FLIGHT: usize = 8;

pub(super) async fn run(run: &Run<'_>, recorder: &Recorder) {
    loop {
        executor::sleep(LOCK_WAIT).await;
        let Ok(now) = run.client.timestamp().await else { continue };
        let limit = now.saturating_sub(TimeStamp::from_millis(LOCK_WAIT.as_millis() as u64).0);
        let mut blocked = recorder.behind(limit);
        blocked.sort_by_key(|(_, resolved)| *resolved);
        // The second scan alone could find only younger locks, and the first finishes only one transaction.
        let rounds = stream::iter(&blocked)
            .take(REGIONS_PER_ROUND)
            .map(|(start, resolved)| Box::pin(resolve(&run.client, start, [*resolved, limit])));
        let mut rounds = rounds.buffer_unordered(REGIONS_IN_FLIGHT);
        while let Some(result) = rounds.next().await {
            drop(result.inspect_err(
                |error| tracing::debug!(%error, "failed to resolve the locks that hold the log backup up"),
            ));
        }
    }
}

/// Checks the locks up to each of `versions` in the region of `key`.
async fn resolve(client: &Client, key: &Bytes, versions: [u64; 2]) -> Result<(), Error> {
    for max_version in versions {
        let mut scan = ScanLockRequest { max_version, limit: LOCKS_PER_SCAN, ..Default::default() };
        loop {
            let (found, _) = client.call(key, b"", scan.clone()).await?;
            // Only these locks: another tenant's transaction may have the same start timestamp.
            let resolution = client.resolve_locks(&found.locks, LockPolicy::Wait, Extent::Keys).await?;
            let Some(last) = found.locks.last().filter(|_| resolution.has_removed) else { break };
            scan.start_key = [&last.key[..], &[0]].concat().into();
        }
    }
    Ok(())
}
