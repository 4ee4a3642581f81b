//! Removes the shards beyond the number of cores, last first, once the balancer has moved their regions away.
//!
//! ```text
//!  empty ─▶ tombstones durable on shard 0 ─▶ closed ─▶ `removing` in node.json ─▶ files deleted ─▶ `removing` cleared
//! ```
//!
//! A start before the third step opens the empty shard again. A later one finishes the removal.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use base::ShardId;

use crate::coordinator::Coordinator;
use crate::{Node, NodeError, NodeIdent, shard_dir};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Runs until the node has one shard per core.
pub(crate) async fn remove_surplus_shards(node: Arc<Node>, coordinator: Rc<Coordinator>, shards: u32) {
    let Ok(host) = coordinator.host() else { return };
    for last in (node.mailboxes.len() as u32..shards).rev().map(ShardId) {
        // The mark covers one directory, and the start may have failed to delete the previous one.
        retry(async || finish_removal(&node).await).await;
        tracing::info!(shard = last.0, "draining a shard, because the node has fewer cores");
        while !coordinator.regions.retire(&host, last).await {
            executor::sleep(POLL_INTERVAL).await;
        }
        let remove = move |ident: &mut NodeIdent| (ident.shards, ident.removing) = (last.0, true);
        retry(async || node.ident_file.update(remove).await.map(drop)).await;
        retry(async || finish_removal(&node).await).await;
        base::rare::reached("shard removed");
        tracing::info!(shard = last.0, "removed a drained shard; the others get its memory at the next start");
    }
}

async fn retry(step: impl AsyncFn() -> Result<(), NodeError>) {
    while let Err(error) = step().await {
        tracing::warn!(%error, "failed to remove a drained shard; retrying");
        executor::sleep(RETRY_DELAY).await;
    }
}

/// Finishes a removal that a stop has interrupted. Fails only if this start needs the directory for a new shard.
pub(crate) async fn resume_removal(node: &Node) -> Result<(), NodeError> {
    let Err(error) = finish_removal(node).await else { return Ok(()) };
    let shards = NodeIdent::load(&node.config.data_dir).await?.map_or(0, |ident| ident.shards as usize);
    tracing::warn!(%error, "failed to remove a drained shard");
    if shards < node.mailboxes.len() { Err(error) } else { Ok(()) }
}

/// Deletes the files of a shard that `node.json` no longer counts, if a removal is under way.
async fn finish_removal(node: &Node) -> Result<(), NodeError> {
    let data_dir = &node.config.data_dir;
    let Some(ident) = NodeIdent::load(data_dir).await?.filter(|ident| ident.removing) else { return Ok(()) };
    node.source.on_removal(ShardId(ident.shards));
    for root in ident.log_dir().into_iter().chain([data_dir.as_path()]) {
        let dir = shard_dir(root, ShardId(ident.shards));
        if let Err(source) = executor::fs::remove_dir_all(&dir).await
            && source.kind() != std::io::ErrorKind::NotFound
        {
            return Err(NodeError::Io { what: format!("failed to delete {}", dir.display()), source });
        }
    }
    // The mark may stay on a full disk. The write that adds a shard clears it.
    let _ = node.ident_file.update(|ident| ident.removing = false).await;
    Ok(())
}
