//! Tells whose data a directory holds, without changing it.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};

use super::Role;

/// Paths in the data directories of TiKV and of the stock PD, which Basalt never creates.
const FOREIGN: [(&str, &str); 7] = [
    ("TiKV", "db/CURRENT"),
    ("TiKV", "raft/CURRENT"),
    ("TiKV", "raft-engine"),
    ("TiKV", "tablets"),
    ("TiKV", "last_tikv.toml"),
    ("the stock PD", "member/snap"),
    ("the stock PD", "region-meta"),
];

impl Role {
    /// Returns whether the role has started in `data_dir` before.
    pub fn has_data_in(self, data_dir: &Path) -> bool {
        data_dir.join(if self == Role::Node { "node.json" } else { "image" }).exists()
    }
}

/// Returns the absolute form of `log_dir`, or `None` if it is the data directory.
pub fn log_dir_outside(data_dir: &Path, log_dir: &Path) -> Result<Option<PathBuf>> {
    let absolute = |dir: &Path| std::path::absolute(dir).with_context(|| format!("invalid path {}", dir.display()));
    let (data_dir, log_dir) = (absolute(data_dir)?, absolute(log_dir)?);
    ensure!(log_dir.to_str().is_some(), "the path {} is not UTF-8", log_dir.display());
    let is_alias = data_dir.canonicalize().is_ok_and(|data| log_dir.canonicalize().is_ok_and(|logs| logs == data));
    Ok((log_dir != data_dir && !is_alias).then_some(log_dir))
}

/// Fails if `data_dir` belongs to TiKV or the stock PD. A start there would look like the loss of all data.
pub fn refuse_foreign_data(data_dir: &Path) -> Result<()> {
    // A new node may have a mount point for its `raft-engine.dir` where TiKV has its logs.
    let is_mount_point = |path: &str| {
        let is_harmless = |entry: std::fs::DirEntry| entry.file_name() == "lost+found";
        path == "raft-engine" && data_dir.join(path).read_dir().is_ok_and(|entries| entries.flatten().all(is_harmless))
    };
    if let Some((owner, path)) = FOREIGN.iter().find(|(_, path)| data_dir.join(path).exists() && !is_mount_point(path))
    {
        bail!(
            "{} is a data directory of {owner} (it has {path}), which Basalt cannot open and has not changed; use an \
             empty directory, and see \"Migrating from TiKV\" in docs/migrating.md",
            data_dir.display()
        );
    }
    Ok(())
}
