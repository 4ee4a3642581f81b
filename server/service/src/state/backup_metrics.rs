//! The backup metrics of one core, which cover the requests of its connections.

use std::cell::Cell;

pub(crate) use base::metrics::add;

base::metrics! {
    /// Counters of one core's backup service.
    pub(crate) struct BackupMetrics("basalt_backup_", ["core"]) {
        Counter requests as requests_total "Backup requests received.";
        Counter failures as failures_total "Backup requests that were invalid, or whose data could not be read or stored.";
        Counter range_errors as range_errors_total "Ranges that met a lock or a region error, and that the client requests again.";
        Counter files as files_total "Backup files completed.";
        Counter pairs as pairs_total "Keys in the completed backup files.";
        Counter written_bytes as written_bytes_total "Bytes of backup files sent to their storage.";
        Counter throttled as throttled_total "Writes to the storage that waited for the rate limit.";
        Gauge running_ranges "Ranges being copied.";
        Gauge waiting_ranges "Ranges that wait because the node copies `backup.num-threads` others.";
    }
}

/// Counts in a gauge until it is dropped.
pub(crate) struct Tracked<'a>(&'a Cell<u64>);

impl Tracked<'_> {
    pub(crate) fn new(gauge: &Cell<u64>) -> Tracked<'_> {
        add(gauge, 1);
        Tracked(gauge)
    }
}

impl Drop for Tracked<'_> {
    fn drop(&mut self) {
        self.0.set(self.0.get() - 1);
    }
}
