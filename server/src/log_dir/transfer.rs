//! Moves the logs of closed shards between the data directory and log directories.
//!
//! ```text
//!  destination recorded as unused ─▶ claimed ─▶ logs copied ─▶ node.json names it ─▶ source deleted
//! ```
//!
//! Only the fourth step, which is atomic, changes which copy counts. [`delete_unused`] deletes the other copy.
//! It deletes only what `node.json` records as such: logs that were put somewhere by hand may be the only ones.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use base::ShardId;
use executor::fs::DirLock;
use executor::{LogFile, LogSync};

use super::owner::{self, PROBE_FILE};
use crate::error::{LogDirError, io_error};
use crate::ident::IdentFile;
use crate::log_place::{LogPlace, OWNER_FILE, Owner};
use crate::{NodeError, NodeIdent};

/// Copies the logs into `to`, or else into the data directory, and switches to the copy. `lock` follows the logs.
pub(super) async fn move_logs(
    data_dir: &Path,
    file: &IdentFile,
    lock: &mut Option<DirLock>,
    to: Option<&Path>,
) -> Result<(), NodeError> {
    let ident = NodeIdent::load_existing(data_dir).await?;
    if let Some(dir) = to {
        owner::check_free(data_dir, Some(&ident), dir).await?;
    }
    let files = all_log_files(&ident, ident.log_root(data_dir)).await?;
    delete_unused(data_dir, file).await?;
    if to.is_none() {
        check_no_strays(data_dir, &ident).await?;
        file.update(|ident| ident.unused_local_logs = true).await?;
    }
    let place = to.map(|dir| LogPlace { path: dir.to_owned(), id: executor::with_rng(base::Prng::next_u64), saves: 0 });
    let (from, root) = (ident.log_root(data_dir), to.unwrap_or(data_dir));
    tracing::info!(from = %from.display(), to = %root.display(), files = files.len(), "moving the Raft logs");
    let new_lock = match &place {
        Some(place) => Some(claim(data_dir, file, place).await?),
        None => None,
    };
    if let Err(error) = copy(from, root, &files).await {
        // The copy may have filled the disk. If this fails too, the next start deletes it.
        let _ = delete_logs(root).await;
        return Err(error);
    }
    let leaves_local_logs = ident.logs.is_none() && !files.is_empty();
    let switch = move |ident: &mut NodeIdent| {
        ident.switch_logs(place);
        ident.unused_local_logs = leaves_local_logs;
    };
    file.update(switch).await?;
    *lock = new_lock;
    if !files.is_empty() {
        base::rare::reached("Raft logs moved");
    }
    Ok(())
}

/// Makes a free directory the node's own.
async fn claim(data_dir: &Path, file: &IdentFile, place: &LogPlace) -> Result<DirLock, NodeError> {
    let dir = &place.path;
    executor::fs::create_dir_all(dir).await.map_err(io_error("create", dir))?;
    let lock = owner::lock(dir).await?;
    owner::check_free(data_dir, None, dir).await?;
    let probe = dir.join(PROBE_FILE);
    remove_file(&probe).await?;
    LogFile::create(&probe, 4096, LogSync::Fdatasync).await.map_err(io_error("write a log file in", dir))?;
    remove_file(&probe).await?;
    let unused = place.clone();
    let ident = file.update(move |ident| ident.unused_logs = Some(unused)).await?;
    Owner::new((ident.cluster_id, ident.store_id), ident.starts, data_dir, place).store(dir).await?;
    Ok(lock)
}

async fn copy(from: &Path, to: &Path, files: &[PathBuf]) -> Result<(), NodeError> {
    for name in files {
        let (source, target) = (from.join(name), to.join(name));
        let dir = target.parent().unwrap_or(to);
        executor::fs::create_dir_all(dir).await.map_err(io_error("create", dir))?;
        let bytes = executor::fs::read(&source).await.map_err(io_error("read", &source))?;
        executor::fs::write_atomic_owned(&target, bytes).await.map_err(io_error("write", &target))?;
    }
    Ok(())
}

/// Deletes the copies that do not count. The caller must have found the logs that do.
pub(super) async fn delete_unused(data_dir: &Path, file: &IdentFile) -> Result<(), NodeError> {
    let ident = NodeIdent::load_existing(data_dir).await?;
    let has_local_copy = ident.logs.is_some() && ident.unused_local_logs;
    if !has_local_copy && ident.unused_logs.is_none() {
        return Ok(());
    }
    // A process that was killed may have left the switch visible, but not durable.
    file.update(|_| {}).await?;
    if has_local_copy {
        delete_logs(data_dir).await?;
        file.update(|ident| ident.unused_local_logs = false).await?;
    }
    let Some(LogPlace { path: dir, id, .. }) = &ident.unused_logs else { return Ok(()) };
    if let Some(original) = owner::other_user(dir, data_dir).await {
        let (dir, original) = (dir.display(), original.display());
        tracing::warn!("the Raft logs in {dir} were copied but not deleted, because {original} still needs them");
    } else if Owner::load(dir).await?.is_some_and(|owner| owner.id == *id) {
        let _lock = owner::lock(dir).await?;
        for shard in shard_names(dir).await? {
            executor::fs::remove_dir_all(dir.join(shard)).await.map_err(io_error("delete the logs in", dir))?;
        }
        for name in crate::reserve_files::NAMES.into_iter().chain([OWNER_FILE]) {
            remove_file(&dir.join(name)).await?;
        }
    }
    file.update(|ident| ident.unused_logs = None).await.map(drop)
}

/// Empties the shards' log directories in `root`. They stay, because they may be mount points or links.
async fn delete_logs(root: &Path) -> Result<(), NodeError> {
    for shard in shard_names(root).await? {
        let dir = root.join(shard).join("log");
        // Removing this file syncs the directory, and with it the removals of a process that was killed.
        let _ = executor::fs::write_atomic(dir.join(PROBE_FILE), &[]).await;
        for name in list(&dir).await?.iter().filter(|name| name.contains(".raftlog") || name.starts_with(PROBE_FILE)) {
            remove_file(&dir.join(name)).await?;
        }
    }
    Ok(())
}

/// Fails if the data directory has log files although the logs are in a log directory.
pub(super) async fn check_no_strays(data_dir: &Path, ident: &NodeIdent) -> Result<(), NodeError> {
    let Some(dir) = ident.log_dir() else { return Ok(()) };
    match log_files(data_dir).await?.first() {
        Some(name) => Err(LogDirError::Stray { path: data_dir.join(name), dir: dir.to_owned() }.into()),
        None => Ok(()),
    }
}

/// Like [`log_files`], but fails if a shard that has had a log has none in `root`.
pub(super) async fn all_log_files(ident: &NodeIdent, root: &Path) -> Result<Vec<PathBuf>, NodeError> {
    let files = log_files(root).await?;
    for shard in (0..ident.shards).map(ShardId).filter(|shard| ident.mark(*shard).log > 0) {
        let path = crate::shard_dir(root, shard).join("log");
        if !files.iter().any(|name| root.join(name).starts_with(&path)) {
            return Err(NodeError::Missing { path });
        }
    }
    Ok(files)
}

/// Returns the log files of all shards in `root`, relative to it.
pub(super) async fn log_files(root: &Path) -> Result<Vec<PathBuf>, NodeError> {
    let mut files = Vec::new();
    for shard in shard_names(root).await? {
        let dir = Path::new(&shard).join("log");
        let names = list(&root.join(&dir)).await?;
        files.extend(names.iter().filter(|name| name.ends_with(".raftlog")).map(|name| dir.join(name)));
    }
    Ok(files)
}

async fn shard_names(root: &Path) -> Result<Vec<String>, NodeError> {
    let is_shard = |name: &String| name.strip_prefix("shard-").is_some_and(|number| number.parse::<u32>().is_ok());
    Ok(list(root).await?.into_iter().filter(is_shard).collect())
}

/// Returns no names if `dir` is absent.
pub(super) async fn list(dir: &Path) -> Result<Vec<String>, NodeError> {
    match executor::fs::read_dir(dir).await {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        names => names.map_err(io_error("read", dir)),
    }
}

async fn remove_file(path: &Path) -> Result<(), NodeError> {
    match executor::fs::remove_file(path).await {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed.map_err(io_error("delete", path)),
    }
}
