//! The GC safe point methods of release 8.5.

use super::safe_point_checks::check_reached;
use crate::leader::LeaderState;
use pd_core::state::{GC_WORKER, GcError, GcScope, ServiceSafePoint, State};
use proto::pdpb::*;
use proto::rpc::Status;
use std::rc::Rc;

pub(super) async fn get_gc_safe_point(
    leader_state: &LeaderState,
    _: GetGcSafePointRequest,
) -> Result<GetGcSafePointResponse, Status> {
    let safe_point = leader_state.read(|state| state.gc_safe_point(GcScope::CLUSTER)).await?;
    Ok(GetGcSafePointResponse { header: leader_state.header(), safe_point })
}

pub(super) async fn update_gc_safe_point(
    leader_state: &Rc<LeaderState>,
    request: UpdateGcSafePointRequest,
) -> Result<UpdateGcSafePointResponse, Status> {
    let new_safe_point = update_safe_point(leader_state, None, request.safe_point).await?;
    Ok(UpdateGcSafePointResponse { header: leader_state.header(), new_safe_point })
}

pub(super) async fn update_service_gc_safe_point(
    leader_state: &Rc<LeaderState>,
    request: UpdateServiceGcSafePointRequest,
) -> Result<UpdateServiceGcSafePointResponse, Status> {
    let ServiceSafePoint { service_id, ttl, min_safe_point } =
        update_service_safe_point(leader_state, None, &request.service_id, request.ttl, request.safe_point).await?;
    let (header, service_id) = (leader_state.header(), service_id.into());
    Ok(UpdateServiceGcSafePointResponse { header, service_id, ttl, min_safe_point })
}

pub(super) async fn get_gc_safe_point_v2(
    leader_state: &LeaderState,
    request: GetGcSafePointV2Request,
) -> Result<GetGcSafePointV2Response, Status> {
    let read = |state: &State| Ok(state.gc_safe_point(state.gc_scope(Some(request.keyspace_id))?));
    let safe_point = leader_state.read(read).await?.map_err(|error: GcError| Status::unknown(error.to_string()))?;
    Ok(GetGcSafePointV2Response { header: leader_state.header(), safe_point })
}

pub(super) async fn update_gc_safe_point_v2(
    leader_state: &Rc<LeaderState>,
    request: UpdateGcSafePointV2Request,
) -> Result<UpdateGcSafePointV2Response, Status> {
    let new_safe_point = update_safe_point(leader_state, Some(request.keyspace_id), request.safe_point).await?;
    Ok(UpdateGcSafePointV2Response { header: leader_state.header(), new_safe_point })
}

pub(super) async fn update_service_safe_point_v2(
    leader_state: &Rc<LeaderState>,
    request: UpdateServiceSafePointV2Request,
) -> Result<UpdateServiceSafePointV2Response, Status> {
    let keyspace = Some(request.keyspace_id);
    let ServiceSafePoint { service_id, ttl, min_safe_point } =
        update_service_safe_point(leader_state, keyspace, &request.service_id, request.ttl, request.safe_point).await?;
    let (header, service_id) = (leader_state.header(), service_id.into());
    Ok(UpdateServiceSafePointV2Response { header, service_id, ttl, min_safe_point })
}

pub(super) async fn get_all_gc_safe_point_v2(
    leader_state: &LeaderState,
    _: GetAllGcSafePointV2Request,
) -> Result<GetAllGcSafePointV2Response, Status> {
    let read = |state: &State| {
        let own = state.gc_scopes().filter_map(|scope| {
            Some(GcSafePointV2 { keyspace_id: scope.keyspace()?, gc_safe_point: state.gc_safe_point(scope) })
        });
        (own.collect(), state.space().revision())
    };
    let (gc_safe_points, revision) = leader_state.read(read).await?;
    Ok(GetAllGcSafePointV2Response { header: leader_state.header(), gc_safe_points, revision })
}

async fn update_safe_point(leader_state: &Rc<LeaderState>, keyspace: Option<u32>, target: u64) -> Result<u64, Status> {
    check_reached(leader_state, target).await?.map_err(|error| Status::unknown(error.to_string()))?;
    let now = leader_state.clock.now();
    let command = |state: &mut State| state.update_gc_safe_point(state.gc_scope(keyspace)?, target, now);
    leader_state.write(command).await?.map_err(|error| Status::unknown(error.to_string()))
}

async fn update_service_safe_point(
    leader_state: &Rc<LeaderState>,
    keyspace: Option<u32>,
    service: &[u8],
    ttl: i64,
    safe_point: u64,
) -> Result<ServiceSafePoint, Status> {
    // Other services only hold the safe point back, which does no harm in the future.
    if service == GC_WORKER.as_bytes() {
        check_reached(leader_state, safe_point).await?.map_err(|error| Status::unknown(error.to_string()))?;
    }
    let (now, ttl) = (leader_state.clock.now(), leader_state.clock.lasting(ttl));
    let service = String::from_utf8_lossy(service);
    let command = |state: &mut State| {
        let scope = state.gc_scope(keyspace)?;
        state.update_service_safe_point(scope, &service, ttl, safe_point, now)
    };
    leader_state.write(command).await?.map_err(|error| Status::unknown(error.to_string()))
}
