//! `basalt perf bench`: runs the scenarios in order and writes the report.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use executor::{IoChoice, run_one};

use crate::calibrate::{self, Calibration, rocks};
use crate::case::Settings;
use crate::competitors::COMPETITORS;
use crate::report::html;
use crate::results::outcomes::INTERVAL_SECONDS;
use crate::results::{Machine, Report};
use crate::scenarios::{
    self, Run, Scenario, cores, disruptions, empty, mixed, pairs, replicas, restart, round, run_scenario, steady,
};
use crate::workload::ycsb::{Parameters, WORKLOADS};

/// Arguments of `basalt perf bench`.
#[derive(clap::Args, Clone, Debug)]
pub(crate) struct BenchArgs {
    /// Run a smoke test: 0.25 seconds per benchmark case instead of 2, and fewer keys. The results are not meaningful.
    #[arg(long)]
    quick: bool,
    /// Seconds per benchmark case.
    #[arg(long)]
    seconds: Option<f64>,
    /// Run only these scenarios. Computing hardware limits requires echo, rocks and raw.
    #[arg(long, value_delimiter = ',')]
    only: Vec<Scenario>,
    /// Also write the results as JSON to this file, for `perf compare` and `perf show`.
    #[arg(long)]
    json: Option<PathBuf>,
    /// Write an HTML report with plots and tables to this file.
    #[arg(long)]
    html: Option<PathBuf>,
    /// Measure a running TiKV-compatible cluster at these PD endpoints (comma-separated `host:port`) instead of
    /// starting nodes. The benchmark's keys stay in the cluster: `benchkey…`, `txnkey-…`, `user…`. Scenarios that need
    /// their own nodes are skipped.
    #[arg(long, value_delimiter = ',')]
    pd: Vec<String>,
    /// PD endpoints of a running TiKV cluster to compare with a Basalt node. The keys `benchkey…` stay in the cluster.
    #[arg(long, value_delimiter = ',', value_name = "PD", conflicts_with = "pd")]
    tikv: Vec<String>,
    /// I/O backends to measure. The first runs all scenarios; the others run only echo and raw.
    #[arg(long, value_delimiter = ',', default_value = "uring,epoll")]
    io: Vec<IoChoice>,
    /// Number of client connections to each server.
    #[arg(long, default_value_t = 4)]
    connections: usize,
    /// Number of keys to read and write; default 100,000 (quick: 10,000).
    #[arg(long)]
    keys: Option<u64>,
    /// Duration of the steady load, in 10-second intervals; default 120 (quick: 20). Use an hour to detect memory
    /// growth.
    #[arg(long, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(2 * INTERVAL_SECONDS..))]
    steady: Option<u64>,
    /// Number of times to kill the node with the most leaders; default 30 (quick: 2). Each kill takes about five
    /// seconds.
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u32).range(1..))]
    kills: Option<u32>,
    /// Number of one-minute rounds; the key figures are their medians; default 5 (quick: 1).
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u32).range(1..))]
    rounds: Option<u32>,
    /// Random seed for keys and values.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Letters of the YCSB core workloads to run.
    #[arg(long, default_value = "ABCDEF")]
    ycsb: String,
    /// Set a YCSB parameter, for example `recordcount=1000`. May be repeated.
    #[arg(short = 'p', value_name = "NAME=VALUE")]
    parameters: Vec<String>,
    /// Directory for the servers' temporary data. Use the same kind of disk as in production.
    #[arg(long, default_value = "basalt-bench-data")]
    data_dir: PathBuf,
    /// Allow a filesystem without O_DIRECT (tmpfs), on which durable writes are almost free.
    #[arg(long)]
    allow_buffered: bool,
}

/// Runs the selected scenarios and prints the report, which is partial if a scenario fails.
pub(crate) fn run(args: &BenchArgs, security: net::TlsConfig) -> Result<()> {
    let run = plan(args, security)?;
    let mut report = Report::new(Machine::read(), run.cpus, run.settings);
    let result = measure(args, &run, &mut report);
    report.finish();
    print!("{}", report.render());
    if let Some(path) = &args.json {
        write(path, &serde_json::to_string(&report)?)?;
    }
    if let Some(path) = &args.html {
        write(path, &html::render(&report))?;
    }
    result
}

pub(crate) fn write(path: &Path, text: &str) -> Result<()> {
    std::fs::write(path, text).with_context(|| format!("failed to write {}", path.display()))
}

fn plan(args: &BenchArgs, security: net::TlsConfig) -> Result<Run> {
    let seconds = args.seconds.unwrap_or(if args.quick { 0.25 } else { 2.0 });
    if !(0.05..=3600.0).contains(&seconds) || args.connections == 0 || args.keys == Some(0) {
        bail!("--seconds must be 0.05 to 3600, and --connections and --keys must be at least 1");
    }
    let window = Duration::from_secs_f64(seconds);
    let settings = Settings {
        warm_up: window / 4,
        window,
        connections: args.connections,
        keys: args.keys.unwrap_or(if args.quick { 10_000 } else { 100_000 }),
        seed: args.seed,
    };
    Ok(Run {
        scenarios: args.only.clone(),
        ycsb: workloads(args)?,
        allow_buffered: args.allow_buffered,
        tikv: args.tikv.clone(),
        steady_seconds: args.steady.unwrap_or(if args.quick { 20 } else { 120 }),
        rounds: args.rounds.unwrap_or(if args.quick { 1 } else { 5 }),
        kills: args.kills.unwrap_or(if args.quick { 2 } else { 30 }),
        idle: Duration::from_secs(if args.quick { 3 } else { 10 }),
        ..Run::new(settings, &args.data_dir, security)?
    })
}

fn workloads(args: &BenchArgs) -> Result<Vec<(char, Parameters)>> {
    let workload = |letter: char| {
        if !WORKLOADS.contains(&letter) {
            bail!("unknown YCSB core workload {letter}; use A to F");
        }
        let mut parameters = Parameters::core(letter);
        if args.quick {
            parameters.recordcount /= 10;
        }
        args.parameters.iter().try_for_each(|text| parameters.set(text)).map(|()| (letter, parameters))
    };
    args.ycsb.to_ascii_uppercase().chars().map(workload).collect()
}

fn measure(args: &BenchArgs, run: &Run, report: &mut Report) -> Result<()> {
    eprintln!("calibrating the machine");
    report.calibration = calibration(run)?;
    let backends = if args.pd.is_empty() { usable_backends(&args.io, report) } else { Vec::new() };
    for io in &backends {
        if run.has(Scenario::Echo) {
            run_scenario(run, io, report, scenarios::echo)?;
        }
        if [Scenario::Raw, Scenario::Open, Scenario::Txn, Scenario::Ycsb].into_iter().any(|scenario| run.has(scenario))
        {
            let is_first = *io == backends[0];
            run_scenario(run, io, report, async move |run, io, report| {
                scenarios::node(run, io, is_first, report).await
            })?;
        }
    }
    if !args.pd.is_empty() {
        let pd = args.pd.clone();
        run_scenario(run, "cluster", report, async move |run, name, report| {
            scenarios::external(run, name, &pd, report).await
        })?;
    }
    if run.has(Scenario::Rocks) {
        report.rocks = bare_rocksdb(run)?;
    }
    if run.has(Scenario::Empty) {
        run_scenario(run, "auto", report, empty::measure)?;
    }
    let result = backends.first().map_or(Ok(()), |io| with_own_nodes(run, io, report));
    report.calibration_after = calibration(run)?;
    result
}

pub(crate) fn calibration(run: &Run) -> Result<Calibration> {
    let run = run.clone();
    run_one(IoChoice::Epoll, move || calibrate::run(run.dir.join("durable-writes"), run.cpus, run.settings.window / 8))
}

fn bare_rocksdb(run: &Run) -> Result<Vec<rocks::RocksCase>> {
    eprintln!("bare RocksDB");
    let run = run.clone();
    run_one(IoChoice::Epoll, move || rocks::measure(run.dir.join("rocks"), run.cpus, run.settings))
}

/// Runs one round: the cases that the key figures compare, with half the usual window. The machine and RocksDB
/// are each measured right next to the cases whose hardware limit depends most on them.
fn one_round(run: &Run, io: &str) -> Result<Report> {
    let settings = Settings { window: run.settings.window / 2, ..run.settings };
    let run = &Run { settings, ..run.in_subdirectory("round")? };
    let mut report = Report::default();
    run_scenario(run, io, &mut report, round::echo)?;
    report.calibration = calibration(run)?;
    run_scenario(run, io, &mut report, round::raw)?;
    report.rocks = bare_rocksdb(run)?;
    run_scenario(run, io, &mut report, round::replicated)?;
    run_scenario(run, io, &mut report, round::txn)?;
    run_scenario(run, io, &mut report, mixed::raw)?;
    Ok(report)
}

/// Returns the requested I/O backends that this machine supports.
fn usable_backends(requested: &[IoChoice], report: &mut Report) -> Vec<String> {
    let mut backends = Vec::new();
    for io in requested {
        match executor::preflight(*io, None) {
            Ok(_) => backends.push(io.to_string()),
            Err(error) => report.note(format!("{io} was skipped: {error}")),
        }
    }
    backends
}

/// Runs the scenarios that start specially configured nodes. A failed scenario does not stop the others.
fn with_own_nodes(run: &Run, io: &str, report: &mut Report) -> Result<()> {
    let mut results = Vec::new();
    if run.has(Scenario::Rounds) {
        results.extend((0..run.rounds).map(|_| one_round(run, io).map(|round| report.rounds.push(round))));
    }
    if run.has(Scenario::Competitors) {
        for competitor in COMPETITORS.into_iter().filter(|competitor| !competitor.is_installed()) {
            report.note(format!("{} was skipped: {} is not installed", competitor.name, competitor.program));
        }
        results.push(run_scenario(run, io, report, pairs::run));
    }
    if run.has(Scenario::Replicas) {
        results.push(run_scenario(run, io, report, replicas::run));
    }
    if run.has(Scenario::Disruptions) {
        results.push(run_scenario(run, io, report, disruptions::run));
    }
    if run.has(Scenario::Mixed) {
        results.push(run_scenario(run, io, report, mixed::raw));
        results.push(run_scenario(run, io, report, mixed::txn));
    }
    if run.has(Scenario::Restart) {
        results.push(run_scenario(run, io, report, restart::run));
    }
    if run.has(Scenario::Steady) {
        results.push(run_scenario(run, io, report, steady::run));
    }
    if run.has(Scenario::Cores) {
        results.push(run_scenario(run, io, report, cores::second_core));
        results.push(run_scenario(run, io, report, cores::connections));
    }
    results.into_iter().collect()
}
