//! The errors that stop a node from starting.

use std::path::{Path, PathBuf};

use pd_client::PdClientError;

/// The remedy for a data directory that has lost a part.
const RESTORE: &str = "mount or put back the current files or, if they are lost, replace the node: run `basalt ctl store \
                       delete ID force`, and start it with an empty data directory (see docs/lost-files.md)";

/// The reason why a node failed to start.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages say it all")]
pub enum NodeError {
    /// The node's identity is unreadable or does not match the cluster or the configuration.
    #[error(transparent)]
    Ident(#[from] IdentError),
    #[error(transparent)]
    LogDir(#[from] LogDirError),
    #[error(transparent)]
    Keys(#[from] encryption::KeyError),
    #[error("{what}: {source}")]
    Io { what: String, source: std::io::Error },
    #[error("failed to lock the data directory {}: another process uses it; stop that, and wait until it has exited", .0.display())]
    InUse(PathBuf),
    #[error("failed to reach PD: {0}")]
    Pd(String),
    #[error("PD rejected this node: {0}")]
    Refused(String),
    #[error(
        "this store was removed from the cluster and is a tombstone, so its data is outdated; to add the machine again, start it with an empty data directory"
    )]
    Removed,
    #[error(
        "another node bootstrapped the cluster, and this node failed to destroy its own first region: {0}; it holds no data, so start it with an empty data directory"
    )]
    LostBootstrap(String),
    #[error("there is no cluster yet to join; start its first node with --pd")]
    NoCluster,
    #[error(
        "the cluster has TiKV stores, such as store {store}, and Basalt cannot share regions with TiKV; check the PD endpoints, or see \"Migrating from TiKV\" in docs/migrating.md"
    )]
    TikvCluster { store: u64 },
    #[error(
        "store {store} at {address} runs release {release}; upgrade the cluster to 0.4.0 first, or stop all of its \
         nodes before you start the first new one"
    )]
    OldStoreRuns { store: u64, release: String, address: String },
    #[error("the cluster's upgrade was finalized, so this release cannot read its data; start release {needed}")]
    OldRelease { needed: String },
    /// A part of the data directory is gone. The node's peers would vote without their votes and log entries.
    #[error("{} is missing or empty, but this store has had it; {RESTORE}", path.display())]
    Missing { path: PathBuf },
    #[error("{} is an older copy, from before writes that the store has made; {RESTORE}", path.display())]
    Outdated { path: PathBuf },
    #[error("{} has regions, but node.json does not count it, so one of them is an older copy; {RESTORE}", dir.display())]
    Uncounted { dir: PathBuf },
    /// The data directory is a copy taken before the store's last start.
    #[error(
        "{} is a stale copy: it lacks the votes and writes of store {store} since its start at {last}; start from the original directory or, if that is lost, from an empty one as a new store; to accept the data loss, set \"start_timestamp\": {last} in node.json",
        dir.display()
    )]
    Stale {
        dir: PathBuf,
        store: u64,
        /// The store's last start according to PD, in Unix seconds.
        last: i64,
    },
    #[error("{0}; if files are missing or damaged, {RESTORE}")]
    Open(shard::OpenError),
    #[error("another core stopped during start-up")]
    Stopped,
}

impl From<shard::OpenError> for NodeError {
    fn from(error: shard::OpenError) -> NodeError {
        NodeError::Open(error)
    }
}

pub(crate) fn lock_error(data_dir: &Path, source: std::io::Error) -> NodeError {
    match source.kind() {
        std::io::ErrorKind::WouldBlock => NodeError::InUse(data_dir.into()),
        _ => NodeError::Io { what: format!("failed to lock the data directory {}", data_dir.display()), source },
    }
}

/// Returns the conversion for a failure to `verb` a path.
pub(crate) fn io_error<'a>(verb: &'a str, path: &'a Path) -> impl FnOnce(std::io::Error) -> NodeError + 'a {
    move |source| NodeError::Io { what: format!("failed to {verb} {}", path.display()), source }
}

pub(crate) fn pd_error(error: PdClientError) -> NodeError {
    match error {
        PdClientError::Refused { kind: proto::pdpb::ErrorType::StoreTombstone, .. } => NodeError::Removed,
        PdClientError::Refused { .. } => NodeError::Refused(error.to_string()),
        _ => NodeError::Pd(error.to_string()),
    }
}

/// The reason why a directory cannot hold a node's Raft logs. `recorded` is their place according to `node.json`.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages say it all")]
pub enum LogDirError {
    #[error("{}; {RESTORE}", absent(dir, recorded))]
    Absent { dir: PathBuf, recorded: PathBuf },
    #[error(
        "{} has the Raft logs of store {store} of cluster {cluster}, not those of this node, which were last in {}; mount this node's disk, or correct raft-engine.dir",
        dir.display(),
        recorded.display()
    )]
    Foreign { dir: PathBuf, store: u64, cluster: u64, recorded: PathBuf },
    #[error(
        "{} has a copy of this node's Raft logs from another move, and node.json expects the current ones in {}; correct raft-engine.dir, or {RESTORE}",
        dir.display(),
        recorded.display()
    )]
    Superseded { dir: PathBuf, recorded: PathBuf },
    #[error("{} is an older copy of this node's Raft logs, which lacks votes and writes; {RESTORE}", dir.display())]
    StaleLogs { dir: PathBuf },
    #[error("the data directory is an older copy than its Raft logs in {}; {RESTORE}", dir.display())]
    StaleData { dir: PathBuf },
    #[error("failed to parse {}: {why}; {RESTORE}", path.display())]
    Unreadable { path: PathBuf, why: String },
    #[error("another process uses the log directory {}; give each node its own raft-engine.dir", dir.display())]
    InUse { dir: PathBuf },
    #[error(
        "{} already has Raft logs of store {store} of cluster {cluster}; mount that store's data directory, or give this node its own raft-engine.dir; empty the directory only if no node needs those logs",
        dir.display()
    )]
    Taken { dir: PathBuf, store: u64, cluster: u64 },
    #[error("{} is not empty (it has {name}); choose an empty directory for the Raft logs", dir.display())]
    NotEmpty { dir: PathBuf, name: String },
    #[error("the Raft logs have no safe place: {0}")]
    Unfit(executor::mounts::UnfitPlace),
    #[error("{} is inside a directory that the node manages; choose another for the Raft logs", dir.display())]
    Reserved { dir: PathBuf },
    #[error(
        "{} is a log file that no move has left there, so it is neither used nor deleted; the node's Raft logs are in {}; take such files, or the link to them, out of the data directory",
        path.display(),
        dir.display()
    )]
    Stray { path: PathBuf, dir: PathBuf },
    #[error(
        "the Raft logs in {} belong to {}, of which this data directory is a copy; give the copy its own with `basalt ctl move-logs`",
        dir.display(),
        original.display()
    )]
    OfOriginal { dir: PathBuf, original: PathBuf },
}

fn absent(dir: &Path, recorded: &Path) -> String {
    let (name, recorded_name) = (dir.display(), recorded.display());
    if dir == recorded {
        return format!("this node's Raft logs are missing from {name}, so its disk is probably not mounted");
    }
    format!(
        "this node's Raft logs are missing from {name}, and were last in {recorded_name}; set raft-engine.dir to that, \
         or move them with basalt.move-raft-logs = true"
    )
}

/// The reason why a node's identity cannot be used.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages say it all")]
pub enum IdentError {
    #[error("failed to parse node.json: {0}; {RESTORE}")]
    Unreadable(String),
    #[error("node.json has the unknown {0}, because an upgrade to a later release was finalized; start that release")]
    Newer(String),
    #[error(
        "cluster ID mismatch: the data belongs to cluster {ours}, but PD belongs to cluster {theirs}; check the PD endpoints or, if PD has lost its data, run `basalt ctl recover-pd`"
    )]
    Cluster { ours: u64, theirs: u64 },
    #[error("storage.api-version: the data was written as {stored}, but the configuration sets {configured}")]
    Api { stored: String, configured: String },
}
