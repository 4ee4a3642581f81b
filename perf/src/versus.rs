//! `basalt perf versus`: what a change brings, where that is less than two runs differ by.
//!
//! Each build has a cluster of its own on the server's CPU, and all stay up. They get the same closed loop for a tenth of a second
//! each, round after round, so that whatever the machine does hits all of them. Flushes and compactions outlast
//! such a turn, and take from the next build's: where builds differ in those, turns must be of seconds (`--millis`).

use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use base::Prng;
use executor::{IoChoice, run_one};

use crate::case::{self, Cell};
use crate::client::tikv::{Carriage, Tikv};
use crate::load::pace::Pace;
use crate::load::{Load, Work};
use crate::report::table::{Table, grouped, short};
use crate::scenarios::pairs::{Pairs, in_turn};
use crate::scenarios::replicas;
use crate::server::child::Folder;
use crate::server::cluster::ClusterConfig;
use crate::server::cpus::Cpus;
use crate::server::monitor::Watched;
use crate::server::multi_node::Fleet;
use crate::suite::{MANY, REPLICAS};
use crate::workload::calls::{CallWork, RawCall};
use crate::workload::data::{RAW, VALUE_BYTES, key};
use crate::workload::raw::{self, RawOperation, RawWork};
use crate::workload::txn::{self, Kind, TxnWork};

/// Which builds, and under which load.
#[derive(clap::Args)]
pub(crate) struct VersusArgs {
    /// Builds of `basalt`, or scripts that `exec` one with other settings. The others are held against the first.
    #[arg(required = true, num_args = 2..)]
    builds: Vec<PathBuf>,
    /// What is measured, in this order.
    #[arg(long, value_delimiter = ',', default_value = "get,batched-get,put,batched-put")]
    paths: Vec<Path>,
    /// Operations in flight.
    #[arg(long, default_value_t = MANY as u16, value_parser = clap::value_parser!(u16).range(1..))]
    in_flight: u16,
    /// Turns of each build on each path.
    #[arg(long, default_value_t = 21, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// Milliseconds of a turn.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u64).range(10..))]
    millis: u64,
    /// Number of keys that are read and written.
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1000..))]
    keys: u64,
    /// Three nodes with a replica each, instead of one.
    #[arg(long)]
    replicated: bool,
    /// I/O backend of the nodes.
    #[arg(long, default_value = "auto")]
    io: IoChoice,
    /// Where the nodes keep their data meanwhile.
    #[arg(long, default_value = "basalt-bench-data")]
    data_dir: PathBuf,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Path {
    Get,
    BatchedGet,
    Put,
    BatchedPut,
    Scan,
    SnapshotGet,
    SnapshotScan,
    OnePhase,
    TwoPhase,
}

impl Path {
    fn is_raw(self) -> bool {
        matches!(self, Path::Get | Path::BatchedGet | Path::Put | Path::BatchedPut | Path::Scan)
    }
}

/// Measures, and prints a table.
///
/// # Errors
/// Which build does not start, or what one complains about.
pub(crate) fn run(args: VersusArgs, security: net::TlsConfig) -> Result<(), String> {
    let (cpus, folder) = (Cpus::choose()?, Folder::create(&args.data_dir)?);
    if cpus.is_shared() {
        eprintln!("servers and generator share one CPU: rates mean little");
    }
    let table = run_one(IoChoice::Epoll, move || async move {
        let folders: Vec<_> = (0..args.builds.len()).map(|number| folder.join(&format!("build-{number}"))).collect();
        let (io, mut fleets) = (args.io.to_string(), Vec::new());
        for (build, folder) in args.builds.iter().zip(&folders) {
            let config = ClusterConfig {
                build: Some(build),
                io: &io,
                cores: 1,
                folder,
                allow_buffered: false,
                connections: 4,
                security: &security,
                settings: replicas::SETTINGS,
            };
            fleets.push(Fleet::start(config, cpus, if args.replicated { REPLICAS } else { 1 }).await?);
        }
        let table = compare(&args, &fleets).await;
        for fleet in fleets {
            fleet.stop().await;
        }
        table
    })?;
    println!(
        "{}Medians of the turns. ×: over the first build's in the same round, with the quartiles. \
         Allocations, context switches and system calls are for one operation.",
        table.render()
    );
    Ok(())
}

async fn compare(args: &VersusArgs, fleets: &[Fleet<'_>]) -> Result<Table, String> {
    let mut sides = Vec::new();
    for fleet in fleets {
        sides.push(Side::load(args, fleet).await?);
    }
    let mut table =
        Table::new(&["path", "build", "ops/s", "×", "CPU µs", "×", "p50 µs", "allocations", "switches", "calls"], 2);
    for path in &args.paths {
        eprintln!("{path:?}");
        let cells = in_turn(sides.len(), args.rounds.into(), async |side| sides[side].turn(*path).await).await?;
        for ((build, own), side) in args.builds.iter().zip(&cells).zip(&mut sides) {
            let names = [format!("{path:?}"), build.display().to_string()];
            let calls = side.system_calls(*path).await?.map_or_else(|| "-".to_owned(), short);
            table.row(names.into_iter().chain(figures(&Pairs::of(own, &cells[0]))).chain([calls]).collect());
        }
    }
    Ok(table)
}

fn figures(pairs: &Pairs) -> [String; 7] {
    type Figure = fn(&Cell) -> f64;
    let median = |of: Figure| pairs.medians(of)[0];
    let ratio = |of: Figure| {
        let [low, middle, high] = [0.25, 0.5, 0.75].map(|share| pairs.quantile(share, of)).map(|[a, b]| of(a) / of(b));
        format!("{middle:.2} ({low:.2} to {high:.2})")
    };
    let (rate, cpu): (Figure, Figure) = (|cell| cell.operations_per_second, |cell| cell.per_operation.cpu_micros);
    let (p50, allocations) = (median(|cell| cell.latency.p50), median(|cell| cell.per_operation.allocations));
    let switches = median(|cell| cell.per_operation.context_switches);
    let [cpu_micros, p50, allocations, switches] = [median(cpu), p50, allocations, switches].map(short);
    [grouped(median(rate)), ratio(rate), cpu_micros, ratio(cpu), p50, allocations, switches]
}

/// The cluster of one build, with its keys.
struct Side<'a> {
    args: &'a VersusArgs,
    client: Rc<Tikv>,
    watched: Watched,
    /// A timestamp at which the transactions' keys are there.
    snapshot: u64,
    prng: Prng,
}

impl<'a> Side<'a> {
    async fn load(args: &'a VersusArgs, fleet: &Fleet<'_>) -> Result<Side<'a>, String> {
        if args.replicated {
            fleet.replicate().await?;
        }
        let (client, mut prng, mut snapshot) = (fleet.client().await?, Prng::new(1), 0);
        if args.paths.iter().any(|path| !path.is_raw()) {
            snapshot = txn::prepare(&client, args.keys, &mut prng).await?;
        }
        if args.paths.iter().any(|path| path.is_raw()) {
            raw::write_all(&client, args.keys, VALUE_BYTES, |number| key(RAW, number), &mut prng).await?;
            raw::read_all(&client, args.keys).await?;
        }
        Ok(Side { args, client, watched: fleet.watched()?, snapshot, prng })
    }

    fn start(&mut self, path: Path) -> Load {
        let (client, keys, many) = (&self.client, self.args.keys, usize::from(self.args.in_flight));
        let prng = &mut self.prng;
        let raw = |operation, carriage, prng| {
            closed(RawWork::crew(client, (operation, carriage), raw::spread(carriage, many), keys, prng))
        };
        let txn = |kind, prng| closed(TxnWork::crew(client, kind, many, (keys, self.snapshot), prng));
        match path {
            Path::Get => raw(RawOperation::Get, Carriage::Unary, prng),
            Path::BatchedGet => raw(RawOperation::Get, Carriage::Batched, prng),
            Path::Put => raw(RawOperation::Put, Carriage::Unary, prng),
            Path::BatchedPut => raw(RawOperation::Put, Carriage::Batched, prng),
            Path::Scan => closed(CallWork::crew(client, (RawCall::Scan, Carriage::Unary), many, keys, prng)),
            Path::SnapshotGet => txn(Kind::Get, prng),
            Path::SnapshotScan => txn(Kind::Scan, prng),
            Path::OnePhase => txn(Kind::OnePhase, prng),
            Path::TwoPhase => txn(Kind::TwoPhase, prng),
        }
    }

    /// System calls for one operation, counted apart from the turns since counting slows them. `None` without the right to trace.
    async fn system_calls(&mut self, path: Path) -> Result<Option<f64>, String> {
        let load = self.start(path);
        let calls = case::calls_per_operation(&self.watched.pids, &load).await;
        load.stop().await?;
        Ok(calls.map(|[calls, _]| calls))
    }

    async fn turn(&mut self, path: Path) -> Result<Cell, String> {
        let load = self.start(path);
        let window = Duration::from_millis(self.args.millis);
        executor::sleep(window / 4).await;
        let mut cell = case::observe(&load, &self.watched, window).await;
        if cell.is_err() && !load.has_failed() {
            // A disk may stand still for a whole turn.
            cell = case::observe(&load, &self.watched, window * 10).await;
        }
        load.stop().await?;
        cell
    }
}

fn closed(crew: Vec<impl Work>) -> Load {
    Load::start(crew, Pace::Closed)
}
