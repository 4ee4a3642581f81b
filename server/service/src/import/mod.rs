//! The `import_sstpb.ImportSST` service, with which Lightning, BR and TiDB load sorted data in bulk.
//!
//! A client first stages a file on every replica, which stores it there without ingesting it. The `write` module builds
//! the file from pairs, `upload` from a finished SST, and `download` from a backup file with the help of `fetch` and
//! `rewrite`. `batch` builds it from several backup files, which `merge` joins and `latest` thins out. All use `stage`.
//! The client then has the leader ingest the file. `duplicates` finds the keys that were imported twice, and `peer`
//! serves the leader's calls to the other replicas. `apply` writes the changes of a log backup, and `rows` stages those
//! of a mirror.
//!
//! Requests are served on their connection's core, and their file I/O on the blocking pool.

mod apply;
mod batch;
mod check;
mod download;
mod duplicates;
mod fetch;
mod latest;
mod merge;
mod peer;
mod rewrite;
mod rows;
mod stage;
mod upload;
mod write;

pub(crate) use rows::stage_rows;

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use proto::basalt::{ImportPeerService, RestoreService};
use proto::errorpb;
use proto::import_sstpb::{self as pb, ImportSst, ImportSstService};
use proto::kvrpcpb::Context;
use proto::rpc::{CallContext, Inbound, Outbound, Status};
use shard::import::ImportError;
use shard::staging::ImportConfig;
use shard::{CoreHost, RegionError, WriteIntent, WritePermit, check_store};

use crate::shared::BackgroundLimits;
use crate::state::pd_clock::{PdClock, StoredTsError};
use crate::state::{TikvService, WRONG_CLUSTER};
use crate::types::errors::region_error;

/// The longest suspension of imports, as in TiKV.
const SUSPEND_MAX: Duration = Duration::from_secs(6 * 3600);

/// Maximum files per ingest or download request. BR sends a few hundred at most.
const FILES_MAX: usize = 4096;

/// The `output_level` of a compaction to the bottommost level.
const BOTTOMMOST_LEVEL: i32 = -1;

/// Adds the import services of the core of `service` to `router`.
pub fn add_services(router: net::Router, service: &Rc<TikvService>, config: ImportConfig) -> net::Router {
    let peer = ImportPeerService::new(Rc::new(peer::Endpoint(service.host.clone())));
    let restore = RestoreService::new(Rc::new(check::Checker::new(service, config)));
    router.add(Rc::new(ImportSstService::new(Importer::new(service, config)))).add(Rc::new(peer)).add(Rc::new(restore))
}

/// One core's instance of the service.
struct Importer {
    host: Rc<CoreHost>,
    config: ImportConfig,
    /// The node's memory for the parts that `Apply` reads.
    part_bytes: u64,
    background: Arc<BackgroundLimits>,
    clock: Rc<PdClock>,
}

impl Importer {
    fn new(service: &TikvService, config: ImportConfig) -> Rc<Importer> {
        Rc::new(Importer {
            host: service.host.clone(),
            config,
            part_bytes: service.config.log_backup.memory_bytes,
            background: service.shared.background.clone(),
            clock: Rc::default(),
        })
    }

    /// Rejects a request that carries another cluster's id.
    fn check_cluster(&self, context: &Context) -> Result<(), Status> {
        let is_own = context.cluster_id == 0 || context.cluster_id == self.host.node.cluster.0;
        if is_own { Ok(()) } else { Err(Status::invalid_argument(WRONG_CLUSTER)) }
    }

    /// Checks the timestamp that a client gives to imported versions.
    async fn check_timestamp(&self, ts: u64) -> Result<(), Status> {
        self.clock.check_stored(&self.host, base::TimeStamp(ts)).await.map_err(|error| match error {
            StoredTsError::Future(reason) => Status::invalid_argument(reason),
            StoredTsError::Unchecked(reason) => Status::unavailable(format!("timestamps: {reason}")),
        })
    }

    /// Returns the timestamp for the record of an import. Without PD it is too high, which only enlarges a backup.
    async fn now(&self) -> u64 {
        self.clock.fetch_or_exceed(&self.host).await.0
    }

    /// Checks the cluster's role in a mirror. Importers give up after this status.
    fn admit_write(&self) -> Result<WritePermit, Status> {
        self.host.admit_write(WriteIntent::New).map_err(Status::invalid_argument)
    }

    /// Checks that the node accepts ingestions now.
    fn check_admission(&self) -> Result<(), RegionError> {
        let resources = &self.host.node.resources;
        let reason = if resources.import_switches.is_suspended() {
            "imports are suspended"
        } else if resources.storage.is_throttled() && !resources.import_switches.is_import_mode() {
            "compactions are behind"
        } else {
            return Ok(());
        };
        Err(RegionError::ServerIsBusy { reason: reason.into(), backoff_ms: 1000 })
    }

    /// Ingests `ssts`. Clients send an empty list to ask whether the node is busy.
    async fn ingest_files(&self, context: Context, ssts: &[pb::SstMeta]) -> Result<pb::IngestResponse, Status> {
        self.check_cluster(&context)?;
        if ssts.len() > FILES_MAX {
            return Err(Status::invalid_argument(format!("an ingest may have at most {FILES_MAX} files")));
        }
        let _permit = self.admit_write()?;
        let ingested = async {
            check_store(self.host.node.store, &context)?;
            self.check_admission()?;
            ssts.iter().try_for_each(|sst| stage::check_api_version(self.host.node.api, sst))?;
            if ssts.is_empty() {
                Ok(())
            } else {
                shard::import::ingest(&self.host, context, ssts, Some(self.now())).await
            }
        };
        let Err(error) = ingested.await else { return Ok(pb::IngestResponse::default()) };
        let message = error.to_string();
        let error = match error {
            // A region error would claim that nothing was ingested.
            ImportError::Region(RegionError::Undetermined) => return Err(Status::unavailable(message)),
            ImportError::Region(error) => region_error(error),
            ImportError::NotStaged(..) => errorpb::Error { message, ..region_error(RegionError::StaleCommand) },
            ImportError::Invalid(_) => errorpb::Error { message, ..Default::default() },
        };
        Ok(pb::IngestResponse { error: Some(error) })
    }
}

impl ImportSst for Importer {
    async fn write(&self, _: CallContext, requests: Inbound<pb::WriteRequest>) -> Result<pb::WriteResponse, Status> {
        Ok(pb::WriteResponse { error: None, metas: write::receive(self, requests).await? })
    }

    async fn raw_write(
        &self,
        _: CallContext,
        requests: Inbound<pb::RawWriteRequest>,
    ) -> Result<pb::RawWriteResponse, Status> {
        Ok(pb::RawWriteResponse { error: None, metas: write::receive_raw(self, requests).await? })
    }

    async fn upload(&self, _: CallContext, requests: Inbound<pb::UploadRequest>) -> Result<pb::UploadResponse, Status> {
        upload::receive(self, requests).await.map(|()| pb::UploadResponse {})
    }

    async fn download(&self, _: CallContext, request: pb::DownloadRequest) -> Result<pb::DownloadResponse, Status> {
        Ok(Box::pin(download::serve(self, &request)).await)
    }

    async fn batch_download(
        &self,
        _: CallContext,
        request: pb::DownloadRequest,
    ) -> Result<pb::DownloadResponse, Status> {
        Ok(Box::pin(batch::serve(self, request, batch::Versions::All)).await)
    }

    async fn batch_download_latest_mvcc(
        &self,
        _: CallContext,
        request: pb::DownloadRequest,
    ) -> Result<pb::DownloadResponse, Status> {
        Ok(Box::pin(batch::serve(self, request, batch::Versions::Latest)).await)
    }

    async fn apply(&self, _: CallContext, request: pb::ApplyRequest) -> Result<pb::ApplyResponse, Status> {
        self.check_cluster(&request.context.clone().unwrap_or_default())?;
        let _permit = self.admit_write()?;
        Ok(Box::pin(apply::serve(self, request)).await)
    }

    /// `Apply` leaves no files, but only parts in memory.
    async fn clear_files(&self, _: CallContext, _: pb::ClearRequest) -> Result<pb::ClearResponse, Status> {
        shard::import::SharedPart::free_idle(&self.host).await;
        Ok(pb::ClearResponse::default())
    }

    async fn ingest(&self, _: CallContext, request: pb::IngestRequest) -> Result<pb::IngestResponse, Status> {
        self.ingest_files(request.context.unwrap_or_default(), &[request.sst.unwrap_or_default()]).await
    }

    async fn multi_ingest(
        &self,
        _: CallContext,
        request: pb::MultiIngestRequest,
    ) -> Result<pb::IngestResponse, Status> {
        self.ingest_files(request.context.unwrap_or_default(), &request.ssts).await
    }

    async fn duplicate_detect(
        &self,
        _: CallContext,
        request: pb::DuplicateDetectRequest,
        responses: Outbound<pb::DuplicateDetectResponse>,
    ) -> Result<(), Status> {
        duplicates::serve(self, request, responses).await
    }

    /// The mode holds for the whole node, and so for any ranges that the request names.
    async fn switch_mode(
        &self,
        _: CallContext,
        request: pb::SwitchModeRequest,
    ) -> Result<pb::SwitchModeResponse, Status> {
        let unknown = |_| Status::invalid_argument(format!("unknown import mode {}", request.mode));
        let mode = pb::SwitchMode::try_from(request.mode).map_err(unknown)?;
        self.host.node.resources.import_switches.set_import_mode(mode == pb::SwitchMode::Import);
        Ok(pb::SwitchModeResponse {})
    }

    async fn get_mode(&self, _: CallContext, _: pb::GetModeRequest) -> Result<pb::GetModeResponse, Status> {
        let is_import = self.host.node.resources.import_switches.is_import_mode();
        Ok(pb::GetModeResponse { mode: if is_import { pb::SwitchMode::Import } else { pb::SwitchMode::Normal } as i32 })
    }

    async fn suspend_import_rpc(
        &self,
        _: CallContext,
        request: pb::SuspendImportRpcRequest,
    ) -> Result<pb::SuspendImportRpcResponse, Status> {
        let duration = Duration::from_secs(if request.should_suspend_imports { request.duration_in_secs } else { 0 });
        if duration > SUSPEND_MAX {
            return Err(Status::invalid_argument(format!("imports can be suspended for at most {SUSPEND_MAX:?}")));
        }
        tracing::info!(caller = ?request.caller, ?duration, "setting the suspension of imports");
        let already_suspended = self.host.node.resources.import_switches.suspend(duration);
        Ok(pb::SuspendImportRpcResponse { already_suspended })
    }

    async fn compact(&self, _: CallContext, request: pb::CompactRequest) -> Result<pb::CompactResponse, Status> {
        self.check_cluster(&request.context.unwrap_or_default())?;
        let pb::Range { start, end } = request.range.unwrap_or_default();
        if request.output_level != BOTTOMMOST_LEVEL {
            return Err(Status::invalid_argument("only a full compaction is supported; set the output level to -1"));
        }
        if !end.is_empty() && start > end {
            return Err(Status::invalid_argument("the range to compact ends before it starts"));
        }
        let compacted = shard::import::compact(&self.host, start.into(), end.into()).await;
        compacted.map(|()| pb::CompactResponse {}).map_err(|error| Status::unknown(error.to_string()))
    }

    async fn set_download_speed_limit(
        &self,
        _: CallContext,
        request: pb::SetDownloadSpeedLimitRequest,
    ) -> Result<pb::SetDownloadSpeedLimitResponse, Status> {
        let pb::SetDownloadSpeedLimitRequest { speed_limit: bytes_per_second, task_id: task, ttl_seconds } = request;
        let (downloads, ttl) =
            (&self.host.node.resources.downloads, (ttl_seconds > 0).then(|| Duration::from_secs(ttl_seconds)));
        downloads.set_speed_limit(&task, bytes_per_second, ttl, executor::now()).map_err(stage::to_status)?;
        tracing::info!(?task, bytes_per_second, ttl_seconds, "set a speed limit of downloads");
        Ok(pb::SetDownloadSpeedLimitResponse {})
    }
}
