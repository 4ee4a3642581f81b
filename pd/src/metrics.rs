//! PD's counters and their Prometheus text format.

use std::cell::Cell;
use std::fmt::Write;

/// The counters of one member. They are plain cells, because a member runs on one core.
#[derive(Debug, Default)]
pub struct PdMetrics {
    /// Timestamps allocated.
    pub tso_timestamps_total: Cell<u64>,
    /// TSO requests served.
    pub tso_requests_total: Cell<u64>,
    /// TSO requests that failed.
    pub tso_failures_total: Cell<u64>,
    /// TSO upper bounds persisted.
    pub tso_bounds_total: Cell<u64>,
    /// Region heartbeats accepted.
    pub region_heartbeats_total: Cell<u64>,
    /// Region heartbeats rejected.
    pub region_heartbeats_refused_total: Cell<u64>,
    /// Store heartbeats accepted.
    pub store_heartbeats_total: Cell<u64>,
    /// Records written to the journal.
    pub journal_records_total: Cell<u64>,
    /// Payload bytes in those records.
    pub journal_bytes_total: Cell<u64>,
    /// Images written.
    pub journal_images_total: Cell<u64>,
    /// Journal writes that stalled.
    pub journal_stalls_total: Cell<u64>,
    /// Leader transfers caused by a stalled disk.
    pub stall_transfers_total: Cell<u64>,
    /// Backward steps of the wall clock while this member was the leader.
    pub clock_steps_backward_total: Cell<u64>,
    /// Forward steps of the wall clock while this member was the leader.
    pub clock_steps_forward_total: Cell<u64>,
}

/// Adds to a counter.
pub(crate) fn add(counter: &Cell<u64>, by: u64) {
    counter.set(counter.get().wrapping_add(by));
}

impl PdMetrics {
    /// Renders the counters and `gauges` in the Prometheus text format.
    pub(crate) fn to_prometheus(&self, gauges: &[(&str, u64)]) -> String {
        let counters = [
            ("pd_tso_timestamps_total", &self.tso_timestamps_total),
            ("pd_tso_requests_total", &self.tso_requests_total),
            ("pd_tso_failures_total", &self.tso_failures_total),
            ("pd_tso_bounds_total", &self.tso_bounds_total),
            ("pd_region_heartbeats_total", &self.region_heartbeats_total),
            ("pd_region_heartbeats_refused_total", &self.region_heartbeats_refused_total),
            ("pd_store_heartbeats_total", &self.store_heartbeats_total),
            ("pd_journal_records_total", &self.journal_records_total),
            ("pd_journal_bytes_total", &self.journal_bytes_total),
            ("pd_journal_images_total", &self.journal_images_total),
            ("pd_journal_stalls_total", &self.journal_stalls_total),
            ("pd_stall_transfers_total", &self.stall_transfers_total),
            ("pd_clock_steps_backward_total", &self.clock_steps_backward_total),
            ("pd_clock_steps_forward_total", &self.clock_steps_forward_total),
        ];
        let mut text = String::new();
        let mut put = |name: &str, kind: &str, value: u64| {
            writeln!(text, "# TYPE {name} {kind}\n{name} {value}").expect("writing to a String cannot fail");
        };
        counters.iter().for_each(|(name, value)| put(name, "counter", value.get()));
        gauges.iter().for_each(|(name, value)| put(name, "gauge", *value));
        text
    }
}
