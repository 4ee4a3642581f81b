//! The region heartbeat stream: region leaders report on it, and PD sends them operator steps.

use crate::leader::LeaderState;
use crate::leader::regions::handle_region_heartbeat;
use crate::leader::streams::Binding;
use pd_core::region_tree::UpdateError;
use proto::pdpb::{
    ErrorType, RegionHeartbeatRequest, RegionHeartbeatResponse, ReportBucketsRequest, ReportBucketsResponse,
};
use proto::rpc::{Inbound, Outbound, Status};
use std::time::Duration;

/// The interval of empty keepalive responses.
const KEEPALIVE: Duration = Duration::from_secs(60);

/// Heartbeats between two yields to other tasks. A new leader gets thousands from each store at once.
const YIELD_EVERY: u64 = 8;

/// Handles heartbeats until the store closes the stream.
pub(super) async fn serve_region_heartbeats(
    leader_state: &LeaderState,
    mut requests: Inbound<RegionHeartbeatRequest>,
    responses: Outbound<RegionHeartbeatResponse>,
) -> Result<(), Status> {
    let mut binding = Binding::new(leader_state, responses.clone());
    let mut rebind_at = executor::now();
    let mut keepalive = executor::now() + KEEPALIVE;
    let mut handled = 0_u64;
    loop {
        let Ok(request) = executor::timeout(keepalive.since(executor::now()), requests.next()).await else {
            let alive = RegionHeartbeatResponse { header: leader_state.header(), ..RegionHeartbeatResponse::default() };
            responses.send(&alive).await?;
            keepalive = executor::now() + KEEPALIVE;
            continue;
        };
        let Some(request) = request? else {
            binding.close();
            return Ok(());
        };
        leader_state.check_cluster(request.header.as_ref().map_or(0, |header| header.cluster_id))?;
        if let Some(header) = leader_state.not_bootstrapped_header() {
            let refusal = RegionHeartbeatResponse { header: Some(header), ..RegionHeartbeatResponse::default() };
            responses.send(&refusal).await?;
            return Ok(());
        }
        let store = request.leader.as_ref().map_or(0, |leader| leader.store_id);
        // A removed store may still lead its old regions, with epochs that would hide the recovered ones.
        if leader_state.peek().is_failed_store(store) {
            return Err(Status::unknown(format!("store {store} was removed by an unsafe recovery")));
        }
        let now = executor::now();
        if binding.store() != Some(store) || now >= rebind_at {
            if leader_state.peek().store(store).is_none() {
                return Err(Status::unknown(format!("invalid store ID {store}, not found")));
            }
            binding.bind(store);
            rebind_at = now + KEEPALIVE;
        }
        match handle_region_heartbeat(leader_state, &request).await? {
            Ok(None) => {}
            Ok(Some(step)) => responses.send(&step).await?,
            Err(refused) => responses.send(&rejection(leader_state, &request, &refused)).await?,
        }
        handled += 1;
        if handled.is_multiple_of(YIELD_EVERY) {
            executor::yield_now().await;
        }
    }
}

fn rejection(
    leader_state: &LeaderState,
    request: &RegionHeartbeatRequest,
    refused: &UpdateError,
) -> RegionHeartbeatResponse {
    let region_id = request.region.as_ref().map_or(0, |region| region.id);
    tracing::debug!(region = region_id, %refused, "rejected a region heartbeat");
    RegionHeartbeatResponse {
        header: leader_state.error(ErrorType::Unknown, refused),
        region_id,
        region_epoch: request.region.as_ref().and_then(|region| region.region_epoch),
        target_peer: request.leader,
        ..RegionHeartbeatResponse::default()
    }
}

/// Handles bucket reports until the store closes the stream.
pub(super) async fn serve_bucket_reports(
    leader_state: &LeaderState,
    mut requests: Inbound<ReportBucketsRequest>,
) -> Result<ReportBucketsResponse, Status> {
    while let Some(request) = requests.next().await? {
        leader_state.check_cluster(request.header.as_ref().map_or(0, |header| header.cluster_id))?;
        if let Some(buckets) = request.buckets {
            leader_state.regions.report_buckets(buckets);
        }
    }
    Ok(ReportBucketsResponse { header: leader_state.header() })
}
