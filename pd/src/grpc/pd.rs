//! The leader's method table for `pdpb.PD`. Sibling modules implement the methods. Every member serves GetMembers,
//! GetClusterInfo and the streams of QueryRegion (`crate::member`).
//!
//! SyncRegions, SyncMaxTS and GetDCLocationInfo are not served because only stock PD members call them on each other.
//! WatchGCSafePointV2 is not served by stock PD either.

use super::global_config::{load_global_config, store_global_config, watch_global_config};
use super::heartbeat::{serve_bucket_reports, serve_region_heartbeats};
use super::pd_stores::{put_store, store_heartbeat};
use super::pd_timestamps::serve_tso;
use super::{disconnected_peers, gc_state, pd_gc, pd_operators, pd_regions, pd_scans, pd_stores, pd_timestamps};
use crate::leader::LeaderState;
use crate::leader::recovery::learn_from_store;
use pd_core::state::{Marker, STORE_START, StoreStart};
use proto::pdpb::*;
use proto::rpc::{CallContext, Inbound, Outbound, Status};
use std::rc::Rc;

pub(super) struct PdHandler(pub(super) Rc<LeaderState>);

/// Defines methods that check the request header and then call the function of the same name.
macro_rules! methods {
    ($($module:ident::$method:ident: $request:ident => $response:ident;)*) => {
        $(
            async fn $method(&self, _: CallContext, request: $request) -> Result<$response, Status> {
                self.0.check_request(request.header.as_ref())?;
                $module::$method(&self.0, request).await
            }
        )*
    };
}

/// Like `methods!`, but the methods return an error header until the cluster is bootstrapped. A function after the
/// response's type adapts the response to its client.
macro_rules! cluster_methods {
    ($($module:ident::$method:ident: $request:ident => $response:ident $(, $adapt:ident)?;)*) => {
        $(
            #[allow(clippy::needless_update, reason = "some responses have only a header")]
            async fn $method(&self, _cx: CallContext, request: $request) -> Result<$response, Status> {
                self.0.check_request(request.header.as_ref())?;
                if let Some(header) = self.0.not_bootstrapped_header() {
                    return Ok($response { header: Some(header), ..$response::default() });
                }
                let response = $module::$method(&self.0, request).await?;
                $(let response = disconnected_peers::$adapt(&self.0, &_cx, response).await;)?
                Ok(response)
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
        let marked = self.0.read(|state| state.is_marked(Marker::SnapshotRecovering)).await?;
        Ok(IsSnapshotRecoveringResponse { header: self.0.header(), marked })
    }

    async fn put_store(&self, cx: CallContext, request: PutStoreRequest) -> Result<PutStoreResponse, Status> {
        self.0.check_request(request.header.as_ref())?;
        if let Some(header) = self.0.not_bootstrapped_header() {
            return Ok(PutStoreResponse { header: Some(header), ..PutStoreResponse::default() });
        }
        learn_from_store(&self.0, &cx, request.store.as_ref().map_or(0, |store| store.id), false).await?;
        put_store(&self.0, request, cx.metadata.get_str(STORE_START).and_then(StoreStart::parse)).await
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
        let (store, regions) = request.stats.as_ref().map_or((0, 0), |stats| (stats.store_id, stats.region_count));
        learn_from_store(&self.0, &cx, store, regions > 0).await?;
        store_heartbeat(&self.0, request).await
    }

    async fn scatter_region(
        &self,
        cx: CallContext,
        request: ScatterRegionRequest,
    ) -> Result<ScatterRegionResponse, Status> {
        self.0.check_request(request.header.as_ref())?;
        if let Some(header) = self.0.not_bootstrapped_header() {
            return Ok(ScatterRegionResponse { header: Some(header), ..ScatterRegionResponse::default() });
        }
        pd_operators::scatter_region(&self.0, &cx, request).await
    }

    async fn tso(
        &self,
        _: CallContext,
        request: Inbound<TsoRequest>,
        responses: Outbound<TsoResponse>,
    ) -> Result<(), Status> {
        self.0.check_serving()?;
        serve_tso(&self.0, request, responses).await
    }

    async fn region_heartbeat(
        &self,
        _: CallContext,
        request: Inbound<RegionHeartbeatRequest>,
        responses: Outbound<RegionHeartbeatResponse>,
    ) -> Result<(), Status> {
        self.0.check_serving()?;
        serve_region_heartbeats(&self.0, request, responses).await
    }

    async fn report_buckets(
        &self,
        _: CallContext,
        request: Inbound<ReportBucketsRequest>,
    ) -> Result<ReportBucketsResponse, Status> {
        self.0.check_serving()?;
        serve_bucket_reports(&self.0, request).await
    }

    async fn store_global_config(
        &self,
        _: CallContext,
        request: StoreGlobalConfigRequest,
    ) -> Result<StoreGlobalConfigResponse, Status> {
        self.0.check_serving()?;
        store_global_config(&self.0, request).await
    }

    async fn load_global_config(
        &self,
        _: CallContext,
        request: LoadGlobalConfigRequest,
    ) -> Result<LoadGlobalConfigResponse, Status> {
        self.0.check_serving()?;
        load_global_config(&self.0, request).await
    }

    async fn watch_global_config(
        &self,
        _: CallContext,
        request: WatchGlobalConfigRequest,
        responses: Outbound<WatchGlobalConfigResponse>,
    ) -> Result<(), Status> {
        self.0.check_serving()?;
        watch_global_config(&self.0, request, responses).await
    }

    methods! {
        pd_stores::bootstrap: BootstrapRequest => BootstrapResponse;
        pd_stores::is_bootstrapped: IsBootstrappedRequest => IsBootstrappedResponse;
        pd_stores::alloc_id: AllocIdRequest => AllocIdResponse;
        pd_timestamps::get_min_ts: GetMinTsRequest => GetMinTsResponse;
        pd_timestamps::get_external_timestamp: GetExternalTimestampRequest => GetExternalTimestampResponse;
        pd_timestamps::set_external_timestamp: SetExternalTimestampRequest => SetExternalTimestampResponse;
    }

    cluster_methods! {
        pd_stores::get_store: GetStoreRequest => GetStoreResponse;
        pd_stores::get_all_stores: GetAllStoresRequest => GetAllStoresResponse;
        pd_regions::get_region: GetRegionRequest => GetRegionResponse;
        pd_regions::get_prev_region: GetRegionRequest => GetRegionResponse;
        pd_regions::get_region_by_id: GetRegionByIdRequest => GetRegionResponse, omit_disconnected_pending_peers;
        pd_scans::scan_regions: ScanRegionsRequest => ScanRegionsResponse, omit_disconnected_peers;
        pd_scans::batch_scan_regions: BatchScanRegionsRequest => BatchScanRegionsResponse;
        pd_regions::ask_split: AskSplitRequest => AskSplitResponse;
        pd_regions::report_split: ReportSplitRequest => ReportSplitResponse;
        pd_regions::ask_batch_split: AskBatchSplitRequest => AskBatchSplitResponse;
        pd_regions::report_batch_split: ReportBatchSplitRequest => ReportBatchSplitResponse;
        pd_stores::get_cluster_config: GetClusterConfigRequest => GetClusterConfigResponse;
        pd_stores::put_cluster_config: PutClusterConfigRequest => PutClusterConfigResponse;
        pd_operators::split_regions: SplitRegionsRequest => SplitRegionsResponse;
        pd_operators::split_and_scatter_regions: SplitAndScatterRegionsRequest => SplitAndScatterRegionsResponse;
        pd_operators::get_operator: GetOperatorRequest => GetOperatorResponse;
        pd_gc::get_gc_safe_point: GetGcSafePointRequest => GetGcSafePointResponse;
        pd_gc::update_gc_safe_point: UpdateGcSafePointRequest => UpdateGcSafePointResponse;
        pd_gc::update_service_gc_safe_point: UpdateServiceGcSafePointRequest => UpdateServiceGcSafePointResponse;
        pd_gc::get_gc_safe_point_v2: GetGcSafePointV2Request => GetGcSafePointV2Response;
        pd_gc::update_gc_safe_point_v2: UpdateGcSafePointV2Request => UpdateGcSafePointV2Response;
        pd_gc::update_service_safe_point_v2: UpdateServiceSafePointV2Request => UpdateServiceSafePointV2Response;
        pd_gc::get_all_gc_safe_point_v2: GetAllGcSafePointV2Request => GetAllGcSafePointV2Response;
        gc_state::advance_gc_safe_point: AdvanceGcSafePointRequest => AdvanceGcSafePointResponse;
        gc_state::advance_txn_safe_point: AdvanceTxnSafePointRequest => AdvanceTxnSafePointResponse;
        gc_state::set_gc_barrier: SetGcBarrierRequest => SetGcBarrierResponse;
        gc_state::delete_gc_barrier: DeleteGcBarrierRequest => DeleteGcBarrierResponse;
        gc_state::set_global_gc_barrier: SetGlobalGcBarrierRequest => SetGlobalGcBarrierResponse;
        gc_state::delete_global_gc_barrier: DeleteGlobalGcBarrierRequest => DeleteGlobalGcBarrierResponse;
        gc_state::get_gc_state: GetGcStateRequest => GetGcStateResponse;
        gc_state::get_all_keyspaces_gc_states: GetAllKeyspacesGcStatesRequest => GetAllKeyspacesGcStatesResponse;
        pd_timestamps::report_min_resolved_ts: ReportMinResolvedTsRequest => ReportMinResolvedTsResponse;
    }
}
