//! Core 0 asks the placement driver up to where garbage may be collected, and tells all cores.
//!
//! Who holds garbage back (services, barriers, the oldest transaction) does so at the placement driver: its safe point is
//! never above what they hold. It may be asked of a stock one as well. An answer that does not come changes nothing.

use std::rc::Rc;
use std::sync::Arc;

use base::CoreId;

use super::Node;
use super::core_zero::CoreZero;
use crate::core::{ApiMode, Control};
use crate::pd_client::{PdClient, PdClientError};

/// Asks again and again, and tells all cores of what has risen.
pub(super) async fn watch(node: Arc<Node>, zero: Rc<CoreZero>) {
    let (Ok(host), Ok(pd)) = (zero.host(), zero.pd()) else { return };
    let mut known = 0;
    loop {
        match ask(&pd, node.config.api).await {
            Ok(safe_point) if safe_point > known => {
                known = safe_point;
                tracing::info!(safe_point, "garbage may be collected up to here");
                for core in 0..host.node.mail.len() {
                    host.control(CoreId(core as u16), Control::SafePoint(safe_point));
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

/// The safe point of all data. Keyspaces may have points of their own, which rise later than the cluster's or sooner: the
/// lowest one counts. One that comes to be between the two questions has only data above the first answer.
async fn ask(pd: &PdClient, api: ApiMode) -> Result<u64, PdClientError> {
    let cluster = pd.gc_safe_point().await?;
    if api != ApiMode::V2 {
        return Ok(cluster);
    }
    let own = pd.keyspace_safe_points().await?;
    Ok(own.into_iter().map(|(_, safe_point)| safe_point).fold(cluster, u64::min))
}
