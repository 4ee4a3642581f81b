//! Follows the background settings of the default resource groups, the only ones for which TiDB accepts them.

use std::rc::Rc;
use std::sync::Arc;

use proto::resource_manager::ResourceGroup;
use shard::ApiMode;

use crate::Node;
use crate::coordinator::Coordinator;
use crate::coordinator::pause::pause;
use crate::error::{NodeError, pd_error};

/// Fetches the settings once per `period`. The last ones stay in force while PD is unavailable.
pub(crate) async fn follow(node: Arc<Node>, coordinator: Rc<Coordinator>) {
    loop {
        if let Err(error) = fetch(&node, &coordinator).await {
            tracing::debug!(%error, "failed to fetch the default resource groups");
        }
        pause(&node, &coordinator, |settings| settings.store_heartbeat).await;
    }
}

async fn fetch(node: &Node, coordinator: &Coordinator) -> Result<(), NodeError> {
    let limit_of = |group: ResourceGroup| {
        let settings = group.background_settings.unwrap_or_default();
        (settings.job_types, settings.utilization_limit.min(100) * node.mailboxes.len() as u64)
    };
    let pd = coordinator.pd()?;
    let (task_types, percent) = limit_of(pd.resource_group("default").await.map_err(pd_error)?);
    node.services.background.set(task_types, percent);
    if node.config.api == ApiMode::V2 {
        let groups = pd.keyspace_resource_groups("default").await.map_err(pd_error)?;
        node.services.background.set_keyspaces(groups.into_iter().map(|(id, group)| (id, limit_of(group))));
    }
    Ok(())
}
