//! The leader's method table for `pdpb.PD`. Sibling modules implement the methods. Every member serves GetMembers and
//! GetClusterInfo (`crate::member`).
//!
//! SyncRegions, SyncMaxTS and GetDCLocationInfo are not served because only stock PD members call them on each other.
//! WatchGCSafePointV2 is not served by stock PD either.

use super::LeaderState;
use pd_core::state::{STORE_START, StoreStart};
use proto::pdpb::*;
use proto::rpc::{CallContext, Inbound, Outbound, Status};
use std::rc::Rc;

pub(super) struct PdHandler(pub(super) Rc<LeaderState>);

/// Defines methods that check the request header and then call the [`LeaderState`] method of the same name.
macro_rules! methods {
    ($($method:ident: $request:ident => $response:ident;)*) => {
        $(
            async fn $method(&self, _: CallContext, request: $request) -> Result<$response, Status> {
                self.0.check_request(request.header.as_ref())?;
                self.0.$method(request).await
            }
        )*
    };
}

/// Like `methods!`, but the methods return an error header until the cluster is bootstrapped. A method after the
/// response's type adapts the response to its client.
macro_rules! cluster_methods {
    ($($method:ident: $request:ident => $response:ident $(, $adapt:ident)?;)*) => {
        $(
            #[allow(clippy::needless_update, reason = "some responses have only a header")]
            async fn $method(&self, _cx: CallContext, request: $request) -> Result<$response, Status> {
                self.0.check_request(request.header.as_ref())?;
                if let Some(header) = self.0.not_bootstrapped_header() {
                    return Ok($response { header: Some(header), ..$response::default() });
                }
                self.0.$method(request).await$(.map(|mut response| {
                    self.0.$adapt(&_cx, &mut response);
                    response
                }))?
            }
        )*
    };
}

impl Pd for PdHandler {
    async fn is_snapshot_recovering(
        &self,
        _: CallContext,
        _request: IsSnapshotRecoveringRequest,
    ) -> Result<IsSnapshotRecoveringResponse, Status> {
        self.0.check_serving()?;
        let marked = self.0.read(|state| state.is_snapshot_recovering()).await?;
        Ok(IsSnapshotRecoveringResponse { header: self.0.header(), marked })
    }

    async fn put_store(&self, cx: CallContext, request: PutStoreRequest) -> Result<PutStoreResponse, Status> {
        self.0.check_request(request.header.as_ref())?;
        if let Some(header) = self.0.not_bootstrapped_header() {
            return Ok(PutStoreResponse { header: Some(header), ..PutStoreResponse::default() });
        }
        self.0.learn_from_store(&cx, false).await?;
        self.0.put_store(request, cx.metadata.get_str(STORE_START).and_then(StoreStart::parse)).await
    }

    async fn store_heartbeat(
        &self,
        cx: CallContext,
        request: StoreHeartbeatRequest,
    ) -> Result<StoreHeartbeatResponse, Status> {
        self.0.check_request(request.header.as_ref())?;
        if let Some(header) = self.0.not_bootstrapped_header() {
            return Ok(StoreHeartbeatResponse { header: Some(header), ..StoreHeartbeatResponse::default() });
        }
        self.0.learn_from_store(&cx, request.stats.as_ref().is_some_and(|stats| stats.region_count > 0)).await?;
        self.0.store_heartbeat(request).await
    }

    async fn tso(
        &self,
        _: CallContext,
        request: Inbound<TsoRequest>,
        responses: Outbound<TsoResponse>,
    ) -> Result<(), Status> {
        self.0.check_serving()?;
        self.0.serve_tso(request, responses).await
    }

    async fn region_heartbeat(
        &self,
        _: CallContext,
        request: Inbound<RegionHeartbeatRequest>,
        responses: Outbound<RegionHeartbeatResponse>,
    ) -> Result<(), Status> {
        self.0.check_serving()?;
        self.0.serve_region_heartbeats(request, responses).await
    }

    async fn report_buckets(
        &self,
        _: CallContext,
        request: Inbound<ReportBucketsRequest>,
    ) -> Result<ReportBucketsResponse, Status> {
        self.0.check_serving()?;
        self.0.serve_bucket_reports(request).await
    }

    async fn store_global_config(
        &self,
        _: CallContext,
        request: StoreGlobalConfigRequest,
    ) -> Result<StoreGlobalConfigResponse, Status> {
        self.0.check_serving()?;
        self.0.store_global_config(request).await
    }

    async fn load_global_config(
        &self,
        _: CallContext,
        request: LoadGlobalConfigRequest,
    ) -> Result<LoadGlobalConfigResponse, Status> {
        self.0.check_serving()?;
        self.0.load_global_config(request).await
    }

    async fn watch_global_config(
        &self,
        _: CallContext,
        request: WatchGlobalConfigRequest,
        responses: Outbound<WatchGlobalConfigResponse>,
    ) -> Result<(), Status> {
        self.0.check_serving()?;
        self.0.watch_global_config(request, responses).await
    }

    methods! {
        bootstrap: BootstrapRequest => BootstrapResponse;
        is_bootstrapped: IsBootstrappedRequest => IsBootstrappedResponse;
        alloc_id: AllocIdRequest => AllocIdResponse;
        get_min_ts: GetMinTsRequest => GetMinTsResponse;
        get_external_timestamp: GetExternalTimestampRequest => GetExternalTimestampResponse;
        set_external_timestamp: SetExternalTimestampRequest => SetExternalTimestampResponse;
    }

    cluster_methods! {
        get_store: GetStoreRequest => GetStoreResponse;
        get_all_stores: GetAllStoresRequest => GetAllStoresResponse;
        get_region: GetRegionRequest => GetRegionResponse;
        get_prev_region: GetRegionRequest => GetRegionResponse;
        get_region_by_id: GetRegionByIdRequest => GetRegionResponse, omit_disconnected_pending_peers;
        scan_regions: ScanRegionsRequest => ScanRegionsResponse, omit_disconnected_peers;
        batch_scan_regions: BatchScanRegionsRequest => BatchScanRegionsResponse;
        ask_split: AskSplitRequest => AskSplitResponse;
        report_split: ReportSplitRequest => ReportSplitResponse;
        ask_batch_split: AskBatchSplitRequest => AskBatchSplitResponse;
        report_batch_split: ReportBatchSplitRequest => ReportBatchSplitResponse;
        get_cluster_config: GetClusterConfigRequest => GetClusterConfigResponse;
        put_cluster_config: PutClusterConfigRequest => PutClusterConfigResponse;
        scatter_region: ScatterRegionRequest => ScatterRegionResponse;
        split_regions: SplitRegionsRequest => SplitRegionsResponse;
        split_and_scatter_regions: SplitAndScatterRegionsRequest => SplitAndScatterRegionsResponse;
        get_operator: GetOperatorRequest => GetOperatorResponse;
        get_gc_safe_point: GetGcSafePointRequest => GetGcSafePointResponse;
        update_gc_safe_point: UpdateGcSafePointRequest => UpdateGcSafePointResponse;
        update_service_gc_safe_point: UpdateServiceGcSafePointRequest => UpdateServiceGcSafePointResponse;
        get_gc_safe_point_v2: GetGcSafePointV2Request => GetGcSafePointV2Response;
        update_gc_safe_point_v2: UpdateGcSafePointV2Request => UpdateGcSafePointV2Response;
        update_service_safe_point_v2: UpdateServiceSafePointV2Request => UpdateServiceSafePointV2Response;
        get_all_gc_safe_point_v2: GetAllGcSafePointV2Request => GetAllGcSafePointV2Response;
        report_min_resolved_ts: ReportMinResolvedTsRequest => ReportMinResolvedTsResponse;
    }
}
