//! `UnsafeDestroyRange`: deletes a key range from this store at once, bypassing Raft.
//!
//! TiDB sends it to every store for a dropped table that has no readers left. It frees the space without Raft entries
//! or per-key tombstones. It is unsafe because concurrent writes to the range may survive on one store and not on
//! another, and because a snapshot or migration that has already read the data restores it.

use std::rc::Rc;

use bytes::Bytes;
use engine::data_range;
use executor::Class;
use mvcc::Cf;

use crate::admin::region_size::request_measuring;
use crate::peer::Phase;
use crate::router::core::CoreHost;
use crate::router::message::Reply;
use crate::state::Shard;

/// Durably deletes `[start, end)` from this shard. The keys have no `z` prefix.
///
/// Costs an engine flush and a scan of the keys that remain in the range.
async fn destroy_range(shard: &Rc<Shard>, start: &Bytes, end: &Bytes) -> Result<(), String> {
    let engine = shard.ctx.engine.clone();
    let (lower, upper) = data_range(start, end);
    let work = move || engine.erase(&Cf::DATA, &lower, &upper);
    executor::blocking(Class::Background, work).await.map_err(|error| error.to_string())?;
    for peer in shard.peers.borrow_mut().values_mut() {
        peer.pessimistic_locks.remove_range(start, end);
        let region = &peer.meta.region;
        if base::keys::overlaps(&region.start_key, &region.end_key, start, end) {
            peer.reads.range_deletions += 1;
            peer.meta.stats.measured_bytes = None;
            shard.peers.checks.add(peer.meta.region_id());
            if peer.phase == Phase::Serving {
                drop(request_measuring(shard, peer.meta.region_id()));
            }
        }
    }
    shard.notify_watchers();
    Ok(())
}

/// Deletes the range from all shards of this core. Runs on every core.
pub fn start_destroy_range(host: &Rc<CoreHost>, start: Bytes, end: Bytes, reply: Reply<Result<(), String>>) {
    let host = host.clone();
    executor::spawn_local(Class::Background, async move {
        let mut result = Ok(());
        for shard in host.shards() {
            result = result.and(destroy_range(&shard, &start, &end).await);
        }
        reply.send(result);
    });
}
