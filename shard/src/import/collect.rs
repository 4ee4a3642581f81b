//! Deletes the staged files that no Raft entry can need any more, and that no client will ingest.

use std::rc::Rc;
use std::time::Duration;

use base::ShardId;
use executor::Class;
use raftstore::epoch::epoch_of;

use crate::import::on_shard;
use crate::read::read_index::read_index;
use crate::router::core::CoreHost;
use crate::staging::{FileId, IdleFile};
use crate::state::Shard;
use crate::types::RegionError;

const INTERVAL: Duration = Duration::from_secs(1);

/// Starts a collection if one is due. Does nothing except on the core of the first shard.
pub fn collect_if_due(host: &Rc<CoreHost>) {
    let Some(shard) = host.shard(ShardId(0)) else { return };
    if host.node.resources.staging.start_collection(executor::now()) {
        executor::spawn_local(Class::Background, collect(host.clone(), shard));
    }
}

async fn collect(host: Rc<CoreHost>, shard: Rc<Shard>) {
    let staging = &host.node.resources.staging;
    for file in staging.idle_files(executor::now(), shard.ctx.config.import.abandon_after) {
        if is_garbage(&host, &file).await {
            staging.remove_idle(&file);
        }
    }
    for path in staging.take_trash() {
        let engine = shard.ctx.engine.clone();
        if let Err(error) = executor::blocking(Class::Background, move || engine.remove_external_sst(&path)).await {
            tracing::warn!(%error, "failed to remove an import file; the next start removes it");
        }
    }
    shard.ctx.metrics.import_staged_files.set(staging.file_count() as u64);
    staging.finish_collection(executor::now() + INTERVAL);
}

/// Returns whether `file` may be deleted. It is abandoned if no request has used it for `abandon_after`, and promised
/// if this node has told a leader that it keeps the file for a Raft entry.
async fn is_garbage(host: &CoreHost, file: &IdleFile) -> bool {
    let IdleFile { id, is_abandoned, is_promised, .. } = *file;
    if is_abandoned && !is_promised {
        return true;
    }
    let check =
        async move |shard: Rc<Shard>| Ok(is_outdated(&shard, id)? || (is_abandoned && is_idle(&shard, id).await));
    match on_shard(host, id.region, RegionError::Closing, check).await {
        Ok(is_garbage) => is_garbage,
        // Without a local peer, no entry needs the file: a peer that is created later starts from a snapshot.
        Err(RegionError::RegionNotFound(_)) => is_abandoned,
        Err(_) => false,
    }
}

/// Returns whether the peer has left the file's epoch. It has then applied all valid imports of that epoch durably.
fn is_outdated(shard: &Shard, id: FileId) -> Result<bool, RegionError> {
    let region = shard.region_by_id(id.region).ok_or(RegionError::RegionNotFound(id.region))?;
    let (current, staged) = (epoch_of(&region), id.epoch());
    Ok(current.version > staged.version || current.conf_ver > staged.conf_ver)
}

/// Returns whether the peer has finished every import that its region has committed.
async fn is_idle(shard: &Shard, id: FileId) -> bool {
    read_index(shard, id.region).await.is_ok()
        && shard.peers.find(id.region).is_ok_and(|peer| peer.imports.paused.is_none())
}
