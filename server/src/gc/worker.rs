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
use std::time::Duration;

use mvcc::txn::TimeStamp;
use pd_client::{PdClient, PdClientError};
use proto::rpc::Status;
use shard::ApiMode;

use super::resolve_locks::{AttemptError, LockResolver};
use crate::coordinator::Coordinator;

/// The longest interval between two rounds, the same as TiDB's.
const PERIOD_MAX: Duration = Duration::from_secs(600);
/// How long clients may cache a safe point (`GcStateCacheInterval` in client-go).
const CLIENT_CACHE_TTL: Duration = Duration::from_secs(100);

/// The reason why a round failed. The next round starts from the beginning.
#[derive(Debug, thiserror::Error)]
pub(super) enum GcWorkerError {
    #[error(transparent)]
    Pd(#[from] PdClientError),
    #[error("an RPC to a store failed: {0}")]
    Call(#[from] Status),
    #[error("a range bound is not an encoded key: {0}")]
    Bound(#[from] mvcc::ReadError),
    #[error("failed to reach the leader for key {key}: {last}")]
    RetriesExhausted { key: String, last: AttemptError },
    #[error("failed to resolve the locks of transaction {start_ts}: {reason}")]
    Unresolved { start_ts: u64, reason: String },
}

/// Periodically advances the safe point to `life_time` ago. Does nothing if that is zero or under API V1 with TTL.
pub(crate) async fn run(coordinator: Rc<Coordinator>, api: ApiMode, life_time: Duration) {
    let (Ok(host), Ok(pd)) = (coordinator.host(), coordinator.pd()) else { return };
    let Some(transport) = host.shards().first().map(|shard| shard.ctx.transport.clone()) else { return };
    if life_time.is_zero() || api == ApiMode::V1Ttl {
        return;
    }
    let resolver = LockResolver { pd: pd.clone(), transport, api };
    loop {
        let percent = executor::with_rng(|rng| rng.range(80, 121));
        executor::sleep((life_time / 6).min(PERIOD_MAX) * percent as u32 / 100).await;
        if !coordinator.leads_first_region().await {
            continue;
        }
        if let Err(error) = round(&pd, &resolver, api, life_time).await {
            tracing::warn!(%error, "failed to advance the GC safe point");
        }
    }
}

/// Runs one round. A scope is the cluster or a keyspace with its own safe point. Each scope advances independently, and
/// a failure in one does not stop the others.
async fn round(pd: &PdClient, resolver: &LockResolver, api: ApiMode, life_time: Duration) -> Result<(), GcWorkerError> {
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
            let resolved = resolve_scope(resolver, keyspace, &independent, safe_point).await?;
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
    resolver: &LockResolver,
    keyspace: Option<u32>,
    independent: &[(u32, u64)],
    safe_point: u64,
) -> Result<u64, GcWorkerError> {
    if let Some(id) = keyspace {
        // The last two bounds are those of the keyspace's transactional range.
        let [_, _, start, end] = base::keyspace::bounds(id);
        return resolver.resolve_range(&start, &end, safe_point).await;
    }
    let (mut from, mut resolved) = (Vec::new(), 0);
    for (id, _) in independent {
        let [_, _, start, end] = base::keyspace::bounds(*id);
        if from < start {
            resolved += resolver.resolve_range(&from, &start, safe_point).await?;
        }
        from = end;
    }
    Ok(resolved + resolver.resolve_range(&from, b"", safe_point).await?)
}
