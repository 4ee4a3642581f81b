//! The calls from a leader to the stores of its other peers, about their staged files.
//!
//! They form the service `basalt.ImportPeer`. A release without imports responds with UNIMPLEMENTED.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use base::{RegionId, StoreId};
use engine::Engine;
use executor::Class;
use mvcc::raw::RawMode;
use proto::basalt::{ImportPeerClient, StagedFiles};
use proto::import_sstpb::SstMeta;
use proto::rpc::{CallContext, Channel, Status};

use crate::import::on_shard;
use crate::router::core::CoreHost;
use crate::shared::DiskUsage;
use crate::staging::{StagedFile, Staging, align_expiry};
use crate::state::Shard;
use crate::types::{ApiMode, InjectedBug, RegionError, TaskError};

/// The time for a store to read a region's worth of files from a slow disk.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the region of an import.
pub(super) fn region_of(files: &StagedFiles) -> RegionId {
    RegionId(files.ssts.first().map_or(0, |sst| sst.region_id))
}

/// Serves `Confirm`.
///
/// # Errors
/// NOT_FOUND with the reason.
pub async fn confirm(host: &CoreHost, files: &StagedFiles) -> Result<(), Status> {
    let find = async |shard: Rc<Shard>| Ok((shard.ctx.engine.clone(), shard.ctx.config.import));
    let found = on_shard(host, region_of(files), RegionError::Closing, find).await;
    let (engine, config) = found.map_err(|error| Status::not_found(error.to_string()))?;
    let staging = &host.node.resources.staging;
    let mode = if host.node.api == ApiMode::V2 { RawMode::V2 } else { RawMode::V1Ttl };
    for (sst, &ttl_start) in files.ssts.iter().zip(&files.ttl_starts) {
        if ttl_start != 0 && host.node.resources.disk.usage() == DiskUsage::Normal {
            let (staging, engine, sst) = (staging.clone(), engine.clone(), sst.clone());
            let align = move || align_expiry(staging, &engine, config, mode, &sst, ttl_start);
            executor::blocking(Class::Background, align).await.map_err(|error| Status::not_found(error.to_string()))?;
        }
    }
    verify(staging, &engine, &files.ssts, Some(files.after))
        .await
        .map(drop)
        .map_err(|error| Status::not_found(error.to_string()))
}

/// Returns the node's files for `ssts` if all are intact. See `Staging::find` for `promised_after`.
pub(super) async fn verify(
    staging: &Staging,
    engine: &Engine,
    ssts: &[SstMeta],
    promised_after: Option<u64>,
) -> Result<Vec<Arc<StagedFile>>, TaskError> {
    let missing = |sst: &SstMeta| TaskError::NotStaged { cf: sst.cf_name.clone(), uuid: sst.uuid.clone() };
    let files = ssts.iter().map(|sst| staging.find(sst, promised_after).ok_or_else(|| missing(sst)));
    let (files, engine) = (files.collect::<Result<Vec<_>, _>>()?, engine.clone());
    let work = move || files.iter().try_for_each(|file| file.verify(&engine)).map(|()| files);
    executor::blocking(Class::Background, work).await.map_err(TaskError::from)
}

/// Has `store` confirm `files`.
pub(super) async fn confirm_at(shard: &Shard, store: StoreId, files: &StagedFiles) -> Result<(), Status> {
    if store != shard.ctx.store && !shard.ctx.config.is_injected(InjectedBug::ImportUnconfirmed) {
        return call(shard, store, ImportPeerClient::confirm, files).await.map(drop);
    }
    let verified = verify(&shard.ctx.resources.staging, &shard.ctx.engine, &files.ssts, Some(files.after)).await;
    verified.map(drop).map_err(|error| Status::not_found(error.to_string()))
}

/// Has `store` delete `ssts`, without waiting. If the call fails, the store collects them as abandoned.
pub(super) fn discard_at(shard: &Rc<Shard>, store: StoreId, ssts: &[SstMeta]) {
    if store == shard.ctx.store {
        return shard.ctx.resources.staging.discard(ssts);
    }
    let (shard, files) = (shard.clone(), StagedFiles { ssts: ssts.to_vec(), ..Default::default() });
    executor::spawn_local(Class::Background, async move {
        if let Err(status) = call(&shard, store, ImportPeerClient::discard, &files).await {
            tracing::debug!(%store, %status, "failed to discard the files of an import");
        }
    });
}

/// Calls `method` of the service on `store`.
pub(super) async fn call<T>(
    shard: &Shard,
    store: StoreId,
    method: impl AsyncFnOnce(&ImportPeerClient<Rc<dyn Channel>>, CallContext, &StagedFiles) -> Result<T, Status>,
    files: &StagedFiles,
) -> Result<T, Status> {
    let channel = shard.ctx.transport.channel(store).await;
    let client = ImportPeerClient::new(channel.ok_or_else(|| Status::unavailable("its address is unknown"))?);
    method(&client, CallContext::with_deadline(executor::now() + CALL_TIMEOUT), files).await
}
