//! The node's identity: the file `node.json`, which is read first and rewritten on every start.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use base::ShardId;
use executor::Class;
use futures_util::lock::Mutex;
use pd_client::{PdClient, PdClientError, StoreStart};
use proto::{Level, metapb};
use raftlog::LogConfig;
use serde::{Deserialize, Serialize};
use shard::ApiMode;

use crate::error::{IdentError, pd_error};
use crate::log_place::{LogPlace, Owner};
use crate::{NodeConfig, NodeError, shard_dir};

/// The format of a directory at level 1 or 2 that has data keys. Without them, its format is its level.
const ENCRYPTED_FORMAT: u32 = 3;
/// The format of all later levels, which release 0.3.0 refuses.
const LEVEL_FORMAT: u32 = 4;
/// The format of any level while the Raft logs are in a log directory, where release 0.3.0 would not look for them.
const LOG_DIR_FORMAT: u32 = 5;

/// The contents of `node.json`. See docs/reference/formats.md.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeIdent {
    /// 4, or 5 with a log directory. Formats 1 to 3 are only read.
    format: u32,
    /// With format 3: whether the level is 1.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    awaits_gate: bool,
    /// With format 4 or 5: the level.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    level: Option<Level>,
    /// With format 4 or 5: whether the directory has data keys.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    encrypted: bool,
    /// The cluster that the node belongs to.
    pub cluster_id: u64,
    /// The node's store id.
    pub store_id: u64,
    /// `V1`, `V1TTL` or `V2`.
    pub api: String,
    /// The number of shards that have been created.
    pub shards: u32,
    /// The mark of each shard. Releases up to 0.3.0 drop the field, and must: they may create a shard again.
    #[serde(default)]
    pub(crate) marks: Vec<ShardMark>,
    /// Whether the directory after that of the last shard belongs to a drained shard, and is being deleted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub removing: bool,
    /// Whether the node has lost entries that it had acknowledged, and some peers may still lack them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lost_entries: bool,
    /// With format 5: the log directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) logs: Option<LogPlace>,
    /// The log directory of a move whose copy does not count, either not yet or no longer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) unused_logs: Option<LogPlace>,
    /// With format 5: whether a move has left such a copy in the data directory.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) unused_local_logs: bool,
    /// The number of starts. PD rejects a data directory that has recorded too few, because it is a stale copy.
    #[serde(default)]
    pub starts: u64,
    /// The `start_timestamp` of the last start in Unix seconds, or 0 if none is recorded. It increases with each start,
    /// even if the clock does not. It is persisted before it is sent to PD, so a later value in PD reveals a stale
    /// copy. This check also works with upstream PD.
    #[serde(default)]
    pub start_timestamp: u64,
}

/// How far a shard has come at least. 0 requires nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ShardMark {
    /// See [`EngineSource::generation`](crate::EngineSource::generation).
    pub(crate) engine: u64,
    /// See [`EngineSource::progress`](crate::EngineSource::progress). Releases up to 0.4.0 drop the field.
    #[serde(default)]
    pub(crate) manifest: u64,
    /// See [`LogConfig::mark`].
    pub(crate) log: u64,
}

/// Orders the changes of a running node's `node.json`. Only core 0 takes the lock.
pub(crate) struct IdentFile {
    state: Arc<Mutex<FileState>>,
}

struct FileState {
    data_dir: PathBuf,
    /// The [`LogPlace::saves`] of a save that has not succeeded. It is used again, so that failures do not let the log
    /// directory's record run ahead.
    pending_saves: Option<u64>,
}

impl IdentFile {
    pub(crate) fn new(data_dir: PathBuf) -> IdentFile {
        IdentFile { state: Arc::new(Mutex::new(FileState { data_dir, pending_saves: None })) }
    }

    /// Changes the file durably, and returns its contents. A cancelled call still ends before the next one begins.
    pub(crate) async fn update(&self, change: impl FnOnce(&mut NodeIdent) + 'static) -> Result<NodeIdent, NodeError> {
        self.write(Box::new(change), false).await
    }

    /// Like [`update`](Self::update), for new marks of open shards. Earlier copies of the log directory become stale.
    pub(crate) async fn save(&self, change: impl FnOnce(&mut NodeIdent) + 'static) -> Result<NodeIdent, NodeError> {
        self.write(Box::new(change), true).await
    }

    async fn write(&self, change: Box<dyn FnOnce(&mut NodeIdent)>, is_save: bool) -> Result<NodeIdent, NodeError> {
        let state = self.state.clone();
        let update = async move {
            let mut state = state.lock().await;
            let missing = || NodeError::Missing { path: state.data_dir.join("node.json") };
            let mut ident = NodeIdent::load(&state.data_dir).await?.ok_or_else(missing)?;
            change(&mut ident);
            ident.marks.truncate(ident.shards as usize);
            let mut is_counted = false;
            if let Some(place) = ident.logs.as_mut().filter(|_| is_save) {
                let next = LogPlace { saves: *state.pending_saves.get_or_insert(place.saves + 1), ..place.clone() };
                let owner = Owner::new((ident.cluster_id, ident.store_id), ident.starts, &state.data_dir, &next);
                match owner.store(&next.path).await {
                    Ok(()) => (*place, is_counted) = (next, true),
                    // The marks reveal a stale copy too, only later in a start.
                    Err(error) => tracing::warn!(%error, "failed to update the log directory's record"),
                }
            }
            ident.store(&state.data_dir).await?;
            if is_counted {
                state.pending_saves = None;
            }
            Ok(ident)
        };
        executor::spawn_local(Class::Foreground, update).await
    }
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
        Ok(Some(NodeIdent::parse(&text)?))
    }

    /// Like [`load`](Self::load), for a directory that a node must have used.
    pub(crate) async fn load_existing(data_dir: &Path) -> Result<NodeIdent, NodeError> {
        let what = format!("found no node.json in {}", data_dir.display());
        NodeIdent::load(data_dir).await?.ok_or(NodeError::Io { what, source: std::io::ErrorKind::NotFound.into() })
    }

    /// Parses the contents of `node.json`.
    ///
    /// # Errors
    /// Returns [`IdentError`] if they are malformed, or only for a later release.
    pub fn parse(text: &[u8]) -> Result<NodeIdent, IdentError> {
        let ident: NodeIdent =
            serde_json::from_slice(text).map_err(|error| IdentError::Unreadable(error.to_string()))?;
        if !(1..=LOG_DIR_FORMAT).contains(&ident.format) {
            return Err(IdentError::Newer(format!("format {}", ident.format)));
        }
        if ident.level.is_some() != (ident.format >= LEVEL_FORMAT) {
            return Err(IdentError::Unreadable("its format does not match its level".into()));
        }
        if ident.logs.is_some() != (ident.format == LOG_DIR_FORMAT) {
            return Err(IdentError::Unreadable("its format does not match the place of its logs".into()));
        }
        if ident.level() > Level::NEWEST {
            return Err(IdentError::Newer(format!("level {}", ident.level())));
        }
        Ok(ident)
    }

    /// Returns the number of shards in `data_dir`, for sizing a node before its cores start. Returns 0 if the file is
    /// unreadable, in which case [`load`](Self::load) reports the error.
    pub fn stored_shards(data_dir: &Path) -> usize {
        let text = std::fs::read(data_dir.join("node.json")).unwrap_or_default();
        serde_json::from_slice(&text).map_or(0, |ident: NodeIdent| ident.shards as usize)
    }

    /// Writes the file atomically and durably.
    async fn store(&self, data_dir: &Path) -> Result<(), NodeError> {
        let path = data_dir.join("node.json");
        let text = serde_json::to_vec_pretty(self).map_err(|error| IdentError::Unreadable(error.to_string()))?;
        executor::fs::write_atomic(&path, &text)
            .await
            .map_err(|source| NodeError::Io { what: format!("failed to write {}", path.display()), source })
    }

    /// Returns the level of the directory. Releases of lower levels refuse it.
    pub fn level(&self) -> Level {
        self.level.unwrap_or(if self.format == 1 || self.awaits_gate { Level::V0_2 } else { Level::V0_3 })
    }

    pub(crate) fn is_encrypted(&self) -> bool {
        self.encrypted || self.format == ENCRYPTED_FORMAT
    }

    pub(crate) fn raise_level(&mut self, level: Level) {
        self.set_format(self.level().max(level), self.is_encrypted());
    }

    fn set_format(&mut self, level: Level, is_encrypted: bool) {
        self.format = if self.logs.is_some() { LOG_DIR_FORMAT } else { LEVEL_FORMAT };
        (self.awaits_gate, self.level, self.encrypted) = (false, Some(level.max(Level::FLOOR)), is_encrypted);
    }

    /// Returns the directory of the Raft logs, unless they are in the data directory.
    pub fn log_dir(&self) -> Option<&Path> {
        self.logs.as_ref().map(|place| place.path.as_path())
    }

    /// Returns the directory that has the `shard-N/log` directories.
    pub(crate) fn log_root<'a>(&'a self, data_dir: &'a Path) -> &'a Path {
        self.log_dir().unwrap_or(data_dir)
    }

    /// Returns the directory of a shard's Raft log.
    pub fn shard_log_dir(&self, data_dir: &Path, shard: ShardId) -> PathBuf {
        shard_dir(self.log_root(data_dir), shard).join("log")
    }

    /// Makes `place` or else the data directory the place of the logs. The earlier log directory becomes unused.
    pub(crate) fn switch_logs(&mut self, place: Option<LogPlace>) {
        self.unused_logs = std::mem::replace(&mut self.logs, place);
        self.set_format(self.level(), self.is_encrypted());
    }

    /// Records that the same log directory now has another path.
    pub(crate) fn rename_log_dir(&mut self, path: PathBuf) {
        if let Some(place) = &mut self.logs {
            place.path = path;
        }
    }

    /// Returns the mark of a counted shard. If an earlier release has recorded none, the shard only has to exist.
    pub(crate) fn mark(&self, shard: ShardId) -> ShardMark {
        self.marks.get(shard.0 as usize).copied().unwrap_or(ShardMark { engine: 1, manifest: 0, log: 1 })
    }

    /// Returns the configuration with which a tool opens the log of `shard`.
    pub(crate) fn log_config(&self, shard: ShardId, common: &LogConfig) -> LogConfig {
        LogConfig { mark: Some(Arc::new(self.mark(shard).log.into())), ..common.clone() }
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

    /// Returns the identity for a start at `now`, in Unix seconds.
    fn for_next_start(&self, now: u64) -> NodeIdent {
        NodeIdent { starts: self.starts + 1, start_timestamp: now.max(self.start_timestamp + 1), ..self.clone() }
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
    let ident = match NodeIdent::load(&config.data_dir).await? {
        Some(ident) => {
            ident.check(pd.cluster_id(), config.api)?;
            check_data_dir(&ident, config, pd).await?;
            ident
        }
        None => NodeIdent {
            cluster_id: pd.cluster_id(),
            store_id: pd.alloc_id().await.map_err(pd_error)?,
            api: api_name(config.api).into(),
            ..NodeIdent::default()
        },
    };
    // A start that the checks above refuse must not leave the directory in need of a master key.
    config.encryption().activate(&config.data_dir).await?;
    let mut started = ident.for_next_start(executor::unix_time().seconds());
    started.set_format(ident.level(), ident.is_encrypted() || config.encryption().has_keys());
    match started.store(&config.data_dir).await {
        Ok(()) => {
            let nonce = executor::with_rng(base::Prng::next_u64);
            let start = StoreStart { count: started.starts, nonce };
            Ok((started, Some(start)))
        }
        // An older release must not be able to open what this one writes.
        Err(error) if ident.shards == 0 || ident.level() < Level::FLOOR => Err(error),
        Err(error) if started.is_encrypted() != ident.is_encrypted() => Err(error),
        // A full disk must not prevent a start.
        Err(error) => {
            tracing::warn!(%error, "failed to record this start in node.json");
            Ok((ident, None))
        }
    }
}

/// Rejects a data directory that predates the store's last start. Its peers would have lost votes and log entries.
async fn check_data_dir(ident: &NodeIdent, config: &NodeConfig, pd: &PdClient) -> Result<(), NodeError> {
    let registered = match pd.store(ident.store_id).await {
        Ok(registered) => registered,
        // The store was never registered.
        Err(PdClientError::Refused { .. }) => return Ok(()),
        Err(error) => return Err(pd_error(error)),
    };
    let (dir, store) = (config.data_dir.clone(), ident.store_id);
    if ident.is_stale(&registered) {
        return Err(NodeError::Stale { dir, store, last: registered.start_timestamp });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn registered(start_timestamp: u64) -> metapb::Store {
        metapb::Store { start_timestamp: start_timestamp as i64, ..Default::default() }
    }

    fn ident(start_timestamp: u64) -> NodeIdent {
        let api = api_name(ApiMode::V1).into();
        NodeIdent {
            format: 1,
            cluster_id: 7,
            store_id: 1,
            api,
            shards: 2,
            starts: 3,
            start_timestamp,
            ..NodeIdent::default()
        }
    }

    #[test]
    fn old_copy_is_stale_but_a_restart_is_not() {
        let copy = ident(100);
        // Includes a restart within the same second, and one after the clock was set back.
        for now in [100, 50, 500] {
            let started = copy.for_next_start(now);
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
    fn older_formats_are_raised_and_keep_their_encryption() {
        for (format, level, is_encrypted) in [(1, Level::V0_2, false), (2, Level::V0_3, false), (3, Level::V0_3, true)]
        {
            let mut ident = NodeIdent { format, ..ident(0) };
            assert_eq!((ident.level(), ident.is_encrypted()), (level, is_encrypted));
            for (place, format) in [(None, 4), (Some(LogPlace { path: "/fast".into(), id: 1, saves: 0 }), 5), (None, 4)]
            {
                ident.switch_logs(place);
                let stored = NodeIdent::parse(&serde_json::to_vec(&ident).expect("JSON")).expect("valid");
                assert_eq!(
                    (stored.format, stored.level(), stored.is_encrypted()),
                    (format, Level::FLOOR, is_encrypted)
                );
            }
        }
    }

    #[test]
    fn format_4_is_read_unless_its_level_is_unknown() {
        let text = r#"{"format":4,"level":3,"encrypted":true,"cluster_id":7,"store_id":1,"api":"V1","shards":1,
            "marks":[{"engine":5,"log":9}]}"#;
        let stored = NodeIdent::parse(text.as_bytes()).expect("valid");
        assert_eq!((stored.level(), stored.is_encrypted()), (Level::V0_4, true));
        assert_eq!(stored.mark(ShardId(0)), ShardMark { engine: 5, manifest: 0, log: 9 });
        let later = text.replace(r#"9}]"#, r#"9,"manifest":700}],"lost_entries":true"#);
        let later = NodeIdent::parse(later.as_bytes()).expect("valid");
        assert_eq!((later.mark(ShardId(0)).manifest, later.lost_entries, stored.lost_entries), (700, true, false));
        assert_matches!(NodeIdent::parse(text.replace(":3", ":99").as_bytes()), Err(IdentError::Newer(_)));
    }

    #[test]
    fn stored_removal_of_a_shard_is_read() {
        let text = r#"{"format":1,"cluster_id":7,"store_id":1,"api":"V1","shards":2,"removing":true,"starts":3}"#;
        assert_eq!(serde_json::from_str::<NodeIdent>(text).expect("valid"), NodeIdent { removing: true, ..ident(0) });
    }
}
