//! The `basalt` binary. Parses the command line, sets up logging and runs the selected role.

mod allocator;
mod dev;
mod pd;
mod serve;

use std::process::ExitCode;

use anyhow::Result;
use basalt::cli::{Cli, Command};
use basalt::ctl;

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
    // Dropping the guard flushes the queued log lines, before `main` prints an error. Only PD queues its log lines: a
    // member must be able to transfer its leadership while the disk under standard error hangs.
    let (log_filter, _log_guard) = basalt::logging::init(matches!(cli.command, Command::Pd(_)));
    match cli.command {
        Command::Dev(args) => dev::run(args),
        Command::Serve(args) => serve::run(args, log_filter),
        Command::Pd(args) => pd::run(args),
        Command::Ctl(args) => ctl::run(args),
        Command::Backup(args) => basalt::backup::run_backup(*args),
        Command::Restore(args) => basalt::backup::run_restore(*args),
        Command::Perf(args) => perf::run(args.perf, args.security.config()),
    }
}
