//! Damaged raft logs of a node that does not run: what is wrong, and going on regardless.

use std::path::Path;
use std::sync::Arc;

use base::ShardId;
use engine::Engine;
use executor::Class;
use futures_util::future::LocalBoxFuture;
use proto::metapb;
use raftlog::LogConfig;
use shard::{Acceptance, DamageReport, OpenError, examine};

use crate::{EngineSource, NodeError, NodeIdent, shard_dir};

/// Looks for damage in every shard below `data_dir`; with `accept`, regions with one replica serve again from the next
/// start on, without what was lost. It is all regions as the placement driver knows them, see [`Acceptance::shared`].
///
/// # Errors
/// [`NodeError`]; also if a node runs on this folder, or none ever has.
pub fn examine_node<'a>(
    data_dir: &'a Path,
    source: Arc<dyn EngineSource>,
    log: &'a LogConfig,
    accept: Option<&'a [metapb::Region]>,
) -> LocalBoxFuture<'a, Result<Vec<(ShardId, DamageReport)>, NodeError>> {
    Box::pin(async move {
        let io = |what: &str| {
            let what = format!("{what} {}", data_dir.display());
            move |source| NodeError::Io { what, source }
        };
        let none = || io("no node has run on")(std::io::ErrorKind::NotFound.into());
        let ident = NodeIdent::load(data_dir).await?.ok_or_else(none)?;
        let _lock = executor::fs::lock_dir(data_dir).await.map_err(io("lock"))?;
        let mut engines = Vec::new();
        for shard in (0..ident.shards).map(ShardId) {
            let (source, dir) = (source.clone(), shard_dir(data_dir, shard).join("engine"));
            let opened = executor::blocking(Class::Background, move || source.open(shard, &dir)).await;
            engines.push((shard, opened.map_err(|why| OpenError::Engine { shard, why })?));
        }
        let look = async |shard: ShardId, engine: &Engine, accept: Option<&Acceptance>| {
            let dir = shard_dir(data_dir, shard);
            let (log_dir, snap_dir) = (dir.join("log"), dir.join("snap"));
            examine(shard, ident.store_id.into(), engine, &log_dir, &snap_dir, log.clone(), accept).await
        };
        let mut reports = Vec::new();
        for (shard, engine) in &engines {
            reports.push((*shard, look(*shard, engine, None).await?));
        }
        let is_shared = |region: &&metapb::Region| region.peers.iter().any(|peer| peer.store_id != ident.store_id);
        let range = |region: &metapb::Region| (region.start_key.clone(), region.end_key.clone());
        let shared: Vec<_> = accept.unwrap_or_default().iter().filter(is_shared).map(range).collect();
        for (at, (shard, engine)) in engines.iter().enumerate().filter(|_| accept.is_some()) {
            let others = reports.iter().enumerate().filter(|(other, _)| *other != at);
            let elsewhere = others.flat_map(|(_, (_, report))| report.peers.iter().copied()).collect();
            reports[at].1 = look(*shard, engine, Some(&Acceptance { elsewhere, shared: shared.clone() })).await?;
        }
        for (shard, engine) in engines {
            let closed = executor::blocking(Class::Background, move || engine.close()).await;
            closed.map_err(|error| OpenError::Engine { shard, why: error.to_string() })?;
        }
        Ok(reports)
    })
}
