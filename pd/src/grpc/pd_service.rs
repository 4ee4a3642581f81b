//! The leader's `pdpb.PD`: the generated service, except for the lookups of many regions, whose responses it would encode
//! on the core.

use super::pd::PdHandler;
use super::pd_queries::query_regions;
use super::pd_scans::REGIONS_ON_CORE_MAX;
use crate::leader::LeaderState;
use crate::slices;
use bytes::Bytes;
use proto::pdpb::{Pd as _, PdService};
use proto::rpc::{self, CallContext, LocalFuture, RawInbound, RawOutbound, Service, Shape, Status};
use std::rc::Rc;

pub(super) struct LeaderPdService {
    handler: Rc<PdHandler>,
    generated: PdService<PdHandler>,
}

impl LeaderPdService {
    pub(super) fn new(leader_state: Rc<LeaderState>) -> LeaderPdService {
        let handler = Rc::new(PdHandler(leader_state));
        LeaderPdService { generated: PdService::new(Rc::clone(&handler)), handler }
    }
}

impl Service for LeaderPdService {
    fn name(&self) -> &'static str {
        self.generated.name()
    }

    fn shape(&self, method: &str) -> Option<Shape> {
        self.generated.shape(method)
    }

    fn unary(&self, method: &str, cx: CallContext, request: Bytes) -> LocalFuture<Result<Bytes, Status>> {
        let handler = Rc::clone(&self.handler);
        match method {
            "ScanRegions" => Box::pin(async move {
                let response = handler.scan_regions(cx, rpc::decode(request)?).await?;
                Ok(slices::encode(response.regions.len() > REGIONS_ON_CORE_MAX, response).await)
            }),
            "BatchScanRegions" => Box::pin(async move {
                let response = handler.batch_scan_regions(cx, rpc::decode(request)?).await?;
                Ok(slices::encode(response.regions.len() > REGIONS_ON_CORE_MAX, response).await)
            }),
            // The member that has the stream passes on one request at a time.
            "QueryRegion" => Box::pin(async move {
                let response = query_regions(&handler.0, &rpc::decode(request)?)?;
                Ok(slices::encode(response.regions_by_id.len() > REGIONS_ON_CORE_MAX, response).await)
            }),
            _ => self.generated.unary(method, cx, request),
        }
    }

    fn stream(
        &self,
        method: &str,
        cx: CallContext,
        inbound: Box<dyn RawInbound>,
        outbound: Rc<dyn RawOutbound>,
    ) -> LocalFuture<Result<(), Status>> {
        self.generated.stream(method, cx, inbound, outbound)
    }
}
