//! The `corepb.CoreScheduler` service.

use crate::leader::LeaderState;
use crate::metrics::add;
use pd_core::state::ClusterError;
use proto::corepb::{CoreHeartbeatRequest, CoreHeartbeatResponse, CoreScheduler};
use proto::metapb::StoreState;
use proto::rpc::{CallContext, Status};
use std::rc::Rc;

pub(super) struct CoreHandler(pub(super) Rc<LeaderState>);

impl CoreScheduler for CoreHandler {
    async fn core_heartbeat(
        &self,
        _: CallContext,
        request: CoreHeartbeatRequest,
    ) -> Result<CoreHeartbeatResponse, Status> {
        let leader_state = &self.0;
        leader_state.check_request(request.header.as_ref())?;
        let state = leader_state.peek().store(request.store_id).map(|store| store.state());
        let refusal = match state {
            None => Some(ClusterError::StoreNotFound(request.store_id)),
            Some(StoreState::Tombstone) => Some(ClusterError::Tombstone),
            Some(_) => None,
        };
        if let Some(refusal) = refusal {
            return Ok(CoreHeartbeatResponse { header: leader_state.header_of(&refusal), moves: Vec::new() });
        }
        let moves = leader_state.scheduler_mut().core_heartbeat(executor::now(), &request);
        let moves = moves.map_err(|error| Status::invalid_argument(error.to_string()))?;
        leader_state.history.record(request);
        add(&leader_state.metrics.core_heartbeats_total, 1);
        Ok(CoreHeartbeatResponse { header: leader_state.header(), moves })
    }
}
