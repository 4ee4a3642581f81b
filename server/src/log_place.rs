//! The two records that tie a log directory to a data directory. See docs/reference/formats.md.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::NodeError;
use crate::error::{LogDirError, io_error};

pub(crate) const OWNER_FILE: &str = "raft-logs.json";
const OWNER_FORMAT: u32 = 1;

/// A log directory, as `node.json` records it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LogPlace {
    pub(crate) path: PathBuf,
    /// Drawn by each move, to tell its copy from those of other moves.
    pub(crate) id: u64,
    /// How often the shards' marks have been saved since the move. It reveals an older copy of either directory.
    pub(crate) saves: u64,
}

/// The contents of `raft-logs.json` in a log directory.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Owner {
    format: u32,
    pub(crate) cluster_id: u64,
    pub(crate) store_id: u64,
    pub(crate) id: u64,
    pub(crate) starts: u64,
    pub(crate) saves: u64,
    /// The data directory that has used the logs last. It tells that one from its copies.
    #[serde(default)]
    pub(crate) data_dir: Option<PathBuf>,
}

impl Owner {
    pub(crate) fn new((cluster_id, store_id): (u64, u64), starts: u64, data_dir: &Path, place: &LogPlace) -> Owner {
        let data_dir = std::path::absolute(data_dir).ok().filter(|dir| dir.to_str().is_some());
        Owner { format: OWNER_FORMAT, cluster_id, store_id, id: place.id, starts, saves: place.saves, data_dir }
    }

    /// Returns `None` if `dir` or its record is absent.
    pub(crate) async fn load(dir: &Path) -> Result<Option<Owner>, NodeError> {
        let path = dir.join(OWNER_FILE);
        match executor::fs::read(&path).await {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            text => Ok(Some(Owner::parse(dir, &text.map_err(io_error("read", &path))?)?)),
        }
    }

    pub(crate) fn parse(dir: &Path, text: &[u8]) -> Result<Owner, LogDirError> {
        let unreadable = |why| LogDirError::Unreadable { path: dir.join(OWNER_FILE), why };
        let owner: Owner = serde_json::from_slice(text).map_err(|error| unreadable(error.to_string()))?;
        if owner.format != OWNER_FORMAT {
            return Err(unreadable(format!("it has the format {} of a later release", owner.format)));
        }
        Ok(owner)
    }

    /// Writes the record atomically and durably.
    pub(crate) async fn store(&self, dir: &Path) -> Result<(), NodeError> {
        let path = dir.join(OWNER_FILE);
        let text = serde_json::to_vec_pretty(self).map_err(io::Error::other).map_err(io_error("write", &path))?;
        executor::fs::write_atomic(&path, &text).await.map_err(io_error("write", &path))
    }
}
