//! Advances the GC safe point in a cluster without TiDB. The worker is active on the node that leads the first region.
//!
//! All transactions below the safe point must be decided, because a later commit would change collected data. Each
//! round therefore follows TiDB's GC worker:
//!
//! ```text
//!  now - life time ─▶ txn safe point ─▶ wait for clients ─▶ resolve locks ─▶ GC safe point ─▶ every node runs GC
//! ```
//!
//! Services, GC barriers and TiDB's oldest sessions hold the txn safe point back. If a TiDB without a keyspace has ever
//! run on the cluster, it owns GC and this worker does nothing. Two nodes that both believe that they lead the first
//! region duplicate the work, which is harmless.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use pd_client::{PdClient, PdClientError};
use shard::ApiMode;

use super::clearing::{before, clear};
use crate::coordinator::Coordinator;
use crate::coordinator::deadlock::leads_first_region;
use crate::node::{Node, facts};

/// The longest interval between two rounds, the same as TiDB's.
const PERIOD_MAX: Duration = Duration::from_secs(600);
/// How long clients may cache a safe point (`GcStateCacheInterval` in client-go).
const CLIENT_CACHE_TTL: Duration = Duration::from_secs(100);

/// Returns whether the nodes advance the safe point unless TiDB does.
pub(super) fn is_enabled(node: &Node) -> bool {
    !facts::known_gc_life_time(node).is_zero() && node.config.api != ApiMode::V1Ttl
}

/// Periodically advances the safe point to the GC life time ago.
pub(crate) async fn run(node: Arc<Node>, coordinator: Rc<Coordinator>) {
    let Ok(pd) = coordinator.pd() else { return };
    loop {
        wait_for_round(&node).await;
        // A standby gets its primary's safe points.
        let is_owned = coordinator.mirror.record().is_some_and(|record| record.is_standby() || record.has_tidb);
        if is_owned || !leads_first_region(&coordinator).await {
            continue;
        }
        if let Err(error) = Box::pin(round(&node, &pd)).await {
            tracing::warn!(%error, "failed to advance the GC safe point");
        }
    }
}

/// Waits for a sixth of the life time, which may change meanwhile, and for as long as the worker is disabled.
async fn wait_for_round(node: &Node) {
    let (started, percent) = (executor::now(), executor::with_rng(|rng| rng.range(80, 121)) as u32);
    loop {
        let period = (facts::known_gc_life_time(node) / 6).min(PERIOD_MAX) * percent / 100;
        let left = if is_enabled(node) { (started + period).since(executor::now()) } else { facts::POLL_INTERVAL };
        if left.is_zero() {
            return;
        }
        executor::sleep(left.min(facts::POLL_INTERVAL)).await;
    }
}

/// Runs one round. A scope is the cluster or a keyspace with its own safe point. Each scope advances independently, and
/// a failure in one does not stop the others.
async fn round(node: &Node, pd: &PdClient) -> Result<(), PdClientError> {
    let life_time = facts::gc_life_time(node, pd).await?;
    if life_time.is_zero() || pd.has_tidb().await? {
        return Ok(());
    }
    let now = pd.timestamps(1).await?;
    let oldest = before(now, life_time);
    let safe_points = pd.gc_safe_points(node.config.api == ApiMode::V2).await?;
    // The stock PD ignores TiDB's transactions, and no PD applies barriers below a txn safe point in the future.
    let mut holders = pd.gc_keys().await?;
    holders.retain(|key| !key.kind.is_safe_point() && !key.has_expired(now));
    let mut targets = safe_points.map(|_| 0);
    for (keyspace, current) in safe_points.iter() {
        let target =
            holders.iter().filter(|key| key.holds(keyspace, &safe_points)).fold(oldest, |ts, key| ts.min(key.ts));
        if current < target {
            match advance_txn_safe_point(pd, keyspace, current, target).await {
                Ok(safe_point) => targets.set(keyspace, safe_point.unwrap_or(0)),
                Err(error) => tracing::warn!(%error, keyspace, "failed to advance the txn safe point"),
            }
        }
    }
    if targets.highest() == 0 {
        return Ok(());
    }
    // Wait until clients have seen the new txn safe point.
    executor::sleep(CLIENT_CACHE_TTL.min(life_time / 10)).await;
    let cleared = Box::pin(clear(node, pd, &targets)).await?.cleared;
    for (keyspace, target) in targets.iter() {
        let safe_point = target.min(cleared.of(keyspace));
        if safe_point > safe_points.of(keyspace) {
            match pd.update_gc_safe_point(keyspace, safe_point).await {
                Ok(()) => tracing::info!(safe_point, keyspace, "advanced the GC safe point"),
                Err(error) => tracing::warn!(%error, keyspace, "failed to advance the GC safe point"),
            }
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
