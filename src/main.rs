//! The `basalt` binary. Parses the command line, sets up logging and runs the selected role.

mod allocator;
mod dev;
mod pd;
mod serve;

use std::process::ExitCode;

use anyhow::Result;
use basalt::cli::{Cli, Command};
use basalt::ctl;
use tracing_appender::non_blocking::{NonBlockingBuilder, WorkerGuard};
use tracing_subscriber::fmt::writer::BoxMakeWriter;

/// Capacity of PD's log queue. Further lines are dropped while it is full.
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
        Command::Perf(args) => perf::run(args.perf, args.security.config()),
    }
}

/// Logs to standard error. `BASALT_LOG` sets the filter (default `info`), and `BASALT_LOG_FORMAT=json` selects JSON.
///
/// PD logs through a dedicated thread, which lives as long as the returned guard. A PD member must be able to transfer
/// its leadership while the disk under standard error hangs.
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
    // Ignore write errors, such as a closed pipe: the subscriber would report them on standard error and panic.
    let builder = tracing_subscriber::fmt().with_env_filter(filter).with_writer(writer).log_internal_errors(false);
    if std::env::var("BASALT_LOG_FORMAT").is_ok_and(|format| format == "json") {
        builder.json().init();
    } else {
        builder.with_ansi(false).init();
    }
    guard
}
