//! `basalt perf bench`: the run, part by part.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use executor::{IoChoice, run_one};

use crate::calibrate::{self, Calibration, rocks};
use crate::case::Settings;
use crate::report::{Machine, Report, html};
use crate::scenarios::{self, Found, Part, Run, cores, disruptions, mixed, pairs, replicas, restart, round, steady};
use crate::server::child::Folder;
use crate::server::cpus::Cpus;
use crate::server::empty;
use crate::workload::competitors::PEERS;
use crate::workload::ycsb::{Parameters, WORKLOADS};

/// What to measure, and how long.
#[derive(clap::Args, Clone, Debug)]
pub(crate) struct BenchArgs {
    /// A quarter of a second per cell instead of two, and fewer keys: a smoke test, not a measurement.
    #[arg(long)]
    quick: bool,
    /// Seconds per cell.
    #[arg(long)]
    seconds: Option<f64>,
    /// Only these parts. Limits need echo, rocks and raw.
    #[arg(long, value_delimiter = ',')]
    only: Vec<Part>,
    /// Write the results to this file, too: `perf compare` and `perf show` read it.
    #[arg(long)]
    json: Option<PathBuf>,
    /// Write a page with plots and tables to this file.
    #[arg(long)]
    html: Option<PathBuf>,
    /// Measure a running cluster with this placement driver (`host:port`, several with commas) instead of nodes that are
    /// started: ours, or any that speaks TiKV's protocol. It keeps the keys: `benchkey…`, `txnkey-…`, `user…`. The
    /// parts that need nodes of their own are left out.
    #[arg(long, value_delimiter = ',')]
    pd: Vec<String>,
    /// The placement driver of a running TiKV cluster, which is measured in turn with a node of ours. It keeps the keys `benchkey…`.
    #[arg(long, value_delimiter = ',', value_name = "PD", conflicts_with = "pd")]
    tikv: Vec<String>,
    /// I/O backends of the servers, in turn. The first gets all parts, the others echo and raw.
    #[arg(long, value_delimiter = ',', default_value = "uring,epoll")]
    io: Vec<IoChoice>,
    /// Connections of the generator.
    #[arg(long, default_value_t = 4)]
    connections: usize,
    /// Number of keys that are read and written; default 100,000 (quick: 10,000).
    #[arg(long)]
    keys: Option<u64>,
    /// Seconds of the steady load, in slots of ten; default 120 (quick: 20). An hour tells whether memory grows.
    #[arg(long, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(2 * steady::SLOT_SECONDS..))]
    steady: Option<u64>,
    /// How often the node that leads most of three is killed; default 30 (quick: 2). Each takes about five seconds.
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u32).range(1..))]
    kills: Option<u32>,
    /// Rounds by whose median the aims of rates and latencies are judged; default 5 (quick: 1). Each takes about a minute.
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u32).range(1..))]
    rounds: Option<u32>,
    /// Seed of keys and values.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// YCSB's workloads, as letters.
    #[arg(long, default_value = "ABCDEF")]
    ycsb: String,
    /// A parameter of YCSB by its own name, as `recordcount=1000`; may be given again.
    #[arg(short = 'p', value_name = "NAME=VALUE")]
    parameters: Vec<String>,
    /// Where the servers keep their data meanwhile; use a disk like that of production.
    #[arg(long, default_value = "basalt-bench-data")]
    data_dir: PathBuf,
    /// Allow a filesystem without O_DIRECT (tmpfs), where durable writes cost next to nothing.
    #[arg(long)]
    allow_buffered: bool,
}

/// Runs all parts and prints the report.
///
/// # Errors
/// Why a part could not be finished. What was measured before is printed then.
pub(crate) fn run(args: &BenchArgs, security: net::TlsConfig) -> Result<(), String> {
    let (run, idle) = plan(args, security)?;
    let mut report = Report::new(Machine::read(), run.cpus, run.settings);
    let result = measure(args, &run, idle, &mut report);
    report.finish();
    print!("{}", report.render());
    if let Some(path) = &args.json {
        write(path, &serde_json::to_string(&report).map_err(|error| error.to_string())?)?;
    }
    if let Some(path) = &args.html {
        write(path, &html::render(&report))?;
    }
    result
}

/// Writes a results file.
///
/// # Errors
/// What the kernel says.
pub(crate) fn write(path: &Path, text: &str) -> Result<(), String> {
    std::fs::write(path, text).map_err(|error| format!("{}: {error}", path.display()))
}

/// The run, and how long the empty node is watched.
fn plan(args: &BenchArgs, security: net::TlsConfig) -> Result<(Run, Duration), String> {
    let seconds = args.seconds.unwrap_or(if args.quick { 0.25 } else { 2.0 });
    if !(0.05..=3600.0).contains(&seconds) || args.connections == 0 || args.keys == Some(0) {
        return Err("a cell takes 0.05 to 3600 seconds, one connection and one key at least".into());
    }
    let window = Duration::from_secs_f64(seconds);
    let settings = Settings {
        warm_up: window / 4,
        window,
        connections: args.connections,
        keys: args.keys.unwrap_or(if args.quick { 10_000 } else { 100_000 }),
        seed: args.seed,
    };
    let run = Run {
        settings,
        cpus: Cpus::choose()?,
        folder: Arc::new(Folder::create(&args.data_dir)?),
        parts: args.only.clone(),
        ycsb: workloads(args)?,
        allow_buffered: args.allow_buffered,
        security,
        tikv: args.tikv.clone(),
        steady_seconds: args.steady.unwrap_or(if args.quick { 20 } else { 120 }),
        rounds: args.rounds.unwrap_or(if args.quick { 1 } else { 5 }),
        kills: args.kills.unwrap_or(if args.quick { 2 } else { 30 }),
    };
    let idle = Duration::from_secs(if args.quick { 3 } else { 10 });
    Ok((run, idle))
}

fn workloads(args: &BenchArgs) -> Result<Vec<(char, Parameters)>, String> {
    let workload = |letter: char| {
        if !WORKLOADS.contains(&letter) {
            return Err(format!("YCSB has no core workload {letter}"));
        }
        let mut parameters = Parameters::core(letter);
        if args.quick {
            parameters.recordcount /= 10;
        }
        args.parameters.iter().try_for_each(|text| parameters.set(text)).map(|()| (letter, parameters))
    };
    args.ycsb.to_ascii_uppercase().chars().map(workload).collect()
}

/// All parts, in the order in which they are told.
fn measure(args: &BenchArgs, run: &Run, idle: Duration, report: &mut Report) -> Result<(), String> {
    eprintln!("the machine's pieces");
    report.calibration = calibration(run)?;
    let backends = if args.pd.is_empty() { usable(&args.io, report) } else { Vec::new() };
    for io in &backends {
        if run.has(Part::Echo) {
            let (name, run) = (io.clone(), run.clone());
            report.cells.extend(run_one(IoChoice::Epoll, move || scenarios::echo(run, name))?);
        }
        if [Part::Raw, Part::Open, Part::Txn, Part::Ycsb].into_iter().any(|part| run.has(part)) {
            let is_first = *io == backends[0];
            apart(run, io, report, move |run, io| scenarios::node(run, io, is_first))?;
        }
    }
    if !args.pd.is_empty() {
        let (run, pd) = (run.clone(), args.pd.clone());
        keep(report, run_one(IoChoice::Epoll, move || scenarios::elsewhere(run, pd))?)?;
    }
    alone(run, idle, report)?;
    let result = backends.first().map_or(Ok(()), |io| with_own_nodes(run, io, report));
    report.calibration_after = calibration(run)?;
    result
}

fn calibration(run: &Run) -> Result<Calibration, String> {
    let run = run.clone();
    run_one(IoChoice::Epoll, move || async move {
        calibrate::run(&run.folder.join("durable-writes"), run.cpus, run.settings.window / 8).await
    })
}

fn engine(run: &Run) -> Result<Vec<rocks::RocksCell>, String> {
    eprintln!("bare RocksDB");
    let run = run.clone();
    run_one(IoChoice::Epoll, move || async move {
        let Settings { keys, window, seed, .. } = run.settings;
        rocks::measure(&run.folder.join("rocks"), run.cpus, keys, window, seed).await
    })
}

/// A small run of its own, whose cells take half of the usual time. Each piece stands next to what it is most of.
fn one_round(run: &Run, io: &str) -> Result<Report, String> {
    let settings = Settings { window: run.settings.window / 2, ..run.settings };
    let run = &Run { settings, folder: Arc::new(Folder::create(&run.folder.join("round"))?), ..run.clone() };
    let mut report = Report::default();
    apart(run, io, &mut report, round::echo)?;
    report.calibration = calibration(run)?;
    apart(run, io, &mut report, round::raw)?;
    report.rocks = engine(run)?;
    apart(run, io, &mut report, round::replicated)?;
    apart(run, io, &mut report, round::txn)?;
    apart(run, io, &mut report, mixed::raw)?;
    Ok(report)
}

/// The I/O backends that work here.
fn usable(asked: &[IoChoice], report: &mut Report) -> Vec<String> {
    let mut found = Vec::new();
    for io in asked {
        match executor::preflight(*io, None) {
            Ok(_) => found.push(io.to_string()),
            Err(error) => report.note(format!("{io} was left out: {error}")),
        }
    }
    found
}

fn keep(report: &mut Report, found: Found) -> Result<(), String> {
    report.cells.extend(found.cells);
    report.capacities.extend(found.capacities);
    report.overloads.extend(found.overloads);
    report.failovers.extend(found.failovers);
    report.restarts.extend(found.restarts);
    report.steady_loads.extend(found.steady_loads);
    report.pairs.extend(found.pairs);
    found.failure.map_or(Ok(()), Err)
}

/// Parts whose nodes are started in a way of their own. One that fails does not keep the others from being measured.
fn with_own_nodes(run: &Run, io: &str, report: &mut Report) -> Result<(), String> {
    let mut results = Vec::new();
    if run.has(Part::Rounds) {
        results.extend((0..run.rounds).map(|_| one_round(run, io).map(|round| report.rounds.push(round))));
    }
    if run.has(Part::Peers) {
        for peer in PEERS.into_iter().filter(|peer| !peer.is_there()) {
            report.note(format!("{} is left out: {} is not installed", peer.name, peer.program));
        }
        results.push(apart(run, io, report, pairs::run));
    }
    if run.has(Part::Replicas) {
        results.push(apart(run, io, report, replicas::run));
    }
    if run.has(Part::Trouble) {
        results.push(apart(run, io, report, disruptions::run));
    }
    if run.has(Part::Mixed) {
        results.push(apart(run, io, report, mixed::raw));
        results.push(apart(run, io, report, mixed::txn));
    }
    if run.has(Part::Restart) {
        results.push(apart(run, io, report, restart::run));
    }
    if run.has(Part::Steady) {
        results.push(apart(run, io, report, steady::run));
    }
    if run.has(Part::Cores) {
        results.push(apart(run, io, report, cores::second_core));
        results.push(apart(run, io, report, cores::connections));
    }
    results.into_iter().collect()
}

/// Runs a part on a new thread, which is pinned to no CPU yet and ends the part's processes with itself.
fn apart<F>(
    run: &Run,
    io: &str,
    report: &mut Report,
    part: impl FnOnce(Run, String) -> F + Send + 'static,
) -> Result<(), String>
where
    F: Future<Output = Result<Found, String>> + 'static,
{
    let (run, io) = (run.clone(), io.to_owned());
    keep(report, run_one(IoChoice::Epoll, move || part(run, io))?)
}

/// What needs no cluster of its own.
fn alone(run: &Run, idle: Duration, report: &mut Report) -> Result<(), String> {
    if run.has(Part::Rocks) {
        report.rocks = engine(run)?;
    }
    if run.has(Part::Empty) {
        eprintln!("empty node");
        let run = run.clone();
        report.empty = Some(run_one(IoChoice::Epoll, move || async move {
            empty::measure(&run.folder.join("empty"), run.allow_buffered, &run.security, idle).await
        })?);
    }
    Ok(())
}
