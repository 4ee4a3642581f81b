//! Cluster bootstrap, id allocation, store registration and store heartbeats.

use super::{LeaderState, tso};
use crate::metrics::add;
use pd_core::state::{ClusterError, State, StoreStart};
use proto::metapb::{self, StoreState};
use proto::pdpb::*;
use proto::rpc::Status;
use std::rc::Rc;

impl LeaderState {
    pub(super) async fn bootstrap(&self, request: BootstrapRequest) -> Result<BootstrapResponse, Status> {
        let (max_replicas, now) = (self.config.max_replicas, executor::unix_time());
        let command = |state: &mut State| {
            let outcome = state.bootstrap(request.store.as_ref(), request.region.as_ref(), max_replicas, now);
            // The region enters the tree at once, because the request may be cancelled while it waits for the commit.
            if outcome.is_ok()
                && let Some(region) = &request.region
            {
                let accepted = self.region_tree.borrow_mut().report(region);
                accepted.map_err(|refused| Status::unknown(refused.to_string()))?;
                tracing::info!(region = region.id, "the cluster is bootstrapped");
            }
            Ok::<_, Status>(outcome)
        };
        let (header, ()) = self.split_result(self.write(command).await??);
        Ok(BootstrapResponse { header, replication_status: None })
    }

    pub(super) async fn is_bootstrapped(&self, _: IsBootstrappedRequest) -> Result<IsBootstrappedResponse, Status> {
        let bootstrapped = self.read(|state| state.is_bootstrapped()).await?;
        Ok(IsBootstrappedResponse { header: self.header(), bootstrapped })
    }

    pub(super) async fn alloc_id(&self, _: AllocIdRequest) -> Result<AllocIdResponse, Status> {
        let id = self.write(|state| state.alloc_id(1)).await?;
        self.ids_allocated(id);
        Ok(AllocIdResponse { header: self.header(), id })
    }

    /// Skips all ids up to `to`, because the data of a restored backup uses them.
    pub(crate) async fn skip_ids(&self, to: u64) -> Result<(), Status> {
        self.write(|state| state.skip_ids(to)).await?;
        self.ids_allocated(to);
        Ok(())
    }

    pub(super) async fn get_store(&self, request: GetStoreRequest) -> Result<GetStoreResponse, Status> {
        let store = self.read(|state| state.store(request.store_id)).await?;
        let Some(store) = store else {
            let header = self.header_of(&ClusterError::StoreNotFound(request.store_id));
            return Ok(GetStoreResponse { header, ..GetStoreResponse::default() });
        };
        let stats = self.store_stats.borrow().get(store.id).stats;
        Ok(GetStoreResponse { header: self.header(), store: Some(self.with_heartbeat(store)), stats: Some(stats) })
    }

    pub(super) async fn put_store(
        &self,
        request: PutStoreRequest,
        start: Option<StoreStart>,
    ) -> Result<PutStoreResponse, Status> {
        let Some(store) = request.store else {
            let header = self.error(ErrorType::Unknown, "invalid put store: no store");
            return Ok(PutStoreResponse { header, ..PutStoreResponse::default() });
        };
        let outcome = self.write(|state| state.put_store_with_start(&store, start)).await?;
        match &outcome {
            Ok(()) => {
                self.store_stats.borrow_mut().record_contact(store.id, executor::now());
                tracing::info!(store = store.id, address = store.address, version = store.version, ?start, "put store");
            }
            Err(error) => {
                tracing::warn!(store = store.id, address = store.address, %error, "rejected a store registration")
            }
        }
        let (header, ()) = self.split_result(outcome);
        Ok(PutStoreResponse { header, replication_status: None })
    }

    pub(super) async fn get_all_stores(&self, request: GetAllStoresRequest) -> Result<GetAllStoresResponse, Status> {
        let mut stores = self.read(|state| state.stores()).await?;
        if request.exclude_tombstone_stores {
            stores.retain(|store| store.state() != StoreState::Tombstone);
        }
        let stores = stores.into_iter().map(|store| self.with_heartbeat(store)).collect();
        Ok(GetAllStoresResponse { header: self.header(), stores })
    }

    /// Fills in the time of the last heartbeat, which is persisted only for a disconnected store.
    pub(crate) fn with_heartbeat(&self, mut store: metapb::Store) -> metapb::Store {
        let heartbeat = self.store_stats.borrow().get(store.id).heartbeat_ns;
        if heartbeat > 0 {
            store.last_heartbeat = i64::try_from(heartbeat).unwrap_or(i64::MAX);
        }
        store
    }

    /// Drops the reports and the per-store settings of removed stores.
    pub(crate) async fn forget_stores(&self, stores: &[u64]) -> Result<(), Status> {
        if stores.is_empty() {
            return Ok(());
        }
        for store in stores {
            self.store_stats.borrow_mut().forget(*store);
            self.resolved_ts.borrow_mut().forget_store(*store);
        }
        self.change_settings(|config| stores.iter().for_each(|store| config.remove_store(*store))).await
    }

    /// Turns an Offline store into a tombstone, unless a region has a peer on it.
    pub(super) async fn tombstone_if_empty(&self, store: u64) -> Result<(), Status> {
        self.write(|state| {
            if !self.region_tree.borrow().has_peer_on(store) {
                state.tombstone_store(store);
            }
        })
        .await
    }

    pub(super) async fn store_heartbeat(
        &self,
        request: StoreHeartbeatRequest,
    ) -> Result<StoreHeartbeatResponse, Status> {
        let Some(stats) = request.stats else {
            return Err(Status::unknown("invalid store heartbeat command, but no store stats"));
        };
        let store = stats.store_id;
        let is_offline = self.peek().store(store).is_some_and(|store| store.state() == StoreState::Offline);
        if is_offline && stats.region_count == 0 && !self.region_tree.borrow().has_peer_on(store) {
            self.tombstone_if_empty(store).await?;
        }
        // Record the heartbeat before waiting for the journal: a slow PD disk must not count as store silence.
        if self.peek().store(store).is_some_and(|store| store.state() != StoreState::Tombstone) {
            self.store_stats.borrow_mut().heartbeat(stats, executor::unix_time().0, executor::now());
        }
        let (version, alive) = self.write(|state| (state.cluster_version(), state.mark_store_alive(store))).await?;
        let store = match alive {
            Ok(store) => store,
            Err(error) => {
                let header = self.header_of(&error);
                return Ok(StoreHeartbeatResponse { header, ..StoreHeartbeatResponse::default() });
            }
        };
        add(&self.metrics.store_heartbeats_total, 1);
        Ok(StoreHeartbeatResponse {
            header: self.header(),
            cluster_version: version.map(|version| version.to_string()).unwrap_or_default(),
            state: store.node_state,
            recovery_plan: self.step_recovery(store.id, request.store_report).await?,
            ..StoreHeartbeatResponse::default()
        })
    }

    pub(super) async fn get_cluster_config(
        &self,
        _: GetClusterConfigRequest,
    ) -> Result<GetClusterConfigResponse, Status> {
        let cluster = self.read(|state| state.cluster()).await?;
        Ok(GetClusterConfigResponse { header: self.header(), cluster })
    }

    pub(super) async fn put_cluster_config(
        &self,
        request: PutClusterConfigRequest,
    ) -> Result<PutClusterConfigResponse, Status> {
        let cluster = request.cluster.unwrap_or_default();
        let (header, ()) = self.split_result(self.write(|state| state.put_cluster(&cluster)).await?);
        Ok(PutClusterConfigResponse { header })
    }

    pub(super) async fn report_min_resolved_ts(
        &self,
        request: ReportMinResolvedTsRequest,
    ) -> Result<ReportMinResolvedTsResponse, Status> {
        let id = request.store_id;
        if self.peek().store(id).is_none() {
            let header = self.header_of(&ClusterError::StoreNotFound(id));
            return Ok(ReportMinResolvedTsResponse { header });
        }
        self.resolved_ts.borrow_mut().report(id, request.min_resolved_ts);
        Ok(ReportMinResolvedTsResponse { header: self.header() })
    }

    pub(super) async fn get_min_ts(self: &Rc<Self>, _: GetMinTsRequest) -> Result<GetMinTsResponse, Status> {
        let timestamp = self.alloc_timestamps(1).await?;
        Ok(GetMinTsResponse { header: self.header(), timestamp: Some(tso::to_wire(timestamp)) })
    }

    pub(super) async fn get_external_timestamp(
        &self,
        _: GetExternalTimestampRequest,
    ) -> Result<GetExternalTimestampResponse, Status> {
        let timestamp = self.read(|state| state.external_timestamp()).await?;
        Ok(GetExternalTimestampResponse { header: self.header(), timestamp })
    }

    pub(super) async fn set_external_timestamp(
        self: &Rc<Self>,
        request: SetExternalTimestampRequest,
    ) -> Result<SetExternalTimestampResponse, Status> {
        let newest = self.fresh_timestamp().await?;
        let outcome = self.write(|state| state.set_external_timestamp(request.timestamp, newest)).await?;
        let (header, ()) = self.split_result(outcome);
        Ok(SetExternalTimestampResponse { header })
    }
}
