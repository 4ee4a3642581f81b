//! Per-core request metrics and the slow log.

use std::cell::Cell;
use std::fmt::Write as _;
use std::time::Duration;

use base::Instant;

use crate::command;
use crate::tracker::Ledger;

/// Requests above this are logged.
const SLOW: Duration = Duration::from_millis(500);

/// Upper bounds of the latency histogram, in microseconds.
const BUCKETS: [u64; 12] = [50, 100, 200, 500, 1_000, 2_000, 5_000, 10_000, 50_000, 200_000, 1_000_000, 10_000_000];

#[derive(Default)]
struct CommandMetrics {
    count: Cell<u64>,
    nanos: Cell<u64>,
    buckets: [Cell<u64>; BUCKETS.len()],
}

/// A row for each kind of command.
struct Rows([CommandMetrics; command::KINDS]);

impl Default for Rows {
    fn default() -> Rows {
        Rows(std::array::from_fn(|_| CommandMetrics::default()))
    }
}

/// Counters of one core's service.
#[derive(Default)]
pub(crate) struct ServiceMetrics {
    commands: Rows,
    /// Requests that ended with a region error.
    pub(crate) region_errors: Cell<u64>,
    /// Writes whose outcome could not be told.
    pub(crate) undetermined: Cell<u64>,
    /// Requests that were sent to another core.
    pub(crate) hops: Cell<u64>,
    /// Requests that were asked for again because their region was moving.
    pub(crate) retries: Cell<u64>,
    /// Reads that left the core because a block was not in memory.
    pub(crate) cache_misses: Cell<u64>,
    /// Gets that were answered from the read view of another one.
    pub(crate) shared_reads: Cell<u64>,
    /// Messages of BatchCommands that came in.
    pub(crate) batches: Cell<u64>,
    /// Messages of BatchCommands that went out.
    pub(crate) batch_answers: Cell<u64>,
}

/// What one core's service holds at the moment.
#[derive(Debug, Default)]
pub(crate) struct Held {
    /// Bytes of answers that wait for their clients.
    pub(crate) answer_bytes: u64,
    /// Locks in memory.
    pub(crate) memory_locks: u64,
    /// Requests that wait for a lock.
    pub(crate) lock_waits: u64,
}

/// Adds one.
pub(crate) fn count(cell: &Cell<u64>) {
    cell.set(cell.get() + 1);
}

impl ServiceMetrics {
    /// So many requests ended, which had one ledger.
    pub(crate) fn done(&self, tag: u32, requests: usize, ledger: &Ledger, now: Instant) {
        let Some(metrics) = command::row(tag).map(|row| &self.commands.0[row]) else { return };
        let took = now.since(ledger.arrived);
        let micros = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        let add =
            |cell: &Cell<u64>, each: u64| cell.set(cell.get().saturating_add(each.saturating_mul(requests as u64)));
        add(&metrics.count, 1);
        add(&metrics.nanos, micros.saturating_mul(1000));
        if let Some(bucket) = BUCKETS.iter().position(|bound| micros <= *bound) {
            add(&metrics.buckets[bucket], 1);
        }
        if took > SLOW && requests > 0 {
            let command = command::row(tag).and_then(|row| command::names().nth(row)).unwrap_or_default();
            tracing::warn!(command, requests, micros, details = ?ledger.details(now), "slow request");
        }
    }

    /// The counters as lines of the Prometheus text format, and what is held, under TiKV's names where its dashboards read
    /// them.
    pub(crate) fn write_text(&self, core: u16, held: &Held, out: &mut String) {
        for (name, metrics) in command::names().zip(&self.commands.0) {
            let total = metrics.count.get();
            if total == 0 {
                continue;
            }
            let label = format!("core=\"{core}\",type=\"{}\"", snake(name));
            let mut sum = 0;
            for (bound, bucket) in BUCKETS.iter().zip(&metrics.buckets) {
                sum += bucket.get();
                let seconds = *bound as f64 / 1e6;
                line(out, "tikv_grpc_msg_duration_seconds_bucket", &format!("{label},le=\"{seconds}\""), sum);
            }
            line(out, "tikv_grpc_msg_duration_seconds_bucket", &format!("{label},le=\"+Inf\""), total);
            line(out, "tikv_grpc_msg_duration_seconds_count", &label, total);
            let seconds = metrics.nanos.get() as f64 / 1e9;
            // Writing to a string cannot fail.
            let _ = writeln!(out, "tikv_grpc_msg_duration_seconds_sum{{{label}}} {seconds}");
        }
        let label = format!("core=\"{core}\"");
        line(out, "basalt_service_region_errors_total", &label, self.region_errors.get());
        line(out, "basalt_service_undetermined_total", &label, self.undetermined.get());
        line(out, "basalt_service_hops_total", &label, self.hops.get());
        line(out, "basalt_service_retries_total", &label, self.retries.get());
        line(out, "basalt_service_cache_misses_total", &label, self.cache_misses.get());
        line(out, "basalt_service_shared_reads_total", &label, self.shared_reads.get());
        line(out, "basalt_service_batches_total", &label, self.batches.get());
        line(out, "basalt_service_batch_answers_total", &label, self.batch_answers.get());
        line(out, "basalt_service_answer_bytes", &label, held.answer_bytes);
        line(out, "basalt_service_memory_locks", &label, held.memory_locks);
        line(out, "basalt_service_lock_waits", &label, held.lock_waits);
    }
}

fn line(out: &mut String, name: &str, labels: &str, value: u64) {
    // Writing to a string cannot fail.
    let _ = writeln!(out, "{name}{{{labels}}} {value}");
}

/// `RawBatchGet` as dashboards know it: `raw_batch_get`.
fn snake(name: &str) -> String {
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
    fn names_are_those_of_the_dashboards() {
        assert_eq!(snake("RawBatchGet"), "raw_batch_get");
        assert_eq!(snake("RawGetKeyTTL"), "raw_get_key_ttl");
    }

    #[test]
    fn a_request_is_counted_in_every_bucket_above_it() {
        let metrics = ServiceMetrics::default();
        let ledger = Ledger { arrived: Instant(0), ..Default::default() };
        metrics.done(command::by_name("RawGet").expect("known"), 1, &ledger, Instant(150_000));
        let mut out = String::new();
        metrics.write_text(3, &Held::default(), &mut out);
        assert!(
            out.contains("tikv_grpc_msg_duration_seconds_bucket{core=\"3\",type=\"raw_get\",le=\"0.0001\"} 0\n"),
            "{out}"
        );
        assert!(out.contains("tikv_grpc_msg_duration_seconds_bucket{core=\"3\",type=\"raw_get\",le=\"0.0002\"} 1\n"));
        assert!(out.contains("tikv_grpc_msg_duration_seconds_count{core=\"3\",type=\"raw_get\"} 1\n"));
    }
}
