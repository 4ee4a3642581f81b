//! A node's encryption at rest: loading and removing its keys, and reporting how much is still plain text.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::rc::Rc;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use base::CoreId;
use base::metrics::{Samples, Value};
use encryption::{Encryption, KeyError, KeyId, Method};
use executor::Class;
use shard::CoreHost;

use crate::{Node, NodeError, NodeIdent, shard_dir};

/// The shortest pause between two scans of the files.
const SCAN_INTERVAL: Duration = Duration::from_secs(2);
/// The pause is also at least this many times as long as the last scan, which visits every SST, up to a second
/// for each GiB. A slow scan of few files has only waited for a busy machine.
const SCAN_PAUSE_FACTOR: u32 = 200;
/// The same after an attempt to remove keys, which is rare and mostly waits for syncs.
const REMOVAL_PAUSE_FACTOR: u32 = 10;

/// The state of encryption, as shown by `/status`.
#[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
pub struct EncryptionReport {
    /// The method for new data.
    pub method: Method,
    /// The size of the files with user data in plain text. Absent until they have been scanned, and on a node that has
    /// never been encrypted.
    pub plain_bytes: Option<u64>,
    /// The data keys, oldest first.
    pub keys: Vec<KeyReport>,
}

/// A data key.
#[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
#[allow(missing_docs, reason = "most field names say it all")]
pub struct KeyReport {
    pub id: String,
    pub method: Method,
    /// Unix time in seconds.
    pub created_at_s: u64,
    /// The size of the files under this key, without the Raft logs.
    pub bytes: u64,
    /// Whether its data is being rewritten.
    #[serde(default)]
    pub is_retired: bool,
}

base::metrics! {
    pub(crate) const ENCRYPTION_METRICS("basalt_encryption_", []) = |report: EncryptionReport| {
        Gauge info["method"] "Always 1. The label is the method for new data."
            = Samples::labelled([([report.method.to_string()], 1)]);
        Gauge data_keys "Data keys of the node." = report.keys.len() as u64;
        Gauge retired_data_keys "Retired data keys that some data of the node still needs."
            = report.keys.iter().filter(|key| key.is_retired).count() as u64;
        Gauge plain_bytes "Bytes of files with user data in plain text. Absent on a node without data keys."
            = Samples(Vec::from_iter(report.plain_bytes.map(|bytes| (Vec::new(), Value::Integer(bytes)))));
    }
}

/// Reads the keys of a locked data directory. Changes no file.
pub(crate) async fn load_keys(data_dir: &Path, encryption: &Encryption) -> Result<(), NodeError> {
    encryption.load(data_dir).await?;
    if !encryption.has_keys() && NodeIdent::load(data_dir).await?.is_some_and(|ident| ident.is_encrypted()) {
        return Err(KeyError::Missing { dir: data_dir.to_owned() }.into());
    }
    Ok(())
}

/// Rotates the data key, scans the files and removes unused keys, until the node stops.
pub(crate) async fn run(node: Arc<Node>, host: Rc<CoreHost>) {
    let (encryption, dir) = (node.config.encryption(), &node.config.data_dir);
    let scan = async {
        let (mut has_warned, mut removal_fails) = (false, false);
        while encryption.has_keys() {
            let (started, source, dir) = (executor::now(), node.source.clone(), dir.clone());
            let usage = executor::blocking(Class::Background, move || source.encryption_usage(&dir)).await;
            if let Err(error) = &usage
                && !std::mem::replace(&mut has_warned, true)
            {
                tracing::warn!(%error, "failed to sum the files by their data keys; the size of plain text is unknown");
            }
            let seems_unused = |id: &KeyId| usage.as_ref().is_ok_and(|usage| !usage.contains_key(&Some(*id)));
            let is_removal_due = encryption.unheld_keys().iter().any(seems_unused);
            let gib = usage.as_ref().map_or(u64::MAX, |usage| usage.values().sum::<u64>() >> 30);
            *node.encryption_usage.lock().unwrap_or_else(PoisonError::into_inner) = usage.ok();
            let mut pause =
                (executor::now().since(started) * SCAN_PAUSE_FACTOR).min(Duration::from_secs(gib)).max(SCAN_INTERVAL);
            if is_removal_due {
                let search = async || {
                    check_ssts_exist(&node, &host).await?;
                    keys_of_files(&node).await
                };
                let removal = encryption.remove_unused_keys(&node.config.data_dir, search);
                let failure = Box::pin(removal).await.err();
                if let Some(error) = failure.as_ref().filter(|_| !removal_fails) {
                    tracing::warn!(%error, "failed to remove unused data keys; they stay until an attempt succeeds");
                }
                removal_fails = failure.is_some();
                pause = pause.max(executor::now().since(started) * REMOVAL_PAUSE_FACTOR);
            }
            executor::sleep(pause).await;
        }
    };
    futures_util::join!(encryption.clone().rotate_periodically(dir.clone()), scan);
}

/// Fails if an engine lacks one of its SSTs, or its header. That file's key is unknown, and the operator may put it back.
async fn check_ssts_exist(node: &Node, host: &CoreHost) -> io::Result<()> {
    let list = async |host: Rc<CoreHost>| {
        Vec::from_iter(host.shards().iter().map(|shard| (shard.ctx.id, shard.ctx.engine.clone())))
    };
    for core in (0..host.node.mailboxes.len()).map(|core| CoreId(core as u16)) {
        for (shard, engine) in host.run_on(core, list).await.ok_or_else(|| io::Error::other("the node is stopping"))? {
            let (source, dir) = (node.source.clone(), shard_dir(&node.config.data_dir, shard).join("engine"));
            let check = move || -> io::Result<()> {
                let live = || engine.sst_files().map_err(|error| io::Error::other(error.to_string()));
                let absent: BTreeSet<u64> =
                    live()?.iter().filter(|file| !source.has_sst(&dir, file)).map(|file| file.number).collect();
                // A compaction may have replaced them meanwhile.
                match live()?.iter().find(|file| absent.contains(&file.number)) {
                    Some(file) => {
                        Err(io::Error::other(format!("SST {} of shard {shard} is missing or damaged", file.number)))
                    }
                    None => Ok(()),
                }
            };
            executor::blocking(Class::Background, check).await?;
        }
    }
    Ok(())
}

/// Returns the keys of the state files, and of the files of the shards and imports.
async fn keys_of_files(node: &Node) -> io::Result<BTreeSet<KeyId>> {
    let (source, dir, mut keys) = (node.source.clone(), node.config.data_dir.clone(), BTreeSet::new());
    for name in executor::fs::read_dir(&dir).await?.iter().filter(|name| name.ends_with(".json")) {
        keys.extend(encryption::key_of(&executor::fs::read(dir.join(name)).await?)?);
    }
    keys.extend(executor::blocking(Class::Background, move || source.keys_of_files(&dir)).await?);
    Ok(keys)
}

/// Combines the last scan with the Raft logs' plain text.
pub(crate) fn report(node: &Node, host: &CoreHost) -> EncryptionReport {
    let (encryption, usage) =
        (node.config.encryption(), node.encryption_usage.lock().unwrap_or_else(PoisonError::into_inner));
    let bytes = |key| usage.as_ref().map(|usage| usage.get(&key).copied().unwrap_or(0));
    let retired = encryption.retired_keys();
    let describe = |key: encryption::KeyInfo| KeyReport {
        id: key.id.to_string(),
        method: key.method,
        created_at_s: key.created_at_s,
        bytes: bytes(Some(key.id)).unwrap_or(0),
        is_retired: retired.contains(&key.id),
    };
    EncryptionReport {
        method: encryption.method(),
        plain_bytes: bytes(None).map(|bytes| bytes + host.node.resources.storage.plain_log_bytes()),
        keys: encryption.keys().into_iter().map(describe).collect(),
    }
}

/// Returns whether `path` is a file that may hold keys or values and is encrypted as a whole if at all, or a directory
/// that leads to one. Others, such as `lost+found`, may be unreadable.
pub fn has_user_data(data_dir: &Path, path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    // The data directory itself may have any name.
    let dir = path.parent().filter(|dir| *dir != data_dir).and_then(Path::file_name);
    match dir.and_then(|dir| dir.to_str()) {
        Some("engine") => name.ends_with(".sst") || name.starts_with("MANIFEST-") || name.starts_with("gc-horizons"),
        Some("snap" | "import") => true,
        _ => {
            ["engine", "snap", "import"].contains(&&*name)
                || name.starts_with("shard-")
                || name.starts_with(crate::node::destroyed::FILE)
        }
    }
}

/// Returns whether `path` belongs to a shard or an import, whatever its name. A Raft log holds its keys itself.
pub fn may_be_encrypted(data_dir: &Path, path: &Path) -> bool {
    let top = path.strip_prefix(data_dir).ok().and_then(|path| path.iter().next()?.to_str()).unwrap_or_default();
    (top == "import" || top.starts_with("shard-"))
        && !path.ends_with("lost+found")
        && path.extension().is_none_or(|extension| extension != "raftlog")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scan_enters_only_the_directories_of_the_node() {
        let counts = |path: &str| has_user_data(Path::new("/import"), &Path::new("/import").join(path));
        let counted =
            ["shard-000", "shard-000/engine", "shard-000/engine/000007.sst", "shard-000/snap/1.write", "import/1.sst"];
        assert!(counted.into_iter().all(counts));
        assert!(!["lost+found", "reserve", "shard-000/log", "shard-000/engine/OPTIONS-000007"].into_iter().any(counts));
    }
}
