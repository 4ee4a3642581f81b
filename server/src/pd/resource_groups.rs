//! Follows the background settings of the default resource group, the only one for which TiDB accepts them.

use std::rc::Rc;
use std::sync::Arc;

use crate::Node;
use crate::coordinator::Coordinator;
use crate::error::{NodeError, pd_error};

/// Fetches the settings once per `period`. The last ones stay in force while PD is unavailable.
pub(crate) async fn follow(node: Arc<Node>, coordinator: Rc<Coordinator>) {
    loop {
        if let Err(error) = fetch(&node, &coordinator).await {
            tracing::debug!(%error, "failed to fetch the default resource group");
        }
        executor::sleep(node.config.store_heartbeat).await;
    }
}

async fn fetch(node: &Node, coordinator: &Coordinator) -> Result<(), NodeError> {
    let group = coordinator.pd()?.resource_group("default").await.map_err(pd_error)?;
    let settings = group.background_settings.unwrap_or_default();
    let percent = settings.utilization_limit.min(100) * node.mailboxes.len() as u64;
    node.services.background.set(settings.job_types, percent);
    Ok(())
}
