//! Advances the GC safe point in a cluster without TiDB. The worker is active on the node that leads the first region.
//!
//! All transactions below the safe point must be decided, because a later commit would change collected data. Each
//! round therefore follows TiDB's GC worker:
//!
//! ```text
//!  now - life time ─▶ txn safe point ─▶ wait for clients ─▶ resolve locks ─▶ GC safe point ─▶ every node runs GC
//! ```
//!
//! PD holds the txn safe point back for services, GC barriers and TiDB's oldest sessions. If TiDB has ever run on the
//! cluster, it owns GC and this worker does nothing. Two nodes that both believe that they lead the first region
//! duplicate the work, which is harmless.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use client::{Client, Extent, LockPolicy, Timeouts};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use mvcc::txn::{TimeStamp, holder_infos, key};
use pd_client::{PdClient, PdClientError};
use proto::kvrpcpb as kv;
use shard::ApiMode;

use crate::coordinator::Coordinator;
use crate::coordinator::deadlock::leads_first_region;
use crate::node::Node;

/// The longest interval between two rounds, the same as TiDB's.
const PERIOD_MAX: Duration = Duration::from_secs(600);
/// How long clients may cache a safe point (`GcStateCacheInterval` in client-go).
const CLIENT_CACHE_TTL: Duration = Duration::from_secs(100);
/// The retries outlast an election.
const TIMEOUTS: Timeouts = Timeouts { call: Duration::from_secs(5), retry: Duration::from_secs(15) };
/// The number of locks per scan. With 8 KiB keys and the secondaries of async commits, a page takes a few megabytes.
const PAGE_LOCKS: u32 = 256;
/// The number of consecutive scans without progress after which a region's locks count as unresolvable.
const STALLED_SCANS_MAX: u32 = 5;
/// A range is divided into parts of this many regions, because each region takes two round trips.
const PART_REGIONS: usize = 16;
const PARTS_IN_FLIGHT: usize = 128;
const PAGE_REGIONS: usize = 1024;

/// The reason why a round failed. The next round starts from the beginning.
#[derive(Debug, thiserror::Error)]
enum GcWorkerError {
    #[error(transparent)]
    Pd(#[from] PdClientError),
    #[error(transparent)]
    Call(#[from] client::Error),
    #[error("a range bound is not an encoded key: {0}")]
    Bound(#[from] mvcc::ReadError),
    #[error("failed to resolve a lock: {0:?}")]
    Unresolved(Box<kv::KeyError>),
}

/// Periodically advances the safe point to `life_time` ago. Does nothing if that is zero or under API V1 with TTL.
pub(crate) async fn run(node: Arc<Node>, coordinator: Rc<Coordinator>) {
    let (api, life_time) = (node.config.api, node.config.shard.gc.life_time);
    let Ok(pd) = coordinator.pd() else { return };
    if life_time.is_zero() || api == ApiMode::V1Ttl {
        return;
    }
    let version = if api == ApiMode::V2 { kv::ApiVersion::V2 } else { kv::ApiVersion::V1 };
    loop {
        let percent = executor::with_rng(|rng| rng.range(80, 121));
        executor::sleep((life_time / 6).min(PERIOD_MAX) * percent as u32 / 100).await;
        if !leads_first_region(&coordinator).await {
            continue;
        }
        let client = Client::new(pd.clone(), node.config.channel_config(), version, TIMEOUTS);
        if let Err(error) = round(&pd, &client, api, life_time).await {
            tracing::warn!(%error, "failed to advance the GC safe point");
        }
    }
}

/// Runs one round. A scope is the cluster or a keyspace with its own safe point. Each scope advances independently, and
/// a failure in one does not stop the others.
async fn round(pd: &PdClient, client: &Client, api: ApiMode, life_time: Duration) -> Result<(), GcWorkerError> {
    if pd.has_tidb().await? {
        return Ok(());
    }
    let now = TimeStamp(pd.timestamps(1).await?);
    let target = TimeStamp::from_millis(now.millis().saturating_sub(life_time.as_millis() as u64)).0;
    let cluster = pd.gc_safe_point().await?;
    let mut independent = if api == ApiMode::V2 { pd.keyspace_safe_points().await? } else { Vec::new() };
    independent.sort_unstable();
    let scopes = std::iter::once((None, cluster)).chain(independent.iter().map(|&(id, current)| (Some(id), current)));
    let mut advancing = Vec::new();
    for (keyspace, current) in scopes.filter(|(_, current)| *current < target) {
        match advance_txn_safe_point(pd, keyspace, current, target).await {
            Ok(safe_point) => advancing.extend(safe_point.map(|safe_point| (keyspace, safe_point))),
            Err(error) => tracing::warn!(%error, keyspace, "failed to advance the txn safe point"),
        }
    }
    if advancing.is_empty() {
        return Ok(());
    }
    // Wait until clients have seen the new txn safe point.
    executor::sleep(CLIENT_CACHE_TTL.min(life_time / 10)).await;
    for (keyspace, safe_point) in advancing {
        let advance = async {
            let resolved = resolve_scope(pd, client, keyspace, &independent, safe_point).await?;
            pd.update_gc_safe_point(keyspace, safe_point).await?;
            Ok::<_, GcWorkerError>(resolved)
        };
        match advance.await {
            Ok(resolved) => tracing::info!(safe_point, keyspace, resolved, "advanced the GC safe point"),
            Err(error) => tracing::warn!(%error, keyspace, "failed to advance the GC safe point"),
        }
    }
    Ok(())
}

/// Advances a scope's txn safe point towards `target`. If the result is above `current`, the scope's GC safe point,
/// publishes it to clients and returns it.
async fn advance_txn_safe_point(
    pd: &PdClient,
    keyspace: Option<u32>,
    current: u64,
    target: u64,
) -> Result<Option<u64>, PdClientError> {
    let safe_point = pd.advance_txn_safe_point(keyspace, target).await?.min(target);
    if safe_point <= current {
        return Ok(None);
    }
    pd.announce_txn_safe_point(keyspace, safe_point).await?;
    Ok(Some(safe_point))
}

/// Resolves the locks of `keyspace`, or for `None` the locks outside the `independent` keyspaces (sorted by id).
async fn resolve_scope(
    pd: &PdClient,
    client: &Client,
    keyspace: Option<u32>,
    independent: &[(u32, u64)],
    safe_point: u64,
) -> Result<u64, GcWorkerError> {
    if let Some(id) = keyspace {
        // The last two bounds are those of the keyspace's transactional range.
        let [_, _, start, end] = base::keyspace::bounds(id);
        return resolve_range(pd, client, &start, &end, safe_point).await;
    }
    let (mut from, mut resolved) = (Vec::new(), 0);
    for (id, _) in independent {
        let [_, _, start, end] = base::keyspace::bounds(*id);
        if from < start {
            resolved += resolve_range(pd, client, &from, &start, safe_point).await?;
        }
        from = end;
    }
    Ok(resolved + resolve_range(pd, client, &from, b"", safe_point).await?)
}

/// Resolves the locks with a start timestamp up to `safe_point` in the encoded range `[start, end)`, and returns their
/// number. An empty `end` is unbounded. After an error, some locks may remain.
async fn resolve_range(
    pd: &PdClient,
    client: &Client,
    start: &[u8],
    end: &[u8],
    safe_point: u64,
) -> Result<u64, GcWorkerError> {
    let mut bounds = vec![Bytes::copy_from_slice(start)];
    loop {
        let count = bounds.len();
        let page = pd.scan_regions(&bounds[count - 1], end, PAGE_REGIONS as i32).await?;
        page.iter().step_by(PART_REGIONS).for_each(|region| add_bound(&mut bounds, &region.start_key, end));
        if page.len() < PAGE_REGIONS || bounds.len() == count {
            break;
        }
    }
    bounds.push(Bytes::copy_from_slice(end));
    let parts = stream::iter(bounds.windows(2)).map(|part| resolve_part(client, &part[0], &part[1], safe_point));
    parts.buffer_unordered(PARTS_IN_FLIGHT).try_fold(0, async |sum, count| Ok(sum + count)).await
}

/// Appends `bound` if it is an encoded key between the last bound and `end`. In a scan, the empty key means no bound.
fn add_bound(bounds: &mut Vec<Bytes>, bound: &[u8], end: &[u8]) {
    let is_inside = bounds.last().is_some_and(|last| last[..] < *bound) && (end.is_empty() || bound < end);
    let encoded = key::decode(bound).ok().filter(|key| !key.is_empty()).map(|key| key::encode(&key));
    bounds.extend(encoded.filter(|encoded| is_inside && encoded == bound));
}

/// Like [`resolve_range`], one region at a time.
async fn resolve_part(client: &Client, start: &[u8], end: &[u8], safe_point: u64) -> Result<u64, GcWorkerError> {
    let user_key = |bound: &[u8]| if bound.is_empty() { Ok(Bytes::new()) } else { key::decode(bound) };
    let (start_key, end_key) = (user_key(start)?, user_key(end)?);
    let scan = kv::ScanLockRequest { max_version: safe_point, start_key, end_key, limit: PAGE_LOCKS, context: None };
    let (mut at, mut resolved, mut previous, mut stalled_scans) = (Bytes::copy_from_slice(start), 0, None, 0);
    loop {
        let (response, region) = client.call(&at, b"", scan.clone()).await?;
        let mut holders = response.locks.iter().flat_map(holder_infos).peekable();
        // A scan has made no progress if it starts with the same lock as the last one. The key alone does not show
        // that, because the shared locks of one key may fill many pages.
        let first = holders.peek().map(|lock| (lock.key.clone(), lock.lock_version));
        let is_stalled = response.error.is_some() || (first.is_some() && first == previous);
        stalled_scans = if is_stalled { stalled_scans + 1 } else { 0 };
        if stalled_scans >= STALLED_SCANS_MAX {
            let locked = kv::KeyError { locked: holders.next().cloned(), ..Default::default() };
            return Err(GcWorkerError::Unresolved(response.error.unwrap_or(locked).into()));
        } else if response.error.is_some() {
            // One of the locks is being written.
            executor::sleep(Duration::from_secs(1)).await;
        } else if first.is_some() {
            (previous, resolved) = (first, resolved + holders.count() as u64);
            client.resolve_locks(&response.locks, LockPolicy::Force, Extent::Keys).await?;
        } else if region.range.end.is_empty() || (!end.is_empty() && region.range.end[..] >= *end) {
            return Ok(resolved);
        } else {
            at = region.range.end;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_end_at_ascending_encoded_keys_inside_the_range() {
        let [empty, a, b, c, end] = ["", "a", "b", "c", "e"].map(|key| key::encode(key.as_bytes()));
        let mut bounds = vec![Bytes::new()];
        for bound in [&b""[..], &empty, &b, &b, &a, b"bb", &key::versioned(&b, TimeStamp(7)), &c, &end] {
            add_bound(&mut bounds, bound, &end);
        }
        assert_eq!(bounds, [Bytes::new(), b, c]);
    }
}
