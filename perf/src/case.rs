//! One line of the table: a load against one server for a while, and what everything counted meanwhile.

use std::io::{IsTerminal as _, Write as _};
use std::time::Duration;

use crate::load::latency::{Latency, LatencySummary};
use crate::load::pace::Pace;
use crate::load::{Load, Work};
use crate::server::metrics::Counters;
use crate::server::monitor::Watched;
use crate::server::proc_stats::{self, ProcSample};
use crate::server::syscalls::SyscallCounter;

/// Parts of a window: how they differ tells how much a difference between two runs is worth.
const SLICES: u32 = 8;

/// What is common to the cells of a run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Settings {
    pub(crate) warm_up: Duration,
    pub(crate) window: Duration,
    pub(crate) connections: usize,
    pub(crate) keys: u64,
    pub(crate) seed: u64,
}

impl Settings {
    /// For a cell that is one of several in turn: a quarter of the time.
    pub(crate) fn brief(self) -> Settings {
        Settings { warm_up: self.warm_up / 4, window: self.window / 4, ..self }
    }
}

/// The parts of a run that have tables of their own.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Section {
    /// Raw requests and the echo, in closed loops.
    #[default]
    Raw,
    /// Raw requests of many keys, and deletes.
    Calls,
    /// Raw requests at fixed rates.
    Open,
    /// Raw requests in closed loops, to several nodes with a replica each.
    Replicas,
    /// Raw requests in closed loops, to nodes with different numbers of cores and connections.
    Cores,
    /// Short requests at a fixed rate, alone and beside other work.
    Mixed,
    /// Puts at a fixed rate while something happens to the cluster.
    Trouble,
    Transactions,
    /// What the placement driver gives.
    Timestamps,
    Ycsb,
    /// Other programs.
    Peers,
}

/// What a cell is called.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Name<'a> {
    pub(crate) section: Section,
    pub(crate) server: &'a str,
    pub(crate) path: &'a str,
    pub(crate) in_flight: usize,
}

/// One line of a table.
#[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
#[serde(default)]
pub(crate) struct Cell {
    pub(crate) section: Section,
    /// The server: our I/O backend, or the name of another program.
    pub(crate) server: String,
    pub(crate) path: String,
    /// Operations at a time; in an open loop at most.
    pub(crate) in_flight: usize,
    /// Operations that were due each second. `None`: closed loop.
    pub(crate) offered_per_second: Option<f64>,
    pub(crate) operations: u64,
    pub(crate) seconds: f64,
    pub(crate) operations_per_second: f64,
    /// Attempts of an operation that had to be made again.
    pub(crate) retries_per_operation: f64,
    /// In microseconds.
    pub(crate) latency: LatencySummary,
    /// One request in so many took longer than so many microseconds.
    pub(crate) tail: Vec<(f64, f64)>,
    pub(crate) slices: Vec<Slice>,
    pub(crate) per_operation: PerOperation,
    /// CPUs that the server, the generator, and all other processes of the machine kept busy.
    pub(crate) server_cpus: f64,
    pub(crate) generator_cpus: f64,
    pub(crate) other_cpus: f64,
    /// The part of the time, 0 to 1, in which the generator of an open loop stood still, and perhaps the whole machine.
    pub(crate) stalled_share: f64,
    pub(crate) server_resident_bytes: u64,
    /// What must be known to understand it; mostly nothing.
    pub(crate) note: String,
}

/// A part of a window.
#[derive(Clone, Copy, Debug, Default, PartialEq, serde::Serialize, serde::Deserialize)]
pub(crate) struct Slice {
    pub(crate) operations_per_second: f64,
    /// In microseconds.
    pub(crate) p99: f64,
    /// The server's CPU time for an operation, in microseconds; 0 if unknown.
    pub(crate) cpu_micros: f64,
}

/// What the server did for one operation, on average. What nobody counts is 0.
#[derive(Clone, Copy, Debug, Default, serde::Serialize, serde::Deserialize)]
#[serde(default)]
pub(crate) struct PerOperation {
    /// CPU time of all its threads, in microseconds, and the part of it in the kernel.
    pub(crate) cpu_micros: f64,
    pub(crate) system_micros: f64,
    pub(crate) context_switches: f64,
    /// System calls, counted in a window of their own; where that is not allowed, `read` and `write` calls alone.
    pub(crate) system_calls: f64,
    pub(crate) are_calls_exact: bool,
    /// Those of `io_uring_enter` among them.
    pub(crate) ring_calls: f64,
    /// Of Rust code on the cores.
    pub(crate) allocations: f64,
    pub(crate) socket_reads: f64,
    pub(crate) socket_writes: f64,
    pub(crate) received_bytes: f64,
    pub(crate) sent_bytes: f64,
    pub(crate) durable_writes: f64,
    pub(crate) log_bytes: f64,
    pub(crate) device_bytes: f64,
    /// RocksDB's calls on the core: keys looked up, iterators made, placed and moved, changes written.
    pub(crate) engine_gets: f64,
    pub(crate) engine_iterators: f64,
    pub(crate) engine_seeks: f64,
    pub(crate) engine_steps: f64,
    pub(crate) engine_writes: f64,
}

/// How long system calls are counted.
const CALLS_WINDOW: Duration = Duration::from_millis(200);

/// Counters at one moment.
struct Moment {
    counters: Counters,
    /// Operations answered when `counters` arrived.
    counted: u64,
    server: ProcSample,
    generator: u64,
    machine: u64,
    operations: u64,
    retries: u64,
    at: base::Instant,
}

impl Moment {
    async fn take(server: &Watched, load: &Load) -> Result<Moment, String> {
        let counters = server.counters().await?;
        let recorder = &load.recorder;
        let counted = recorder.operations.get();
        Ok(Moment {
            server: if server.pids.is_empty() { counters.process() } else { server.sample()? },
            counters,
            counted,
            generator: proc_stats::thread_cpu_nanos(),
            machine: proc_stats::machine_cpu_nanos(),
            operations: recorder.operations.get(),
            retries: recorder.retries.get(),
            at: executor::now(),
        })
    }
}

/// Measures one cell: the work of `workers`, as fast as `pace` says.
///
/// # Errors
/// What the server complains about, or why it does not answer.
pub(crate) async fn measure<W: Work>(
    name: Name<'_>,
    watched: &Watched,
    workers: Vec<W>,
    pace: Pace,
    settings: &Settings,
) -> Result<Cell, String> {
    let load = Load::start(workers, pace);
    let pace = std::rc::Rc::clone(&load.pace);
    let observed = pace.keep(async {
        executor::sleep(settings.warm_up).await;
        let mut cell = observe(&load, watched, settings.window).await?;
        if let Some([calls, ring_calls]) = calls_per_operation(&watched.pids, &load).await {
            cell.per_operation.system_calls = calls;
            cell.per_operation.ring_calls = ring_calls;
            cell.per_operation.are_calls_exact = true;
        }
        Ok(cell)
    });
    let observed: Result<Cell, String> = observed.await;
    // What a worker met says more than that nothing was answered.
    load.stop().await?;
    let cell = observed?.named(name);
    eprintln!("{}", cell.describe());
    Ok(cell)
}

/// Watches a load that is under way for `window`. Every request that is due in it counts, however late its answer is.
///
/// # Errors
/// If nothing is answered, or the server is gone.
pub(crate) async fn observe(load: &Load, server: &Watched, window: Duration) -> Result<Cell, String> {
    // Within the window the generator reads no file and no histogram: requests would have its latency, not the server's.
    let empty: Vec<Latency> = (0..SLICES).map(|_| Latency::new()).collect();
    let before = Moment::take(server, load).await?;
    let mut parts: Vec<(Slice, Latency)> = Vec::new();
    let (mut last, mut operations, mut cpu) = (before.at, before.operations, server.cpu_nanos());
    let stalled = load.pace.stalled();
    load.recorder.resume();
    for next in empty {
        executor::sleep(window / SLICES).await;
        let (now, count, spent) = (executor::now(), load.recorder.operations.get(), server.cpu_nanos());
        let answered = (count - operations) as f64;
        let slice = Slice {
            operations_per_second: answered / now.since(last).as_secs_f64(),
            cpu_micros: spent.saturating_sub(cpu) as f64 / 1000.0 / answered.max(1.0),
            ..Slice::default()
        };
        parts.push((slice, load.recorder.cut(next)));
        progress(&parts);
        (last, operations, cpu) = (now, count, spent);
        if load.has_failed() {
            break;
        }
    }
    let stalled_share = (load.pace.stalled() - stalled).div_duration_f64(last.since(before.at));
    let stragglers = load.stragglers().await?;
    let after = Moment::take(server, load).await?;
    if let Some((_, last)) = parts.last_mut() {
        last.merge(&stragglers);
    }
    let mut latency = Latency::new();
    parts.iter().for_each(|(_, part)| latency.merge(part));
    if after.operations == before.operations || latency.count() == 0 {
        return Err("nothing was answered while it was measured".into());
    }
    let mut cell = summarize(&before, &after);
    cell.offered_per_second = load.pace.offered();
    cell.stalled_share = stalled_share;
    cell.latency = latency.summary();
    cell.tail = latency.tail();
    cell.slices = parts.iter().map(|(slice, part)| Slice { p99: part.quantile(0.99), ..*slice }).collect();
    Ok(cell)
}

/// The server's system calls for one operation, and those of `io_uring_enter` among them, while the load goes on and nothing else
/// is measured.
pub(crate) async fn calls_per_operation(pids: &[u32], load: &Load) -> Option<[f64; 2]> {
    let mut counters = [SyscallCounter::open(pids)?, SyscallCounter::open_for(pids, libc::SYS_io_uring_enter)?];
    let mut look = || (counters.each_mut().map(SyscallCounter::count), load.recorder.operations.get());
    let (calls, operations) = look();
    executor::sleep(CALLS_WINDOW).await;
    let (calls_after, operations_after) = look();
    let done = operations_after - operations;
    (done > 0).then(|| [0, 1].map(|at| (calls_after[at] - calls[at]) as f64 / done as f64))
}

fn summarize(before: &Moment, after: &Moment) -> Cell {
    let operations = after.operations - before.operations;
    let nanos = after.at.since(before.at).as_nanos() as f64;
    let server = after.server.since(&before.server);
    let generator = after.generator.saturating_sub(before.generator) as f64;
    let machine = after.machine.saturating_sub(before.machine) as f64;
    let cpu = server.cpu_nanos() as f64;
    let each = |total: f64| total / operations as f64;
    let counted = (after.counted - before.counted).max(1) as f64;
    let counter = |name: &str| after.counters.since(&before.counters, name) / counted;
    Cell {
        operations,
        seconds: nanos / 1e9,
        operations_per_second: operations as f64 / (nanos / 1e9),
        retries_per_operation: each((after.retries - before.retries) as f64),
        per_operation: PerOperation {
            cpu_micros: each(cpu) / 1000.0,
            system_micros: each(cpu) / 1000.0 * server.system_share(),
            context_switches: each((server.switches_voluntary + server.switches_forced) as f64),
            system_calls: each((server.read_calls + server.write_calls) as f64),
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
        ..Cell::default()
    }
}

impl Cell {
    /// The same by this name.
    pub(crate) fn named(self, name: Name<'_>) -> Cell {
        let Name { section, server, path, in_flight } = name;
        Cell { section, server: server.to_owned(), path: path.to_owned(), in_flight, ..self }
    }

    /// Whether another run's cell measured the same.
    pub(crate) fn is_like(&self, other: &Cell) -> bool {
        let name = |cell: &Cell| (cell.section, cell.in_flight);
        name(self) == name(other) && self.server == other.server && self.path == other.path
    }

    /// How it was loaded: `64`, or `20,000/s`.
    pub(crate) fn load(&self) -> String {
        match self.offered_per_second {
            Some(rate) => format!("{}/s", crate::report::table::grouped(rate)),
            None => self.in_flight.to_string(),
        }
    }

    fn describe(&self) -> String {
        let (rate, p99) = (self.operations_per_second, self.latency.p99);
        format!("{}: {}, load {}: {rate:.0}/s, p99 {p99:.0} µs", self.server, self.path, self.load())
    }
}

/// A bar with the rate and the latency of now, where somebody may be watching.
fn progress(slices: &[(Slice, Latency)]) {
    let mut out = std::io::stderr();
    if let (Some((slice, latency)), true) = (slices.last(), out.is_terminal()) {
        let (done, open) = ("█".repeat(slices.len()), "░".repeat(SLICES as usize - slices.len()));
        let end = if open.is_empty() { "\r\x1b[K" } else { "" };
        let (rate, p99) = (slice.operations_per_second, latency.quantile(0.99));
        // If nobody can be told, nobody is.
        let _ = write!(out, "\r{done}{open} {rate:>9.0}/s  p99 {p99:>7.0} µs {end}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load::Done;

    struct Slow(Duration);

    impl Work for Slow {
        async fn once(&mut self) -> Result<Done, String> {
            executor::sleep(self.0).await;
            Ok(Done::now(1))
        }
    }

    #[test]
    fn a_stall_that_outlasts_the_window_is_in_its_latencies() {
        let sim = executor::sim::Sim::new(1, Default::default());
        let node = sim.add_node("generator", [10, 0, 0, 1].into());
        let watch = async {
            let load = Load::start([1, 300].map(|millis| Slow(Duration::from_millis(millis))).into(), Pace::Closed);
            executor::sleep(Duration::from_millis(260)).await;
            observe(&load, &Watched::default(), Duration::from_millis(80)).await
        };
        let cell = sim.block_on(node, watch, Duration::from_secs(10)).expect("in time").expect("nothing fails");
        assert!(cell.latency.max >= 300_000.0 && cell.latency.p50 < 2000.0, "{:?}", cell.latency);
    }
}
