//! A benchmark case: one load against one server for a fixed window, and the counters sampled around it.

use std::io::{IsTerminal as _, Write as _};
use std::time::Duration;

use anyhow::{Result, bail};

use crate::load::latency::{Latency, LatencySummary};
use crate::load::pace::Pace;
use crate::load::{Load, Worker};
use crate::server::metrics::Counters;
use crate::server::monitor::Monitor;
use crate::server::proc_stats::{self, ProcSample};
use crate::server::syscalls::SyscallCounter;

/// Number of slices, the equal time intervals into which a window is divided. `perf compare` estimates the noise from
/// their variation.
const SLICES: u32 = 8;

/// Settings shared by all cases of a run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Settings {
    pub(crate) warm_up: Duration,
    /// The duration for which a case is measured.
    pub(crate) window: Duration,
    pub(crate) connections: usize,
    pub(crate) keys: u64,
    pub(crate) seed: u64,
}

impl Settings {
    /// Returns settings with a quarter of the duration, for cases that are repeated alternately.
    pub(crate) fn brief(self) -> Settings {
        Settings { warm_up: self.warm_up / 4, window: self.window / 4, ..self }
    }
}

/// The report table that a case belongs to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Section {
    /// Raw requests and the echo, in closed loops.
    #[default]
    Raw,
    /// Multi-key raw requests and deletes.
    Calls,
    /// Raw requests at fixed rates.
    Open,
    /// Raw requests in closed loops against a replicated cluster.
    Replicas,
    /// Raw requests in closed loops, to nodes with different numbers of cores and connections.
    Cores,
    /// Short requests at a fixed rate, with and without background load.
    Mixed,
    /// Puts at a fixed rate during a scale-out, a slow disk or a node pause.
    #[serde(rename = "trouble")]
    Disruptions,
    Transactions,
    /// TSO requests to PD.
    Timestamps,
    Ycsb,
    /// Other key-value stores.
    #[serde(rename = "peers")]
    Competitors,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct CaseName<'a> {
    pub(crate) section: Section,
    pub(crate) server: &'a str,
    pub(crate) workload: &'a str,
    pub(crate) in_flight: usize,
}

/// The results of one case: one row of a report table.
#[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
#[serde(default)]
pub(crate) struct Case {
    pub(crate) section: Section,
    /// Basalt's I/O backend, or the name of another program.
    pub(crate) server: String,
    /// The name of the measured requests, such as `raw get, unary`.
    #[serde(rename = "path")]
    pub(crate) workload: String,
    /// Concurrent operations; the upper bound in an open loop.
    pub(crate) in_flight: usize,
    /// Offered rate of an open loop. `None` in a closed loop.
    pub(crate) offered_per_second: Option<f64>,
    pub(crate) operations: u64,
    pub(crate) seconds: f64,
    pub(crate) operations_per_second: f64,
    pub(crate) retries_per_operation: f64,
    /// Requests that the server refused as too busy, and that were not retried. They count as no operations.
    pub(crate) refused_per_second: f64,
    /// In microseconds.
    pub(crate) latency: LatencySummary,
    /// Points `(n, micros)`: one request in `n` took longer than `micros` microseconds.
    pub(crate) tail: Vec<(f64, f64)>,
    pub(crate) slices: Vec<Slice>,
    pub(crate) per_operation: PerOperation,
    /// CPU usage of the server; 1.0 is one CPU, and 0 is unknown.
    pub(crate) server_cpus: f64,
    /// CPU usage of the load generator.
    pub(crate) generator_cpus: f64,
    /// CPU usage of all other processes.
    pub(crate) other_cpus: f64,
    /// Fraction of the window in which an open loop's generator (possibly the whole machine) was stalled.
    pub(crate) stalled_share: f64,
    pub(crate) server_resident_bytes: u64,
    /// A remark for the reader; usually empty.
    pub(crate) note: String,
}

/// The results of one time interval of a case's window.
#[derive(Clone, Copy, Debug, Default, PartialEq, serde::Serialize, serde::Deserialize)]
pub(crate) struct Slice {
    pub(crate) operations_per_second: f64,
    /// In microseconds.
    pub(crate) p99: f64,
    /// Server CPU microseconds per operation; 0 if unknown.
    pub(crate) cpu_micros: f64,
}

/// Mean server cost per operation. Unavailable counters are 0.
#[derive(Clone, Copy, Debug, Default, serde::Serialize, serde::Deserialize)]
#[serde(default)]
pub(crate) struct PerOperation {
    /// CPU microseconds of all threads.
    pub(crate) cpu_micros: f64,
    /// The part of `cpu_micros` spent in the kernel.
    pub(crate) system_micros: f64,
    pub(crate) context_switches: f64,
    /// System calls, traced in a separate window.
    pub(crate) system_calls: f64,
    /// Whether tracing was permitted. If not, `system_calls` counts only `read` and `write` calls.
    pub(crate) are_calls_exact: bool,
    /// `io_uring_enter` calls, a subset of `system_calls`.
    pub(crate) ring_calls: f64,
    /// Allocations by Rust code on the cores.
    pub(crate) allocations: f64,
    pub(crate) socket_reads: f64,
    pub(crate) socket_writes: f64,
    pub(crate) received_bytes: f64,
    pub(crate) sent_bytes: f64,
    pub(crate) durable_writes: f64,
    pub(crate) log_bytes: f64,
    pub(crate) device_bytes: f64,
    pub(crate) device_read_bytes: f64,
    /// Keys served from the row cache.
    pub(crate) row_hits: f64,
    /// Rows that scans read from the range cache.
    pub(crate) range_cache_rows: f64,
    /// Keys read from RocksDB on the core.
    pub(crate) engine_gets: f64,
    /// RocksDB iterators created on the core.
    pub(crate) engine_iterators: f64,
    /// RocksDB seeks on the core.
    pub(crate) engine_seeks: f64,
    /// RocksDB iterator steps on the core.
    pub(crate) engine_steps: f64,
    /// Mutations written to RocksDB on the core.
    pub(crate) engine_writes: f64,
}

/// How long system calls are counted.
const CALLS_WINDOW: Duration = Duration::from_millis(200);
/// How long a window is extended while none of its requests has completed.
const STALL_MAX: Duration = Duration::from_secs(20);

/// The counters at one end of a measurement window.
struct Snapshot {
    counters: Counters,
    /// Operations completed when `counters` was received.
    counted: u64,
    server: ProcSample,
    /// CPU nanoseconds of the generator's thread.
    generator: u64,
    /// CPU nanoseconds of the whole machine.
    machine: u64,
    operations: u64,
    retries: u64,
    refused: u64,
    at: base::Instant,
}

impl Snapshot {
    async fn take(server: &Monitor, load: &Load) -> Result<Snapshot> {
        let counters = server.counters().await?;
        let recorder = &load.recorder;
        let counted = recorder.operations.get();
        Ok(Snapshot {
            server: server.sample()?,
            counters,
            counted,
            generator: proc_stats::thread_cpu_nanos(),
            machine: proc_stats::machine_cpu_nanos(),
            operations: recorder.operations.get(),
            retries: recorder.retries.get(),
            refused: recorder.refused.get(),
            at: executor::now(),
        })
    }
}

/// Measures one case: runs `workers` at the rate that `pace` sets.
pub(crate) async fn measure<W: Worker>(
    name: CaseName<'_>,
    monitor: &Monitor,
    workers: Vec<W>,
    pace: Pace,
    settings: &Settings,
) -> Result<Case> {
    let observed = Load::start(workers, pace).run_during(async |load| {
        executor::sleep(settings.warm_up).await;
        let mut case = observe(load, monitor, settings.window).await?;
        if let Some([calls, ring_calls]) = calls_per_operation(&monitor.pids, load).await {
            case.per_operation.system_calls = calls;
            case.per_operation.ring_calls = ring_calls;
            case.per_operation.are_calls_exact = true;
        }
        Ok(case)
    });
    let case = observed.await?.named(name);
    let (rate, p99) = (case.operations_per_second, case.latency.p99);
    eprintln!("{}: {}, load {}: {rate:.0}/s, p99 {p99:.0} µs", case.server, case.workload, case.load());
    Ok(case)
}

/// Observes a new load for `window`, after a quarter of that as warm-up, and stops it.
pub(crate) async fn interval(load: Load, server: &Monitor, window: Duration) -> Result<Case> {
    load.run_during(async |load| {
        executor::sleep(window / 4).await;
        observe(load, server, window).await
    })
    .await
}

/// Observes a running load for `window`. Counts every request scheduled in the window, however late it completes.
/// A stall can outlast a short window, so that ends only after its first response.
///
/// # Errors
/// Fails if no request completes, or the server has exited.
pub(crate) async fn observe(load: &Load, server: &Monitor, window: Duration) -> Result<Case> {
    // Allocate histograms and read files outside the window, or the generator would add to the measured latency.
    let empty: Vec<Latency> = (0..SLICES).map(|_| Latency::new()).collect();
    let before = Snapshot::take(server, load).await?;
    let mut slices: Vec<(Slice, Latency)> = Vec::new();
    let (mut last, mut operations, mut cpu) = (before.at, before.operations, server.cpu_nanos());
    let stalled = load.pace.stalled();
    load.recorder.resume();
    load.drop_backlog();
    for next in empty {
        executor::sleep(window / SLICES).await;
        if slices.len() + 1 == SLICES as usize && slices.iter().all(|(_, latency)| latency.count() == 0) {
            load.wait_for_response(STALL_MAX).await;
        }
        let (now, count, spent) = (executor::now(), load.recorder.operations.get(), server.cpu_nanos());
        let completed = (count - operations) as f64;
        let slice = Slice {
            operations_per_second: completed / now.since(last).as_secs_f64(),
            cpu_micros: spent.saturating_sub(cpu) as f64 / 1000.0 / completed.max(1.0),
            ..Slice::default()
        };
        slices.push((slice, load.recorder.swap_histogram(next)));
        progress(&slices);
        (last, operations, cpu) = (now, count, spent);
        if load.has_failed() {
            break;
        }
    }
    let stalled_share = (load.pace.stalled() - stalled).div_duration_f64(last.since(before.at));
    let drain = load.drain().await?;
    let after = Snapshot::take(server, load).await?;
    if let Some((_, last)) = slices.last_mut() {
        last.merge(&drain);
    }
    let mut latency = Latency::new();
    slices.iter().for_each(|(_, histogram)| latency.merge(histogram));
    if after.operations == before.operations || latency.count() == 0 {
        bail!("no request completed during the measurement window");
    }
    let mut case = summarize(server, &before, &after);
    case.offered_per_second = load.pace.offered();
    case.stalled_share = stalled_share;
    case.latency = latency.summary();
    case.tail = latency.tail();
    case.slices = slices.iter().map(|(slice, histogram)| Slice { p99: histogram.quantile(0.99), ..*slice }).collect();
    Ok(case)
}

/// Returns the server's system calls and `io_uring_enter` calls per operation. Tracing slows the server, so call this
/// outside a measurement window.
pub(crate) async fn calls_per_operation(pids: &[u32], load: &Load) -> Option<[f64; 2]> {
    let mut counters = [SyscallCounter::open(pids)?, SyscallCounter::open_for(pids, libc::SYS_io_uring_enter)?];
    let mut sample = || (counters.each_mut().map(SyscallCounter::count), load.recorder.operations.get());
    let (calls, operations) = sample();
    executor::sleep(CALLS_WINDOW).await;
    let (calls_after, operations_after) = sample();
    let done = operations_after - operations;
    (done > 0).then(|| [0, 1].map(|at| (calls_after[at] - calls[at]) as f64 / done as f64))
}

fn summarize(monitor: &Monitor, before: &Snapshot, after: &Snapshot) -> Case {
    let operations = after.operations - before.operations;
    let nanos = after.at.since(before.at).as_nanos() as f64;
    let server = if monitor.pids.is_empty() {
        after.counters.process_since(&before.counters, monitor.status.len())
    } else {
        after.server.since(&before.server)
    };
    let generator = after.generator.saturating_sub(before.generator) as f64;
    let machine = after.machine.saturating_sub(before.machine) as f64;
    let cpu = server.cpu_nanos() as f64;
    let each = |total: f64| total / operations as f64;
    let counted = (after.counted - before.counted).max(1) as f64;
    let counter = |name: &str| after.counters.since(&before.counters, name) / counted;
    Case {
        operations,
        seconds: nanos / 1e9,
        operations_per_second: operations as f64 / (nanos / 1e9),
        retries_per_operation: each((after.retries - before.retries) as f64),
        refused_per_second: (after.refused - before.refused) as f64 / (nanos / 1e9),
        per_operation: PerOperation {
            cpu_micros: each(cpu) / 1000.0,
            system_micros: each(cpu) / 1000.0 * server.system_share(),
            context_switches: each(server.context_switches as f64),
            system_calls: each(server.io_calls as f64),
            are_calls_exact: false,
            ring_calls: 0.0,
            allocations: counter("basalt_core_allocations_total"),
            socket_reads: counter("basalt_net_socket_reads_total"),
            socket_writes: counter("basalt_net_socket_writes_total"),
            received_bytes: counter("basalt_net_received_bytes_total"),
            sent_bytes: counter("basalt_net_sent_bytes_total"),
            durable_writes: counter("basalt_core_log_durable_total"),
            log_bytes: counter("basalt_core_log_bytes_total"),
            device_bytes: each(server.device_bytes as f64),
            device_read_bytes: each(server.device_read_bytes as f64),
            row_hits: counter("basalt_shard_row_hits_total"),
            range_cache_rows: counter("basalt_shard_range_cache_rows_total"),
            engine_gets: counter("basalt_core_engine_gets_total"),
            engine_iterators: counter("basalt_core_engine_iterators_total"),
            engine_seeks: counter("basalt_core_engine_seeks_total"),
            engine_steps: counter("basalt_core_engine_steps_total"),
            engine_writes: counter("basalt_core_engine_writes_total"),
        },
        server_cpus: cpu / nanos,
        generator_cpus: generator / nanos,
        other_cpus: ((machine - cpu - generator) / nanos).max(0.0),
        server_resident_bytes: server.resident_bytes,
        ..Case::default()
    }
}

impl Case {
    pub(crate) fn named(self, name: CaseName<'_>) -> Case {
        let CaseName { section, server, workload, in_flight } = name;
        Case { section, server: server.to_owned(), workload: workload.to_owned(), in_flight, ..self }
    }

    /// Returns whether `other`, from another run, is the same case.
    pub(crate) fn is_same_case(&self, other: &Case) -> bool {
        (self.section, &self.server, &self.workload, self.in_flight)
            == (other.section, &other.server, &other.workload, other.in_flight)
    }

    /// Formats the load: `64` in flight, or `20,000/s`.
    pub(crate) fn load(&self) -> String {
        match self.offered_per_second {
            Some(rate) => format!("{}/s", crate::table::grouped(rate)),
            None => self.in_flight.to_string(),
        }
    }
}

/// Draws a progress bar with the current rate and latency if stderr is a terminal.
fn progress(slices: &[(Slice, Latency)]) {
    let mut out = std::io::stderr();
    if let (Some((slice, latency)), true) = (slices.last(), out.is_terminal()) {
        let (done, open) = ("█".repeat(slices.len()), "░".repeat(SLICES as usize - slices.len()));
        let end = if open.is_empty() { "\r\x1b[K" } else { "" };
        let (rate, p99) = (slice.operations_per_second, latency.quantile(0.99));
        // Progress output is best effort.
        let _ = write!(out, "\r{done}{open} {rate:>9.0}/s  p99 {p99:>7.0} µs {end}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load::Completion;

    struct Slow(Duration);

    impl Worker for Slow {
        async fn run_once(&mut self) -> Result<Completion> {
            executor::sleep(self.0).await;
            Ok(Completion::now(1))
        }
    }

    #[test]
    fn latency_includes_a_stall_that_outlasts_the_window() {
        let sim = executor::sim::Sim::new(1, Default::default());
        let node = sim.add_node("generator", [10, 0, 0, 1].into());
        let watch = async {
            let load = Load::start([1, 300].map(|millis| Slow(Duration::from_millis(millis))).into(), Pace::Closed);
            executor::sleep(Duration::from_millis(260)).await;
            observe(&load, &Monitor::default(), Duration::from_millis(80)).await
        };
        let case = sim.block_on(node, watch, Duration::from_secs(10)).expect("no timeout").expect("no worker error");
        assert!(case.latency.max >= 300_000.0 && case.latency.p50 < 2000.0, "{:?}", case.latency);
    }

    #[test]
    fn a_window_within_a_stall_ends_after_its_first_response() {
        let sim = executor::sim::Sim::new(1, Default::default());
        let node = sim.add_node("generator", [10, 0, 0, 1].into());
        let watch = async {
            let load = Load::start(vec![Slow(Duration::from_secs(2))], Pace::Closed);
            interval(load, &Monitor::default(), Duration::from_millis(80)).await
        };
        let case = sim.block_on(node, watch, Duration::from_secs(30)).expect("no timeout").expect("a response");
        assert!((0.3..0.6).contains(&case.operations_per_second), "{}", case.operations_per_second);
    }
}
