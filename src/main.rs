//! `basalt`: the one binary. It reads the command line, wires the crates together and handles signals.

mod allocator;
mod dev;
mod pd;
mod serve;

use std::process::ExitCode;

use anyhow::{Result, anyhow};
use basalt::cli::{Cli, Command};
use basalt::ctl;
use tracing_appender::non_blocking::{NonBlockingBuilder, WorkerGuard};
use tracing_subscriber::fmt::writer::BoxMakeWriter;

/// Lines of PD's log that may wait to be written. More are dropped.
const LOG_LINES_MAX: usize = 16_384;

fn main() -> ExitCode {
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("basalt: {}", basalt::error_chain(&error));
            ExitCode::FAILURE
        }
    }
}

fn run() -> Result<()> {
    let cli = Cli::parse_or_exit()?;
    // Dropping the guard flushes the queued log lines, before `main` prints an error.
    let _log_guard = init_logs(&cli.command);
    match cli.command {
        Command::Dev(args) => dev::run(args),
        Command::Serve(args) => serve::run(args),
        Command::Pd(args) => pd::run(args),
        Command::Ctl(args) => ctl::run(args),
        Command::Perf(args) => perf::run(args.perf, args.security.config()).map_err(|error| anyhow!(error)),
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
