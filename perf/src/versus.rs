//! `basalt perf versus`: compares builds whose difference is smaller than the noise between two runs.
//!
//! Each build runs its own cluster on the server's CPU, and all clusters stay up. In every round each build gets the
//! same closed loop for 100 ms, so machine noise affects all builds alike. Flushes and compactions outlast such an
//! interval and slow the next build. If builds differ in those, use intervals of seconds (`--millis`).

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use executor::{IoChoice, run_one};

use crate::case::{self, Case};
use crate::load::pace::Pace;
use crate::results::pairs::{Pairs, alternate};
use crate::scenarios::replicas;
use crate::server::child::TempDir;
use crate::server::cluster::ClusterConfig;
use crate::server::cpus::Cpus;
use crate::server::monitor::Monitor;
use crate::server::multi_node::MultiNode;
use crate::suite::{PEAK_IN_FLIGHT, REPLICAS};
use crate::table::{Table, grouped, short};
use crate::workload::driver::{Driver, Workload};
use crate::workload::raw;

/// Arguments of `basalt perf versus`.
#[derive(clap::Args)]
pub(crate) struct VersusArgs {
    /// `basalt` binaries, or scripts that `exec` one with other settings. The first is the baseline.
    #[arg(required = true, num_args = 2..)]
    builds: Vec<PathBuf>,
    /// Request types to measure, in this order.
    #[arg(
        long = "paths",
        value_name = "PATHS",
        value_delimiter = ',',
        default_value = "get,batched-get,put,batched-put"
    )]
    workloads: Vec<Workload>,
    /// Operations in flight.
    #[arg(long, default_value_t = PEAK_IN_FLIGHT as u16, value_parser = clap::value_parser!(u16).range(1..))]
    in_flight: u16,
    /// Number of intervals per build and request type.
    #[arg(long, default_value_t = 21, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// Length of an interval in milliseconds.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u64).range(10..))]
    millis: u64,
    /// Number of keys to read and write.
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1000..))]
    keys: u64,
    /// Run three nodes with three replicas instead of a single node.
    #[arg(long)]
    replicated: bool,
    /// I/O backend of the nodes.
    #[arg(long, default_value = "auto")]
    io: IoChoice,
    /// Directory for the nodes' temporary data.
    #[arg(long, default_value = "basalt-bench-data")]
    data_dir: PathBuf,
}

pub(crate) fn run(args: VersusArgs, security: net::TlsConfig) -> Result<()> {
    let (cpus, dir) = (Cpus::choose()?, TempDir::create(&args.data_dir)?);
    if cpus.is_shared() {
        eprintln!("the servers and the generator share one CPU; throughput results are unreliable");
    }
    let table = run_one(IoChoice::Epoll, move || async move {
        let (io, mut clusters) = (args.io.to_string(), Vec::new());
        for (number, build) in args.builds.iter().enumerate() {
            let config = ClusterConfig {
                build: Some(build),
                io: &io,
                cores: 1,
                dir: dir.join(&format!("build-{number}")),
                allow_buffered: false,
                connections: 4,
                security: &security,
                settings: replicas::SETTINGS.into(),
            };
            clusters.push(MultiNode::start(config, cpus, if args.replicated { REPLICAS } else { 1 }).await?);
        }
        let table = compare(&args, &clusters).await;
        for cluster in clusters {
            cluster.stop().await;
        }
        table
    })?;
    println!(
        "{}Medians over all rounds. ×: ratio to the first build in the same round, with quartiles. \
         Allocations, context switches and system calls are per operation.",
        table.render()
    );
    Ok(())
}

async fn compare(args: &VersusArgs, clusters: &[MultiNode<'_>]) -> Result<Table> {
    let mut sides = Vec::new();
    for cluster in clusters {
        sides.push(Side::load(args, cluster).await?);
    }
    let mut table =
        Table::new(&["path", "build", "ops/s", "×", "CPU µs", "×", "p50 µs", "allocations", "switches", "syscalls"], 2);
    for workload in &args.workloads {
        eprintln!("{workload:?}");
        let cases =
            alternate(sides.len(), args.rounds.into(), async |side| sides[side].measure_interval(*workload).await)
                .await?;
        for ((build, own), side) in args.builds.iter().zip(&cases).zip(&mut sides) {
            let names = [format!("{workload:?}"), build.display().to_string()];
            let calls = side.system_calls(*workload).await?.map_or_else(|| "-".to_owned(), short);
            table.row(names.into_iter().chain(figures(&Pairs::of(own, &cases[0]))).chain([calls]).collect());
        }
    }
    Ok(table)
}

fn figures(pairs: &Pairs) -> [String; 7] {
    type Figure = fn(&Case) -> f64;
    let median = |of: Figure| pairs.medians(of)[0];
    let ratio = |of: Figure| {
        let [low, middle, high] = [0.25, 0.5, 0.75].map(|share| pairs.quantile(share, of)).map(|[a, b]| of(a) / of(b));
        format!("{middle:.2} ({low:.2} to {high:.2})")
    };
    let (rate, cpu): (Figure, Figure) = (|case| case.operations_per_second, |case| case.per_operation.cpu_micros);
    let (p50, allocations) = (median(|case| case.latency.p50), median(|case| case.per_operation.allocations));
    let switches = median(|case| case.per_operation.context_switches);
    let [cpu_micros, p50, allocations, switches] = [median(cpu), p50, allocations, switches].map(short);
    [grouped(median(rate)), ratio(rate), cpu_micros, ratio(cpu), p50, allocations, switches]
}

/// The cluster of one build, with its keys loaded.
struct Side<'a> {
    args: &'a VersusArgs,
    driver: Driver,
    monitor: Monitor,
}

impl<'a> Side<'a> {
    async fn load(args: &'a VersusArgs, cluster: &MultiNode<'_>) -> Result<Side<'a>> {
        if args.replicated {
            cluster.replicate().await?;
        }
        let mut driver = Driver::new(cluster.client().await?, args.keys);
        driver.load(&args.workloads).await?;
        if args.workloads.iter().any(|workload| workload.is_raw()) {
            raw::read_all(&driver.client, args.keys).await?;
        }
        Ok(Side { args, driver, monitor: cluster.monitor()? })
    }

    /// Returns system calls per operation, traced in a separate interval. Returns `None` if tracing is not permitted.
    async fn system_calls(&mut self, workload: Workload) -> Result<Option<f64>> {
        let load = self.driver.start(workload, self.args.in_flight.into(), Pace::Closed);
        let calls = case::calls_per_operation(&self.monitor.pids, &load).await;
        load.stop().await?;
        Ok(calls.map(|[calls, _]| calls))
    }

    async fn measure_interval(&mut self, workload: Workload) -> Result<Case> {
        let load = self.driver.start(workload, self.args.in_flight.into(), Pace::Closed);
        case::interval(load, &self.monitor, Duration::from_millis(self.args.millis)).await
    }
}
