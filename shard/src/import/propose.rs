//! The leader's side of an import. A small one becomes an ordinary write. For any other, a quorum confirms that
//! it has the files, and the Raft entry only names them.

use std::rc::Rc;
use std::sync::Arc;

use base::{RegionId, StoreId};
use bytes::Bytes;
use executor::Class;
use mvcc::{Cf, Modify};
use proto::basalt::StagedFiles;
use proto::import_sstpb::SstMeta;
use proto::kvrpcpb::Context;
use raftstore::command::{Ingest, encode_ingest};
use raftstore::epoch::epoch_of;

use crate::apply::check_import;
use crate::context::ShardEvent;
use crate::import::announce::{Announced, announce, has_versions};
use crate::import::confirm::discard_at;
use crate::import::quorum::confirm_at_quorum;
use crate::import::{IMPORT_WAIT, POLL_INTERVAL, on_shard, unlogged};
use crate::peer::{ImportProposal, Proposal, epoch_not_match, header};
use crate::router::core::CoreHost;
use crate::staging::{FileId, StagedFile, StagingError};
use crate::state::Shard;
use crate::types::{ApiMode, InjectedBug, RegionError, add, busy};

/// Why an import was not applied.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum ImportError {
    /// As for a write.
    #[error(transparent)]
    Region(#[from] RegionError),
    /// The request is malformed.
    #[error(transparent)]
    Invalid(#[from] StagingError),
    /// The leader lacks a file, or too many other replicas do. The client must send the files again.
    #[error("store {0} lacks a file of the import: {1}")]
    NotStaged(StoreId, String),
}

/// Ingests the staged files `ssts` into the region of `context`, and returns once the leader has applied them. Later
/// files overwrite equal keys of earlier ones. `now` allocates the timestamp of the import's record, if it needs one.
///
/// # Errors
/// See [`ImportError`]. Only after [`RegionError::Undetermined`] may the files have been ingested.
pub async fn ingest(
    host: &CoreHost,
    context: Context,
    ssts: &[SstMeta],
    now: Option<impl Future<Output = u64>>,
) -> Result<(), ImportError> {
    let region = RegionId(context.region_id);
    let mut ids = ssts.iter().map(FileId::of).collect::<Result<Vec<_>, _>>()?;
    if ids.is_empty() || ids.iter().any(|id| id.region != region) {
        return Err(StagingError::Invalid(format!("the request must name files of region {region} only")).into());
    }
    // A write record must never be visible without its value.
    ids.sort_by_key(|id| id.cf != Cf::Default);
    let Some(files) = ids.iter().map(|id| host.node.resources.staging.latest(*id)).collect::<Option<Vec<_>>>() else {
        on_shard(host, region, RegionError::Closing, async move |shard| check_leader(&shard, &context, &ids)).await?;
        return Err(not_staged(host.node.store));
    };
    let range = hull(files.iter().flat_map(|file| &file.meta.range).flat_map(|range| [&range.start, &range.end]));
    let is_raw = |file: &Arc<StagedFile>| {
        let mut bounds = file.meta.range.iter().flat_map(|range| [&range.start, &range.end]);
        bounds.any(|key| !mvcc::kinds::has_txn_form(file.id.cf, key))
    };
    if host.node.api != ApiMode::V2 && files.iter().any(is_raw) {
        host.admit_write(crate::WriteIntent::Unversioned).map_err(StagingError::Invalid)?;
    }
    drop(files);
    let announced = match now.filter(|_| has_versions(host, ids.iter().map(|id| id.cf))) {
        Some(now) => Some(Box::pin(announce(host, &context, range.clone(), now)).await?),
        None => None,
    };
    // The work owns the hold on backups, because it goes on after a cancellation.
    let work = async move |shard: Rc<Shard>| {
        let context = Announced::confine(announced.as_ref(), context)?;
        match ingest_on(&shard, &context, &ids).await {
            Err(ImportError::Region(error)) => Err(error),
            result => Ok(result),
        }
    };
    let work = Box::pin(async { on_shard(host, region, RegionError::Undetermined, work).await? });
    let ingested = unlogged(host, range, work, |error| *error == RegionError::Undetermined.into()).await;
    if host.node.api == ApiMode::V2 && host.shards().iter().any(|shard| keeps_timestamps(shard)) {
        host.run_on(host.route(region), async move |host: Rc<CoreHost>| host.invalidate_timestamps(region)).await;
    }
    ingested
}

/// Writes versions with timestamps of the past, without latches or conflict checks. `now` is as for [`ingest`].
///
/// # Errors
/// Those of a write. After [`RegionError::Undetermined`], some may have been written.
pub async fn write_versions(
    host: &CoreHost,
    context: Context,
    changes: Vec<Modify>,
    now: impl Future<Output = u64>,
) -> Result<(), RegionError> {
    let region = RegionId(context.region_id);
    let range = hull(changes.iter().flat_map(|change| match change {
        Modify::Put { key, .. } | Modify::Delete { key, .. } => [key, key],
        Modify::DeleteRange { start, end, .. } => [start, end],
    }));
    let announced = match has_versions(host, changes.iter().map(Modify::cf)) {
        true => Some(Box::pin(announce(host, &context, range.clone(), now)).await?),
        false => None,
    };
    let has_raw_keys = host.node.api == ApiMode::V2 && base::keys::overlaps(&range.0, &range.1, b"r", b"s");
    let work = async move |shard: Rc<Shard>| {
        let context = Announced::confine(announced.as_ref(), context)?;
        shard.check_accepts_write(&context)?;
        if has_raw_keys {
            shard.ctx.emit(ShardEvent::ImportStarting(region));
        }
        shard.write(&context, changes, false, None).await.map(drop)
    };
    unlogged(
        host,
        range,
        Box::pin(on_shard(host, region, RegionError::Undetermined, work)),
        RegionError::is_undetermined,
    )
    .await
}

/// Returns the smallest range with `keys`, or all keys if there are none.
fn hull<'a>(keys: impl Iterator<Item = &'a Bytes> + Clone) -> (Bytes, Bytes) {
    keys.clone()
        .min()
        .zip(keys.max())
        .map(|(first, last)| (first.clone(), [&last[..], &[0]].concat().into()))
        .unwrap_or_default()
}

fn not_staged(store: StoreId) -> ImportError {
    ImportError::NotStaged(store, "it was not written, or was ingested already".into())
}

fn keeps_timestamps(shard: &Shard) -> bool {
    shard.ctx.config.is_injected(InjectedBug::ImportKeepsCachedTimestamps)
}

async fn ingest_on(shard: &Rc<Shard>, context: &Context, ids: &[FileId]) -> Result<(), ImportError> {
    let stores = check_leader(shard, context, ids)?;
    let files = ids.iter().map(|id| shard.ctx.resources.staging.latest(*id).ok_or_else(|| not_staged(shard.ctx.store)));
    let files = files.collect::<Result<Vec<_>, _>>()?;
    let ssts: Vec<SstMeta> = files.iter().map(|file| file.meta.clone()).collect();
    let ttl_starts = files.iter().map(|file| file.ttl_start).collect();
    // An imported version would hide a later raw write with a timestamp that this core has cached. Those that it gets
    // from now on are above the files' ones. Any other core drops its own before it starts to serve these keys.
    if !keeps_timestamps(shard) {
        shard.ctx.emit(ShardEvent::ImportStarting(RegionId(context.region_id)));
    }
    match read_inline(shard, files).await?.filter(|changes| crate::state::propose::fits_one_entry(shard, changes)) {
        Some(changes) => {
            shard.write(context, changes, true, None).await?;
            add(&shard.ctx.metrics.imports_inline_total, 1);
            stores.into_iter().for_each(|store| discard_at(shard, store, &ssts));
            Ok(())
        }
        None => propose_files(shard, context, ids, StagedFiles { ssts, after: 0, ttl_starts }).await,
    }
}

/// Checks that the leader accepts writes, and that the files are for its epoch. Returns the stores of its peers.
fn check_leader(shard: &Shard, context: &Context, ids: &[FileId]) -> Result<Vec<StoreId>, RegionError> {
    let peer = &*shard.peers.find(RegionId(context.region_id))?;
    shard.check_write(None, peer, context)?;
    if ids.iter().any(|id| id.epoch() != epoch_of(&peer.meta.region)) {
        return Err(epoch_not_match(&peer.meta, vec![(*peer.meta.region).clone()]));
    }
    Ok(peer.meta.region.peers.iter().map(|peer| StoreId(peer.store_id)).collect())
}

/// Returns the pairs of `files` if they are few enough for an ordinary write.
async fn read_inline(shard: &Shard, files: Vec<Arc<StagedFile>>) -> Result<Option<Vec<Modify>>, ImportError> {
    let bytes: Option<usize> = files.iter().map(|file| file.inline_bytes).sum();
    if bytes.is_none_or(|bytes| bytes > shard.ctx.config.import.inline_bytes) {
        return Ok(None);
    }
    let engine = shard.ctx.engine.clone();
    let read = move || {
        let mut changes = Vec::new();
        for file in files {
            let pairs = file.read_inline(&engine)?.into_iter();
            changes.extend(pairs.map(|(key, value)| Modify::Put { cf: file.id.cf, key: key.slice(1..), value }));
        }
        Ok(Some(changes))
    };
    let unreadable = |error: engine::EngineError| ImportError::NotStaged(shard.ctx.store, error.to_string());
    executor::blocking(Class::Background, read).await.map_err(unreadable)
}

/// Has a quorum confirm the files, and proposes their ingestion. Starts over if the region has changed meanwhile.
async fn propose_files(
    shard: &Shard,
    context: &Context,
    ids: &[FileId],
    mut files: StagedFiles,
) -> Result<(), ImportError> {
    let (region, started) = (RegionId(context.region_id), executor::now());
    shard.flow.throttle(&shard.ctx, RegionId(context.region_id), || 0, None).await?;
    while executor::now().since(started) < IMPORT_WAIT {
        check_leader(shard, context, ids)?;
        if let Some(proposal) = prepare(shard, region, &files.ssts)? {
            files.after = proposal.after;
            confirm_at_quorum(shard, &files).await?;
            check_leader(shard, context, ids)?;
            match shard.propose(region, Proposal::Import(Box::new(proposal))).await {
                Err(RegionError::NeedsReroute(_)) => {}
                result => return Ok(result.map(drop)?),
            }
        }
        executor::sleep(POLL_INTERVAL).await;
    }
    Err(busy("the region is ingesting other imports or changing its peers").into())
}

/// Builds the proposal; `None` if the leader has to wait.
fn prepare(shard: &Shard, region: RegionId, ssts: &[SstMeta]) -> Result<Option<ImportProposal>, RegionError> {
    let peer = &*shard.peers.find(region)?;
    if !peer.is_ready_for_import() {
        return Ok(None);
    }
    let ingest = Ingest { header: header(peer), ssts: ssts.to_vec() };
    check_import(&peer.meta, &ingest)?;
    let data = encode_ingest(&ingest.header, ssts);
    if data.len() as u64 > shard.ctx.config.entry_max_bytes {
        return Err(RegionError::EntryTooLarge { region, entry_bytes: data.len() as u64 });
    }
    Ok(Some(ImportProposal { data, term: peer.role.term, epoch: ingest.header.epoch, after: peer.meta.applied_index }))
}
