//! The `basalt` binary. Parses the command line, sets up logging and runs the selected role.

mod dev;
mod pd;
mod serve;

use std::io::Write as _;
use std::process::ExitCode;

use anyhow::Result;
use basalt::cli::{Cli, Command};
use basalt::ctl;

fn main() -> ExitCode {
    let cli = Cli::parse_or_exit();
    let removed_exit_code = match cli.as_ref().map(|cli| &cli.command) {
        Ok(Command::Serve(args)) => args.common.removed_exit_code,
        Ok(Command::Pd(args)) => args.common.removed_exit_code,
        _ => 1,
    };
    match cli.and_then(run) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            if let Some(usage) = error.downcast_ref::<clap::Error>() {
                usage.exit();
            }
            let reason = base::redact::text(base::redact::mode(), &basalt::error_chain(&error));
            // Standard error may be a closed pipe.
            drop(writeln!(std::io::stderr(), "basalt: {reason}"));
            if is_removal(&error) { removed_exit_code.into() } else { ExitCode::FAILURE }
        }
    }
}

fn is_removal(error: &anyhow::Error) -> bool {
    use ::pd::{GroupError, PdError};
    // A node passes its failure between cores as text.
    matches!(error.downcast_ref(), Some(PdError::Removed | PdError::Group(GroupError::Removed)))
        || error.to_string() == server::NodeError::Removed.to_string()
}

fn run(cli: Cli) -> Result<()> {
    // Certificates are public, and their keys get a mode of their own.
    if !matches!(cli.command, Command::Cert(_)) {
        basalt::file_modes::close_new_files();
    }
    // A server starts its log itself, once it has read its configuration.
    if !matches!(cli.command, Command::Serve(_) | Command::Pd(_)) {
        basalt::logging::init();
    }
    match cli.command {
        Command::Dev(args) => dev::run(args),
        Command::Serve(args) => serve::run(args),
        Command::Pd(args) => pd::run(args),
        Command::Ctl(args) => ctl::run(args, <Cli as clap::CommandFactory>::command),
        Command::Backup(args) => basalt::backup::run_backup(*args),
        Command::Restore(args) => basalt::backup::run_restore(*args),
        Command::Mirror(args) => basalt::mirror::run(*args),
        Command::Cert(args) => basalt::cert::run(args),
        Command::Perf(args) => {
            let (flush_at_bytes, backup) =
                (shard::ShardConfig::default().flush_at_bytes, server::BackupConfig::default());
            let early_flush_bytes = |bytes| shard::ShardConfig::default().early_flush_bytes(bytes);
            let shard =
                perf::ShardDefaults { flush_at_bytes, early_flush_bytes, backup_piece_bytes: backup.piece_bytes };
            perf::run(args.perf, args.security.config(), shard)
        }
    }
}
