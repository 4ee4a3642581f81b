//! Finishes the transactions of dead clients, which would hold the checkpoint up until a reader met their locks.

use std::time::Duration;

use base::TimeStamp;
use bytes::Bytes;
use client::{Client, Error, Extent, LockPolicy};
use futures_util::{StreamExt as _, stream};
use proto::kvrpcpb::{LockInfo, ScanLockRequest};
use service::log_backup::Recorder;

use super::run::{Activity, Run};

/// The age from which a lock is checked, and the pause between rounds.
const LOCK_WAIT: Duration = Duration::from_secs(3);
/// An expired lock is spared for this many times its TTL, up to [`GRACE_MAX_MS`]. No reader needs it gone, and its client
/// may only be slow: client-go retries a commit for about 40 s.
const GRACE_TTLS: u64 = 14;
const GRACE_MAX_MS: u64 = 42_000;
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
            .map(|(start, resolved)| Box::pin(resolve(&run.client, start, [*resolved, limit], now)));
        let mut rounds = rounds.buffer_unordered(REGIONS_IN_FLIGHT);
        let mut oldest = None;
        while let Some(result) = rounds.next().await {
            match result {
                Ok(left) => oldest = oldest.into_iter().chain(left).min(),
                Err(error) => tracing::debug!(%error, "failed to resolve the locks that hold the log backup up"),
            }
        }
        let describe = |(ts, region)| {
            format!("transaction {ts}, which is {} s old, has locks in region {region}", age_ms(ts, now) / 1000)
        };
        run.set_delay(Activity::Scan, oldest.map(describe));
    }
}

fn age_ms(ts: u64, now: u64) -> u64 {
    TimeStamp(now.saturating_sub(ts)).millis()
}

/// A lock that has not expired is checked too, since its transaction may have committed.
fn is_spared(lock: &LockInfo, now: u64) -> bool {
    let (age, ttl) = (age_ms(lock.lock_version, now), lock.lock_ttl);
    (ttl.saturating_sub(LOCK_WAIT.as_millis() as u64)
        ..ttl.saturating_add(ttl.saturating_mul(GRACE_TTLS).min(GRACE_MAX_MS)))
        .contains(&age)
}

/// Checks the locks up to each of `versions` in the region of `key`. Returns the oldest transaction that is left, and
/// that region.
async fn resolve(client: &Client, key: &Bytes, versions: [u64; 2], now: u64) -> Result<Option<(u64, u64)>, Error> {
    let mut oldest = None;
    for max_version in versions {
        let mut scan = ScanLockRequest { max_version, limit: LOCKS_PER_SCAN, ..Default::default() };
        loop {
            let (found, region) = client.call(key, b"", scan.clone()).await?;
            // Only these locks: another tenant's transaction may have the same start timestamp.
            let due: Vec<LockInfo> = found.locks.iter().filter(|lock| !is_spared(lock, now)).cloned().collect();
            let resolution = client.resolve_locks(&due, LockPolicy::Wait, Extent::Keys).await?;
            let Some(last) = found.locks.last().filter(|_| resolution.has_removed) else {
                oldest = oldest.or(found.locks.iter().map(|lock| (lock.lock_version, region.meta.id)).min());
                break;
            };
            scan.start_key = [&last.key[..], &[0]].concat().into();
        }
    }
    Ok(oldest)
}
