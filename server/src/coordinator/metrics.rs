//! What the coordinator's tasks publish for `/metrics`.

use shard::DiskUsage;

/// The capacity and free space of a disk, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Space {
    pub(crate) capacity: u64,
    pub(crate) available: u64,
}

/// The result of a poll of the disk.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DiskReport {
    pub(crate) space: Space,
    pub(crate) reserve: u64,
    pub(crate) usage: DiskUsage,
}

base::metrics! {
    pub(crate) const DISK_METRICS("basalt_disk_", []) = |report: DiskReport| {
        Gauge capacity_bytes "The size of the data disk, or `raftstore.capacity` if that is less." = report.space.capacity;
        Gauge available_bytes "The free part of the capacity, including the reserve." = report.space.available;
        Gauge reserve_bytes "The space that the node keeps free by rejecting writes." = report.reserve;
        Gauge full_level "0 normal, 1 below the reserve, 2 below half of it, 3 below a sixteenth." = report.usage as u64;
    }
}

base::metrics! {
    pub(crate) const LOG_DISK_METRICS("basalt_log_disk_", []) = |report: DiskReport| {
        Gauge capacity_bytes "The size of the disk of `raft-engine.dir`. Absent unless that is another device."
            = report.space.capacity;
        Gauge available_bytes "The free part of that disk, including the reserve." = report.space.available;
        Gauge reserve_bytes "The space that the node keeps free on that disk." = report.reserve;
        Gauge full_level "The level of that disk. `basalt_disk_full_level` is the higher one of both disks." = report.usage as u64;
    }
}

base::metrics! {
    /// Counters of the comparisons that a node starts.
    pub(crate) struct CompareMetrics("basalt_compare_", ["core"]) {
        Counter regions_total "Regions whose replicas this node has compared in the background.";
        Counter passes_total "Passes that have visited all of this node's regions.";
        Gauge postponed_regions "Regions that could not be compared, and are tried again.";
    }
}

base::metrics! {
    /// Counters of a node's part in the log backup.
    pub(crate) struct LogBackupMetrics("basalt_log_backup_", []) {
        Gauge lag_seconds "Age of the latest moment that the log can restore; 0 without a task.";
        Gauge lag_limit_seconds "The lag from which the task needs attention: three flush intervals and a minute.";
        Gauge failing "1 while this node cannot read the changes or write them to the storage.";
        Gauge uncovered_gap "1 while some keys have a gap in the log, and no full backup from after it.";
        Gauge buffered_bytes "Changes in memory that are not in the storage yet.";
        Counter flushes_total "Flushes that have written files.";
        Counter written_bytes_total "Bytes of the data files that were written.";
        Counter gaps_total "Imports and other changes that were recorded as gaps of the log.";
    }
}
