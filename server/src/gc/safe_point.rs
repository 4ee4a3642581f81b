//! Polls PD for the GC safe points and broadcasts them to all cores.
//!
//! PD keeps the safe point below service safe points, GC barriers and the oldest transaction. Upstream PD supports the
//! same requests. A failed request changes nothing.

use std::rc::Rc;
use std::sync::Arc;

use base::CoreId;
use engine::SafePoints;
use pd_client::{PdClient, PdClientError};
use shard::{ApiMode, ShardMessage};

use crate::Node;
use crate::coordinator::Coordinator;

/// Polls the safe points, and broadcasts them whenever they change.
pub(crate) async fn watch(node: Arc<Node>, coordinator: Rc<Coordinator>) {
    let (Ok(host), Ok(pd)) = (coordinator.host(), coordinator.pd()) else { return };
    let mut known: Option<SafePoints> = None;
    loop {
        match fetch(&pd, node.config.api).await {
            // A recovered PD may have forgotten keyspaces. Without their own safe points, they would be collected up to
            // the cluster's, which the engines never lower.
            Ok(safe_points) if known.as_ref().is_some_and(|known| safe_points.cluster < known.cluster) => {}
            Ok(safe_points) if known.as_ref() != Some(&safe_points) => {
                known = Some(safe_points.clone());
                tracing::info!(safe_point = safe_points.cluster, "updated the GC safe point");
                for core in 0..host.node.mailboxes.len() {
                    host.control(CoreId(core as u16), ShardMessage::SafePoint(safe_points.clone()));
                }
            }
            Ok(_) => {}
            Err(error) => tracing::debug!(%error, "failed to fetch the GC safe point"),
        }
        // Add jitter, so that nodes that started together do not poll and run GC at the same time.
        let percent = executor::with_rng(|rng| rng.range(80, 121));
        executor::sleep(node.config.shard.gc.poll_interval * percent as u32 / 100).await;
    }
}

/// Fetches the safe point of the cluster and of each keyspace that has its own. A keyspace created between the two
/// requests has only data above the cluster's safe point.
async fn fetch(pd: &PdClient, api: ApiMode) -> Result<SafePoints, PdClientError> {
    let cluster = pd.gc_safe_point().await?;
    let keyspaces = if api == ApiMode::V2 { pd.keyspace_safe_points().await? } else { Vec::new() };
    Ok(SafePoints { cluster, keyspaces: keyspaces.into_iter().collect() })
}
