//! Monitors free disk space for all cores and for PD, and decides when to create and release the reserve files.

use std::collections::VecDeque;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use base::Instant;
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
/// Imports leave half of the reserved space again to the writes of clients, but at most this much.
const IMPORT_MARGIN_BYTES: u64 = 1 << 30;
/// How long the bytes of a staged or ingested file may take to show in a poll.
const STAGING_LAG: Duration = Duration::from_secs(3);

/// The bytes that imports had staged at the recent polls, oldest first.
#[derive(Default)]
struct StagingHistory(VecDeque<(Instant, u64)>);

impl StagingHistory {
    /// Returns the total of `staged` bytes up to which imports may go on. `unseen` bytes count as used.
    fn limit(&mut self, staged: u64, report: DiskReport, unseen: u64) -> u64 {
        let now = executor::now();
        self.0.push_back((now, staged));
        while self.0.pop_front_if(|(at, _)| now.since(*at) > STAGING_LAG).is_some() {}
        let kept = report.reserve.saturating_add(IMPORT_MARGIN_BYTES.min(report.reserve / 2)).saturating_add(unseen);
        self.0[0].1 + report.space.available.saturating_sub(kept)
    }
}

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

/// Returns the space of the file system of `dir`, or `None` if the query fails.
async fn query_space(dir: &Path) -> Option<Space> {
    let space = executor::fs::disk_space(dir).await;
    let (capacity, available) =
        space.inspect_err(|error| tracing::warn!(%error, "failed to query free disk space")).ok()?;
    (capacity > 0).then_some(Space { capacity, available })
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

/// One file system, across its polls.
struct Disk<'a> {
    dir: &'a Path,
    usage: DiskUsage,
    has_reserve: bool,
}

impl<'a> Disk<'a> {
    fn new(dir: &'a Path) -> Disk<'a> {
        Disk { dir, usage: DiskUsage::Normal, has_reserve: false }
    }

    /// Sets the usage level. `unflushed` bytes count as used.
    fn assess(&mut self, space: Space, reserve: u64, unflushed: u64) -> DiskReport {
        let (Space { capacity, available }, before, dir) = (space, self.usage, self.dir.display());
        let usage = DiskUsage::of(available.saturating_sub(unflushed), reserve, before);
        if usage != before {
            tracing::warn!(
                ?usage, ?before, available, unflushed, capacity, reserve, %dir,
                "the disk usage level changed"
            );
        }
        self.usage = usage;
        DiskReport { space, reserve, usage }
    }

    /// Releases or creates the reserve files, after a poll that has left the level `before`.
    async fn keep_reserve(&mut self, config: &NodeConfig, report: DiskReport, before: DiskUsage, unflushed: u64) {
        let DiskReport { space, reserve, usage } = report;
        if usage == DiskUsage::Exhausted && before != usage {
            reserve_files::release(self.dir).await;
            self.has_reserve = false;
        }
        // Create the files only if they fit on top of the reserved space.
        let needed =
            reserve.saturating_add(unflushed).saturating_add(2 * reserve_files::reserve_bytes(config, reserve));
        if reserve > 0 && !self.has_reserve && usage == DiskUsage::Normal && space.available > needed {
            self.has_reserve = reserve_files::create_all(config, self.dir, reserve).await;
        }
    }
}

/// Returns the space to keep free on a disk that has only Raft logs: a twentieth, or four segments per core if that is
/// more and within a quarter. `storage.reserve-space` is chosen for the data disk, so it is only an upper limit.
fn log_reserve(config: &NodeConfig, limits: DiskConfig, capacity: u64) -> u64 {
    let segments = 4 * config.cores.max(1) as u64 * config.log.segment_bytes;
    let default_bytes = RESERVE_BYTES.min(capacity / 20).max(segments.min(capacity / 4));
    default_bytes.min(limits.reserve_bytes.unwrap_or(u64::MAX))
}

/// Polls the disks, and publishes changes of the higher usage level to all cores and to PD.
pub(crate) async fn watch(node: Arc<Node>, coordinator: Rc<Coordinator>) {
    let Ok(host) = coordinator.host() else { return };
    let (gauge, config) = (&host.node.resources.disk, &node.config);
    let (mut data, mut logs) = (Disk::new(&config.data_dir), node.log_disk.get().map(|dir| Disk::new(dir)));
    let (quota, mut staging) = (&host.node.resources.staging.quota, StagingHistory::default());
    loop {
        let data_space = query_space(data.dir).await;
        let log_space = match &logs {
            Some(logs) => query_space(logs.dir).await,
            None => None,
        };
        let (limits, unflushed, used) =
            (node.settings().disk, gauge.unflushed_bytes(), host.node.resources.storage.file_bytes());
        let (data_before, log_before) = (data.usage, logs.as_ref().map_or(DiskUsage::Normal, |logs| logs.usage));
        let data_report = data_space
            .map(|space| limit(limits, space, used))
            .map(|space| data.assess(space, reserve(config, limits, space.capacity), unflushed));
        let log_report = logs
            .as_mut()
            .zip(log_space)
            .map(|(logs, space)| logs.assess(space, log_reserve(config, limits, space.capacity), 0));
        let usage = logs.iter().map(|logs| logs.usage).fold(data.usage, DiskUsage::max);
        // The heartbeat reads the report, and must not wait for the reserve files.
        let is_first = coordinator.disk.replace(data_report.map(|report| DiskReport { usage, ..report })).is_none()
            && data_report.is_some();
        coordinator.log_disk.set(log_report);
        if is_first || usage != gauge.usage() {
            coordinator.wake_store_heartbeat.notify();
        }
        gauge.set(usage);
        if let Some(report) = data_report {
            // A configured capacity counts only the engines and the logs.
            let unseen = if limits.capacity_bytes > 0 { quota.held_bytes() } else { 0 };
            quota.limit(staging.limit(quota.written_bytes(), report, unflushed + unseen));
            data.keep_reserve(config, report, data_before, unflushed).await;
        }
        if let Some((logs, report)) = logs.as_mut().zip(log_report) {
            logs.keep_reserve(config, report, log_before, 0).await;
        }
        let spare = |(report, unflushed): (Option<DiskReport>, u64)| {
            let DiskReport { space, reserve, .. } = report.filter(|report| report.reserve > 0)?;
            Some(space.available.saturating_sub(unflushed).saturating_sub(low_space_bytes(config, reserve)))
        };
        let least = [(data_report, gauge.unflushed_bytes()), (log_report, 0)].into_iter().filter_map(spare).min();
        let scarce = least.filter(|spare| *spare < FAST_POLL_BYTES);
        if data_report.is_some() {
            // An entry takes space in the log and in an SST, and the next poll may not see it yet.
            gauge.set_append_quota(scarce.map(|spare| (spare / 4) as u32));
        }
        let is_fast = scarce.is_some_and(|spare| spare > 0);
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
