//! Who a node is: the file `node.json`, read before anything else and written at every start.

use std::path::Path;

use base::ShardId;
use pd_client::{PdClient, PdClientError, StoreStart};
use proto::metapb;
use serde::{Deserialize, Serialize};
use shard::ApiMode;

use crate::error::pd_error;
use crate::{Node, NodeConfig, NodeError, shard_dir};

/// Contents of `node.json`. See docs/formats.md.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeIdent {
    /// Version of this file's format; 1.
    pub format: u32,
    /// The cluster that the node belongs to.
    pub cluster_id: u64,
    /// The node's id in it.
    pub store_id: u64,
    /// `V1`, `V1TTL` or `V2`.
    pub api: String,
    /// Number of shard folders. It only grows.
    pub shards: u32,
    /// Starts so far. PD refuses a folder that knows of fewer than have happened: it is a stale copy.
    #[serde(default)]
    pub starts: u64,
    /// The `start_timestamp` by which PD knows the last start, in seconds since the epoch; each is later than the one
    /// before, whatever the clock says. It is here before PD hears of it, so PD never knows a later one, unless the folder is
    /// a stale copy. That also a stock PD tells. 0 if no start was noted yet.
    #[serde(default)]
    pub start_timestamp: u64,
}

/// Why an identity does not fit.
#[derive(Debug, thiserror::Error)]
pub enum IdentError {
    /// The file is not one of ours, or from a later version.
    #[error("node.json cannot be read: {0}")]
    Unreadable(String),
    /// The data belongs to another cluster.
    #[error("cluster ID mismatch: the data is of cluster {ours}, PD is of cluster {theirs}")]
    Cluster {
        /// In the file.
        ours: u64,
        /// PD's.
        theirs: u64,
    },
    /// The data was written in another API mode.
    #[error("storage.api-version: the data was written as {stored}, the configuration says {configured}")]
    Api {
        /// In the file.
        stored: String,
        /// In the configuration.
        configured: String,
    },
}

/// The name of an API mode in `node.json`.
pub(crate) fn api_name(api: ApiMode) -> &'static str {
    match api {
        ApiMode::V1 => "V1",
        ApiMode::V1Ttl => "V1TTL",
        ApiMode::V2 => "V2",
    }
}

impl NodeIdent {
    /// Reads the file in `data_dir`; `None` if there is none, which means a first start.
    ///
    /// # Errors
    /// [`NodeError`] if it cannot be read or is of a format that we do not know.
    pub async fn load(data_dir: &Path) -> Result<Option<NodeIdent>, NodeError> {
        let path = data_dir.join("node.json");
        let text = match executor::fs::read(&path).await {
            Ok(text) => text,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(source) => return Err(NodeError::Io { what: format!("read {}", path.display()), source }),
        };
        let ident: NodeIdent =
            serde_json::from_slice(&text).map_err(|error| IdentError::Unreadable(error.to_string()))?;
        if ident.format != 1 {
            return Err(IdentError::Unreadable(format!("format {} is not known", ident.format)).into());
        }
        Ok(Some(ident))
    }

    /// The number of shards in `data_dir`, for sizing a node before its cores start. 0 if the file cannot be read:
    /// [`load`](Self::load) reports why.
    pub fn stored_shards(data_dir: &Path) -> usize {
        let text = std::fs::read(data_dir.join("node.json")).unwrap_or_default();
        serde_json::from_slice(&text).map_or(0, |ident: NodeIdent| ident.shards as usize)
    }

    /// Writes the file, durable when this returns.
    ///
    /// # Errors
    /// [`NodeError::Io`].
    pub async fn store(&self, data_dir: &Path) -> Result<(), NodeError> {
        let path = data_dir.join("node.json");
        let text = serde_json::to_vec_pretty(self).map_err(|error| IdentError::Unreadable(error.to_string()))?;
        executor::fs::write_atomic(&path, &text)
            .await
            .map_err(|source| NodeError::Io { what: format!("write {}", path.display()), source })
    }

    /// Checks the identity against PD's cluster and the configuration.
    ///
    /// # Errors
    /// [`IdentError`].
    pub fn check(&self, cluster_id: u64, api: ApiMode) -> Result<(), IdentError> {
        if self.cluster_id != cluster_id {
            return Err(IdentError::Cluster { ours: self.cluster_id, theirs: cluster_id });
        }
        if self.api != api_name(api) {
            return Err(IdentError::Api { stored: self.api.clone(), configured: api_name(api).into() });
        }
        Ok(())
    }

    /// The identity for a start on `cores` cores at `now`, in seconds since the epoch.
    fn started(&self, cores: u32, now: u64) -> NodeIdent {
        NodeIdent {
            shards: self.shards.max(cores),
            starts: self.starts + 1,
            start_timestamp: now.max(self.start_timestamp + 1),
            ..self.clone()
        }
    }

    /// Whether PD knows the store by a start that this folder does not know of.
    fn is_stale(&self, known: &metapb::Store) -> bool {
        self.start_timestamp > 0 && u64::try_from(known.start_timestamp).is_ok_and(|last| last > self.start_timestamp)
    }
}

/// Reads who we are, or becomes somebody: a store id from PD, written down before anything is done under it. Each start
/// is counted; without room on the disk for that, PD is not told of it.
pub(crate) async fn identify(node: &Node, pd: &PdClient) -> Result<(NodeIdent, Option<StoreStart>), NodeError> {
    let config = &node.config;
    let cores = u32::try_from(node.mail.len()).unwrap_or(1);
    let ident = match NodeIdent::load(&config.data_dir).await? {
        Some(ident) => {
            ident.check(pd.cluster_id(), config.api)?;
            refuse_other_folders(&ident, config, pd).await?;
            ident
        }
        None => NodeIdent {
            format: 1,
            cluster_id: pd.cluster_id(),
            store_id: pd.alloc_id().await.map_err(pd_error)?,
            api: api_name(config.api).into(),
            shards: 0,
            starts: 0,
            start_timestamp: 0,
        },
    };
    let started = ident.started(cores, executor::unix_time().seconds());
    match started.store(&config.data_dir).await {
        Ok(()) => {
            let nonce = executor::with_rng(base::Prng::next_u64);
            let start = StoreStart { count: started.starts, nonce };
            Ok((started, Some(start)))
        }
        Err(error) if started.shards > ident.shards => Err(error),
        // A full disk is no reason not to start.
        Err(error) => {
            tracing::warn!(%error, "this start is not counted");
            Ok((ident, None))
        }
    }
}

/// An identity is not taken without the shards that PD has seen, nor with those from before the store's last start: its
/// peers would have forgotten votes and entries.
async fn refuse_other_folders(ident: &NodeIdent, config: &NodeConfig, pd: &PdClient) -> Result<(), NodeError> {
    let known = match pd.store(ident.store_id).await {
        Ok(known) => known,
        // It never got so far as to be known.
        Err(PdClientError::Refused { .. }) => return Ok(()),
        Err(error) => return Err(pd_error(error)),
    };
    let (dir, store) = (config.data_dir.clone(), ident.store_id);
    if !executor::fs::exists(&shard_dir(&dir, ShardId(0)).join("log")).await.unwrap_or(true) {
        return Err(NodeError::Wiped { dir, store });
    }
    if ident.is_stale(&known) {
        return Err(NodeError::Stale { dir, store, last: known.start_timestamp });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn known(start_timestamp: u64) -> metapb::Store {
        metapb::Store { start_timestamp: start_timestamp as i64, ..Default::default() }
    }

    fn folder(start_timestamp: u64) -> NodeIdent {
        let api = api_name(ApiMode::V1).into();
        NodeIdent { format: 1, cluster_id: 7, store_id: 1, api, shards: 2, starts: 3, start_timestamp }
    }

    #[test]
    fn a_copy_from_before_the_last_start_is_stale_and_a_restart_never() {
        let copy = folder(100);
        // Within the same second, and with a clock that was set back.
        for now in [100, 50, 500] {
            let started = copy.started(1, now);
            assert_eq!((started.shards, started.starts), (2, 4));
            assert!(started.start_timestamp > copy.start_timestamp && started.start_timestamp >= now);
            assert!(copy.is_stale(&known(started.start_timestamp)), "a start at {now} is not in the copy");
            // PD may have heard of this start, or of the one before if the node crashed in between.
            assert!(!started.is_stale(&known(started.start_timestamp)) && !started.is_stale(&known(100)));
        }
    }

    #[test]
    fn a_folder_without_a_note_is_taken() {
        let text = r#"{"format":1,"cluster_id":7,"store_id":1,"api":"V1","shards":2,"starts":3}"#;
        let older: NodeIdent = serde_json::from_str(text).expect("a former version's file");
        assert_eq!(older, folder(0));
        assert!(!older.is_stale(&known(100)));
    }
}
