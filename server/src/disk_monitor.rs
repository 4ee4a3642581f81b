//! Monitors free disk space for all cores and for PD, and decides when to create and release the reserve files.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use shard::{CoreHost, DiskUsage};

use crate::config::DiskConfig;
use crate::coordinator::Coordinator;
use crate::coordinator::metrics::{DiskReport, Space};
use crate::{Node, NodeConfig, reserve_files};

/// The polling interval. Even a fast disk takes longer than this to fill half of the default reserved space.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The polling interval while a fast disk could fill up within the ordinary one, which takes a small reserve.
const FAST_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A disk is polled fast while it is within this much of low space.
const FAST_POLL_BYTES: u64 = 2 << 30;
/// The default reserved space, unless it exceeds a twentieth of the disk.
const RESERVE_BYTES: u64 = 5 << 30;

/// Returns the space to keep free. The default covers twice the replay caps of all shards, if that is within a tenth of
/// `capacity`. That leaves room for one flush of each shard, and for the compaction of its output.
fn reserve(config: &NodeConfig, limits: DiskConfig, capacity: u64) -> u64 {
    let flushes = 2 * config.cores.max(1) as u64 * config.shard.replay_cap_bytes;
    let default_bytes = RESERVE_BYTES.min(capacity / 20).max(flushes.min(capacity / 10));
    limits.reserve_bytes.unwrap_or(default_bytes)
}

/// Returns the free space that followers keep for emptying the disk. Any append may allocate a log segment.
fn low_space_bytes(config: &NodeConfig, reserve: u64) -> u64 {
    reserve.min(reserve / 4 + config.cores.max(1) as u64 * config.log.segment_bytes)
}

/// Returns the space of the data directory's file system, or `None` if the query fails.
async fn query_space(config: &NodeConfig) -> Option<Space> {
    let space = executor::fs::disk_space(&config.data_dir).await;
    let (capacity, available) =
        space.inspect_err(|error| tracing::warn!(%error, "failed to query free disk space")).ok()?;
    Some(Space { capacity, available })
}

/// Publishes the space that the next flushes of this core's shards need.
pub(crate) async fn count_unflushed(node: Arc<Node>, host: Rc<CoreHost>) {
    let mut unflushed = 0;
    loop {
        let before = std::mem::take(&mut unflushed);
        for shard in host.shards() {
            unflushed += shard.ctx.metrics.log_unflushed_bytes.get().max(shard.ctx.engine.memtable_bytes());
        }
        host.node.resources.disk.update_unflushed(before, unflushed);
        let is_fast = node.polls_disk_fast.load(Ordering::Relaxed);
        executor::sleep(if is_fast { FAST_POLL_INTERVAL } else { 2 * POLL_INTERVAL }).await;
    }
}

/// Returns the store's capacity and free space, as reported to PD.
async fn space(node: &Node, coordinator: &Coordinator) -> Space {
    let used = coordinator.host().map_or(0, |host| host.node.resources.storage.file_bytes());
    query_space(&node.config).await.map_or(Space::default(), |disk| limit(*node.disk_limits(), disk, used))
}

/// Polls the disk, and publishes changes of its usage level to all cores and to PD.
pub(crate) async fn watch(node: Arc<Node>, coordinator: Rc<Coordinator>) {
    let Ok(host) = coordinator.host() else { return };
    let (disk, config) = (&host.node.resources.disk, &node.config);
    let mut has_reserve = false;
    loop {
        let space = space(&node, &coordinator).await;
        let (reserve, before) = (reserve(config, *node.disk_limits(), space.capacity), disk.usage());
        // The heartbeat reads the report, and must not wait for the reserve files.
        let report = |usage| (space.capacity > 0).then_some(DiskReport { space, reserve, usage });
        if coordinator.disk.replace(report(before)).is_none() && space.capacity > 0 {
            coordinator.wake_store_heartbeat.notify();
        }
        if reserve == 0 && space.capacity > 0 {
            disk.set(DiskUsage::Normal);
        } else if space.capacity > 0 {
            let unflushed = disk.unflushed_bytes();
            let usage = DiskUsage::of(space.available.saturating_sub(unflushed), reserve, before);
            disk.set(usage);
            if usage != before {
                let (available, capacity) = (space.available, space.capacity);
                tracing::warn!(
                    ?usage,
                    ?before,
                    available,
                    unflushed,
                    capacity,
                    reserve,
                    "the disk usage level changed"
                );
                coordinator.wake_store_heartbeat.notify();
            }
            if usage == DiskUsage::Exhausted && before != usage {
                reserve_files::release(config).await;
                has_reserve = false;
            }
            // Create the files only if they fit on top of the reserved space.
            let needed =
                reserve.saturating_add(unflushed).saturating_add(2 * reserve_files::reserve_bytes(config, reserve));
            if !has_reserve && usage == DiskUsage::Normal && space.available > needed {
                has_reserve = reserve_files::create_all(config, reserve).await;
            }
        }
        coordinator.disk.set(report(disk.usage()));
        let free = space.available.saturating_sub(disk.unflushed_bytes());
        let spare = free.saturating_sub(low_space_bytes(config, reserve));
        let is_scarce = reserve > 0 && spare < FAST_POLL_BYTES;
        if space.capacity > 0 {
            // An entry takes space in the log and in an SST, and the next poll may not see it yet.
            disk.set_append_quota(is_scarce.then_some((spare / 4) as u32));
        }
        let is_fast = is_scarce && spare > 0;
        node.polls_disk_fast.store(is_fast, Ordering::Relaxed);
        executor::sleep(if is_fast { FAST_POLL_INTERVAL } else { POLL_INTERVAL }).await;
    }
}

/// Limits `disk` to the configured capacity, of which the store occupies `used` bytes.
fn limit(limits: DiskConfig, disk: Space, used: u64) -> Space {
    if limits.capacity_bytes == 0 {
        return disk;
    }
    let capacity = disk.capacity.min(limits.capacity_bytes);
    Space { capacity, available: disk.available.min(capacity.saturating_sub(used)) }
}
