//! Finds and resolves the locks that hold a subscription up.

use base::codec::memcomparable;
use futures_util::StreamExt as _;
use proto::kvrpcpb::ScanLockRequest;

use super::subscription::Subscription;
use crate::{Client, Error, Extent, LockPolicy};
use base::KeyRange;

const LOCKS_PER_CHECK: u32 = 256;
const REGIONS_AT_ONCE: usize = 64;

/// Returns the scan that begins at a subscription's oldest lock.
pub(super) fn scan_from_oldest(part: &Subscription, range: &KeyRange) -> Option<ScanLockRequest> {
    let (start_key, max_version) = (part.prewrites.keys().next()?.1.clone(), part.prewrites.keys().next_back()?.0);
    Some(ScanLockRequest { start_key, end_key: range.end.clone(), max_version, limit: LOCKS_PER_CHECK, context: None })
}

/// Returns the scan for a subscription that does not know its locks. The resolved timestamp stops at the oldest.
pub(super) fn scan_of_all(part: &Subscription) -> Option<ScanLockRequest> {
    let KeyRange { start: start_key, end: end_key } = part.range.user_keys()?;
    Some(ScanLockRequest { start_key, end_key, max_version: part.resolved, limit: LOCKS_PER_CHECK, context: None })
}

/// Resolves the locks that `scans` find, and then the younger ones of their regions. One that is left comes up again.
pub(super) async fn resolve(client: &Client, scans: Vec<ScanLockRequest>, policy: LockPolicy) {
    let resolve_region = async |scan: ScanLockRequest| {
        let key = scan.start_key.clone();
        let resolve_up_to = async |max_version| {
            let (found, _) =
                client.call(&memcomparable(&key), &key, ScanLockRequest { max_version, ..scan.clone() }).await?;
            Ok::<_, Error>(client.resolve_locks(&found.locks, policy, Extent::Regions).await?.has_removed)
        };
        if (policy == LockPolicy::Force || resolve_up_to(scan.max_version).await.unwrap_or(false))
            && let Ok(now) = client.timestamp().await
        {
            drop(resolve_up_to(now).await);
        }
    };
    futures_util::stream::iter(scans).for_each_concurrent(REGIONS_AT_ONCE, resolve_region).await;
}
