//! Moves the Raft logs of a stopped node to another disk, or back.

use std::path::PathBuf;

use anyhow::{Result, ensure};
use serde_json::json;

use super::console::Console;

#[derive(clap::Args)]
pub(super) struct MoveLogsArgs {
    /// Data directory of the node.
    #[arg(long, env = "BASALT_DATA_DIR")]
    data_dir: PathBuf,
    /// An empty directory for the logs, or the data directory to move them back.
    #[arg(long)]
    to: PathBuf,
    /// Accept a destination without direct I/O, as `basalt serve` does with this flag.
    #[arg(long)]
    allow_buffered: bool,
}

/// Moves the logs, and prints the setting that the node then needs.
///
/// # Errors
/// See [`server::move_node_logs`].
pub(super) async fn run(args: MoveLogsArgs, console: &Console) -> Result<()> {
    ensure_owner(&args)?;
    executor::LogFile::allow_buffered(args.allow_buffered);
    let to = crate::config::log_dir_outside(&args.data_dir, &args.to)?;
    Box::pin(server::move_node_logs(&args.data_dir, to.as_deref())).await?;
    let text = match &to {
        Some(dir) => format!("the Raft logs are in {0}; set raft-engine.dir = \"{0}\"\n", dir.display()),
        None => "the Raft logs are in the data directory; remove raft-engine.dir\n".to_owned(),
    };
    console.result(&json!({ "log_dir": to.map(|dir| dir.display().to_string()) }), &text)
}

/// Refuses to create files that the node could not write, as `sudo` would.
fn ensure_owner(args: &MoveLogsArgs) -> Result<()> {
    use std::os::unix::fs::MetadataExt as _;
    if let (Ok(node), Ok(process)) = (args.data_dir.join("node.json").metadata(), std::fs::metadata("/proc/self")) {
        let user = node.uid();
        ensure!(user == process.uid(), "the node's files belong to user {user}; run this command as that user");
    }
    Ok(())
}
