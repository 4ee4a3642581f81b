//! The change feed metrics of one core.

base::metrics! {
    /// Counters of the subscriptions to one core's regions.
    pub(crate) struct CdcMetrics("basalt_cdc_", ["core"]) {
        Gauge subscriptions "Subscriptions to the changes of a region.";
        Gauge waiting_scans "Subscriptions that wait because the node runs `cdc.incremental-scan-concurrency` scans.";
        Gauge lag_seconds "Age of the oldest resolved timestamp of the subscriptions that have begun their scan.";
        Counter rows as rows_total "Rows queued for subscribers.";
        Counter late_versions as late_versions_total "Versions that got no row because they were written at or below a resolved timestamp, as by an import.";
        Counter congested as congested_total "Subscriptions that ended because `cdc.sink-memory-quota` was exhausted or their client did not read.";
        Counter failures as failures_total "Subscriptions that ended because their data was unreadable or collected, or their range was invalid.";
    }
}
