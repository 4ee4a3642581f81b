//! The safe point of a cluster that no TiDB looks after: the node that leads the first region raises it.
//!
//! It may only rise to where every transaction is decided: one that commits later would change what has been collected. So a
//! round goes as TiDB's do:
//!
//! ```text
//!  now - life ─▶ txn safe point ─▶ clients hear of it ─▶ locks below it are settled ─▶ GC safe point ─▶ every node collects
//! ```
//!
//! Services, barriers and TiDB's oldest sessions hold the first one back at the placement driver. Where TiDB runs, or has run,
//! this is its duty, by its own settings, and nothing is done here. Two nodes that both take themselves for the first
//! region's leader do the same twice, which is no harm.

mod locks;

use std::rc::Rc;
use std::time::Duration;

use mvcc::txn::TimeStamp;
use proto::rpc::Status;

use super::core_zero::CoreZero;
use crate::core::ApiMode;
use crate::pd_client::{PdClient, PdClientError};
use locks::Settler;

/// The longest time between two rounds: as TiDB's.
const PERIOD_MAX: Duration = Duration::from_secs(600);
/// For how long clients may take an older safe point for the newest one (client-go, `GcStateCacheInterval`).
const CLIENTS_KNOW: Duration = Duration::from_secs(100);

/// Why a round came to nothing; the next one begins anew.
#[derive(Debug, thiserror::Error)]
enum GcWorkerError {
    #[error(transparent)]
    Pd(#[from] PdClientError),
    #[error("a store cannot be asked: {0}")]
    Call(#[from] Status),
    #[error("nobody answers for key {key}: {last}")]
    Unanswered { key: String, last: String },
    #[error("transaction {start_ts} cannot be settled: {why}")]
    Unsettled { start_ts: u64, why: String },
}

/// Raises the safe point again and again, to `life` ago; never if that is zero, or where nothing is transactional.
pub(super) async fn run(zero: Rc<CoreZero>, api: ApiMode, life: Duration) {
    let (Ok(host), Ok(pd)) = (zero.host(), zero.pd()) else { return };
    let Some(outlet) = host.shards().first().map(|shard| shard.outlet.clone()) else { return };
    if life.is_zero() || api == ApiMode::V1Ttl {
        return;
    }
    let settler = Settler::new(pd.clone(), outlet, api);
    loop {
        let percent = executor::with_rng(|rng| rng.range(80, 121));
        executor::sleep((life / 6).min(PERIOD_MAX) * percent as u32 / 100).await;
        if !zero.leads_first_region().await {
            continue;
        }
        match round(&pd, &settler, api, life).await {
            Ok(Some(safe_point)) => tracing::info!(safe_point, "the safe point has risen"),
            Ok(None) => {}
            Err(error) => tracing::warn!(%error, "the safe point stays"),
        }
    }
}

/// One round; the safe point, if it has risen.
async fn round(pd: &PdClient, settler: &Settler, api: ApiMode, life: Duration) -> Result<Option<u64>, GcWorkerError> {
    if pd.has_tidb().await? {
        return Ok(None);
    }
    let now = TimeStamp(pd.timestamps(1).await?);
    let target = TimeStamp::of_millis(now.millis().saturating_sub(life.as_millis() as u64)).0;
    let mut scopes = vec![(None, pd.gc_safe_point().await?)];
    if api == ApiMode::V2 {
        let own = pd.keyspace_safe_points().await?;
        scopes.extend(own.into_iter().map(|(keyspace, known)| (Some(keyspace), known)));
    }
    // Locks are settled everywhere: so up to where nobody, in whatever keyspace, may still run.
    let mut safe_point = target;
    for (keyspace, known) in scopes.iter().filter(|(_, known)| *known < target) {
        safe_point = safe_point.min(pd.advance_txn_safe_point(*keyspace, target).await?.max(*known));
    }
    scopes.retain(|(_, known)| *known < safe_point);
    if scopes.is_empty() {
        return Ok(None);
    }
    for (keyspace, _) in &scopes {
        pd.announce_txn_safe_point(*keyspace, safe_point).await?;
    }
    executor::sleep(CLIENTS_KNOW.min(life / 10)).await;
    let settled = settler.settle_all(safe_point).await?;
    if settled > 0 {
        tracing::info!(settled, safe_point, "locks of old transactions are settled");
    }
    for (keyspace, _) in scopes {
        pd.update_gc_safe_point(keyspace, safe_point).await?;
    }
    Ok(Some(safe_point))
}
