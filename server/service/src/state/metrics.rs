//! Per-core request metrics and the slow log.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use base::Instant;
use base::metrics::{Family, LatencyHistogram, Samples};
use proto::tipb::ScalarFuncSig;

use super::backup_metrics::BackupMetrics;
use super::cdc_metrics::CdcMetrics;
use super::recent_latencies::RecentLatencies;
use super::tikv_metrics::{TIKV, TikvMetrics, storage_command};
use crate::TikvService;
use crate::state::admission::{Admission, is_read};
use crate::types::command;
use crate::types::stage::Stage;
use crate::types::tracker::Tracker;

#[derive(Debug, smart_default::SmartDefault)]
struct PerCommand {
    #[default(std::array::from_fn(|_| LatencyHistogram::default()))]
    latencies: [LatencyHistogram; command::COUNT],
    stages: [LatencyHistogram; Stage::NAMES.len()],
    /// How often each scalar function has appeared in a coprocessor plan.
    signatures: RefCell<BTreeMap<i32, u64>>,
    /// Calls that got no regular response, by tag.
    failed_calls: RefCell<BTreeMap<u32, u64>>,
    tikv: TikvMetrics,
    recent: RecentLatencies,
}

base::metrics! {
    /// Counters of one core's service.
    pub(crate) struct ServiceMetrics("basalt_service_", ["core"]) {
        Counter region_errors as region_errors_total "Requests that failed with a region error.";
        Counter background as background_total "Scans, coprocessor requests and backup ranges of TiDB's background tasks.";
        Counter undetermined as undetermined_total "Writes with an undetermined result.";
        Counter hops as hops_total "Requests that were sent to another core.";
        Counter retries as retries_total "Retries because a region was migrating or merging, or a mailbox was full.";
        Counter cache_misses as cache_misses_total "Times that a read waited for the disk or the blocking pool after a cache miss.";
        Counter shared_reads as shared_reads_total "Gets that reused the snapshot of another get.";
        Counter batches as batches_total "`BatchCommands` messages received.";
        Counter batch_responses as batch_answers_total "`BatchCommands` messages sent.";
        ..commands: PerCommand
    }
}

base::metrics! {
    const USAGE("basalt_service_", ["core"]) = |service: TikvService| {
        Gauge answer_bytes "Bytes of responses being built or waiting to be sent." = service.response_quota.used();
        Gauge read_ahead_bytes "Bytes of `BatchCommands` commands that were read and wait to start." = service.read_ahead.get();
        Gauge memory_locks "Locks in the concurrency manager." = service.concurrency.len() as u64;
        Gauge timestamp_waits "Requests that wait for PD to confirm their timestamps." = service.concurrency.clock.waiting() as u64;
        Gauge lock_waits "Requests that wait for a lock." = service.waiters.len() as u64;
        Histogram stage_duration_seconds["stage"] "Time in each stage, of the requests that had it." = service.metrics.stages();
    }
}

base::metrics! {
    /// TiKV's dashboards read this name.
    const LATENCY("tikv_grpc_", ["core"]) = |metrics: ServiceMetrics| {
        Histogram msg_duration_seconds["type"] "Request latency by command." = metrics.latencies();
    }
}

base::metrics! {
    const CALLS("tikv_", []) = |metrics: ServiceMetrics| {
        Counter storage_command_total["type"] "Raw and transactional commands." = metrics.storage_commands();
        Counter grpc_msg_fail_total["type"] "Commands that failed to decode, and prewrites and commits with an undetermined result."
            = metrics.failed_calls();
    }
}

base::metrics! {
    const COPROCESSOR("basalt_coprocessor_", ["core"]) = |metrics: ServiceMetrics| {
        Counter signatures_total["signature"] "Scalar functions in the plans of coprocessor requests." = metrics.signatures();
    }
}

impl TikvService {
    /// Returns the declarations of the service's metrics.
    pub fn metric_families() -> Vec<Family> {
        [
            ServiceMetrics::TABLE.describe(),
            BackupMetrics::TABLE.describe(),
            CdcMetrics::TABLE.describe(),
            USAGE.describe(),
            LATENCY.describe(),
            CALLS.describe(),
            TIKV.describe(),
            COPROCESSOR.describe(),
            Admission::metric_families(),
        ]
        .concat()
    }

    /// Reads the service's metrics. Those without the label `core` must be added up over the cores.
    pub fn read_metrics(&self, core: &str) -> Vec<Family> {
        let admission = self.admission.read_metrics(core);
        let (cells, core) = (&self.metrics, &[core]);
        [
            ServiceMetrics::TABLE.read(cells, core),
            BackupMetrics::TABLE.read(&self.backup, core),
            CdcMetrics::TABLE.read(&self.cdc, core),
            USAGE.read(self, core),
            LATENCY.read(cells, core),
            CALLS.read(cells, &[]),
            TIKV.read(cells.tikv(), &[]),
            COPROCESSOR.read(cells, core),
            admission,
        ]
        .concat()
    }
}

pub(crate) fn count(cell: &Cell<u64>) {
    cell.set(cell.get() + 1);
}

impl ServiceMetrics {
    /// Records the completion of `requests` requests that shared `tracker`.
    pub(crate) fn observe(&self, tag: u32, requests: usize, tracker: &Tracker, now: Instant) {
        let Some(latencies) = command::index(tag).map(|index| &self.commands.latencies[index]) else { return };
        let (elapsed, stages) = (now.since(tracker.arrived), tracker.all_stages());
        latencies.observe(elapsed, requests as u64);
        self.commands.recent.record(is_read(tag), elapsed, requests as u64);
        stages.iter().for_each(|(index, time)| self.commands.stages[index].observe(time, requests as u64));
        self.tikv().observe(tag, requests as u64, tracker, now);
    }

    pub(super) fn recent_latencies(&self) -> &RecentLatencies {
        &self.commands.recent
    }

    pub(crate) fn tikv(&self) -> &TikvMetrics {
        &self.commands.tikv
    }

    pub(crate) fn count_failed_call(&self, tag: u32) {
        *self.commands.failed_calls.borrow_mut().entry(tag).or_default() += 1;
    }

    fn failed_calls(&self) -> Samples {
        let calls = self.commands.failed_calls.borrow();
        Samples::labelled(calls.iter().map(|(tag, count)| ([snake_case(command::name(*tag))], *count)))
    }

    fn storage_commands(&self) -> Samples {
        let commands = command::tags().zip(&self.commands.latencies);
        Samples::labelled(commands.filter_map(|(tag, latencies)| Some(([storage_command(tag)?], latencies.count()))))
    }

    /// Returns the latencies of the commands, in index order.
    pub(crate) fn latencies_by_command(&self) -> &[LatencyHistogram] {
        &self.commands.latencies
    }

    /// Counts the scalar functions of a coprocessor plan.
    pub(crate) fn count_signatures(&self, signatures: &[i32]) {
        let mut counts = self.commands.signatures.borrow_mut();
        signatures.iter().for_each(|signature| *counts.entry(*signature).or_default() += 1);
    }

    fn signatures(&self) -> Samples {
        let sample = |(signature, count): (&i32, &u64)| {
            Some(([ScalarFuncSig::try_from(*signature).ok()?.as_str_name()], *count))
        };
        Samples::labelled(self.commands.signatures.borrow().iter().filter_map(sample))
    }

    /// Returns the latency histogram of each command that has been called.
    fn latencies(&self) -> Samples {
        let called = command::names().zip(&self.commands.latencies).filter(|(_, latencies)| latencies.count() > 0);
        Samples(called.map(|(name, latencies)| (vec![snake_case(name)], latencies.read())).collect())
    }

    fn stages(&self) -> Samples {
        let stages = Stage::NAMES.iter().zip(&self.commands.stages);
        Samples(stages.map(|(name, times)| (vec![(*name).to_owned()], times.read())).collect())
    }
}

/// Converts `RawBatchGet` to `raw_batch_get`, the form that dashboards use.
fn snake_case(name: &str) -> String {
    let mut out = String::with_capacity(name.len() + 4);
    let mut before_upper = true;
    for c in name.chars() {
        if c.is_ascii_uppercase() && !before_upper {
            out.push('_');
        }
        before_upper = c.is_ascii_uppercase();
        out.push(c.to_ascii_lowercase());
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_labels_match_the_dashboards() {
        assert_eq!(snake_case("RawBatchGet"), "raw_batch_get");
        assert_eq!(snake_case("RawGetKeyTTL"), "raw_get_key_ttl");
    }

    #[test]
    fn histogram_buckets_are_cumulative() {
        let metrics = ServiceMetrics::default();
        let tracker = Tracker { arrived: Instant(0), ..Default::default() };
        metrics.observe(command::by_name("RawGet").expect("known"), 1, &tracker, Instant(150_000));
        let out = net::encode_metrics(&LATENCY.read(&metrics, &["3"]));
        assert!(
            out.contains("tikv_grpc_msg_duration_seconds_bucket{core=\"3\",type=\"raw_get\",le=\"0.0001\"} 0\n"),
            "{out}"
        );
        assert!(out.contains("tikv_grpc_msg_duration_seconds_bucket{core=\"3\",type=\"raw_get\",le=\"0.0002\"} 1\n"));
        assert!(out.contains("tikv_grpc_msg_duration_seconds_count{core=\"3\",type=\"raw_get\"} 1\n"));
    }
}
