//! Keeps a local cluster apart from the processes of an earlier start in its directory.

use std::fs::{File, TryLockError};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use super::size::{Size, member_name, node_name};

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Takes the lock, if the filesystem has locks. Each child still locks its own directory.
fn is_held_by_another(file: &File) -> bool {
    matches!(file.try_lock(), Err(TryLockError::WouldBlock))
}

/// Fails if another `basalt dev` runs in the directory. The lock lasts until the result is dropped.
pub(super) fn lock(data_dir: &Path) -> Result<File> {
    let name = data_dir.display();
    let directory = File::open(data_dir).with_context(|| format!("failed to open the data directory {name}"))?;
    ensure!(
        !is_held_by_another(&directory),
        "another cluster runs in {name}; stop it, or set --data-dir (DATA_DIR of `make run`)"
    );
    Ok(directory)
}

/// Waits for the children of a killed `basalt dev`, which exit after it. A new child reports a lock that outlasts `limit`.
pub(super) async fn wait_for_exits(data_dir: &Path, size: &Size, limit: Duration) {
    let end = executor::now() + limit;
    for name in (0..size.pds.into()).map(member_name).chain(size.nodes.iter().copied().map(node_name)) {
        let path = data_dir.join(name).join("LOCK");
        while File::open(&path).is_ok_and(|file| is_held_by_another(&file)) && executor::now() < end {
            executor::sleep(POLL_INTERVAL).await;
        }
    }
}
