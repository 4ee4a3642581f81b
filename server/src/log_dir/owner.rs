//! Decides whether a directory has a node's current logs, or is free to receive them.

use std::io::ErrorKind;
use std::path::{Component, Path, PathBuf};

use executor::fs::DirLock;
use executor::mounts::{self, UnfitPlace};

use crate::error::{LogDirError, io_error};
use crate::log_place::{OWNER_FILE, Owner};
use crate::{NodeError, NodeIdent};

/// The scratch file with which a move tries direct I/O.
pub(super) const PROBE_FILE: &str = "probe.tmp";

/// Locks `dir` if it has the current logs of the node. Creates no file in any other directory.
pub(super) async fn lock_own(ident: &NodeIdent, dir: &Path) -> Result<DirLock, NodeError> {
    check_own(ident, dir, Owner::load(dir).await?.as_ref())?;
    let lock = lock(dir).await?;
    // Another process may have changed it before the lock was taken.
    check_own(ident, dir, Owner::load(dir).await?.as_ref())?;
    Ok(lock)
}

pub(super) async fn lock(dir: &Path) -> Result<DirLock, NodeError> {
    executor::fs::lock_dir(dir).await.map_err(|source| match source.kind() {
        ErrorKind::WouldBlock => LogDirError::InUse { dir: dir.to_owned() }.into(),
        _ => io_error("lock", dir)(source),
    })
}

fn check_own(ident: &NodeIdent, dir: &Path, owner: Option<&Owner>) -> Result<(), LogDirError> {
    let Some(place) = &ident.logs else { return Ok(()) };
    let (dir, recorded) = (dir.to_owned(), place.path.clone());
    match owner {
        None => Err(LogDirError::Absent { dir, recorded }),
        Some(owner) if !is_of_store(owner, ident) => {
            Err(LogDirError::Foreign { dir, store: owner.store_id, cluster: owner.cluster_id, recorded })
        }
        Some(owner) if owner.id != place.id => Err(LogDirError::Superseded { dir, recorded }),
        Some(owner) if owner.saves < place.saves => Err(LogDirError::StaleLogs { dir }),
        // The owner's record is saved first, so a crash may leave it one ahead.
        Some(owner) if owner.saves > place.saves + 1 || owner.starts > ident.starts => {
            Err(LogDirError::StaleData { dir })
        }
        Some(_) => Ok(()),
    }
}

fn is_of_store(owner: &Owner, ident: &NodeIdent) -> bool {
    (owner.cluster_id, owner.store_id) == (ident.cluster_id, ident.store_id)
}

/// Returns the data directory that has used the logs in `dir` last, if it still needs them and is not `data_dir`.
pub(super) async fn other_user(dir: &Path, data_dir: &Path) -> Option<PathBuf> {
    let Owner { id, data_dir: last, .. } = Owner::load(dir).await.ok()??;
    let last = last?;
    let place = NodeIdent::load(&last).await.ok()??.logs?;
    let needs_them = place.id == id && resolve(&place.path).await == resolve(dir).await;
    (needs_them && resolve(&last).await != resolve(data_dir).await).then_some(last)
}

/// Returns whether `dir` is in one of the directories of `root` that the node deletes and scans.
fn is_managed(root: &Path, dir: &Path) -> bool {
    let top = dir.strip_prefix(root).ok().and_then(|rest| rest.iter().next()?.to_str());
    top.is_some_and(|top| top == "import" || top.starts_with("shard-"))
}

/// Returns the absolute form of `path` without links and `..`. Its last parts need not exist.
async fn resolve(path: &Path) -> PathBuf {
    let path = std::path::absolute(path).unwrap_or_default();
    if executor::io_kind() == executor::IoKind::Sim {
        return path;
    }
    let step = |mut resolved: PathBuf, part: Component<'_>| {
        if part == Component::ParentDir {
            resolved.pop();
        } else {
            resolved.push(part);
        }
        resolved.canonicalize().unwrap_or(resolved)
    };
    executor::blocking(executor::Class::Background, move || path.components().fold(PathBuf::new(), step)).await
}

/// Runs a check of [`mounts`] on `dir`. The simulator's disks are always mounted.
pub(super) async fn check_mount(dir: &Path, check: fn(&Path) -> Result<(), UnfitPlace>) -> Result<(), NodeError> {
    if executor::io_kind() == executor::IoKind::Sim {
        return Ok(());
    }
    let dir = dir.to_owned();
    let checked = executor::blocking(executor::Class::Background, move || check(&dir)).await;
    checked.map_err(|place| LogDirError::Unfit(place).into())
}

/// Checks that `dir` is on a mounted disk, and is absent or empty, or has only the copy that the last move has left.
pub(super) async fn check_free(data_dir: &Path, ident: Option<&NodeIdent>, dir: &Path) -> Result<(), NodeError> {
    let data_dir = std::path::absolute(data_dir).unwrap_or_default();
    for root in ident.and_then(NodeIdent::log_dir).into_iter().chain([data_dir.as_path()]) {
        if is_managed(root, dir) || is_managed(&resolve(root).await, &resolve(dir).await) {
            return Err(LogDirError::Reserved { dir: dir.to_owned() }.into());
        }
    }
    check_mount(dir, mounts::refuse_unmounted).await?;
    check_mount(dir, mounts::refuse_memory).await?;
    if !dir.starts_with(&data_dir) {
        check_mount(dir, mounts::refuse_empty_parent).await?;
    }
    if let Some(owner) = Owner::load(dir).await? {
        let unused = ident.and_then(|ident| ident.unused_logs.as_ref());
        if unused.is_some_and(|unused| unused.id == owner.id && unused.path == dir) {
            return Ok(());
        }
        return Err(LogDirError::Taken { dir: dir.to_owned(), store: owner.store_id, cluster: owner.cluster_id }.into());
    }
    let is_harmless = |name: &String| {
        ["lost+found", "LOCK", PROBE_FILE].contains(&name.as_str()) || name.strip_suffix(".tmp") == Some(OWNER_FILE)
    };
    match super::transfer::list(dir).await?.into_iter().find(|name| !is_harmless(name)) {
        Some(name) => Err(LogDirError::NotEmpty { dir: dir.to_owned(), name }.into()),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    const NODE: &str = r#"{"format":5,"level":2,"cluster_id":7,"store_id":1,"api":"V1","shards":1,"starts":3,
        "logs":{"path":"/fast","id":11,"saves":20},"unused_logs":{"path":"/old","id":12,"saves":9}}"#;
    const OWNER: &str = r#"{"format":1,"cluster_id":7,"store_id":1,"id":11,"starts":3,"saves":20}"#;

    fn check(from: &str, to: &str) -> Result<(), LogDirError> {
        let (ident, dir) = (NodeIdent::parse(NODE.as_bytes()).expect("valid"), Path::new("/fast"));
        assert_eq!(ident.log_dir(), Some(dir));
        check_own(&ident, dir, Some(&Owner::parse(dir, OWNER.replace(from, to).as_bytes())?))
    }

    #[test]
    fn stored_records_match_also_after_a_crash_between_their_writes() {
        for (from, to) in [("20", "20"), ("20", "21"), (":3", ":2")] {
            check(from, to).expect(to);
        }
    }

    #[test]
    fn each_mismatch_has_its_own_error() {
        assert_matches!(check(":7", ":8"), Err(LogDirError::Foreign { cluster: 8, .. }));
        assert_matches!(check("store_id\":1", "store_id\":2"), Err(LogDirError::Foreign { store: 2, .. }));
        assert_matches!(check("11", "12"), Err(LogDirError::Superseded { .. }));
        assert_matches!(check("20", "19"), Err(LogDirError::StaleLogs { .. }));
        assert_matches!(check("20", "22"), Err(LogDirError::StaleData { .. }));
        assert_matches!(check(":3", ":4"), Err(LogDirError::StaleData { .. }));
        assert_matches!(check("format\":1", "format\":2"), Err(LogDirError::Unreadable { .. }));
    }
}
