//! Takes an empty shard out of a running node.
//!
//! Its tombstones are all that must outlive it, and shard 0 takes them over. The votes of uninitialized peers are in the
//! log of every shard.

use std::rc::Rc;
use std::time::Duration;

use base::ShardId;

use crate::driver::raft_loop::close;
use crate::router::core::CoreHost;
use crate::state::LifecycleInput;
use crate::types::{InjectedBug, RegionError, Tombstones, busy};

const TOMBSTONES_PER_WRITE: usize = 512;
/// How long tasks may take to notice that the shard is closed.
const RELEASE_WAIT: Duration = Duration::from_secs(3);

/// Closes shard `id` for good, after which its files may be deleted. Call it on core 0, once no peer can arrive there.
///
/// # Errors
/// If the shard has a peer, a log is corrupt, or the node is closing. The shard then keeps running.
pub async fn retire_shard(host: &CoreHost, id: ShardId) -> Result<(), RegionError> {
    let list = async move |host: Rc<CoreHost>| {
        let shard = host.shard(id).filter(|shard| shard.regions() == 0 && !shard.run_state.is_log_corrupt())?;
        // A peer leaves the table before it has its tombstone, within one turn.
        shard.flush().await.ok()?;
        (shard.regions() == 0).then(|| shard.peers.tombstones().clone())
    };
    let listed = host.run_on(host.core_of(id), list).await.flatten();
    let mut tombstones = listed.ok_or_else(|| busy("the shard is not empty"))?.into_iter();
    let target = host.shard(ShardId(0)).ok_or(RegionError::Closing)?;
    while tombstones.len() > 0 && !target.ctx.config.is_injected(InjectedBug::RemovedShardLosesTombstones) {
        let tombstones: Tombstones = tombstones.by_ref().take(TOMBSTONES_PER_WRITE).collect();
        target.call(|reply| LifecycleInput::AdoptTombstones { tombstones, reply }).await??;
    }
    target.flush().await?;
    let stop = async move |host: Rc<CoreHost>| {
        let Some(shard) = host.remove_shard(id) else { return };
        close(&shard).await;
        host.node.resources.liveness.retire_shard(id);
        // RocksDB logs errors if its directory is gone before its last handle.
        let deadline = executor::now() + RELEASE_WAIT;
        while Rc::strong_count(&shard) > 1 && executor::now() < deadline {
            executor::sleep(shard.ctx.config.tick).await;
        }
        let engine = shard.ctx.engine.clone();
        drop(shard);
        // The engine holds nothing that is still needed.
        let _ = executor::blocking_wait(move || engine.close()).await;
    };
    host.run_on(host.core_of(id), stop).await.ok_or(RegionError::Closing)
}
