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

use std::rc::Rc;
use std::time::Duration;

use mvcc::txn::TimeStamp;
use pd_client::{PdClient, PdClientError};
use proto::rpc::Status;
use shard::ApiMode;

use super::resolve_locks::Settler;
use crate::coordinator::Coordinator;

/// The longest time between two rounds: as TiDB's.
const PERIOD_MAX: Duration = Duration::from_secs(600);
/// For how long clients may take an older safe point for the newest one (client-go, `GcStateCacheInterval`).
const CLIENTS_KNOW: Duration = Duration::from_secs(100);

/// Why a round came to nothing; the next one begins anew.
#[derive(Debug, thiserror::Error)]
pub(super) enum GcWorkerError {
    #[error(transparent)]
    Pd(#[from] PdClientError),
    #[error("a store cannot be asked: {0}")]
    Call(#[from] Status),
    #[error("a range bound is not an encoded key: {0}")]
    Bound(#[from] mvcc::ReadError),
    #[error("nobody answers for key {key}: {last}")]
    Unanswered { key: String, last: String },
    #[error("transaction {start_ts} cannot be settled: {why}")]
    Unsettled { start_ts: u64, why: String },
}

/// Raises the safe point again and again, to `life` ago; never if that is zero, or where nothing is transactional.
pub(crate) async fn run(coordinator: Rc<Coordinator>, api: ApiMode, life: Duration) {
    let (Ok(host), Ok(pd)) = (coordinator.host(), coordinator.pd()) else { return };
    let Some(outlet) = host.shards().first().map(|shard| shard.outlet.clone()) else { return };
    if life.is_zero() || api == ApiMode::V1Ttl {
        return;
    }
    let settler = Settler::new(pd.clone(), outlet, api);
    loop {
        let percent = executor::with_rng(|rng| rng.range(80, 121));
        executor::sleep((life / 6).min(PERIOD_MAX) * percent as u32 / 100).await;
        if !coordinator.leads_first_region().await {
            continue;
        }
        if let Err(error) = round(&pd, &settler, api, life).await {
            tracing::warn!(%error, "the safe point stays");
        }
    }
}

/// One round. Each scope, which is the cluster or a keyspace with its own safe point, advances by its own limit, and the failure
/// of one does not stop the others.
async fn round(pd: &PdClient, settler: &Settler, api: ApiMode, life: Duration) -> Result<(), GcWorkerError> {
    if pd.has_tidb().await? {
        return Ok(());
    }
    let now = TimeStamp(pd.timestamps(1).await?);
    let target = TimeStamp::of_millis(now.millis().saturating_sub(life.as_millis() as u64)).0;
    let cluster = pd.gc_safe_point().await?;
    let mut own = if api == ApiMode::V2 { pd.keyspace_safe_points().await? } else { Vec::new() };
    own.sort_unstable();
    let scopes = std::iter::once((None, cluster)).chain(own.iter().map(|&(id, known)| (Some(id), known)));
    let mut rising = Vec::new();
    for (keyspace, known) in scopes.filter(|(_, known)| *known < target) {
        match announce(pd, keyspace, known, target).await {
            Ok(safe_point) => rising.extend(safe_point.map(|safe_point| (keyspace, safe_point))),
            Err(error) => tracing::warn!(%error, keyspace, "the safe point stays"),
        }
    }
    if rising.is_empty() {
        return Ok(());
    }
    executor::sleep(CLIENTS_KNOW.min(life / 10)).await;
    for (keyspace, safe_point) in rising {
        let raise = async {
            let settled = settle(settler, keyspace, &own, safe_point).await?;
            pd.update_gc_safe_point(keyspace, safe_point).await?;
            Ok::<_, GcWorkerError>(settled)
        };
        match raise.await {
            Ok(settled) => tracing::info!(safe_point, keyspace, settled, "the safe point has risen"),
            Err(error) => tracing::warn!(%error, keyspace, "the safe point stays"),
        }
    }
    Ok(())
}

/// Advances a scope's txn safe point towards `target` and tells clients. Returns it if it is above the GC safe point, `known`.
async fn announce(pd: &PdClient, keyspace: Option<u32>, known: u64, target: u64) -> Result<Option<u64>, PdClientError> {
    let safe_point = pd.advance_txn_safe_point(keyspace, target).await?.min(target);
    if safe_point <= known {
        return Ok(None);
    }
    pd.announce_txn_safe_point(keyspace, safe_point).await?;
    Ok(Some(safe_point))
}

/// Settles the locks of a keyspace, or of everything outside the keyspaces with their `own` safe point, which are ascending.
async fn settle(
    settler: &Settler,
    keyspace: Option<u32>,
    own: &[(u32, u64)],
    safe_point: u64,
) -> Result<u64, GcWorkerError> {
    if let Some(id) = keyspace {
        let [_, _, start, end] = base::keyspace::bounds(id);
        return settler.settle_range(&start, &end, safe_point).await;
    }
    if own.is_empty() {
        return settler.settle_all(safe_point).await;
    }
    let (mut from, mut settled) = (Vec::new(), 0);
    for (id, _) in own {
        let [_, _, start, end] = base::keyspace::bounds(*id);
        if from < start {
            settled += settler.settle_range(&from, &start, safe_point).await?;
        }
        from = end;
    }
    Ok(settled + settler.settle_range(&from, b"", safe_point).await?)
}
