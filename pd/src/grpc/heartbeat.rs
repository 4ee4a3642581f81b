//! The region heartbeat stream: region leaders report on it, and PD sends them operator steps.

use crate::leader::LeaderState;
use crate::leader::regions::handle_region_heartbeat;
use crate::leader::streams::Binding;
use executor::Class;
use pd_core::region_tree::UpdateError;
use proto::pdpb::{
    ErrorType, RegionHeartbeatRequest, RegionHeartbeatResponse, ReportBucketsRequest, ReportBucketsResponse,
};
use proto::rpc::{Inbound, Outbound, Status};
use std::rc::Rc;
use std::time::Duration;

/// The interval of empty keepalive responses.
const KEEPALIVE: Duration = Duration::from_secs(60);

/// Handles heartbeats until the store closes the stream.
pub(super) async fn serve_region_heartbeats(
    leader_state: &Rc<LeaderState>,
    mut requests: Inbound<RegionHeartbeatRequest>,
    responses: Outbound<RegionHeartbeatResponse>,
) -> Result<(), Status> {
    let mut binding = Binding::new(leader_state, responses.clone());
    let mut rebind_at = executor::now();
    let mut keepalive = executor::now() + KEEPALIVE;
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
        let now = executor::now();
        if binding.store() != Some(store) || now >= rebind_at {
            check_not_failed(leader_state, store)?;
            if leader_state.peek().store(store).is_none() {
                return Err(Status::unknown(format!("invalid store ID {store}, not found")));
            }
            binding.bind(store);
            rebind_at = now + KEEPALIVE;
        }
        // A new leader gets thousands from each store at once. In the connection's task they would hold up timestamps.
        let handled = executor::spawn_local(Class::Scan, respond(Rc::clone(leader_state), store, request));
        if let Some(response) = handled.await? {
            responses.send(&response).await?;
        }
    }
}

async fn respond(
    leader_state: Rc<LeaderState>,
    store: u64,
    request: RegionHeartbeatRequest,
) -> Result<Option<RegionHeartbeatResponse>, Status> {
    leader_state.proposals.admit_heartbeat().await?;
    check_not_failed(&leader_state, store)?;
    let handled = handle_region_heartbeat(&leader_state, &request);
    Ok(handled.unwrap_or_else(|refused| Some(rejection(&leader_state, &request, &refused))))
}

/// A removed store may still lead its old regions, with epochs that would hide the recovered ones.
fn check_not_failed(leader_state: &LeaderState, store: u64) -> Result<(), Status> {
    match leader_state.peek().is_failed_store(store) {
        true => Err(Status::unknown(format!("store {store} was removed by an unsafe recovery"))),
        false => Ok(()),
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
