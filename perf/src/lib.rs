//! Load generator and benchmark reports: `basalt perf`.
//!
//! ```text
//!   bench ── server: a node, an echo server, etcd or Redis, pinned to the first CPU
//!     │            ▲ client: requests         ▲ /proc, /metrics
//!     ├── scenarios ── suite ── case ┬ load: workers, with counters sampled before and after
//!     │                              └ pace: closed or open loop
//!     ├── calibrate: base costs of the machine and of RocksDB
//!     └── report ── limits, key_figures ── html
//! ```
//!
//! `headline` and `versus` alternate between builds, and `single` runs one workload against a running cluster.
//!
//! The generator has its own HTTP/2 client, because a full client uses as much CPU as the server and would become the
//! bottleneck. A worker is a task that repeats one operation from `workload`. The generator never exceeds the
//! configured number of requests in flight, and only stops processes that it started.

mod backup;
mod bench;
mod calibrate;
mod case;
mod client;
mod competitors;
mod headline;
mod load;
mod report;
mod results;
mod scenarios;
mod server;
mod single;
mod suite;
mod table;
mod versus;
mod workload;

use std::path::PathBuf;

use anyhow::{Result, anyhow};
pub use calibrate::rocks::ShardDefaults;

/// Arguments of `basalt perf`.
#[derive(clap::Args)]
pub struct PerfArgs {
    #[command(subcommand)]
    command: PerfCommand,
}

#[derive(clap::Subcommand)]
enum PerfCommand {
    /// Benchmark local nodes or a running cluster, and compare the results with this machine's hardware limits.
    Bench(Box<bench::BenchArgs>),
    /// Run one workload against a running TiKV-compatible cluster.
    Run(single::RunArgs),
    /// Measure the headline cases at real data sizes, optionally in turn with another build.
    Headline(headline::HeadlineArgs),
    /// Measure backup and restore against a bare RocksDB scan and against batch puts.
    Backup(backup::BackupArgs),
    /// Report the differences between two runs that exceed their noise.
    Compare(report::compare::CompareArgs),
    /// Measure several builds in short alternating intervals, to detect differences below the noise between runs.
    Versus(versus::VersusArgs),
    /// Print a saved run, or render it as HTML.
    Show(ShowArgs),
    /// Run the HTTP/2 echo server that `bench` uses as a baseline.
    #[command(hide = true)]
    EchoServer(server::echo_server::EchoServerArgs),
}

/// Arguments of `basalt perf show`.
#[derive(clap::Args)]
struct ShowArgs {
    /// Results of `perf bench --json`.
    run: PathBuf,
    /// Write an HTML report with plots and tables to this file.
    #[arg(long)]
    html: Option<PathBuf>,
}

/// Runs a `basalt perf` subcommand. The generator and the measured nodes use the certificates in `security`. The echo
/// server never uses TLS.
///
/// # Errors
/// Fails if an argument is invalid, a file cannot be read or written, or a server does not start or returns an error.
pub fn run(args: PerfArgs, security: net::TlsConfig, shard: ShardDefaults) -> Result<()> {
    calibrate::rocks::SHARD_DEFAULTS.get_or_init(|| shard);
    let result = match args.command {
        PerfCommand::Bench(args) => bench::run(&args, security),
        PerfCommand::Run(args) => single::run(args, security),
        PerfCommand::Headline(args) => headline::run(&args, security),
        PerfCommand::Backup(args) => backup::run(args, security),
        PerfCommand::Compare(args) => report::compare::run(&args),
        PerfCommand::Versus(args) => versus::run(args, security),
        PerfCommand::Show(args) => results::Report::load(&args.run).and_then(|run| match &args.html {
            Some(path) => bench::write(path, &report::html::render(&run)),
            None => {
                print!("{}", run.render());
                Ok(())
            }
        }),
        PerfCommand::EchoServer(args) => server::echo_server::run(&args),
    };
    // Put the causes into the message, so that plain `{}` formatting shows them.
    result.map_err(|error| anyhow!("{error:#}"))
}
