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
    /// Counters of the comparisons that a node starts.
    pub(crate) struct CompareMetrics("basalt_compare_", ["core"]) {
        Counter regions_total "Regions whose replicas this node has compared in the background.";
        Counter passes_total "Passes that have visited all of this node's regions.";
        Gauge postponed_regions "Regions that could not be compared, and are tried again.";
    }
}
