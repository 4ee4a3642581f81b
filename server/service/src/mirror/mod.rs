//! The `basalt.Mirror` service, through which `basalt mirror` reads a source and writes a standby.
//!
//! A call runs on its region's core, and to its end even if its client leaves. Those that write take the region's *turn*,
//! and check their generation once they have it. A call of an earlier generation therefore never follows a later one.
//! See docs/internals/mirror.md.

mod call;
mod read;
mod remove;
mod rewind;
mod write;

use std::rc::Rc;

use base::{CoreId, RegionId};
use futures_util::future::join_all;
use proto::basalt::{Mirror, MirrorRequest, MirrorResponse, MirrorService};
use proto::rpc::{CallContext, Inbound, Status};
use shard::import::on_shard;
use shard::staging::ImportConfig;
use shard::{CoreHost, RegionError, ShardConfig};

use crate::TikvService;
use crate::request::start_repair_on;
use crate::state::WRONG_CLUSTER;
use crate::types::errors::region_error;
use call::{Call, CallError, reload};

/// Adds the service of the core of `service` to `router`.
pub fn add_service(router: net::Router, service: &Rc<TikvService>, shard: &ShardConfig) -> net::Router {
    let endpoint = Endpoint { service: service.clone(), config: shard.import, entry_bytes_max: shard.entry_max_bytes };
    router.add(Rc::new(MirrorService::new(Rc::new(endpoint))))
}

struct Endpoint {
    service: Rc<TikvService>,
    config: ImportConfig,
    entry_bytes_max: u64,
}

impl Endpoint {
    fn check_cluster(&self, request: &MirrorRequest) -> Result<(), Status> {
        let is_own =
            request.context.as_ref().is_some_and(|context| context.cluster_id == self.service.host.node.cluster.0);
        if is_own { Ok(()) } else { Err(Status::unavailable(WRONG_CLUSTER)) }
    }

    async fn serve(
        &self,
        request: MirrorRequest,
        work: impl AsyncFnOnce(Call) -> Result<MirrorResponse, CallError> + Send + 'static,
    ) -> Result<MirrorResponse, Status> {
        self.check_cluster(&request)?;
        let (host, region) =
            (&self.service.host, RegionId(request.context.as_ref().map_or(0, |context| context.region_id)));
        // Waits for a migration or a merge.
        let mut outcome = on_shard(host, region, RegionError::Closing, async |_| Ok(()))
            .await
            .map_err(CallError::from)
            .map(|()| MirrorResponse::default());
        if outcome.is_ok() {
            let run = async move |host: Rc<CoreHost>| Box::pin(work(Call::new(host, request)?)).await;
            outcome = host.run_on(host.route(region), run).await.unwrap_or(Err(RegionError::Closing.into()));
        }
        let error = match outcome {
            Ok(response) => return Ok(response),
            Err(CallError::Region(error)) => error,
            Err(CallError::Read(error @ mvcc::ReadError::Corrupt(_))) => {
                Box::pin(start_repair_on(host, region)).await.ok_or_else(|| Status::unknown(error.to_string()))?
            }
            Err(CallError::Read(error)) => return Err(Status::unknown(error.to_string())),
            Err(CallError::Status(status)) => return Err(status),
        };
        // Every call is safe to repeat.
        Ok(MirrorResponse { region_error: Some(region_error(error)), ..Default::default() })
    }
}

impl Mirror for Endpoint {
    async fn reload(&self, _: CallContext, request: MirrorRequest) -> Result<MirrorResponse, Status> {
        self.check_cluster(&request)?;
        let host = &self.service.host;
        reload(host).await?;
        let generation = host.node.resources.mirror.view().map_or(0, |view| view.generation);
        let drain =
            |core| host.run_on(CoreId(core as u16), async |host: Rc<CoreHost>| host.write_permits.drain().await);
        let drained: Option<Vec<_>> = join_all((0..host.node.mailboxes.len()).map(drain)).await.into_iter().collect();
        let max_ts = drained.ok_or_else(|| Status::unavailable("the node is stopping"))?.into_iter().max();
        let entry_bytes_max = self.entry_bytes_max;
        Ok(MirrorResponse { generation, max_ts: max_ts.unwrap_or_default().0, entry_bytes_max, ..Default::default() })
    }

    async fn read(&self, _: CallContext, request: MirrorRequest) -> Result<MirrorResponse, Status> {
        self.serve(request, read::serve).await
    }

    async fn write(&self, _: CallContext, request: MirrorRequest) -> Result<MirrorResponse, Status> {
        self.serve(request, write::write).await
    }

    async fn replace(&self, _: CallContext, request: MirrorRequest) -> Result<MirrorResponse, Status> {
        self.serve(request, write::replace).await
    }

    async fn remove(&self, _: CallContext, request: MirrorRequest) -> Result<MirrorResponse, Status> {
        self.serve(request, remove::serve).await
    }

    async fn probe(&self, _: CallContext, request: MirrorRequest) -> Result<MirrorResponse, Status> {
        self.serve(request, write::probe).await
    }

    async fn stage(&self, _: CallContext, requests: Inbound<MirrorRequest>) -> Result<MirrorResponse, Status> {
        let ssts = Box::pin(crate::import::stage_rows(&self.service, self.config, requests)).await?;
        Ok(MirrorResponse { ssts, ..Default::default() })
    }

    async fn ingest(&self, _: CallContext, request: MirrorRequest) -> Result<MirrorResponse, Status> {
        self.serve(request, write::ingest).await
    }

    async fn rewind(&self, _: CallContext, request: MirrorRequest) -> Result<MirrorResponse, Status> {
        self.serve(request, rewind::serve).await
    }

    async fn end_flashback(&self, _: CallContext, request: MirrorRequest) -> Result<MirrorResponse, Status> {
        self.serve(request, rewind::serve_end_flashback).await
    }
}
