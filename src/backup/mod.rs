//! `basalt backup`, its subcommands, and `basalt restore`. The crate `backup` has their logic.

mod args;
mod log;
mod progress;
mod report;

use anyhow::Result;
use executor::{IoChoice, run_one};

use args::BackupCommand;
pub use args::{BackupArgs, RestoreArgs};
use progress::Display;
use report::Report;

/// Makes or verifies a backup, and prints its summary.
///
/// # Errors
/// An argument is invalid, or the backup could not be finished or is damaged.
pub fn run_backup(args: BackupArgs) -> Result<()> {
    run_one(IoChoice::Epoll, async move || {
        let display = Display::new();
        if let Some(BackupCommand::Log(command)) = &args.command {
            return Box::pin(log::run(command, display)).await;
        }
        if let Some(BackupCommand::Verify(storage)) = &args.command {
            let summary = backup::verify(&storage.open().await?, &display).await?;
            return Report::new("verified", &summary, display.finish()).print(storage.json);
        }
        let (options, archive) = (args.options()?, args.storage.open().await?);
        let cluster = args.cluster.connect().await?;
        let summary = Box::pin(backup::back_up(&cluster, &archive, &options, &display)).await?;
        Report::new("backed up", &summary, display.finish()).print(args.storage.json)
    })
}

/// Restores a backup, and prints its summary.
///
/// # Errors
/// An argument is invalid, the backup is damaged, the range is not empty, or the restore could not be finished.
pub fn run_restore(args: RestoreArgs) -> Result<()> {
    run_one(IoChoice::Epoll, async move || {
        let display = Display::new();
        let (options, archive) = (args.options()?, args.storage.open().await?);
        let (point, cluster) = (args.point_in_time(&archive).await?, args.cluster.connect().await?);
        let summary = Box::pin(backup::restore(&cluster, &archive, point.as_ref(), &options, &display)).await?;
        Report::of_restore(&summary, display.finish()).print(args.storage.json)
    })
}
