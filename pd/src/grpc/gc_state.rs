//! The GC state API of clients newer than release 8.5: safe points and barriers of a keyspace or of the cluster.
//!
//! Errors are returned in the response header, with a code that clients match on.

use super::safe_point_checks::check_reached;
use crate::leader::LeaderState;
use base::UnixTime;
use bytes::Bytes;
use pd_core::state::{Barrier, GcError, GcScope, NULL_KEYSPACE, State};
use proto::rpc::{self, Shape, Status};
use proto::{keyspacepb, pdpb};
use std::rc::Rc;

/// The methods that this module serves.
pub(super) const GC_METHODS: &[(&str, Shape)] = &[
    ("AdvanceGCSafePoint", Shape::Unary),
    ("AdvanceTxnSafePoint", Shape::Unary),
    ("SetGCBarrier", Shape::Unary),
    ("DeleteGCBarrier", Shape::Unary),
    ("SetGlobalGCBarrier", Shape::Unary),
    ("DeleteGlobalGCBarrier", Shape::Unary),
    ("GetGCState", Shape::Unary),
    ("GetAllKeyspacesGCStates", Shape::Unary),
];

/// A keyspace. If it is absent, the request applies to the whole cluster.
#[derive(Clone, Copy, PartialEq, prost::Message)]
struct KeyspaceScope {
    #[prost(uint32, tag = "1")]
    keyspace_id: u32,
}

/// Decodes only the header, which every request starts with.
#[derive(Clone, PartialEq, prost::Message)]
struct HeaderOnly {
    #[prost(message, optional, tag = "1")]
    header: Option<pdpb::RequestHeader>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct StateRequest {
    #[prost(message, optional, tag = "2")]
    keyspace_scope: Option<KeyspaceScope>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct AdvanceRequest {
    #[prost(message, optional, tag = "2")]
    keyspace_scope: Option<KeyspaceScope>,
    #[prost(uint64, tag = "3")]
    target: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct AdvanceResponse {
    #[prost(message, optional, tag = "1")]
    header: Option<pdpb::ResponseHeader>,
    #[prost(uint64, tag = "2")]
    old_safe_point: u64,
    #[prost(uint64, tag = "3")]
    new_safe_point: u64,
    /// For the txn safe point only: the blocker that keeps it below the target.
    #[prost(string, tag = "4")]
    blocker_description: String,
}

/// Sets a barrier, or deletes the one with this id.
#[derive(Clone, PartialEq, prost::Message)]
struct BarrierRequest {
    #[prost(message, optional, tag = "2")]
    keyspace_scope: Option<KeyspaceScope>,
    #[prost(string, tag = "3")]
    barrier_id: String,
    #[prost(uint64, tag = "4")]
    barrier_ts: u64,
    #[prost(int64, tag = "5")]
    ttl_seconds: i64,
}

/// Sets or deletes a barrier that applies to all scopes.
#[derive(Clone, PartialEq, prost::Message)]
struct GlobalBarrierRequest {
    #[prost(string, tag = "2")]
    barrier_id: String,
    #[prost(uint64, tag = "3")]
    barrier_ts: u64,
    #[prost(int64, tag = "4")]
    ttl_seconds: i64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct BarrierInfo {
    #[prost(string, tag = "1")]
    barrier_id: String,
    #[prost(uint64, tag = "2")]
    barrier_ts: u64,
    #[prost(int64, tag = "3")]
    ttl_seconds: i64,
}

/// The barrier that was set or deleted.
#[derive(Clone, PartialEq, prost::Message)]
struct BarrierResponse {
    #[prost(message, optional, tag = "1")]
    header: Option<pdpb::ResponseHeader>,
    #[prost(message, optional, tag = "2")]
    barrier: Option<BarrierInfo>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct GcStateInfo {
    #[prost(message, optional, tag = "1")]
    keyspace_scope: Option<KeyspaceScope>,
    #[prost(bool, tag = "2")]
    is_keyspace_level_gc: bool,
    #[prost(uint64, tag = "3")]
    txn_safe_point: u64,
    #[prost(uint64, tag = "4")]
    gc_safe_point: u64,
    #[prost(message, repeated, tag = "5")]
    gc_barriers: Vec<BarrierInfo>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct StateResponse {
    #[prost(message, optional, tag = "1")]
    header: Option<pdpb::ResponseHeader>,
    #[prost(message, optional, tag = "2")]
    gc_state: Option<GcStateInfo>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct StatesResponse {
    #[prost(message, optional, tag = "1")]
    header: Option<pdpb::ResponseHeader>,
    #[prost(message, repeated, tag = "2")]
    gc_states: Vec<GcStateInfo>,
    #[prost(message, repeated, tag = "3")]
    global_gc_barriers: Vec<BarrierInfo>,
}

/// Handles one of [`GC_METHODS`].
pub(super) async fn handle_gc_method(
    leader_state: &Rc<LeaderState>,
    method: &str,
    request: Bytes,
) -> Result<Bytes, Status> {
    let HeaderOnly { header } = rpc::decode(request.clone())?;
    leader_state.check_request(header.as_ref())?;
    if let Some(header) = leader_state.not_bootstrapped_header() {
        return Ok(rpc::encode(&StateResponse { header: Some(header), gc_state: None }));
    }
    let now = leader_state.clock.now();
    match method {
        "GetGCState" => get_gc_state(leader_state, rpc::decode(request)?, now).await,
        "GetAllKeyspacesGCStates" => {
            let (gc_states, global) =
                leader_state.read(|state| (all_states(state, now), state.global_gc_barriers(now))).await?;
            let global_gc_barriers = global.iter().map(|barrier| info(barrier, now)).collect();
            Ok(rpc::encode(&StatesResponse { header: leader_state.header(), gc_states, global_gc_barriers }))
        }
        "AdvanceGCSafePoint" | "AdvanceTxnSafePoint" => {
            advance_safe_point(leader_state, method == "AdvanceTxnSafePoint", rpc::decode(request)?, now).await
        }
        "SetGCBarrier" | "DeleteGCBarrier" => {
            let BarrierRequest { keyspace_scope, barrier_id: id, barrier_ts, ttl_seconds } = rpc::decode(request)?;
            let is_set = method == "SetGCBarrier";
            change_barrier(leader_state, now, |state| {
                let scope = scope_of(state, keyspace_scope)?;
                match is_set {
                    true => state.set_gc_barrier(scope, &id, barrier_ts, ttl_seconds, now).map(Some),
                    false => state.delete_gc_barrier(scope, &id, now),
                }
            })
            .await
        }
        _ => {
            let GlobalBarrierRequest { barrier_id: id, barrier_ts, ttl_seconds } = rpc::decode(request)?;
            let is_set = method == "SetGlobalGCBarrier";
            change_barrier(leader_state, now, |state| match is_set {
                true => state.set_global_gc_barrier(&id, barrier_ts, ttl_seconds, now).map(Some),
                false => state.delete_global_gc_barrier(&id, now),
            })
            .await
        }
    }
}

async fn get_gc_state(leader_state: &LeaderState, request: StateRequest, now: UnixTime) -> Result<Bytes, Status> {
    let read = |state: &State| scope_of(state, request.keyspace_scope).map(|scope| state_info(state, scope, now));
    let found = leader_state.read(read).await?;
    Ok(rpc::encode(&match found {
        Ok(found) => StateResponse { header: leader_state.header(), gc_state: Some(found) },
        Err(error) => StateResponse { header: gc_error(leader_state, &error), gc_state: None },
    }))
}

async fn advance_safe_point(
    leader_state: &Rc<LeaderState>,
    is_txn: bool,
    request: AdvanceRequest,
    now: UnixTime,
) -> Result<Bytes, Status> {
    let reached = check_reached(leader_state, request.target).await?;
    let command = |state: &mut State| {
        reached?;
        let scope = scope_of(state, request.keyspace_scope)?;
        if !is_txn {
            return state.advance_gc_safe_point(scope, request.target).map(|(old, new)| (old, new, String::new()));
        }
        let advance = state.advance_txn_safe_point(scope, request.target, now)?;
        Ok((advance.old, advance.new, advance.blocker.map_or_else(String::new, |(_, text)| text)))
    };
    Ok(rpc::encode(&match leader_state.write(command).await? {
        Ok((old_safe_point, new_safe_point, blocker_description)) => {
            AdvanceResponse { header: leader_state.header(), old_safe_point, new_safe_point, blocker_description }
        }
        Err(error) => AdvanceResponse { header: gc_error(leader_state, &error), ..AdvanceResponse::default() },
    }))
}

async fn change_barrier(
    leader_state: &LeaderState,
    now: UnixTime,
    change: impl FnOnce(&mut State) -> Result<Option<Barrier>, GcError>,
) -> Result<Bytes, Status> {
    Ok(rpc::encode(&match leader_state.write(change).await? {
        Ok(barrier) => {
            BarrierResponse { header: leader_state.header(), barrier: barrier.map(|barrier| info(&barrier, now)) }
        }
        Err(error) => BarrierResponse { header: gc_error(leader_state, &error), barrier: None },
    }))
}

fn gc_error(leader_state: &LeaderState, error: &GcError) -> Option<pdpb::ResponseHeader> {
    leader_state.error(pdpb::ErrorType::Unknown, error)
}

fn scope_of(state: &State, keyspace: Option<KeyspaceScope>) -> Result<GcScope, GcError> {
    state.gc_scope(keyspace.map(|scope| scope.keyspace_id))
}

fn info(barrier: &Barrier, now: UnixTime) -> BarrierInfo {
    BarrierInfo { barrier_id: barrier.id.clone(), barrier_ts: barrier.ts, ttl_seconds: barrier.ttl(now) }
}

fn state_info(state: &State, scope: GcScope, now: UnixTime) -> GcStateInfo {
    let found = state.gc_state(scope, now);
    GcStateInfo {
        keyspace_scope: Some(KeyspaceScope { keyspace_id: scope.keyspace().unwrap_or(NULL_KEYSPACE) }),
        is_keyspace_level_gc: scope.keyspace().is_some(),
        txn_safe_point: found.txn_safe_point,
        gc_safe_point: found.gc_safe_point,
        gc_barriers: found.barriers.iter().map(|barrier| info(barrier, now)).collect(),
    }
}

/// Returns the GC states of the cluster and all enabled keyspaces. One without keyspace-level GC has only its id set.
fn all_states(state: &State, now: UnixTime) -> Vec<GcStateInfo> {
    let in_use = state.keyspaces(0, 0).into_iter().filter(|meta| meta.state() == keyspacepb::KeyspaceState::Enabled);
    let to_info = |meta: keyspacepb::KeyspaceMeta| match state.gc_scope(Some(meta.id)) {
        Ok(scope) if scope.keyspace().is_some() => state_info(state, scope, now),
        _ => GcStateInfo { keyspace_scope: Some(KeyspaceScope { keyspace_id: meta.id }), ..GcStateInfo::default() },
    };
    std::iter::once(state_info(state, GcScope::CLUSTER, now)).chain(in_use.map(to_info)).collect()
}
