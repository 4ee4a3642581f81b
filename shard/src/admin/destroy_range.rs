//! `UnsafeDestroyRange`: deletes a key range from this store at once, bypassing Raft.
//!
//! TiDB sends it to every store for a dropped table that has no readers left. It frees the space without Raft entries
//! or per-key tombstones. It is unsafe because concurrent writes to the range may survive on one store and not on
//! another, and because a Raft snapshot from a store that still had the data restores it.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use base::CoreId;
use bytes::Bytes;
use cdc::RangeDelete;
use engine::{EncodedBatch, Tier, WriteMode, data_range};
use executor::Class;
use futures_util::future::join_all;
use mvcc::Cf;

use crate::admin::region_size::request_measuring;
use crate::peer::Phase;
use crate::router::control::ShardMessage;
use crate::router::core::CoreHost;
use crate::router::message::Reply;
use crate::state::{RangeChange, RunningChange, Shard, StatsInput};
use crate::types::{RegionError, TaskError, range_deletes};

/// The longest wait for the Raft loop, which may itself wait for the space that the destruction frees.
const RAFT_LOOP_WAIT: Duration = Duration::from_millis(100);

/// Durably deletes the encoded range `[start, end)` from all shards of the node, which records it with the result of `ts`.
/// That is awaited once the range's subscriptions have ended, so that it is above all that they have resolved.
///
/// # Errors
/// If the node is closing or an engine fails. Part of the range may then be deleted.
pub async fn destroy_on_node(
    host: &CoreHost,
    start: Bytes,
    end: Bytes,
    ts: impl Future<Output = Option<u64>>,
) -> Result<(), TaskError> {
    // Stop the range's migrations first. One could carry data from a shard that still has it to one that is done.
    let stop_migrations = |core: usize| {
        let (start, end) = (start.clone(), end.clone());
        host.run_on(CoreId(core as u16), async move |host: Rc<CoreHost>| -> Vec<Arc<RunningChange>> {
            let stop = |shard: &Rc<Shard>| {
                shard.taps.interrupt(&start, &end);
                shard.peers.plans.start_change(RangeChange::NodeDestruction, &start, &end)
            };
            host.shards().iter().map(stop).collect()
        })
    };
    let stopped = join_all((0..host.node.mailboxes.len()).map(stop_migrations)).await;
    let _stopped = stopped.into_iter().collect::<Option<Vec<_>>>().ok_or(RegionError::Closing)?;
    let ts = ts.await;
    let message = |reply| ShardMessage::DestroyRange { start: start.clone(), end: end.clone(), ts, reply };
    host.request_all(message).await.ok_or(RegionError::Closing)?.into_iter().collect()
}

/// Durably deletes `[start, end)` from this shard. The keys have no `z` prefix.
///
/// Costs an engine flush and a scan of the keys that remain in the range, unless the shard has no part of it.
async fn destroy_range(shard: &Rc<Shard>, start: &Bytes, end: &Bytes, ts: u64) -> Result<(), TaskError> {
    let destruction = shard.peers.plans.start_change(RangeChange::Destruction, start, end);
    if has_no_part(shard, start, end).await {
        return Ok(());
    }
    // The erasure's flush makes this durable, so the regions are measured again even after a crash.
    let forget = shard.call(|reply| StatsInput::Forget { range: Box::new((start.clone(), end.clone())), reply });
    let _ = executor::timeout(RAFT_LOOP_WAIT, forget).await;
    let engine = shard.ctx.engine.clone();
    let (lower, upper) = data_range(start, end);
    let mut record = EncodedBatch::new();
    let unknown = RangeDelete::unknown(start.clone(), end.clone(), ts);
    range_deletes::put(&mut record, &[RangeDelete { is_destruction: true, ..unknown }]);
    // The record comes first, so that no crash leaves the erasure without it.
    let work = move || {
        engine.write(record, WriteMode::Blocking)?;
        engine.erase(&Cf::DATA, &lower, &upper)
    };
    executor::blocking(Class::Background, work).await?;
    drop(destruction);
    shard.taps.interrupt(start, end);
    for peer in shard.peers.borrow_mut().values_mut() {
        peer.pessimistic_locks.remove_range(start, end);
        let region = &peer.meta.region;
        if base::keys::overlaps(&region.start_key, &region.end_key, start, end) {
            peer.reads.range_deletions += 1;
            if peer.phase == Phase::Serving {
                drop(request_measuring(shard, peer.meta.region_id()));
            }
        }
    }
    shard.notify_watchers();
    Ok(())
}

/// Returns whether the shard has neither a region nor a key in `[start, end)`. A region's range that looks empty must
/// still be erased, because its deletions may not be flushed.
async fn has_no_part(shard: &Shard, start: &Bytes, end: &Bytes) -> bool {
    let (snapshot, (lower, upper)) = (shard.ctx.engine.snapshot(), data_range(start, end));
    let is_empty = move |cf| matches!(snapshot.iter(cf, &lower, &upper, Tier::Disk, false).first(), Ok(None));
    let has_region = || shard.peers.overlaps(None, start, end);
    !has_region()
        && executor::blocking(Class::Background, move || Cf::DATA.into_iter().all(is_empty)).await
        && !has_region()
}

/// Deletes the range from all shards of this core. Runs on every core.
pub fn start_destroy_range(
    host: &Rc<CoreHost>,
    (start, end): (Bytes, Bytes),
    ts: u64,
    reply: Reply<Result<(), TaskError>>,
) {
    let host = host.clone();
    executor::spawn_local(Class::Background, async move {
        let mut result = Ok(());
        for shard in host.shards() {
            result = result.and(destroy_range(&shard, &start, &end, ts).await);
        }
        reply.send(result);
    });
}
