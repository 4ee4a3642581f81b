//! The errors that stop a node from starting.

use std::path::PathBuf;

use pd_client::PdClientError;

use crate::IdentError;

/// Why a node could not start.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// Its identity does not fit.
    #[error(transparent)]
    Ident(#[from] IdentError),
    /// A file or socket.
    #[error("{what}: {source}")]
    Io {
        /// What was tried.
        what: String,
        /// What the system said.
        source: std::io::Error,
    },
    /// PD could not be reached.
    #[error("placement driver: {0}")]
    Pd(String),
    /// PD will not have this node.
    #[error("the placement driver refuses this node: {0}")]
    Refused(String),
    /// It was to join a cluster that is not there.
    #[error("there is no cluster yet to join: start its first node with --pd")]
    NoCluster,
    /// The folder lacks what the node has had.
    #[error("{} lacks what store {store} has had: a folder that was wiped is a new node, so remove node.json, too", dir.display())]
    Wiped {
        /// The folder.
        dir: PathBuf,
        /// The store.
        store: u64,
    },
    /// The store was started elsewhere after the folder was copied.
    #[error(
        "{} is a stale copy: it lacks what store {store} has promised since its start at {last}. Start the original folder or, if that is lost, an empty one as a new node. To go on without what is lacking, set \"start_timestamp\": {last} in node.json",
        dir.display()
    )]
    Stale {
        /// The folder.
        dir: PathBuf,
        /// The store.
        store: u64,
        /// Its last start, in seconds since the epoch, as PD knows it.
        last: i64,
    },
    /// A shard could not be opened.
    #[error(transparent)]
    Open(#[from] shard::OpenError),
    /// Another core gave up.
    #[error("another core stopped during the start")]
    Stopped,
}

pub(crate) fn pd_error(error: PdClientError) -> NodeError {
    match error {
        PdClientError::Refused { .. } => NodeError::Refused(error.to_string()),
        _ => NodeError::Pd(error.to_string()),
    }
}
