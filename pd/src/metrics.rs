//! PD's counters.

use base::metrics::LatencyHistogram;
pub(crate) use base::metrics::add;

base::metrics! {
    /// The counters of one member. They are plain cells, because a member runs on one core.
    pub struct PdMetrics("pd_", []) {
        Counter tso_timestamps_total "Timestamps allocated.";
        Counter tso_requests_total "TSO requests served.";
        Counter tso_failures_total "TSO requests that failed.";
        Counter tso_bounds_total "TSO upper bounds persisted.";
        Counter region_heartbeats_total "Region heartbeats accepted.";
        Counter region_heartbeats_refused_total "Region heartbeats rejected.";
        Counter store_heartbeats_total "Store heartbeats accepted.";
        Counter core_heartbeats_total "Core heartbeats accepted.";
        Counter journal_records_total "Records written to the journal.";
        Counter journal_bytes_total "Payload bytes written to the journal.";
        Counter journal_images_total "State images written to the journal.";
        Counter journal_stalls_total "Journal writes that stalled.";
        Counter stall_transfers_total "Leader transfers caused by a stalled disk.";
        Counter clock_steps_backward_total "Backward steps of the wall clock while this member was the leader.";
        Counter clock_steps_forward_total "Forward steps of the wall clock while this member was the leader.";
        ..latencies: Latencies
    }
}

/// The histograms of one member.
#[derive(Debug, Default)]
pub(crate) struct Latencies {
    pub(crate) journal_writes: LatencyHistogram,
    pub(crate) tso_requests: LatencyHistogram,
}

impl PdMetrics {
    pub(crate) fn latencies(&self) -> &Latencies {
        &self.latencies
    }
}
