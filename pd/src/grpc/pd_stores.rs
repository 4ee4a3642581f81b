//! Cluster bootstrap, id allocation, store registration and store heartbeats.

use crate::leader::LeaderState;
use crate::leader::scheduling::ids_allocated;
use crate::leader::stores::removal::tombstone_if_empty;
use crate::leader::unsafe_recovery::step_recovery;
use crate::metrics::add;
use pd_core::state::{ClusterError, State, StoreStart};
use proto::metapb::StoreState;
use proto::pdpb::*;
use proto::rpc::Status;

pub(super) async fn bootstrap(
    leader_state: &LeaderState,
    request: BootstrapRequest,
) -> Result<BootstrapResponse, Status> {
    let (max_replicas, now) = (leader_state.config.max_replicas, executor::unix_time());
    let command = |state: &mut State| {
        let outcome = state.bootstrap(request.store.as_ref(), request.region.as_ref(), max_replicas, now);
        // The region enters the tree at once, because the request may be cancelled while it waits for the commit.
        if outcome.is_ok()
            && let Some(region) = &request.region
        {
            let accepted = leader_state.regions.add_first(region);
            accepted.map_err(|refused| Status::unknown(refused.to_string()))?;
            crate::leader::initial_keyspaces::create(&leader_state.config.initial_keyspaces, state);
            tracing::info!(region = region.id, "the cluster is bootstrapped");
        }
        Ok::<_, Status>(outcome)
    };
    let (header, ()) = leader_state.split_result(leader_state.write(command).await??);
    Ok(BootstrapResponse { header, replication_status: None })
}

pub(super) async fn is_bootstrapped(
    leader_state: &LeaderState,
    _: IsBootstrappedRequest,
) -> Result<IsBootstrappedResponse, Status> {
    let bootstrapped = leader_state.read(|state| state.is_bootstrapped()).await?;
    Ok(IsBootstrappedResponse { header: leader_state.header(), bootstrapped })
}

/// The maximum number of ids per request.
const ALLOC_COUNT_MAX: u32 = 1 << 20;

pub(super) async fn alloc_id(leader_state: &LeaderState, request: AllocIdRequest) -> Result<AllocIdResponse, Status> {
    if request.count > ALLOC_COUNT_MAX {
        let text = format!("cannot allocate {} ids at once; the limit is {ALLOC_COUNT_MAX}", request.count);
        return Ok(AllocIdResponse { header: leader_state.error(ErrorType::Unknown, text), id: 0, count: 0 });
    }
    let id = leader_state.write(|state| state.alloc_id(request.count)).await?;
    ids_allocated(leader_state, id);
    let count = if request.count > 1 { request.count } else { 0 };
    Ok(AllocIdResponse { header: leader_state.header(), id, count })
}

pub(super) async fn get_store(
    leader_state: &LeaderState,
    request: GetStoreRequest,
) -> Result<GetStoreResponse, Status> {
    let store = leader_state.read(|state| state.store(request.store_id)).await?;
    let Some(store) = store else {
        let header = leader_state.header_of(&ClusterError::StoreNotFound(request.store_id));
        return Ok(GetStoreResponse { header, ..GetStoreResponse::default() });
    };
    let stats = StoreStats::clone(&leader_state.stores.report(store.id).stats);
    Ok(GetStoreResponse {
        header: leader_state.header(),
        store: Some(leader_state.stores.with_heartbeat(store)),
        stats: Some(stats),
    })
}

pub(super) async fn put_store(
    leader_state: &LeaderState,
    request: PutStoreRequest,
    start: Option<StoreStart>,
) -> Result<PutStoreResponse, Status> {
    let Some(store) = request.store else {
        let header = leader_state.error(ErrorType::Unknown, "invalid put store: no store");
        return Ok(PutStoreResponse { header, ..PutStoreResponse::default() });
    };
    let outcome = leader_state.write(|state| state.put_store_with_start(&store, start)).await?;
    match &outcome {
        Ok(()) => {
            leader_state.stores.record_contact(store.id);
            tracing::info!(store = store.id, address = store.address, version = store.version, ?start, "put store");
        }
        Err(error) => {
            tracing::warn!(store = store.id, address = store.address, %error, "rejected a store registration")
        }
    }
    let (header, ()) = leader_state.split_result(outcome);
    Ok(PutStoreResponse { header, replication_status: None })
}

pub(super) async fn get_all_stores(
    leader_state: &LeaderState,
    request: GetAllStoresRequest,
) -> Result<GetAllStoresResponse, Status> {
    let mut stores = leader_state.read(|state| state.stores()).await?;
    if request.exclude_tombstone_stores {
        stores.retain(|store| store.state() != StoreState::Tombstone);
    }
    let stores = stores.into_iter().map(|store| leader_state.stores.with_heartbeat(store)).collect();
    Ok(GetAllStoresResponse { header: leader_state.header(), stores })
}

pub(super) async fn store_heartbeat(
    leader_state: &LeaderState,
    request: StoreHeartbeatRequest,
) -> Result<StoreHeartbeatResponse, Status> {
    let Some(stats) = request.stats else {
        return Err(Status::unknown("invalid store heartbeat command, but no store stats"));
    };
    let store = stats.store_id;
    let is_offline = leader_state.peek().store(store).is_some_and(|store| store.state() == StoreState::Offline);
    if is_offline && stats.region_count == 0 && !leader_state.regions.tree().has_peer_on(store) {
        tombstone_if_empty(leader_state, store).await?;
    }
    // Record the heartbeat before waiting for the journal: a slow PD disk must not count as store silence.
    if leader_state.peek().store(store).is_some_and(|store| store.state() != StoreState::Tombstone) {
        leader_state.stores.heartbeat(stats);
    }
    let (version, alive) = leader_state.write(|state| (state.cluster_version(), state.mark_store_alive(store))).await?;
    let store = match alive {
        Ok(store) => store,
        Err(error) => {
            let header = leader_state.header_of(&error);
            return Ok(StoreHeartbeatResponse { header, ..StoreHeartbeatResponse::default() });
        }
    };
    add(&leader_state.metrics.store_heartbeats_total, 1);
    Ok(StoreHeartbeatResponse {
        header: leader_state.header(),
        cluster_version: version.map(|version| version.to_string()).unwrap_or_default(),
        state: store.node_state,
        recovery_plan: step_recovery(leader_state, store.id, request.store_report).await?,
        ..StoreHeartbeatResponse::default()
    })
}

pub(super) async fn get_cluster_config(
    leader_state: &LeaderState,
    _: GetClusterConfigRequest,
) -> Result<GetClusterConfigResponse, Status> {
    let cluster = leader_state.read(|state| state.cluster()).await?;
    Ok(GetClusterConfigResponse { header: leader_state.header(), cluster })
}

pub(super) async fn put_cluster_config(
    leader_state: &LeaderState,
    request: PutClusterConfigRequest,
) -> Result<PutClusterConfigResponse, Status> {
    let cluster = request.cluster.unwrap_or_default();
    let (header, ()) = leader_state.split_result(leader_state.write(|state| state.put_cluster(&cluster)).await?);
    Ok(PutClusterConfigResponse { header })
}
