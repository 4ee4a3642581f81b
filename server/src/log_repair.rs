//! Offline inspection and repair of a node's corrupt Raft logs.

use std::path::Path;
use std::sync::Arc;

use base::ShardId;
use engine::Engine;
use executor::Class;
use futures_util::future::LocalBoxFuture;
use proto::metapb;
use raftlog::LogConfig;
use shard::{CorruptionReport, OpenError, RepairContext, inspect_corruption};

use crate::error::lock_error;
use crate::log_dir::Logs;
use crate::{EngineSource, NodeError, NodeIdent, shard_dir};

/// Checks every shard in `data_dir` for log corruption. Passing `accept` also accepts the data loss: single-replica
/// regions then serve again from the next start, without the lost data. `accept` must list all regions known to PD,
/// which shows the ranges that have other replicas (see [`RepairContext::shared`]).
///
/// # Errors
/// Returns [`NodeError`] if a shard cannot be opened, the directory is in use, or no node has ever used it.
pub fn check_node_logs<'a>(
    data_dir: &'a Path,
    source: Arc<dyn EngineSource>,
    log: &'a LogConfig,
    accept: Option<&'a [metapb::Region]>,
) -> LocalBoxFuture<'a, Result<Vec<(ShardId, CorruptionReport)>, NodeError>> {
    Box::pin(async move {
        let (ident, _lock) = lock_stopped_node(data_dir, &source, log).await?;
        crate::log_dir::refuse_copy(data_dir, &ident).await?;
        let mut engines = Vec::new();
        for shard in (0..ident.shards).map(ShardId) {
            let (source, dir) = (source.clone(), shard_dir(data_dir, shard).join("engine"));
            let opened = executor::blocking(Class::Background, move || source.open(shard, &dir)).await;
            engines.push((shard, opened.map_err(|why| OpenError::Engine { shard, why })?));
        }
        let check = async |shard: ShardId, engine: &Engine, accept: Option<&RepairContext>| {
            let (log_dir, snap_dir) = (ident.shard_log_dir(data_dir, shard), shard_dir(data_dir, shard).join("snap"));
            let log = ident.log_config(shard, log);
            inspect_corruption(shard, ident.store_id.into(), engine, &log_dir, &snap_dir, log, accept).await
        };
        let mut reports = Vec::new();
        for (shard, engine) in &engines {
            reports.push((*shard, check(*shard, engine, None).await?));
        }
        let is_shared = |region: &&metapb::Region| region.peers.iter().any(|peer| peer.store_id != ident.store_id);
        let range = |region: &metapb::Region| (region.start_key.clone(), region.end_key.clone());
        let shared: Vec<_> = accept.unwrap_or_default().iter().filter(is_shared).map(range).collect();
        for (index, (shard, engine)) in engines.iter().enumerate().filter(|_| accept.is_some()) {
            let others = reports.iter().enumerate().filter(|(other, _)| *other != index);
            let elsewhere = others.flat_map(|(_, (_, report))| report.peers.iter().copied()).collect();
            reports[index].1 =
                check(*shard, engine, Some(&RepairContext { elsewhere, shared: shared.clone() })).await?;
        }
        for (shard, engine) in engines {
            let closed = executor::blocking(Class::Background, move || engine.close()).await;
            closed.map_err(|error| OpenError::Engine { shard, why: error.to_string() })?;
        }
        Ok(reports)
    })
}

/// Reads the identity and the data keys of a stopped node, and keeps the node from starting until the lock is dropped.
pub(crate) async fn lock_stopped_node(
    data_dir: &Path,
    source: &Arc<dyn EngineSource>,
    log: &LogConfig,
) -> Result<(NodeIdent, (executor::fs::DirLock, Logs)), NodeError> {
    NodeIdent::load_existing(data_dir).await?;
    let lock = executor::fs::lock_dir(data_dir).await.map_err(|error| lock_error(data_dir, error))?;
    let ident = NodeIdent::load_existing(data_dir).await?;
    let logs = Logs::find(Some(&ident)).await?;
    crate::encryption::load_keys(data_dir, &log.encryption).await?;
    crate::inventory::check_shards(data_dir, &ident, source).await?;
    Ok((ident, (lock, logs)))
}
