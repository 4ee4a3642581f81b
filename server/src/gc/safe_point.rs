//! Core 0 asks the placement driver up to where garbage may be collected, and tells all cores.
//!
//! Who holds garbage back (services, barriers, the oldest transaction) does so at the placement driver: its safe point is
//! never above what they hold. It may be asked of a stock one as well. An answer that does not come changes nothing.

use std::rc::Rc;
use std::sync::Arc;

use base::CoreId;
use engine::SafePoints;
use pd_client::{PdClient, PdClientError};
use shard::{ApiMode, Control};

use crate::Node;
use crate::coordinator::Coordinator;

/// Asks again and again, and tells all cores of what has risen.
pub(crate) async fn watch(node: Arc<Node>, coordinator: Rc<Coordinator>) {
    let (Ok(host), Ok(pd)) = (coordinator.host(), coordinator.pd()) else { return };
    let mut known = None;
    loop {
        match ask(&pd, node.config.api).await {
            Ok(safe_points) if known.as_ref() != Some(&safe_points) => {
                known = Some(safe_points.clone());
                tracing::info!(safe_point = safe_points.cluster, "garbage may be collected up to here");
                for core in 0..host.node.mail.len() {
                    host.control(CoreId(core as u16), Control::SafePoint(safe_points.clone()));
                }
            }
            Ok(_) => {}
            Err(error) => tracing::debug!(%error, "no safe point"),
        }
        // The nodes of a cluster start together; they need not ask and collect together.
        let percent = executor::with_rng(|rng| rng.range(80, 121));
        executor::sleep(node.config.shard.gc.poll * percent as u32 / 100).await;
    }
}

/// The cluster's safe point, and those of keyspaces that have their own. A keyspace that is created between the two requests has
/// only data above the first answer.
async fn ask(pd: &PdClient, api: ApiMode) -> Result<SafePoints, PdClientError> {
    let cluster = pd.gc_safe_point().await?;
    let own = if api == ApiMode::V2 { pd.keyspace_safe_points().await? } else { Vec::new() };
    Ok(SafePoints { cluster, keyspaces: own.into_iter().collect() })
}
