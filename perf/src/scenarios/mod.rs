//! The scenarios of a run. Each starts or connects to servers and measures a group of cases.

pub(crate) mod cores;
pub(crate) mod disruptions;
pub(crate) mod empty;
pub(crate) mod failover;
pub(crate) mod mixed;
pub(crate) mod overload;
pub(crate) mod pairs;
pub(crate) mod replicas;
pub(crate) mod restart;
pub(crate) mod round;
pub(crate) mod steady;

use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use executor::{IoChoice, run_one};

use crate::case::{Section, Settings};
use crate::client::http2::Http2;
use crate::client::tikv::Tikv;
use crate::results::Report;
use crate::server::child::{Child, TempDir};
use crate::server::cluster::{Cluster, ClusterConfig};
use crate::server::cpus::Cpus;
use crate::server::monitor::Monitor;
use crate::suite::{Echo, IN_FLIGHT, PEAK_IN_FLIGHT, SystemUnderTest};
use crate::workload::raw::RawOperation;
use crate::workload::ycsb::Parameters;

/// Starting rate of a capacity search when no closed-loop result is available.
const DEFAULT_ESTIMATE: f64 = 20_000.0;

/// The scenarios that `--only` selects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Scenario {
    /// The HTTP/2 echo baseline.
    Echo,
    /// Raw get and put in closed loops; batches, scans and deletes.
    Raw,
    /// Capacity, latency at fractions of capacity, and overload at twice the capacity.
    Open,
    /// Transactions and timestamps.
    Txn,
    /// The YCSB core workloads.
    Ycsb,
    /// RocksDB alone.
    Rocks,
    /// Three replicas: raw get and put, and the failover time after a leader is killed.
    Replicas,
    /// Put latency during a scale-out, a slow disk and a node pause.
    Disruptions,
    /// Point reads and small transactions at half load, with and without background scans and compactions.
    Mixed,
    /// Restart time of a node that is killed with unflushed data.
    Restart,
    /// Stability of throughput, latency and memory under raw gets and puts at half load, for minutes or hours.
    Steady,
    /// Two cores compared with one, and different numbers of connections to four shards.
    Cores,
    /// Comparison with etcd and Redis, if installed, and with the cluster given by `--tikv`.
    Competitors,
    /// Repeated short rounds of the cases that the key figures compare.
    Rounds,
    /// Resource usage and start time of an empty, idle node.
    Empty,
}

/// The configuration of a run, shared by all scenarios.
#[derive(Clone)]
pub(crate) struct Run {
    /// The binary of the nodes; `None` for this one.
    pub(crate) build: Option<PathBuf>,
    pub(crate) settings: Settings,
    pub(crate) cpus: Cpus,
    pub(crate) dir: Arc<TempDir>,
    pub(crate) scenarios: Vec<Scenario>,
    pub(crate) ycsb: Vec<(char, Parameters)>,
    pub(crate) allow_buffered: bool,
    pub(crate) security: net::TlsConfig,
    pub(crate) steady_seconds: u64,
    /// Number of kills in the failover scenario.
    pub(crate) kills: u32,
    /// See [`round`].
    pub(crate) rounds: u32,
    /// PD endpoints of a TiKV cluster to compare with; may be empty.
    pub(crate) tikv: Vec<String>,
    /// How long the empty node is observed.
    pub(crate) idle: Duration,
}

impl Run {
    /// Returns a run of this binary in a new directory under `data_dir`, without the options of single scenarios.
    pub(crate) fn new(settings: Settings, data_dir: &Path, security: net::TlsConfig) -> Result<Run> {
        Ok(Run {
            build: None,
            settings,
            cpus: Cpus::choose()?,
            dir: Arc::new(TempDir::create(data_dir)?),
            scenarios: Vec::new(),
            ycsb: Vec::new(),
            allow_buffered: false,
            security,
            steady_seconds: 0,
            kills: 0,
            rounds: 1,
            tikv: Vec::new(),
            idle: Duration::ZERO,
        })
    }

    /// Returns this run in a new subdirectory, which is removed with the last clone of the result.
    pub(crate) fn in_subdirectory(&self, name: &str) -> Result<Run> {
        Ok(Run { dir: Arc::new(TempDir::create(&self.dir.join(name))?), ..self.clone() })
    }

    pub(crate) fn has(&self, scenario: Scenario) -> bool {
        self.scenarios.is_empty() || self.scenarios.contains(&scenario)
    }

    /// Returns the configuration for single-core nodes with default settings, in the subdirectory `name`.
    pub(crate) fn cluster_config<'a>(&'a self, io: &'a str, name: &str) -> ClusterConfig<'a> {
        ClusterConfig {
            build: self.build.as_deref(),
            io,
            cores: 1,
            dir: self.dir.join(name),
            allow_buffered: self.allow_buffered,
            connections: self.settings.connections,
            security: &self.security,
            settings: String::new(),
        }
    }
}

/// Runs a scenario on a new, unpinned thread. The scenario's child processes exit when that thread does.
pub(crate) fn run_scenario<R: Default + Send + 'static>(
    run: &Run,
    io: &str,
    results: &mut R,
    scenario: impl AsyncFnOnce(&Run, &str, &mut R) -> Result<()> + Send + 'static,
) -> Result<()> {
    let (run, io, mut moved) = (run.clone(), io.to_owned(), std::mem::take(results));
    let (result, updated) = run_one(IoChoice::Epoll, async move || (scenario(&run, &io, &mut moved).await, moved));
    *results = updated;
    result
}

pub(crate) async fn echo(run: &Run, io: &str, report: &mut Report) -> Result<()> {
    report.cases.extend(with_echo(run, io, async |echo| echo.cases().await).await?);
    Ok(())
}

/// Starts an echo server, runs `measure` against it and stops it.
pub(crate) async fn with_echo<T>(run: &Run, io: &str, measure: impl AsyncFnOnce(&Echo<'_>) -> Result<T>) -> Result<T> {
    run.cpus.pin_to_server();
    let log = run.dir.join(&format!("echo-{io}.log"));
    let child = Child::launch(None, &["perf", "echo-server", "--io", io], &log)?.ready().await?;
    run.cpus.pin_to_generator();
    let server = child.address("address")?;
    let monitor = Monitor { status: vec![server], pids: vec![child.id()], tls: None };
    let connections = Http2::connect(server, None, net::echo::STREAM, run.settings.connections).await?;
    let result = measure(&Echo { server: io, monitor, connections, settings: run.settings }).await;
    child.stop().await;
    result
}

/// Measures a single-core node. Only the first I/O backend runs more than raw gets and puts.
pub(crate) async fn node(run: &Run, io: &str, is_first: bool, report: &mut Report) -> Result<()> {
    let config = run.cluster_config(io, &format!("node-{io}"));
    with_node(run, config, async |system| run_cases(run, system, is_first, report).await).await
}

/// Starts a node, runs `measure` on the generator's CPU and stops the node. A single-core node runs on the server's
/// CPU. A larger one inherits the calling thread's CPU affinity.
async fn with_node(
    run: &Run,
    config: ClusterConfig<'_>,
    measure: impl AsyncFnOnce(&SystemUnderTest) -> Result<()>,
) -> Result<()> {
    if config.cores == 1 {
        run.cpus.pin_to_server();
    }
    let cluster = Cluster::start(&config).await?;
    run.cpus.pin_to_generator();
    let result = measure(&SystemUnderTest::of(&cluster, config.io, run.settings)).await;
    cluster.stop().await;
    result
}

/// Measures a cluster that is already running.
pub(crate) async fn external(run: &Run, name: &str, pd: &[String], report: &mut Report) -> Result<()> {
    run.cpus.pin_to_generator();
    run_cases(run, &connect_external(run, name, pd).await?, true, report).await
}

/// Connects to the running cluster at the PD endpoints `pd`.
async fn connect_external(run: &Run, name: &str, pd: &[String]) -> Result<SystemUnderTest> {
    let tls = run.security.clone().load()?;
    let client = Rc::new(Tikv::connect(pd, tls.clone(), run.settings.connections).await?);
    let monitor = Monitor::of_cluster(&client, tls).await;
    Ok(SystemUnderTest { name: name.into(), monitor, pd_monitor: Monitor::default(), client, settings: run.settings })
}

async fn run_cases(run: &Run, system: &SystemUnderTest, is_first: bool, report: &mut Report) -> Result<()> {
    if run.has(Scenario::Raw) || run.has(Scenario::Open) {
        system.load_raw().await?;
    }
    if run.has(Scenario::Raw) {
        report.cases.extend(system.raw_loops(Section::Raw, &IN_FLIGHT).await?);
    }
    if !is_first {
        return Ok(());
    }
    if run.has(Scenario::Raw) {
        report.cases.extend(system.calls().await?);
    }
    if run.has(Scenario::Open) {
        let peak = |workload: &str| {
            let case = report.cases.iter().find(|case| case.workload == workload && case.in_flight == PEAK_IN_FLIGHT);
            case.map_or(DEFAULT_ESTIMATE, |case| case.operations_per_second)
        };
        let (capacities, cases) = system.open(&peak).await?;
        report.overloads.push(overload::measure(system, RawOperation::Put, overload::DEFAULT_TARGET).await?);
        report.capacities.extend(capacities);
        report.cases.extend(cases);
    }
    if run.has(Scenario::Txn) {
        report.cases.extend(system.transactions().await?);
        report.cases.extend(system.timestamps().await?);
    }
    if run.has(Scenario::Ycsb) {
        report.cases.extend(system.ycsb(&run.ycsb).await?);
    }
    Ok(())
}
