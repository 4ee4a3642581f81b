//! Per-core request metrics and the slow log.

use std::cell::Cell;
use std::fmt::Write as _;
use std::time::Duration;

use base::Instant;

use crate::command;
use crate::tracker::Tracker;

/// Slower requests are logged.
const SLOW_THRESHOLD: Duration = Duration::from_millis(500);

/// Upper bounds of the latency histogram, in microseconds.
const BUCKETS: [u64; 12] = [50, 100, 200, 500, 1_000, 2_000, 5_000, 10_000, 50_000, 200_000, 1_000_000, 10_000_000];

#[derive(Default)]
struct CommandMetrics {
    count: Cell<u64>,
    nanos: Cell<u64>,
    buckets: [Cell<u64>; BUCKETS.len()],
}

struct PerCommand([CommandMetrics; command::COUNT]);

impl Default for PerCommand {
    fn default() -> PerCommand {
        PerCommand(std::array::from_fn(|_| CommandMetrics::default()))
    }
}

/// Counters of one core's service.
#[derive(Default)]
pub(crate) struct ServiceMetrics {
    commands: PerCommand,
    /// Requests that failed with a region error.
    pub(crate) region_errors: Cell<u64>,
    /// Writes with an undetermined result.
    pub(crate) undetermined: Cell<u64>,
    /// Requests that were sent to another core.
    pub(crate) hops: Cell<u64>,
    /// Retries of requests whose region was migrating or merging, or whose target mailbox was full.
    pub(crate) retries: Cell<u64>,
    /// Reads that moved to the blocking pool after a block cache miss.
    pub(crate) cache_misses: Cell<u64>,
    /// Gets that reused the snapshot of another get.
    pub(crate) shared_reads: Cell<u64>,
    /// `BatchCommands` messages received.
    pub(crate) batches: Cell<u64>,
    /// `BatchCommands` messages sent.
    pub(crate) batch_responses: Cell<u64>,
}

/// The current resource usage of one core's service.
#[derive(Debug, Default)]
pub(crate) struct Usage {
    /// Bytes of responses that are being built or wait to be sent.
    pub(crate) response_bytes: u64,
    /// Locks in the concurrency manager.
    pub(crate) memory_locks: u64,
    /// Requests that wait for a lock.
    pub(crate) lock_waits: u64,
}

pub(crate) fn count(cell: &Cell<u64>) {
    cell.set(cell.get() + 1);
}

impl ServiceMetrics {
    /// Records the completion of `requests` requests that shared `tracker`.
    pub(crate) fn observe(&self, tag: u32, requests: usize, tracker: &Tracker, now: Instant) {
        let Some(metrics) = command::index(tag).map(|index| &self.commands.0[index]) else { return };
        let elapsed = now.since(tracker.arrived);
        let micros = u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX);
        let add =
            |cell: &Cell<u64>, each: u64| cell.set(cell.get().saturating_add(each.saturating_mul(requests as u64)));
        add(&metrics.count, 1);
        add(&metrics.nanos, micros.saturating_mul(1000));
        if let Some(bucket) = BUCKETS.iter().position(|bound| micros <= *bound) {
            add(&metrics.buckets[bucket], 1);
        }
        if elapsed > SLOW_THRESHOLD && requests > 0 {
            let command = command::index(tag).and_then(|index| command::names().nth(index)).unwrap_or_default();
            tracing::warn!(command, requests, micros, details = ?tracker.details(now), "slow request");
        }
    }

    /// Writes all metrics in the Prometheus text format. Those that TiKV's dashboards read have TiKV's names.
    pub(crate) fn write_text(&self, core: u16, usage: &Usage, out: &mut String) {
        for (name, metrics) in command::names().zip(&self.commands.0) {
            let total = metrics.count.get();
            if total == 0 {
                continue;
            }
            let label = format!("core=\"{core}\",type=\"{}\"", snake_case(name));
            let mut sum = 0;
            for (bound, bucket) in BUCKETS.iter().zip(&metrics.buckets) {
                sum += bucket.get();
                let seconds = *bound as f64 / 1e6;
                write_sample(out, "tikv_grpc_msg_duration_seconds_bucket", &format!("{label},le=\"{seconds}\""), sum);
            }
            write_sample(out, "tikv_grpc_msg_duration_seconds_bucket", &format!("{label},le=\"+Inf\""), total);
            write_sample(out, "tikv_grpc_msg_duration_seconds_count", &label, total);
            let seconds = metrics.nanos.get() as f64 / 1e9;
            // Writing to a string cannot fail.
            let _ = writeln!(out, "tikv_grpc_msg_duration_seconds_sum{{{label}}} {seconds}");
        }
        let label = format!("core=\"{core}\"");
        write_sample(out, "basalt_service_region_errors_total", &label, self.region_errors.get());
        write_sample(out, "basalt_service_undetermined_total", &label, self.undetermined.get());
        write_sample(out, "basalt_service_hops_total", &label, self.hops.get());
        write_sample(out, "basalt_service_retries_total", &label, self.retries.get());
        write_sample(out, "basalt_service_cache_misses_total", &label, self.cache_misses.get());
        write_sample(out, "basalt_service_shared_reads_total", &label, self.shared_reads.get());
        write_sample(out, "basalt_service_batches_total", &label, self.batches.get());
        write_sample(out, "basalt_service_batch_answers_total", &label, self.batch_responses.get());
        write_sample(out, "basalt_service_answer_bytes", &label, usage.response_bytes);
        write_sample(out, "basalt_service_memory_locks", &label, usage.memory_locks);
        write_sample(out, "basalt_service_lock_waits", &label, usage.lock_waits);
    }
}

fn write_sample(out: &mut String, name: &str, labels: &str, value: u64) {
    // Writing to a string cannot fail.
    let _ = writeln!(out, "{name}{{{labels}}} {value}");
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
        let mut out = String::new();
        metrics.write_text(3, &Usage::default(), &mut out);
        assert!(
            out.contains("tikv_grpc_msg_duration_seconds_bucket{core=\"3\",type=\"raw_get\",le=\"0.0001\"} 0\n"),
            "{out}"
        );
        assert!(out.contains("tikv_grpc_msg_duration_seconds_bucket{core=\"3\",type=\"raw_get\",le=\"0.0002\"} 1\n"));
        assert!(out.contains("tikv_grpc_msg_duration_seconds_count{core=\"3\",type=\"raw_get\"} 1\n"));
    }
}
