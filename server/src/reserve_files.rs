//! Two files that hold disk space back for the time when the disk is full, even if another process has filled it.
//!
//! The node deletes `reserve` when the disk is exhausted, so that deletes, flushes and compactions can run. It deletes
//! `reserve-start` only while it opens its shards. That replaces a few files and takes almost no space for good, so
//! the node can create the file again, and restart any number of times with zero bytes free. A log directory on
//! another device has its own two files.

use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;

use crate::NodeConfig;

const RESERVE: &str = "reserve";
const START: &str = "reserve-start";
pub(crate) const NAMES: [&str; 2] = [RESERVE, START];

/// A shard's part of each file.
const SHARD_BYTES: u64 = 8 << 20;
/// The space to open a shard with thousands of SSTs, mostly for a new manifest.
const OPEN_BYTES: u64 = 2 << 20;
/// The space to open a small shard.
const OPEN_BYTES_MIN: u64 = 192 << 10;
/// The space for a flush and a compaction on a small disk.
const WORK_BYTES: u64 = 32 << 20;
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

fn shards(config: &NodeConfig) -> u64 {
    config.cores.max(1) as u64
}

/// Returns the size of the file `reserve`, for `reserve` bytes of reserved space.
pub(crate) fn reserve_bytes(config: &NodeConfig, reserve: u64) -> u64 {
    (reserve / 8).max(SHARD_BYTES * shards(config)).max(WORK_BYTES.min(reserve / 2))
}

/// Creates `reserve`, and gives `reserve-start` its full size. Returns false if the caller should retry.
pub(crate) async fn create_all(config: &NodeConfig, dir: &Path, reserve: u64) -> bool {
    remove(dir, START).await;
    create(dir, START, SHARD_BYTES * shards(config)).await && create(dir, RESERVE, reserve_bytes(config, reserve)).await
}

/// Deletes `reserve`, if it exists.
pub(crate) async fn release(dir: &Path) {
    if remove(dir, RESERVE).await {
        tracing::warn!(dir = %dir.display(), "deleted the reserve file because the disk is full");
    }
}

/// Frees the space to open the shards, or waits for it. Returns whether [`restore_after_start`] must follow.
pub(crate) async fn release_for_start(config: &NodeConfig, dir: &Path) -> bool {
    if free_bytes(dir).await >= SHARD_BYTES * shards(config) {
        return false;
    }
    base::rare::reached("start on a full disk");
    release(dir).await;
    remove(dir, START).await;
    let (needed_bytes, mut has_warned) = (OPEN_BYTES_MIN * shards(config), false);
    // Only an allocation tells whether there is space: a privileged process can use more than is reported as free.
    let probe = || executor::fs::allocate(dir.join(START), needed_bytes);
    while probe().await.is_err_and(|error| error.kind() == ErrorKind::StorageFull) {
        if !std::mem::replace(&mut has_warned, true) {
            let dir = dir.display();
            tracing::warn!(%dir, needed_bytes, "waiting for disk space to start; free some outside that directory");
        }
        executor::sleep(RETRY_INTERVAL).await;
    }
    remove(dir, START).await;
    true
}

/// Creates `reserve-start` again. Leaves up to half of the free space for emptying the disk.
pub(crate) async fn restore_after_start(config: &NodeConfig, dir: &Path) {
    let (free, shards) = (free_bytes(dir).await, shards(config));
    let bytes = (free / 2).clamp(OPEN_BYTES * shards, SHARD_BYTES * shards).min(free - free / 64);
    if bytes > 0 {
        create(dir, START, bytes).await;
    }
}

/// Returns the free space, or the maximum if it is unknown.
async fn free_bytes(dir: &Path) -> u64 {
    executor::fs::disk_space(dir).await.map_or(u64::MAX, |(_, free)| free)
}

/// Creates a file unless it exists. Returns false if a retry may succeed.
async fn create(dir: &Path, file: &str, bytes: u64) -> bool {
    match executor::fs::allocate(dir.join(file), bytes).await {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => {
            tracing::warn!(%error, file, "failed to create the reserve file; a full disk may keep this node from starting");
            error.kind() == ErrorKind::Unsupported
        }
        _ => true,
    }
}

/// Returns whether the file was deleted.
async fn remove(dir: &Path, file: &str) -> bool {
    let removed = executor::fs::remove_file(dir.join(file)).await;
    if let Err(error) = &removed
        && error.kind() != ErrorKind::NotFound
    {
        tracing::warn!(%error, file, "failed to delete the reserve file");
    }
    removed.is_ok()
}
