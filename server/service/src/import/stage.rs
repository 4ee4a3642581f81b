//! The steps that all ways to stage a file share: the checks of its epoch, API version and disk space, and its errors.
//!
//! Lightning retries after status UNKNOWN unless the text has `DiskSpaceNotEnough`, and looks the region up again
//! unless the text has `RequestTooNew`. It gives up after INVALID_ARGUMENT.

use std::sync::Arc;
use std::time::Duration;

use base::RegionId;
use engine::{Engine, EngineError};
use executor::Class;
use mvcc::Cf;
use proto::import_sstpb::SstMeta;
use proto::kvrpcpb::{ApiVersion, Context};
use proto::metapb;
use proto::rpc::{Inbound, Status, decode};
use shard::staging::{StagingError, StagingWriter, check_identity};
use shard::{ApiMode, DiskUsage, NodeResources};

use crate::import::Importer;
use crate::request::DECODED_ON_CORE_MAX;
use crate::request::priority::{charged, wait_for_limit};
use crate::shared::{BackgroundLimit, BackgroundLimits};

/// How long a stream waits for the local peer to reach the file's region epoch. Clients write right after they have
/// split a region, when this peer may not have applied the split yet.
const EPOCH_WAIT: Duration = Duration::from_secs(1);

const EPOCH_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A silent stream is closed after this long, which is Lightning's limit for a whole stream.
const IDLE_TIMEOUT: Duration = Duration::from_secs(900);

/// Longer than the bytes of an ingested file count twice.
const QUOTA_WAIT: Duration = Duration::from_secs(5);
const QUOTA_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The files of one stream while they are written.
pub(super) struct Stager {
    writer: StagingWriter,
    resources: Arc<NodeResources>,
    /// The first bytes that keys may have; `None` for any.
    key_modes: Option<&'static [u8]>,
    background: Option<Arc<BackgroundLimit>>,
}

impl Stager {
    /// Checks `meta`, which must name a CF, and starts its files.
    pub(super) async fn start(importer: &Importer, meta: &SstMeta) -> Result<Stager, Status> {
        check_identity(meta).map_err(to_status)?;
        let key_modes = key_modes(importer.host.node.api, meta.api_version).map_err(to_status)?;
        let (region, engine) = region_at_epoch(importer, meta).await?;
        Stager::new(importer, meta, key_modes, region, engine).await
    }

    /// Like [`Stager::start`], but leaves to the ingest what a download cannot or need not check. Unless the local peer
    /// is at the epoch of `meta`, any key is accepted. BR sets the API version only for the ingest.
    pub(super) async fn start_download(importer: &Importer, meta: &SstMeta) -> Result<Stager, Status> {
        check_identity(meta).map_err(to_status)?;
        let api = importer.host.node.api;
        let is_unset = api == ApiMode::V2 && meta.api_version == ApiVersion::V1 as i32;
        let version = if is_unset { ApiVersion::V2 as i32 } else { meta.api_version };
        let key_modes = key_modes(api, version).map_err(to_status)?;
        let (region, engine) = match region_at_epoch(importer, meta).await {
            Ok(found) => found,
            Err(status) => {
                let region =
                    metapb::Region { id: meta.region_id, region_epoch: meta.region_epoch, ..Default::default() };
                (Arc::new(region), shard::import::any_engine(&importer.host).await.ok_or(status)?)
            }
        };
        Stager::new(importer, meta, key_modes, region, engine).await
    }

    async fn new(
        importer: &Importer,
        meta: &SstMeta,
        key_modes: Option<&'static [u8]>,
        region: Arc<metapb::Region>,
        engine: Engine,
    ) -> Result<Stager, Status> {
        let (resources, config, uuid) = (importer.host.node.resources.clone(), importer.config, meta.uuid.clone());
        check_space(&resources).map_err(to_status)?;
        let staging = resources.staging.clone();
        let start = move || StagingWriter::new(staging, engine, config, region, &uuid);
        let writer = executor::blocking(Class::Background, start).await.map_err(to_status)?;
        Ok(Stager { writer, resources, key_modes, background: None })
    }

    /// Applies one of `limits`, if `context` is that of a background task.
    pub(super) fn limited_for(self, limits: &BackgroundLimits, context: &Context) -> Stager {
        Stager { background: limits.of(context), ..self }
    }

    pub(super) fn writer(&self) -> &StagingWriter {
        &self.writer
    }

    /// Returns the expiry time for a TTL in seconds, or 0 for none. `start` must be the same for a whole stream.
    pub(super) fn expiry(&mut self, start: u64, ttl: u64) -> u64 {
        if ttl == 0 {
            return 0;
        }
        self.writer.set_ttl_start(start);
        // A saturated sum could not be shifted to the leader's start.
        start + ttl.min(u64::MAX / 2)
    }

    /// Runs `work` on the blocking pool, unless the disk is full.
    pub(super) async fn run(
        self,
        work: impl FnOnce(&mut Stager) -> Result<(), StagingError> + Send + 'static,
    ) -> Result<Stager, Status> {
        self.run_with(work).await.map(|(stager, ())| stager)
    }

    /// Like [`Stager::run`], for work that has an output.
    pub(super) async fn run_with<T: Send + 'static>(
        mut self,
        work: impl FnOnce(&mut Stager) -> Result<T, StagingError> + Send + 'static,
    ) -> Result<(Stager, T), Status> {
        if let Some(limit) = &self.background {
            wait_for_limit(limit, || false).await;
        }
        self.wait_for_quota().await?;
        let work = charged(self.background.clone(), move || work(&mut self).map(|output| (self, output)));
        executor::blocking(Class::Background, work).await.0.map_err(to_status)
    }

    /// Runs `step` on the blocking pool for as long as it returns true. `state` is dropped there too.
    pub(super) async fn run_steps<S: Send + 'static>(
        mut self,
        state: S,
        step: impl Fn(&mut S, &mut Stager) -> Result<bool, StagingError> + Copy + Send + 'static,
    ) -> Result<Stager, Status> {
        let mut unfinished = Some(state);
        while let Some(mut state) = unfinished {
            (self, unfinished) = self.run_with(move |stager| Ok(step(&mut state, stager)?.then_some(state))).await?;
        }
        Ok(self)
    }

    /// Waits while the recent imports may have used up their quota, which ends before the disk is almost full.
    ///
    /// # Errors
    /// They have, or the disk is almost full.
    pub(super) async fn wait_for_quota(&self) -> Result<(), Status> {
        let mut deadline = None;
        loop {
            check_space(&self.resources).map_err(to_status)?;
            if self.resources.staging.has_quota() {
                return Ok(());
            } else if executor::now() >= *deadline.get_or_insert(executor::now() + QUOTA_WAIT) {
                let why = "the rest of the disk is kept for the writes of clients";
                return Err(to_status(EngineError::NoSpace(why.into()).into()));
            }
            executor::sleep(QUOTA_POLL_INTERVAL).await;
        }
    }

    /// Adds a pair in its stored form, without the `z` prefix. Blocks.
    pub(super) fn put(&mut self, cf: Cf, key: &[u8], value: &[u8]) -> Result<(), StagingError> {
        check_key_mode(self.key_modes, key)?;
        // One call of `run` may rewrite a whole uploaded file.
        check_space(&self.resources)?;
        self.writer.put(cf, key, value)
    }

    /// Makes the files durable. Returns a copy of `meta` for each CF that has pairs.
    pub(super) async fn finish(self, meta: &SstMeta) -> Result<Vec<SstMeta>, Status> {
        let cfs = executor::blocking(Class::Background, move || self.writer.finish()).await.map_err(to_status)?;
        Ok(cfs.into_iter().map(|cf| SstMeta { cf_name: cf.name().into(), ..meta.clone() }).collect())
    }
}

/// Returns the next message of a stream.
pub(super) async fn next<M: prost::Message + Default + 'static>(
    requests: &mut Inbound<M>,
) -> Result<Option<M>, Status> {
    let next = executor::timeout(IDLE_TIMEOUT, requests.next_encoded()).await;
    match next.map_err(|_| Status::deadline_exceeded("timed out waiting for import data"))?? {
        Some(large) if large.len() > DECODED_ON_CORE_MAX => {
            executor::blocking(Class::Background, move || decode(large)).await.map(Some)
        }
        small => small.map(decode).transpose(),
    }
}

/// The error for a stream that is not one meta followed by data.
pub(super) fn misplaced_chunk() -> Status {
    Status::invalid_argument("an import stream must have the SST meta in its first message, and data in all others")
}

pub(super) fn invalid(why: &str) -> StagingError {
    StagingError::Invalid(why.into())
}

/// Checks the API version that an ingest gives for a file, and the bounds of its range unless they are empty.
pub(super) fn check_api_version(store: ApiMode, meta: &SstMeta) -> Result<(), StagingError> {
    let modes = key_modes(store, meta.api_version)?;
    let bounds = meta.range.iter().flat_map(|range| [&range.start, &range.end]);
    bounds.filter(|key| !key.is_empty()).try_for_each(|key| check_key_mode(modes, key))
}

fn check_key_mode(modes: Option<&[u8]>, key: &[u8]) -> Result<(), StagingError> {
    // The memcomparable encoding keeps a key's first byte.
    if modes.is_some_and(|modes| key.first().is_none_or(|mode| !modes.contains(mode))) {
        return Err(invalid("a key's mode does not match the API versions of the file and the store"));
    }
    Ok(())
}

/// Returns the first bytes that the keys of a file of API `version` may have in `store`; `None` for any. TiDB's keys,
/// which start with `m` or `t`, are the same in all versions.
fn key_modes(store: ApiMode, version: i32) -> Result<Option<&'static [u8]>, StagingError> {
    match (store, ApiVersion::try_from(version).map_err(|_| invalid("the file has an unknown API version"))?) {
        (ApiMode::V1 | ApiMode::V1Ttl, ApiVersion::V1) | (ApiMode::V1Ttl, ApiVersion::V1ttl) => Ok(None),
        (ApiMode::V1, ApiVersion::V1ttl) => Err(invalid("the file has API version V1ttl, but TTL is not enabled")),
        // Under API V2, raw keys start with `r` and transactional keys with `x`.
        (ApiMode::V2, ApiVersion::V2) => Ok(Some(b"mtrx")),
        (ApiMode::V2, _) | (_, ApiVersion::V2) => Ok(Some(b"mt")),
    }
}

/// Returns the region of `meta` if the local peer is at its epoch.
async fn region_at_epoch(importer: &Importer, meta: &SstMeta) -> Result<(Arc<metapb::Region>, Engine), Status> {
    let (id, wanted, started) = (RegionId(meta.region_id), meta.region_epoch.unwrap_or_default(), executor::now());
    loop {
        let refusal = match shard::import::locate(&importer.host, id).await {
            Ok((region, engine)) if region.region_epoch == Some(wanted) => return Ok((region, engine)),
            Ok((region, _)) => {
                let local = region.region_epoch.unwrap_or_default();
                let epochs = format!("region {id} has {local:?} on this store, and the request has {wanted:?}");
                if local.version > wanted.version || local.conf_ver > wanted.conf_ver {
                    return Err(Status::unknown(format!("RequestTooOld: {epochs}")));
                }
                format!("RequestTooNew: {epochs}")
            }
            Err(error) => format!("RequestTooOld: {error}"),
        };
        if executor::now().since(started) > EPOCH_WAIT {
            return Err(Status::unknown(refusal));
        }
        executor::sleep(EPOCH_POLL_INTERVAL).await;
    }
}

fn check_space(resources: &NodeResources) -> Result<(), StagingError> {
    match resources.disk.usage() {
        DiskUsage::Normal => Ok(()),
        _ => Err(EngineError::NoSpace("the disk is full or almost full".into()).into()),
    }
}

pub(super) fn to_status(error: StagingError) -> Status {
    let message = error.to_string();
    match error {
        StagingError::Invalid(_) => Status::invalid_argument(message),
        StagingError::TooManyStreams | StagingError::TooManyFiles => Status::resource_exhausted(message),
        StagingError::Engine(EngineError::NoSpace(_)) => Status::unknown(format!("DiskSpaceNotEnough: {message}")),
        StagingError::Engine(_) => Status::unknown(message),
    }
}
