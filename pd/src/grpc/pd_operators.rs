//! The methods that split and scatter regions, and `GetOperator`.

use crate::leader::LeaderState;
use crate::leader::scheduling::keyspace_bounds::split_all_keyspaces;
use crate::leader::scheduling::scatter::{ScatterResult, scatter_regions};
use crate::leader::scheduling::split::split_at;
use auth::Roles;
use base::keys::check_bounds;
use pd_core::schedule::scatter::ScatterOptions;
use proto::pdpb::*;
use proto::rpc::Status;

pub(super) async fn scatter_region(
    leader_state: &LeaderState,
    cx: &proto::rpc::CallContext,
    request: ScatterRegionRequest,
) -> Result<ScatterRegionResponse, Status> {
    let mut ids = request.regions_id;
    if ids.is_empty() {
        #[allow(deprecated, reason = "old clients scatter one region by this field")]
        let single = request.region.map_or(request.region_id, |region| region.id);
        if leader_state.regions.tree().by_id(single).is_none() {
            let header = leader_state.error(ErrorType::RegionNotFound, format!("region {single} not found"));
            return Ok(ScatterRegionResponse { header, ..ScatterRegionResponse::default() });
        }
        ids.push(single);
    }
    let caller = net::Caller::restricted(cx);
    if let Some(caller) = &caller {
        let tree = leader_state.regions.tree();
        let mut regions = ids.iter().filter_map(|id| tree.by_id(*id));
        caller.check(&"pdpb.PD/ScatterRegion", |rights| {
            regions.try_for_each(|region| rights.check_scatter(&region.meta.start_key, &region.meta.end_key))
        })?;
    }
    // The store limits protect the other tenants.
    let is_admin = caller.is_none_or(|caller| caller.rights().check_role(Roles::ADMIN).is_ok());
    let options = ScatterOptions { group: &request.group, skips_store_limit: request.skip_store_limit && is_admin };
    let ScatterResult { percentage, failed } =
        scatter_regions(leader_state, &ids, options, request.retry_limit).await?;
    let (header, finished_percentage) = (leader_state.header(), percentage);
    Ok(ScatterRegionResponse { header, finished_percentage, failed_regions_id: failed })
}

pub(super) async fn get_operator(
    leader_state: &LeaderState,
    request: GetOperatorRequest,
) -> Result<GetOperatorResponse, Status> {
    let id = request.region_id;
    let scheduler = leader_state.scheduler();
    let running = scheduler.controller().operator(id);
    let running = running.map(|operator| (operator.plan.desc, operator.plan.kind, OperatorStatus::Running));
    let finished = || {
        let record = scheduler.controller().records().rev().find(|record| record.region == id)?;
        Some((record.desc, record.kind, record.status))
    };
    let Some((desc, kind, status)) = running.or_else(finished) else {
        let header = leader_state.error(ErrorType::RegionNotFound, "Not Found");
        return Ok(GetOperatorResponse { header, region_id: id, ..GetOperatorResponse::default() });
    };
    Ok(GetOperatorResponse {
        header: leader_state.header(),
        region_id: id,
        desc: desc.into(),
        status: status.into(),
        kind: kind.name().into(),
    })
}

pub(super) async fn split_regions(
    leader_state: &LeaderState,
    request: SplitRegionsRequest,
) -> Result<SplitRegionsResponse, Status> {
    check_bounds(&request.split_keys).map_err(Status::invalid_argument)?;
    let (finished_percentage, regions_id) = split_at(leader_state, &request.split_keys, request.retry_limit).await;
    // An API V2 node is starting, and waits for the bounds of all keyspaces.
    if request.split_keys == base::keyspace::bounds(0) {
        split_all_keyspaces(leader_state).await;
    }
    Ok(SplitRegionsResponse { header: leader_state.header(), finished_percentage, regions_id })
}

pub(super) async fn split_and_scatter_regions(
    leader_state: &LeaderState,
    request: SplitAndScatterRegionsRequest,
) -> Result<SplitAndScatterRegionsResponse, Status> {
    check_bounds(&request.split_keys).map_err(Status::invalid_argument)?;
    let (split_finished_percentage, regions_id) =
        split_at(leader_state, &request.split_keys, request.retry_limit).await;
    let options = ScatterOptions::of(&request.group);
    let scattered = scatter_regions(leader_state, &regions_id, options, request.retry_limit).await?;
    Ok(SplitAndScatterRegionsResponse {
        header: leader_state.header(),
        split_finished_percentage,
        scatter_finished_percentage: scattered.percentage,
        regions_id,
    })
}
