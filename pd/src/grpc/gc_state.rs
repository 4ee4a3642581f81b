//! The GC state API of clients newer than release 8.5: safe points and barriers of a keyspace or of the cluster.
//!
//! Errors are returned in the response header, with a code that clients match on.

use super::safe_point_checks::check_reached;
use crate::leader::LeaderState;
use base::UnixTime;
use pd_core::state::{Barrier, GcError, GcScope, NULL_KEYSPACE, State};
use proto::keyspacepb;
use proto::pdpb::*;
use proto::rpc::Status;
use std::rc::Rc;

pub(super) async fn get_gc_state(
    leader_state: &LeaderState,
    request: GetGcStateRequest,
) -> Result<GetGcStateResponse, Status> {
    let now = leader_state.clock.now();
    let read = |state: &State| {
        let found = state_info(state, scope_of(state, request.keyspace_scope)?, request.exclude_gc_barriers, now);
        let global = || GlobalGcBarriersInfo { barriers: global_barriers(state, now) };
        Ok((Some(found), request.include_global_gc_barriers.then(global)))
    };
    let (header, (gc_state, global_gc_barriers)) = split(leader_state, leader_state.read(read).await?);
    Ok(GetGcStateResponse { header, gc_state, global_gc_barriers })
}

pub(super) async fn get_all_keyspaces_gc_states(
    leader_state: &LeaderState,
    request: GetAllKeyspacesGcStatesRequest,
) -> Result<GetAllKeyspacesGcStatesResponse, Status> {
    let now = leader_state.clock.now();
    let read = |state: &State| {
        let global = if request.exclude_global_gc_barriers { Vec::new() } else { global_barriers(state, now) };
        (all_states(state, request.exclude_gc_barriers, now), global)
    };
    let (gc_states, global_gc_barriers) = leader_state.read(read).await?;
    Ok(GetAllKeyspacesGcStatesResponse { header: leader_state.header(), gc_states, global_gc_barriers })
}

pub(super) async fn advance_gc_safe_point(
    leader_state: &Rc<LeaderState>,
    request: AdvanceGcSafePointRequest,
) -> Result<AdvanceGcSafePointResponse, Status> {
    let reached = check_reached(leader_state, request.target).await?;
    let command = |state: &mut State| {
        reached?;
        state.advance_gc_safe_point(scope_of(state, request.keyspace_scope)?, request.target)
    };
    let (header, (old_gc_safe_point, new_gc_safe_point)) = split(leader_state, leader_state.write(command).await?);
    Ok(AdvanceGcSafePointResponse { header, old_gc_safe_point, new_gc_safe_point })
}

pub(super) async fn advance_txn_safe_point(
    leader_state: &Rc<LeaderState>,
    request: AdvanceTxnSafePointRequest,
) -> Result<AdvanceTxnSafePointResponse, Status> {
    let now = leader_state.clock.now();
    let reached = check_reached(leader_state, request.target).await?;
    let command = |state: &mut State| {
        reached?;
        let advance = state.advance_txn_safe_point(scope_of(state, request.keyspace_scope)?, request.target, now)?;
        Ok((advance.old, advance.new, advance.blocker.map_or_else(String::new, |(_, text)| text)))
    };
    let (header, (old_txn_safe_point, new_txn_safe_point, blocker_description)) =
        split(leader_state, leader_state.write(command).await?);
    Ok(AdvanceTxnSafePointResponse { header, old_txn_safe_point, new_txn_safe_point, blocker_description })
}

pub(super) async fn set_gc_barrier(
    leader_state: &LeaderState,
    request: SetGcBarrierRequest,
) -> Result<SetGcBarrierResponse, Status> {
    let (now, ttl) = (leader_state.clock.now(), leader_state.clock.lasting(request.ttl_seconds));
    let command = |state: &mut State| {
        let scope = scope_of(state, request.keyspace_scope)?;
        state.set_gc_barrier(scope, &request.barrier_id, request.barrier_ts, ttl, now).map(Some)
    };
    let (header, barrier) = split(leader_state, leader_state.write(command).await?);
    Ok(SetGcBarrierResponse { header, new_barrier_info: barrier.map(|barrier| info(&barrier, now)) })
}

pub(super) async fn delete_gc_barrier(
    leader_state: &LeaderState,
    request: DeleteGcBarrierRequest,
) -> Result<DeleteGcBarrierResponse, Status> {
    let now = leader_state.clock.now();
    let command =
        |state: &mut State| state.delete_gc_barrier(scope_of(state, request.keyspace_scope)?, &request.barrier_id, now);
    let (header, barrier) = split(leader_state, leader_state.write(command).await?);
    Ok(DeleteGcBarrierResponse { header, deleted_barrier_info: barrier.map(|barrier| info(&barrier, now)) })
}

pub(super) async fn set_global_gc_barrier(
    leader_state: &LeaderState,
    request: SetGlobalGcBarrierRequest,
) -> Result<SetGlobalGcBarrierResponse, Status> {
    let (now, ttl) = (leader_state.clock.now(), leader_state.clock.lasting(request.ttl_seconds));
    let command =
        |state: &mut State| state.set_global_gc_barrier(&request.barrier_id, request.barrier_ts, ttl, now).map(Some);
    let (header, barrier) = split(leader_state, leader_state.write(command).await?);
    Ok(SetGlobalGcBarrierResponse { header, new_barrier_info: barrier.map(|barrier| global_info(&barrier, now)) })
}

pub(super) async fn delete_global_gc_barrier(
    leader_state: &LeaderState,
    request: DeleteGlobalGcBarrierRequest,
) -> Result<DeleteGlobalGcBarrierResponse, Status> {
    let now = leader_state.clock.now();
    let command = |state: &mut State| state.delete_global_gc_barrier(&request.barrier_id, now);
    let (header, barrier) = split(leader_state, leader_state.write(command).await?);
    let deleted_barrier_info = barrier.map(|barrier| global_info(&barrier, now));
    Ok(DeleteGlobalGcBarrierResponse { header, deleted_barrier_info })
}

/// Returns the header for `result`, and its value or the default.
fn split<T: Default>(leader_state: &LeaderState, result: Result<T, GcError>) -> (Option<ResponseHeader>, T) {
    match result {
        Ok(value) => (leader_state.header(), value),
        Err(error) => (leader_state.error(ErrorType::Unknown, error), T::default()),
    }
}

fn scope_of(state: &State, keyspace: Option<KeyspaceScope>) -> Result<GcScope, GcError> {
    state.gc_scope(keyspace.map(|scope| scope.keyspace_id))
}

fn info(barrier: &Barrier, now: UnixTime) -> GcBarrierInfo {
    GcBarrierInfo { barrier_id: barrier.id.clone(), barrier_ts: barrier.ts, ttl_seconds: barrier.ttl(now) }
}

fn global_info(barrier: &Barrier, now: UnixTime) -> GlobalGcBarrierInfo {
    GlobalGcBarrierInfo { barrier_id: barrier.id.clone(), barrier_ts: barrier.ts, ttl_seconds: barrier.ttl(now) }
}

fn global_barriers(state: &State, now: UnixTime) -> Vec<GlobalGcBarrierInfo> {
    state.global_gc_barriers(now).iter().map(|barrier| global_info(barrier, now)).collect()
}

fn state_info(state: &State, scope: GcScope, excludes_barriers: bool, now: UnixTime) -> GcState {
    let found = state.gc_state(scope, now);
    GcState {
        keyspace_scope: Some(KeyspaceScope { keyspace_id: scope.keyspace().unwrap_or(NULL_KEYSPACE) }),
        is_keyspace_level_gc: scope.keyspace().is_some(),
        txn_safe_point: found.txn_safe_point,
        gc_safe_point: found.gc_safe_point,
        gc_barriers: found.barriers.iter().filter(|_| !excludes_barriers).map(|barrier| info(barrier, now)).collect(),
    }
}

/// Returns the GC states of the cluster and all enabled keyspaces. One without keyspace-level GC has only its id set.
fn all_states(state: &State, excludes_barriers: bool, now: UnixTime) -> Vec<GcState> {
    let in_use = state.keyspaces(0, 0).into_iter().filter(|meta| meta.state() == keyspacepb::KeyspaceState::Enabled);
    let to_info = |meta: keyspacepb::KeyspaceMeta| match state.gc_scope(Some(meta.id)) {
        Ok(scope) if scope.keyspace().is_some() => state_info(state, scope, excludes_barriers, now),
        _ => GcState { keyspace_scope: Some(KeyspaceScope { keyspace_id: meta.id }), ..GcState::default() },
    };
    let cluster = state_info(state, GcScope::CLUSTER, excludes_barriers, now);
    std::iter::once(cluster).chain(in_use.map(to_info)).collect()
}
