//! Checks that the data directory still has every shard that it once had, and is not older.
//!
//! ```text
//!  check the counted shards ─▶ open them, create the others ─▶ count all in node.json ─▶ serve
//! ```
//!
//! A shard gets no peer before it is counted. So an uncounted shard can always be created, also after a crash, and a
//! counted one never is. `node.json` also has a *mark* for each shard: how far its engine and its log have come. A mark
//! is saved after the state that it describes is durable, so files that are behind it have lost something.

use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use base::ShardId;
use executor::Class;
use pd_client::PdClient;
use raftlog::LogConfig;
use shard::InjectedBug;
use shard::staging::Staging;

use crate::ident::ShardMark;
use crate::{EngineSource, Node, NodeError, NodeIdent, posted_marks, shard_dir};

/// How often changed marks are saved. After a crash, they reveal no loss of the writes of this last period.
const SAVE_INTERVAL: Duration = Duration::from_secs(10);
/// The same while files are imported.
const IMPORT_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long a stop waits for a stalled disk to save them, and for PD.
const STOP_WAIT: Duration = Duration::from_secs(1);
/// How long PD may delay the next save.
const POST_WAIT: Duration = Duration::from_secs(2);
const FULL_DISK_PAUSE: Duration = Duration::from_millis(500);

/// An engine's generation, and its progress in that.
type EngineMark = (u64, u64);

/// The shards of this start, and their current marks.
#[derive(Clone)]
pub(crate) struct Inventory {
    /// Empty until the shards are open.
    engines: Vec<EngineMark>,
    /// The logs raise these.
    logs: Vec<Arc<AtomicU64>>,
}

impl Inventory {
    /// Checks a locked data directory, and adds the shards to create. Changes no file.
    pub(crate) async fn take(node: &Node) -> Result<Inventory, NodeError> {
        let data_dir = &node.config.data_dir;
        let ident = NodeIdent::load(data_dir).await?;
        let marks = match &ident {
            None => check_unused(data_dir, &node.source).await.map(|()| Vec::new())?,
            Some(ident) if node.config.shard.is_injected(InjectedBug::LostShardTakenAsNew) => {
                vec![ShardMark::default(); ident.shards as usize]
            }
            Some(ident) if node.config.shard.is_injected(InjectedBug::OlderEngineAccepted) => {
                (0..ident.shards).map(|shard| ident.mark(ShardId(shard))).collect()
            }
            Some(ident) => check_shards(data_dir, ident, &node.source).await?,
        };
        // An interrupted start with more cores may have left shards, which are then drained like any others.
        let mut count = marks.len().max(node.mailboxes.len());
        let ident = ident.unwrap_or_default();
        let exists = async |shard| has_shard(&shard_dir(data_dir, shard), &ident.shard_log_dir(data_dir, shard)).await;
        while !ident.removing && exists(ShardId(count as u32)).await? {
            count += 1;
        }
        let logs = (0..count).map(|shard| Arc::new(AtomicU64::new(marks.get(shard).map_or(0, |mark| mark.log))));
        Ok(Inventory { engines: Vec::new(), logs: logs.collect() })
    }

    /// Returns the configuration of each shard's log.
    pub(crate) fn log_configs(&self, common: &LogConfig) -> Vec<LogConfig> {
        self.logs.iter().map(|mark| LogConfig { mark: Some(mark.clone()), ..common.clone() }).collect()
    }

    /// Counts all shards in `node.json` and in `ident`. Call it when they are open, and before they serve.
    pub(crate) async fn commit(&mut self, node: &Node, ident: &mut NodeIdent) -> Result<(), NodeError> {
        let count = self.logs.len() as u32;
        for shard in (0..count).map(ShardId) {
            self.engines.push(engine_mark(&node.config.data_dir, shard, &node.source, None).await?);
        }
        if count == ident.shards {
            // A full disk must not prevent this start.
            save(node, self.marks()).await;
            return Ok(());
        }
        loop {
            let marks = self.marks();
            let add = move |ident: &mut NodeIdent| (ident.shards, ident.marks, ident.removing) = (count, marks, false);
            match node.ident_file.save(add).await {
                Err(NodeError::Io { source, .. }) if source.kind() == ErrorKind::StorageFull => {
                    tracing::warn!("waiting for disk space to start; free some outside the data directory");
                    executor::sleep(FULL_DISK_PAUSE).await;
                }
                updated => return updated.map(|updated| *ident = updated),
            }
        }
    }

    /// Saves and posts the marks whenever they have changed, until it is cancelled. `ident` is that of this start.
    ///
    /// The files of an import are kept until the marks cover it, since no log can redo it.
    pub(crate) async fn keep_saved(mut self, node: Arc<Node>, staging: Arc<Staging>, pd: PdClient, ident: NodeIdent) {
        let (mut saved, mut due) = (Vec::new(), executor::now() + SAVE_INTERVAL);
        loop {
            let spent = staging.take_spent();
            if spent.is_none() && executor::now() < due {
                executor::sleep(IMPORT_POLL_INTERVAL).await;
                continue;
            }
            self.follow_engines(&node).await;
            let marks = self.marks();
            if marks != saved && save_and_post(&node, &pd, &ident, &marks).await {
                saved = marks;
            }
            drop(spent);
            due = executor::now() + SAVE_INTERVAL;
            executor::sleep(IMPORT_POLL_INTERVAL).await;
        }
    }

    /// Saves the marks of a node that is stopping.
    pub(crate) async fn close(mut self, node: &Node, pd: &PdClient, ident: &NodeIdent) {
        let save = async {
            self.follow_engines(node).await;
            save_and_post(node, pd, ident, &self.marks()).await
        };
        let _ = executor::timeout(STOP_WAIT, save).await;
    }

    /// Raises the engines' marks. One that cannot be read, such as that of a removed shard, stays true as it is.
    async fn follow_engines(&mut self, node: &Node) {
        for (shard, mark) in (0..).map(ShardId).zip(&mut self.engines) {
            let found = engine_mark(&node.config.data_dir, shard, &node.source, Some(*mark)).await;
            *mark = found.unwrap_or_default().max(*mark);
        }
    }

    fn marks(&self) -> Vec<ShardMark> {
        let shards = self.engines.iter().zip(&self.logs);
        shards
            .map(|(&(engine, manifest), log)| ShardMark { engine, manifest, log: log.load(Ordering::Relaxed) })
            .collect()
    }
}

/// Returns whether it has succeeded. The earlier marks stay true.
async fn save(node: &Node, marks: Vec<ShardMark>) -> bool {
    let saved = node.ident_file.save(move |ident| ident.marks = marks).await;
    saved.inspect_err(|error| tracing::warn!(%error, "failed to save the shards' marks; retrying later")).is_ok()
}

/// Returns whether both `node.json` and PD have the `marks` now.
async fn save_and_post(node: &Node, pd: &PdClient, ident: &NodeIdent, marks: &[ShardMark]) -> bool {
    save(node, marks.to_vec()).await
        && matches!(executor::timeout(POST_WAIT, Box::pin(posted_marks::post(pd, ident, marks))).await, Ok(Ok(true)))
}

/// Checks the counted shards before they are opened: RocksDB would delete the SSTs that an older or a new manifest
/// lacks. Returns the marks, since only a log itself can check its own.
pub(crate) async fn check_shards(
    data_dir: &Path,
    ident: &NodeIdent,
    source: &Arc<dyn EngineSource>,
) -> Result<Vec<ShardMark>, NodeError> {
    let mut marks = Vec::new();
    for shard in (0..ident.shards).map(ShardId) {
        let (dir, mark) = (shard_dir(data_dir, shard), ident.mark(shard));
        for path in [dir.clone(), ident.shard_log_dir(data_dir, shard)] {
            if mark.log > 0 && list(&path).await?.is_empty() {
                return Err(NodeError::Missing { path });
            }
        }
        let least = (mark.engine, mark.manifest);
        match engine_mark(data_dir, shard, source, Some(least)).await? {
            found if found >= least || mark.engine == 0 => marks.push(mark),
            (0, _) => return Err(NodeError::Missing { path: dir.join("engine/CURRENT") }),
            _ => return Err(NodeError::Outdated { path: dir.join("engine") }),
        }
    }
    Ok(marks)
}

/// Checks that a directory without `node.json` has no shard. It may have mount points for them.
async fn check_unused(data_dir: &Path, source: &Arc<dyn EngineSource>) -> Result<(), NodeError> {
    for name in list(data_dir).await? {
        let (dir, Some(number)) = (data_dir.join(&name), name.strip_prefix("shard-")) else { continue };
        // The log may be elsewhere, and so may the files of an engine.
        let has_engine = async || match number.parse() {
            Ok(number) => engine_mark(data_dir, ShardId(number), source, None).await.map(|found| found.0 > 0),
            Err(_) => Ok(false),
        };
        if has_shard(&dir, &dir.join("log")).await? || has_engine().await? {
            return Err(NodeError::Missing { path: data_dir.join("node.json") });
        }
    }
    Ok(())
}

async fn has_shard(dir: &Path, log_dir: &Path) -> Result<bool, NodeError> {
    let has_files = async |part: &Path| list(part).await.map(|names| names.iter().any(|name| name != "lost+found"));
    Ok(has_files(log_dir).await? || has_files(&dir.join("engine")).await?)
}

/// Returns no names if `dir` is not a directory.
async fn list(dir: &Path) -> Result<Vec<String>, NodeError> {
    match executor::fs::read_dir(dir).await {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(Vec::new()),
        names => names.map_err(|source| unreadable(dir, source)),
    }
}

/// Returns how far the engine of `shard` has durably come. `known` is an earlier result.
async fn engine_mark(
    data_dir: &Path,
    shard: ShardId,
    source: &Arc<dyn EngineSource>,
    known: Option<EngineMark>,
) -> Result<EngineMark, NodeError> {
    let (source, dir) = (source.clone(), shard_dir(data_dir, shard).join("engine"));
    let read = move || {
        let mark = source.generation(shard, &dir).and_then(|generation| {
            let known = known.filter(|known| known.0 == generation).map(|known| known.1);
            Ok((generation, source.progress(shard, &dir, generation, known)?))
        });
        mark.map_err(|source| unreadable(&dir, source))
    };
    executor::blocking(Class::Background, read).await
}

fn unreadable(dir: &Path, source: io::Error) -> NodeError {
    NodeError::Io { what: format!("failed to read {}", dir.display()), source }
}
