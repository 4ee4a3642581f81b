//! Load generator and benchmark reports: `basalt perf`.
//!
//! ```text
//!   bench ── server: a node, an echo server, etcd or Redis, pinned to the first CPU
//!     │        ▲ client: requests         ▲ /proc, /metrics
//!     ├── parts ── suite: cell ┬ load: workers ── counters before and after   one line of a table
//!     │                        └ pace: closed or open loop
//!     ├── calibrate   what the machine and the engine take by themselves
//!     └── report ── limits, aims ── page
//! ```
//!
//! The generator speaks HTTP/2 by itself: a full client costs as much CPU as the server, and would be what is measured. A
//! worker is a task that does one thing of `work` again and again.
//!
//! It never: holds more requests in flight than it was told, or ends processes that it did not start.

mod bench;
mod calibrate;
mod case;
mod client;
mod load;
mod report;
mod scenarios;
mod server;
mod suite;
mod versus;
mod workload;

use std::path::PathBuf;

/// What `basalt perf` is asked to do.
#[derive(clap::Args)]
pub struct PerfArgs {
    #[command(subcommand)]
    command: PerfCommand,
}

#[derive(clap::Subcommand)]
enum PerfCommand {
    /// Measure this machine's limits, then nodes on it or a running cluster, and print how far apart they are.
    Bench(Box<bench::BenchArgs>),
    /// Say what changed between two runs beyond their noise.
    Compare(report::compare::CompareArgs),
    /// Measure several builds in many short turns, for differences that are smaller than the noise between two runs.
    Versus(versus::VersusArgs),
    /// Print an earlier run, or make a page of it.
    Show(ShowArgs),
    /// The bare HTTP/2 echo, which `bench` starts.
    #[command(hide = true)]
    EchoServer(server::echo_server::EchoServerArgs),
}

/// Which run, and where to.
#[derive(clap::Args)]
struct ShowArgs {
    /// Results of `perf bench --json`.
    run: PathBuf,
    /// Write a page with plots and tables to this file.
    #[arg(long)]
    html: Option<PathBuf>,
}

/// Runs what was asked for. With `security`, the nodes that are measured have these certificates, and so has the
/// generator; the bare echo stays without.
///
/// # Errors
/// In words: what did not start, answer or fit.
pub fn run(args: PerfArgs, security: net::TlsConfig) -> Result<(), String> {
    match args.command {
        PerfCommand::Bench(args) => bench::run(&args, security),
        PerfCommand::Compare(args) => report::compare::run(&args),
        PerfCommand::Versus(args) => versus::run(args, security),
        PerfCommand::Show(args) => {
            let run = report::Report::load(&args.run)?;
            match &args.html {
                Some(path) => bench::write(path, &report::html::render(&run)),
                None => {
                    print!("{}", run.render());
                    Ok(())
                }
            }
        }
        PerfCommand::EchoServer(args) => server::echo_server::run(&args),
    }
}
