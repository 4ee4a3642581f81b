//! `basalt backup`, its subcommands, and `basalt restore`. The crate `backup` has their logic.

pub(crate) mod args;
mod log;
pub(crate) mod progress;
pub(crate) mod protections;
mod report;
mod verify;

use std::sync::{Arc, mpsc};
use std::time::Duration;

use anyhow::Result;
use executor::{CoresConfig, IoChoice};

use args::BackupCommand;
pub use args::{BackupArgs, RestoreArgs};
use progress::Display;
use report::Report;

/// Makes or verifies a backup, and prints its summary.
///
/// # Errors
/// An argument is invalid, or the backup could not be finished or is damaged.
pub fn run_backup(args: BackupArgs) -> Result<()> {
    run(args, async |args| {
        let display = Display::new();
        if let Some(BackupCommand::Log(command)) = &args.command {
            return Box::pin(log::run(command, display)).await;
        }
        if let Some(BackupCommand::Verify(args)) = &args.command {
            return Box::pin(verify::run(args, display)).await;
        }
        let (options, archive) = (args.options()?, args.storage.open().await?);
        let cluster = args.cluster.connect().await?;
        args.storage.check_key(&cluster, args.allow_plaintext).await?;
        let summary = backup::back_up(&cluster, &archive, &options, &display).await?;
        Report::new("backed up", &summary, display.finish()).print(args.storage.json)
    })
}

/// Restores a backup, and prints its summary.
///
/// # Errors
/// An argument is invalid, the backup is damaged, the range is not empty, or the restore could not be finished.
pub fn run_restore(args: RestoreArgs) -> Result<()> {
    run(args, async |args| {
        let display = Display::new();
        let (options, archive) = (args.options()?, args.storage.open().await?);
        let (point, cluster) = (args.point_in_time(&archive).await?, args.cluster.connect().await?);
        let summary = backup::restore(&cluster, &archive, point.as_ref(), &options, &display).await?;
        Report::of_restore(&summary, display.finish()).print(args.storage.json)
    })
}

/// Runs a command on one core, with a blocking pool for all CPUs.
pub(crate) fn run<A: Send + Sync + 'static>(
    args: A,
    command: impl AsyncFn(&A) -> Result<()> + Send + Sync + 'static,
) -> Result<()> {
    let (pool_threads, (sender, result)) = (Some(args::threads()), mpsc::channel());
    let config = CoresConfig {
        cores: 1,
        io: IoChoice::Epoll,
        pin: false,
        pool_threads,
        idle_spin: Duration::ZERO,
        ..Default::default()
    };
    let shared = Arc::new((command, args, sender));
    // This thread would log only that the core starts.
    let _quiet = tracing::subscriber::set_default(tracing::subscriber::NoSubscriber::new());
    executor::run_cores(config, move |_| {
        let shared = shared.clone();
        Box::pin(async move {
            let (command, args, sender) = &*shared;
            drop(sender.send(command(args).await));
        })
    })?;
    result.try_recv()?
}
