//! The region heartbeat stream: region leaders report on it, and PD sends them operator steps.

use crate::leader::LeaderState;
use crate::leader::regions::handle_region_heartbeat;
use crate::leader::streams::Binding;
use crate::slices::{Slice, run_in};
use executor::Class;
use pd_core::region_tree::UpdateError;
use proto::pdpb::{
    ErrorType, RegionHeartbeatRequest, RegionHeartbeatResponse, ReportBucketsRequest, ReportBucketsResponse,
};
use proto::rpc::{Inbound, Outbound, Status};
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

/// The interval of empty keepalive responses.
const KEEPALIVE: Duration = Duration::from_secs(60);

/// The most heartbeats that one task handles. Each task costs a poll of the connection.
const BATCH_MAX: usize = 32;

/// Handles heartbeats until the store closes the stream.
pub(super) async fn serve_region_heartbeats(
    leader_state: &Rc<LeaderState>,
    mut requests: Inbound<RegionHeartbeatRequest>,
    responses: Outbound<RegionHeartbeatResponse>,
) -> Result<(), Status> {
    let mut binding = Binding::new(leader_state, responses.clone());
    let mut rebind_at = executor::now();
    let mut keepalive = executor::now() + KEEPALIVE;
    let mut after_batch = None;
    loop {
        let next = match after_batch.take() {
            Some(next) => Ok(next),
            None => executor::timeout(keepalive.since(executor::now()), requests.next()).await,
        };
        let Ok(request) = next else {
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
        let store = store_of(&request);
        let now = executor::now();
        if binding.store() != Some(store) || now >= rebind_at {
            check_not_failed(leader_state, store)?;
            if leader_state.peek().store(store).is_none() {
                return Err(Status::unknown(format!("invalid store ID {store}, not found")));
            }
            binding.bind(store);
            rebind_at = now + KEEPALIVE;
        }
        let (header, mut batch) = (request.header, VecDeque::from([request]));
        while batch.len() < BATCH_MAX && after_batch.is_none() {
            match futures_util::future::poll_immediate(requests.next()).await {
                Some(Ok(Some(next))) if next.header == header && store_of(&next) == store => batch.push_back(next),
                None => break,
                other => after_batch = other,
            }
        }
        // A new leader gets thousands from each store at once. In the connection's task they would hold up timestamps.
        while !batch.is_empty() {
            let leader_state = Rc::clone(leader_state);
            let work = async move { (next_response(&leader_state, &mut batch).await, batch) };
            let (response, rest) = run_in(Class::Scan, work).await;
            batch = rest;
            if let Some(response) = response? {
                responses.send(&response).await?;
            }
        }
    }
}

fn store_of(request: &RegionHeartbeatRequest) -> u64 {
    request.leader.map_or(0, |leader| leader.store_id)
}

/// Handles heartbeats until one needs a response.
async fn next_response(
    leader_state: &LeaderState,
    batch: &mut VecDeque<RegionHeartbeatRequest>,
) -> Result<Option<RegionHeartbeatResponse>, Status> {
    let mut slice = Slice::start();
    while let Some(request) = batch.pop_front() {
        slice.step().await;
        leader_state.proposals.admit_heartbeat().await?;
        check_not_failed(leader_state, store_of(&request))?;
        match handle_region_heartbeat(leader_state, &request) {
            Ok(None) => {}
            Ok(step) => return Ok(step),
            Err(refused) => return Ok(Some(rejection(leader_state, &request, &refused))),
        }
    }
    Ok(None)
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
