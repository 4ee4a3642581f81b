//! The node's identity: the file `node.json`, which is read first and rewritten on every start.

use std::path::Path;

use base::ShardId;
use pd_client::{PdClient, PdClientError, StoreStart};
use proto::metapb;
use serde::{Deserialize, Serialize};
use shard::ApiMode;

use crate::error::{IdentError, pd_error};
use crate::{NodeConfig, NodeError, shard_dir};

/// The format of a directory that may hold inline values.
const FORMAT: u32 = 2;
/// The format of a directory that has data keys.
const ENCRYPTED_FORMAT: u32 = 3;

/// The contents of `node.json`. See docs/reference/formats.md.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeIdent {
    /// The version of the directory's format: 1, or 2 once the version gate has opened, or 3 once it has data keys.
    pub format: u32,
    /// With format 3: whether the format would otherwise be 1.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub awaits_gate: bool,
    /// The cluster that the node belongs to.
    pub cluster_id: u64,
    /// The node's store id.
    pub store_id: u64,
    /// `V1`, `V1TTL` or `V2`.
    pub api: String,
    /// The number of shards.
    pub shards: u32,
    /// Whether the directory after that of the last shard belongs to a drained shard, and is being deleted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub removing: bool,
    /// The number of starts. PD rejects a data directory that has recorded too few, because it is a stale copy.
    #[serde(default)]
    pub starts: u64,
    /// The `start_timestamp` of the last start in Unix seconds, or 0 if none is recorded. It increases with each start,
    /// even if the clock does not. It is persisted before it is sent to PD, so a later value in PD reveals a stale
    /// copy. This check also works with upstream PD.
    #[serde(default)]
    pub start_timestamp: u64,
}

/// Returns the name of an API mode in `node.json`.
pub(crate) fn api_name(api: ApiMode) -> &'static str {
    match api {
        ApiMode::V1 => "V1",
        ApiMode::V1Ttl => "V1TTL",
        ApiMode::V2 => "V2",
    }
}

impl NodeIdent {
    /// Reads `node.json` from `data_dir`. Returns `None` if it does not exist, as on the first start.
    ///
    /// # Errors
    /// Returns [`NodeError`] if the file is unreadable or has an unknown format.
    pub async fn load(data_dir: &Path) -> Result<Option<NodeIdent>, NodeError> {
        let path = data_dir.join("node.json");
        let text = match executor::fs::read(&path).await {
            Ok(text) => text,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(source) => return Err(NodeError::Io { what: format!("failed to read {}", path.display()), source }),
        };
        let ident: NodeIdent =
            serde_json::from_slice(&text).map_err(|error| IdentError::Unreadable(error.to_string()))?;
        if !(1..=ENCRYPTED_FORMAT).contains(&ident.format) {
            return Err(IdentError::Unreadable(format!("unknown format {}", ident.format)).into());
        }
        Ok(Some(ident))
    }

    /// Returns the number of shards in `data_dir`, for sizing a node before its cores start. Returns 0 if the file is
    /// unreadable, in which case [`load`](Self::load) reports the error.
    pub fn stored_shards(data_dir: &Path) -> usize {
        let text = std::fs::read(data_dir.join("node.json")).unwrap_or_default();
        serde_json::from_slice(&text).map_or(0, |ident: NodeIdent| ident.shards as usize)
    }

    /// Writes the file atomically and durably.
    pub async fn store(&self, data_dir: &Path) -> Result<(), NodeError> {
        let path = data_dir.join("node.json");
        let text = serde_json::to_vec_pretty(self).map_err(|error| IdentError::Unreadable(error.to_string()))?;
        executor::fs::write_atomic(&path, &text)
            .await
            .map_err(|source| NodeError::Io { what: format!("failed to write {}", path.display()), source })
    }

    pub(crate) fn is_upgraded(&self) -> bool {
        self.format >= FORMAT && !self.awaits_gate
    }

    pub(crate) fn is_encrypted(&self) -> bool {
        self.format == ENCRYPTED_FORMAT
    }

    /// Returns the identity with the format that requires data keys, and that releases without encryption refuse.
    fn encrypted(self) -> NodeIdent {
        NodeIdent { format: ENCRYPTED_FORMAT, awaits_gate: !self.is_upgraded(), ..self }
    }

    /// Records the format that old releases refuse.
    pub(crate) async fn upgrade(&mut self, data_dir: &Path) -> Result<(), NodeError> {
        let upgraded = NodeIdent { format: self.format.max(FORMAT), awaits_gate: false, ..self.clone() };
        upgraded.store(data_dir).await?;
        *self = upgraded;
        Ok(())
    }

    /// Checks that the cluster id matches PD's, and that the API mode matches the configuration.
    pub fn check(&self, cluster_id: u64, api: ApiMode) -> Result<(), IdentError> {
        if self.cluster_id != cluster_id {
            return Err(IdentError::Cluster { ours: self.cluster_id, theirs: cluster_id });
        }
        if self.api != api_name(api) {
            return Err(IdentError::Api { stored: self.api.clone(), configured: api_name(api).into() });
        }
        Ok(())
    }

    /// Returns the identity for a start on `cores` cores at `now`, in Unix seconds.
    fn for_next_start(&self, cores: u32, now: u64) -> NodeIdent {
        NodeIdent {
            shards: self.shards.max(cores),
            removing: self.removing && cores <= self.shards,
            starts: self.starts + 1,
            start_timestamp: now.max(self.start_timestamp + 1),
            ..self.clone()
        }
    }

    /// Returns whether PD has seen a later start of the store than this data directory has.
    fn is_stale(&self, registered: &metapb::Store) -> bool {
        self.start_timestamp > 0
            && u64::try_from(registered.start_timestamp).is_ok_and(|last| last > self.start_timestamp)
    }
}

/// Loads the identity, or allocates a store id from PD and persists it before it is used. Each start is counted in the
/// file. If the disk is too full for that, the start is not reported to PD.
pub(crate) async fn identify(config: &NodeConfig, pd: &PdClient) -> Result<(NodeIdent, Option<StoreStart>), NodeError> {
    let cores = u32::try_from(config.cores.max(1)).unwrap_or(1);
    let ident = match NodeIdent::load(&config.data_dir).await? {
        Some(ident) => {
            ident.check(pd.cluster_id(), config.api)?;
            check_data_dir(&ident, config, pd).await?;
            ident
        }
        None => NodeIdent {
            format: 1,
            awaits_gate: false,
            cluster_id: pd.cluster_id(),
            store_id: pd.alloc_id().await.map_err(pd_error)?,
            api: api_name(config.api).into(),
            shards: 0,
            removing: false,
            starts: 0,
            start_timestamp: 0,
        },
    };
    // A start that the checks above refuse must not leave the directory in need of a master key.
    config.encryption().activate(&config.data_dir).await?;
    let started = ident.for_next_start(cores, executor::unix_time().seconds());
    let started = if config.encryption().has_keys() { started.encrypted() } else { started };
    match started.store(&config.data_dir).await {
        Ok(()) => {
            let nonce = executor::with_rng(base::Prng::next_u64);
            let start = StoreStart { count: started.starts, nonce };
            Ok((started, Some(start)))
        }
        Err(error) if started.shards > ident.shards || started.format > ident.format => Err(error),
        // A full disk must not prevent a start.
        Err(error) => {
            tracing::warn!(%error, "failed to record this start in node.json");
            Ok((ident, None))
        }
    }
}

/// Rejects a data directory that lacks the shards of a registered store, or that predates the store's last start. Its
/// peers would have lost votes and log entries.
async fn check_data_dir(ident: &NodeIdent, config: &NodeConfig, pd: &PdClient) -> Result<(), NodeError> {
    let registered = match pd.store(ident.store_id).await {
        Ok(registered) => registered,
        // The store was never registered.
        Err(PdClientError::Refused { .. }) => return Ok(()),
        Err(error) => return Err(pd_error(error)),
    };
    let (dir, store) = (config.data_dir.clone(), ident.store_id);
    if !executor::fs::exists(&shard_dir(&dir, ShardId(0)).join("log")).await.unwrap_or(true) {
        return Err(NodeError::Wiped { dir, store });
    }
    if ident.is_stale(&registered) {
        return Err(NodeError::Stale { dir, store, last: registered.start_timestamp });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn registered(start_timestamp: u64) -> metapb::Store {
        metapb::Store { start_timestamp: start_timestamp as i64, ..Default::default() }
    }

    fn ident(start_timestamp: u64) -> NodeIdent {
        let api = api_name(ApiMode::V1).into();
        NodeIdent {
            format: 1,
            awaits_gate: false,
            cluster_id: 7,
            store_id: 1,
            api,
            shards: 2,
            removing: false,
            starts: 3,
            start_timestamp,
        }
    }

    #[test]
    fn old_copy_is_stale_but_a_restart_is_not() {
        let copy = ident(100);
        // Includes a restart within the same second, and one after the clock was set back.
        for now in [100, 50, 500] {
            let started = copy.for_next_start(1, now);
            assert_eq!((started.shards, started.starts), (2, 4));
            assert!(started.start_timestamp > copy.start_timestamp && started.start_timestamp >= now);
            assert!(copy.is_stale(&registered(started.start_timestamp)), "the copy lacks the start at {now}");
            // PD knows this start, or the previous one if the node crashed before registering.
            assert!(!started.is_stale(&registered(started.start_timestamp)) && !started.is_stale(&registered(100)));
        }
    }

    #[test]
    fn file_without_a_start_timestamp_is_accepted() {
        let text = r#"{"format":1,"cluster_id":7,"store_id":1,"api":"V1","shards":2,"starts":3}"#;
        let older: NodeIdent = serde_json::from_str(text).expect("an older version's file parses");
        assert_eq!(older, ident(0));
        assert!(!older.is_stale(&registered(100)));
    }

    #[test]
    fn encryption_neither_opens_nor_closes_the_version_gate() {
        for format in [1, 2] {
            let encrypted = NodeIdent { format, ..ident(0) }.encrypted().encrypted();
            let stored: NodeIdent = serde_json::from_value(serde_json::json!(encrypted)).expect("valid");
            assert_eq!((stored.format, stored.is_upgraded()), (3, format == 2));
        }
    }

    #[test]
    fn stored_removal_of_a_shard_is_read() {
        let text = r#"{"format":1,"cluster_id":7,"store_id":1,"api":"V1","shards":2,"removing":true,"starts":3}"#;
        assert_eq!(serde_json::from_str::<NodeIdent>(text).expect("valid"), NodeIdent { removing: true, ..ident(0) });
    }
}
