//! The place of a node's Raft logs: its data directory, or a *log directory* (`raft-engine.dir`).
//!
//! `node.json` says where the logs are, and the configuration only where they should be. A log directory has a record
//! of its [owner](owner). The two must match before a shard opens, because an empty log would forget votes.

mod owner;
mod transfer;

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use executor::fs::DirLock;
use shard::ShardConfig;

use crate::error::LogDirError;
use crate::ident::IdentFile;
use crate::{Node, NodeConfig, NodeError, NodeIdent};

/// The logs of a locked data directory, which have been found where `node.json` says.
pub(crate) struct Logs {
    /// Keeps other processes out of the log directory.
    lock: Option<DirLock>,
}

impl Logs {
    /// Checks and locks the recorded log directory, if there is one. A refusal changes no file.
    pub(crate) async fn find(ident: Option<&NodeIdent>) -> Result<Logs, NodeError> {
        let Some((ident, dir)) = ident.and_then(|ident| Some((ident, ident.log_dir()?))) else {
            return Ok(Logs { lock: None });
        };
        Ok(Logs { lock: Some(owner::lock_own(ident, dir).await?) })
    }

    /// Like [`find`](Self::find), but accepts and records `wanted` if the logs are there now, as after a change of the
    /// mount point. Unless `may_move` is set, they must then be there.
    pub(crate) async fn find_at(data_dir: &Path, wanted: Option<&Path>, may_move: bool) -> Result<Logs, NodeError> {
        let ident = NodeIdent::load(data_dir).await?;
        if let (Some(ident), Some(wanted)) = (&ident, wanted)
            && ident.log_dir().is_some_and(|recorded| recorded != wanted)
        {
            match owner::lock_own(ident, wanted).await {
                Ok(lock) => {
                    transfer::all_log_files(ident, wanted).await?;
                    let path = wanted.to_owned();
                    let rename = move |ident: &mut NodeIdent| ident.rename_log_dir(path);
                    IdentFile::new(data_dir.to_owned()).update(rename).await?;
                    return Ok(Logs { lock: Some(lock) });
                }
                Err(NodeError::LogDir(LogDirError::Absent { .. })) if may_move => {}
                Err(NodeError::LogDir(LogDirError::Superseded { .. })) if may_move => {}
                Err(error) => return Err(error),
            }
        }
        Logs::find(ident.as_ref()).await
    }

    /// Finds the logs of a starting node.
    pub(crate) async fn find_for_start(config: &NodeConfig) -> Result<Logs, NodeError> {
        Logs::find_at(&config.data_dir, config.log_dir.wanted(&config.data_dir), config.log_dir.may_move).await
    }

    /// Sets up the log directory of a new node, or moves the logs if the configuration allows it. Call it once PD has
    /// shown that the data directory is no stale copy, and before the shards open.
    pub(crate) async fn settle(&mut self, node: &Node, ident: &mut NodeIdent) -> Result<(), NodeError> {
        let (data_dir, wanted) = (&node.config.data_dir, node.config.log_dir.wanted(&node.config.data_dir));
        if is_move_due(&node.config, Some(&*ident)).await? {
            let before = ident.log_dir().map(Path::to_owned);
            let moved = transfer::move_logs(data_dir, &node.ident_file, &mut self.lock, wanted).await;
            *ident = NodeIdent::load_existing(data_dir).await?;
            match moved {
                // A full disk must not prevent a start.
                Err(NodeError::Io { what, source })
                    if source.kind() == ErrorKind::StorageFull
                        && ident.shards > 0
                        && ident.log_dir() == before.as_deref() =>
                {
                    tracing::warn!("{what}: {source}; the Raft logs stay where they are until the next start");
                }
                moved => moved?,
            }
        } else if ident.log_dir() != wanted {
            tracing::warn!("{}", mismatch(data_dir, ident, wanted));
        }
        if let Err(error) = transfer::delete_unused(data_dir, &node.ident_file).await {
            tracing::warn!(%error, "failed to delete an unused copy of the Raft logs; the next start tries again");
        } else if let Err(error) = transfer::check_no_strays(data_dir, ident).await {
            tracing::warn!("{error}");
        }
        // As for the data directory, only the end of the process may release the lock.
        if executor::io_kind() != executor::IoKind::Sim {
            std::mem::forget(self.lock.take());
        }
        Ok(())
    }
}

/// Refuses a start whose logs would stay in memory, or whose move would fail, before the start changes any file.
pub(crate) async fn check_destination(config: &NodeConfig) -> Result<(), NodeError> {
    let ident = NodeIdent::load(&config.data_dir).await?;
    match config.log_dir.wanted(&config.data_dir) {
        Some(dir) if is_move_due(config, ident.as_ref()).await? => {
            owner::check_free(&config.data_dir, ident.as_ref(), dir).await
        }
        None if config.log_dir.may_move => Ok(()),
        _ => match ident.as_ref().and_then(NodeIdent::log_dir) {
            Some(dir) => owner::check_mount(dir, executor::mounts::refuse_memory).await,
            None => Ok(()),
        },
    }
}

/// Refuses a copy of a data directory that still names the logs of the original, which a repair would change.
pub(crate) async fn refuse_copy(data_dir: &Path, ident: &NodeIdent) -> Result<(), NodeError> {
    let Some(dir) = ident.log_dir() else { return Ok(()) };
    match owner::other_user(dir, data_dir).await {
        Some(original) => Err(LogDirError::OfOriginal { dir: dir.to_owned(), original }.into()),
        None => Ok(()),
    }
}

/// Returns whether this start puts the logs in another place. A node without shards needs no permission.
async fn is_move_due(config: &NodeConfig, ident: Option<&NodeIdent>) -> Result<bool, NodeError> {
    let Some(ident) = ident else { return Ok(true) };
    let is_misplaced = ident.log_dir() != config.log_dir.wanted(&config.data_dir);
    let root = ident.log_root(&config.data_dir);
    Ok(is_misplaced && (config.log_dir.may_move || (ident.shards == 0 && transfer::log_files(root).await?.is_empty())))
}

fn mismatch(data_dir: &Path, ident: &NodeIdent, wanted: Option<&Path>) -> String {
    let key = wanted.map_or("not set".to_owned(), |dir| dir.display().to_string());
    format!(
        "raft-engine.dir is {key}, but this node's Raft logs are in {} and stay there; to move them, restart with \
         basalt.move-raft-logs = true, or stop the node and run `basalt ctl move-logs`",
        ident.log_root(data_dir).join("shard-*/log").display()
    )
}

/// Returns the log directory if it is on another device than the data directory.
pub(crate) async fn separate_disk(node: &Node, ident: &NodeIdent) -> Option<PathBuf> {
    let dir = ident.log_dir()?.to_owned();
    let (source, data_dir, log_dir) = (node.source.clone(), node.config.data_dir.clone(), dir.clone());
    let compare = move || source.is_same_device(&data_dir, &log_dir);
    if executor::blocking(executor::Class::Background, compare).await {
        let dir = dir.display();
        tracing::warn!(%dir, "the Raft logs are on the data's file system; check that their disk is mounted");
        return None;
    }
    Some(dir)
}

/// Returns the configuration of the shards. On a disk of their own, the logs keep only as much for lagging followers as
/// fits into half of it, so that a stopped follower cannot fill it.
pub(crate) async fn shard_config(node: &Node, shards: usize) -> ShardConfig {
    let mut config = node.config.shard.clone();
    let Some(dir) = node.log_disk.get() else { return config };
    let Ok((capacity, _)) = executor::fs::disk_space(dir).await else { return config };
    let fitting = (capacity / 2 / shards.max(1) as u64).saturating_sub(config.replay_cap_bytes);
    if fitting < config.log_retention_bytes {
        tracing::warn!(
            capacity,
            retention_bytes = fitting,
            "the Raft logs' disk is small, so basalt.log-retention is lowered"
        );
        config.log_retention_bytes = fitting;
    }
    config
}

/// Moves the Raft logs of a stopped node into the absolute path `to`, or else into its data directory. A move that was
/// interrupted has lost nothing, and can be repeated.
///
/// # Errors
/// Returns [`NodeError`] if the node runs, its logs are missing or outdated, or `to` is not free.
pub async fn move_node_logs(data_dir: &Path, to: Option<&Path>) -> Result<(), NodeError> {
    NodeIdent::load_existing(data_dir).await?;
    let _lock = executor::fs::lock_dir(data_dir).await.map_err(|error| crate::error::lock_error(data_dir, error))?;
    let (mut logs, file) = (Logs::find_at(data_dir, to, true).await?, IdentFile::new(data_dir.to_owned()));
    let ident = NodeIdent::load_existing(data_dir).await?;
    transfer::all_log_files(&ident, ident.log_root(data_dir)).await?;
    if ident.log_dir() != to {
        transfer::move_logs(data_dir, &file, &mut logs.lock, to).await?;
    }
    transfer::delete_unused(data_dir, &file).await
}
