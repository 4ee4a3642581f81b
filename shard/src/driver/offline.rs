//! Reads a shard of a stopped node.

use std::path::Path;

use base::{ShardId, StoreId};
use engine::Engine;
use futures_util::future::LocalBoxFuture;
use proto::metapb;
use raftlog::LogConfig;

use crate::driver::replay::{Loaded, OpenError, load_shard};

/// Replays the log into the engine, as a start would, and returns the shard's regions. A corrupt log is not replayed.
/// The parameters are those of `open`.
///
/// # Errors
/// See [`OpenError`].
pub fn replay_offline<'a>(
    id: ShardId,
    store: StoreId,
    engine: &'a Engine,
    log_dir: &'a Path,
    snap_dir: &'a Path,
    log_config: LogConfig,
) -> LocalBoxFuture<'a, Result<Vec<metapb::Region>, OpenError>> {
    Box::pin(async move {
        let Loaded { log: _log, mut replay, lifecycle, corruption, .. } =
            load_shard(id, store, engine, log_dir, snap_dir, log_config, None).await?;
        if corruption.is_none() {
            replay.run(lifecycle).await?;
        }
        Ok(replay.peers.values().map(|peer| (*peer.meta.region).clone()).collect())
    })
}
