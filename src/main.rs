//! `basalt`: the one binary. It reads the command line, wires the crates together and handles signals.

mod allocator;
mod dev;
mod pd;
mod serve;

use std::process::ExitCode;

use basalt::{ctl, security};
use clap::{Parser, Subcommand};
use tracing_appender::non_blocking::{NonBlockingBuilder, WorkerGuard};
use tracing_subscriber::fmt::writer::BoxMakeWriter;

/// Lines of PD's log that may wait to be written. More are dropped.
const LOG_LINES_MAX: usize = 16_384;

#[derive(Parser)]
#[command(name = "basalt", version, about = "A distributed, transactional key-value store that speaks TiKV's protocol")]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Start a whole cluster on this machine: a placement driver and nodes, each a process of its own.
    Dev(dev::DevArgs),
    /// Run one node.
    Serve(serve::ServeArgs),
    /// Run a placement driver.
    Pd(pd::PdArgs),
    /// Look into a running cluster: stores, regions, get, put, scan. Look for damage in a stopped node's folder.
    Ctl(ctl::CtlArgs),
    /// Measure a cluster and this machine.
    Perf(PerfArgs),
}

#[derive(clap::Args)]
struct PerfArgs {
    #[command(flatten)]
    security: security::SecurityArgs,
    #[command(flatten)]
    perf: perf::PerfArgs,
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    let log_thread = init_logs(&cli.command);
    let result = match cli.command {
        Command::Dev(args) => dev::run(args),
        Command::Serve(args) => serve::run(args),
        Command::Pd(args) => pd::run(args),
        Command::Ctl(args) => ctl::run(args),
        Command::Perf(args) => perf::run(args.perf, args.security.config()).map_err(Into::into),
    };
    // Queued lines come before the last words.
    drop(log_thread);
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("basalt: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Logs go to standard error: `BASALT_LOG` says which (default `info`), `BASALT_LOG_FORMAT=json` how.
///
/// PD's are written by a thread of their own, which lives as long as the returned guard: a member must be able to hand its
/// leadership over while the disk under its log hangs.
fn init_logs(command: &Command) -> Option<WorkerGuard> {
    let (writer, guard) = if matches!(command, Command::Pd(_)) {
        let queue = NonBlockingBuilder::default().buffered_lines_limit(LOG_LINES_MAX).thread_name("log");
        let (writer, guard) = queue.finish(std::io::stderr());
        (BoxMakeWriter::new(writer), Some(guard))
    } else {
        (BoxMakeWriter::new(std::io::stderr), None)
    };
    let filter = tracing_subscriber::EnvFilter::try_from_env("BASALT_LOG")
        .unwrap_or_else(|_| tracing_subscriber::EnvFilter::new("info"));
    // A log that nobody reads any more is no reason to stop: the subscriber would say so on standard error, and panic.
    let builder = tracing_subscriber::fmt().with_env_filter(filter).with_writer(writer).log_internal_errors(false);
    if std::env::var("BASALT_LOG_FORMAT").is_ok_and(|format| format == "json") {
        builder.json().init();
    } else {
        builder.with_ansi(false).init();
    }
    guard
}
