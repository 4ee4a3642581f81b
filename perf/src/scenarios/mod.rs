//! The parts of a run that are measured against servers, each with what it needs to know.

pub(crate) mod cores;
pub(crate) mod disruptions;
pub(crate) mod failover;
pub(crate) mod mixed;
pub(crate) mod pairs;
pub(crate) mod replicas;
pub(crate) mod restart;
pub(crate) mod round;
pub(crate) mod steady;

use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;

use crate::case::{Cell, Settings};
use crate::client::http2::Http2;
use crate::client::tikv::{Tikv, address};
use crate::scenarios::failover::Failover;
use crate::scenarios::pairs::Pairs;
use crate::scenarios::restart::Restart;
use crate::scenarios::steady::SteadyLoad;
use crate::server::child::{Child, Folder};
use crate::server::cluster::{Cluster, ClusterConfig};
use crate::server::cpus::Cpus;
use crate::server::monitor::Watched;
use crate::suite::{Capacity, Echo, MANY, Overload, Subject};
use crate::workload::data::{RAW, key};
use crate::workload::ycsb::Parameters;

/// Where a search for capacities begins if nothing is known.
const GUESS: f64 = 20_000.0;

/// Parts of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Part {
    /// The bare HTTP/2 echo.
    Echo,
    /// Raw get and put in closed loops; batches, scans and deletes.
    Raw,
    /// Capacities, latencies at shares of them, and twice the capacity.
    Open,
    /// Transactions and timestamps.
    Txn,
    /// YCSB's workloads.
    Ycsb,
    /// Bare RocksDB.
    Rocks,
    /// Three nodes with a replica each: raw get and put, and how long ranges cannot be written when their leader is killed.
    Replicas,
    /// Puts while two nodes join one, while a disk is slow, and while a node stands still.
    Trouble,
    /// Point reads and small transactions at half load: alone, and beside full scans and compactions.
    Mixed,
    /// A node that is killed with unflushed data, and started again.
    Restart,
    /// Raw gets and puts at half load for minutes or hours: whether throughput, latency and memory stay as they are.
    Steady,
    /// Two cores beside one, and different numbers of connections to four shards.
    Cores,
    /// In turn with etcd and Redis, where they are installed, and with the cluster of `--tikv`.
    Peers,
    /// What aims hold against each other, several times and close together.
    Rounds,
    /// A node without work.
    Empty,
}

/// What a part needs to know.
#[derive(Clone)]
pub(crate) struct Run {
    pub(crate) settings: Settings,
    pub(crate) cpus: Cpus,
    pub(crate) folder: Arc<Folder>,
    pub(crate) parts: Vec<Part>,
    pub(crate) ycsb: Vec<(char, Parameters)>,
    pub(crate) allow_buffered: bool,
    pub(crate) security: net::TlsConfig,
    /// How long the steady load goes on.
    pub(crate) steady_seconds: u64,
    /// How often the node that leads most is killed.
    pub(crate) kills: u32,
    /// See [`round`].
    pub(crate) rounds: u32,
    /// The placement driver of a cluster to compare ours with, if there is one.
    pub(crate) tikv: Vec<String>,
}

impl Run {
    /// Whether a part was asked for.
    pub(crate) fn has(&self, part: Part) -> bool {
        self.parts.is_empty() || self.parts.contains(&part)
    }

    /// Nodes of one core in `folder`, with nothing set.
    fn cluster<'a>(&'a self, io: &'a str, folder: &'a Path) -> ClusterConfig<'a> {
        ClusterConfig {
            build: None,
            io,
            cores: 1,
            folder,
            allow_buffered: self.allow_buffered,
            connections: self.settings.connections,
            security: &self.security,
            settings: "",
        }
    }
}

/// What the parts against one cluster found, up to where one failed.
#[derive(Default)]
pub(crate) struct Found {
    pub(crate) cells: Vec<Cell>,
    pub(crate) capacities: Vec<Capacity>,
    pub(crate) overloads: Vec<Overload>,
    pub(crate) failovers: Vec<Failover>,
    pub(crate) restarts: Vec<Restart>,
    pub(crate) steady_loads: Vec<SteadyLoad>,
    pub(crate) pairs: Vec<Pairs>,
    pub(crate) failure: Option<String>,
}

/// The bare echo.
///
/// # Errors
/// What went wrong, as for all parts.
pub(crate) async fn echo(run: Run, io: String) -> Result<Vec<Cell>, String> {
    on_an_echo(&run, &io, async |echo| echo.cells().await).await
}

/// Starts an echo server, has it measured, and stops it.
async fn on_an_echo(
    run: &Run,
    io: &str,
    measure: impl AsyncFnOnce(&Echo<'_>) -> Result<Vec<Cell>, String>,
) -> Result<Vec<Cell>, String> {
    run.cpus.pin_to_server();
    let log = run.folder.join(&format!("echo-{io}.log"));
    let child = Child::start(&["perf", "echo-server", "--io", io], &log).await?;
    run.cpus.pin_to_generator();
    let server = address(child.ready["address"].as_str().unwrap_or_default())?;
    let watched = Watched { status: vec![server], pids: vec![child.id()], tls: None };
    let connections = Http2::connect(server, None, net::echo::STREAM, run.settings.connections).await?;
    let cells = measure(&Echo { server: io, watched, connections, settings: run.settings }).await;
    child.stop().await;
    cells
}

/// A node of one core.
pub(crate) async fn node(run: Run, io: String, is_first: bool) -> Result<Found, String> {
    let folder = run.folder.join(&format!("node-{io}"));
    run.cpus.pin_to_server();
    let measure = async |subject: &Subject, found: &mut Found| against(&run, subject, is_first, found).await;
    on_a_node(&run, run.cluster(&io, &folder), measure).await
}

/// Starts a node on the CPUs that the calling thread may use, has it measured from the generator's CPU, and stops it.
///
/// # Errors
/// If it does not start. What went wrong later is in what was found.
async fn on_a_node(
    run: &Run,
    config: ClusterConfig<'_>,
    measure: impl AsyncFnOnce(&Subject, &mut Found) -> Result<(), String>,
) -> Result<Found, String> {
    let cluster = Cluster::start(config).await?;
    run.cpus.pin_to_generator();
    let subject = Subject::of(&cluster, config.io, run.settings);
    let mut found = Found::default();
    found.failure = measure(&subject, &mut found).await.err();
    cluster.stop().await;
    Ok(found)
}

/// A cluster that runs already.
pub(crate) async fn elsewhere(run: Run, pd: Vec<String>) -> Result<Found, String> {
    run.cpus.pin_to_generator();
    let subject = running(&run, "cluster", &pd).await?;
    let mut found = Found::default();
    found.failure = against(&run, &subject, true, &mut found).await.err();
    Ok(found)
}

/// The cluster whose placement driver is one of `pd`.
async fn running(run: &Run, name: &str, pd: &[String]) -> Result<Subject, String> {
    let tls = run.security.clone().load().map_err(|error| error.to_string())?;
    let client = Rc::new(Tikv::connect(pd, tls.clone(), run.settings.connections).await?);
    let status = client.status_address(&key(RAW, 0)).await.ok();
    let watched = Watched { status: status.into_iter().collect(), pids: Vec::new(), tls };
    Ok(Subject { name: name.into(), watched, driver: Watched::default(), client, settings: run.settings })
}

async fn against(run: &Run, subject: &Subject, is_first: bool, found: &mut Found) -> Result<(), String> {
    if run.has(Part::Raw) || run.has(Part::Open) {
        subject.load_raw().await?;
    }
    if run.has(Part::Raw) {
        found.cells.extend(subject.raw().await?);
    }
    if run.has(Part::Raw) && is_first {
        found.cells.extend(subject.calls().await?);
    }
    if run.has(Part::Open) && is_first {
        let peak = |path: &str| {
            let cell = found.cells.iter().find(|cell| cell.path == path && cell.in_flight == MANY);
            cell.map_or(GUESS, |cell| cell.operations_per_second)
        };
        let (capacities, cells) = subject.open(&peak).await?;
        found.overloads.push(subject.overload().await?);
        found.capacities = capacities;
        found.cells.extend(cells);
    }
    if run.has(Part::Txn) && is_first {
        found.cells.extend(subject.transactions().await?);
        found.cells.extend(subject.timestamps().await?);
    }
    if run.has(Part::Ycsb) && is_first {
        found.cells.extend(subject.ycsb(&run.ycsb).await?);
    }
    Ok(())
}
