//! The `keyspacepb.Keyspace` service.

use super::watch::changed_values;
use crate::leader::LeaderState;
use pd_core::state::KeyspaceError;
use proto::keyspacepb::*;
use proto::rpc::{CallContext, Outbound, Status};
use std::rc::Rc;

pub(super) struct KeyspaceHandler(pub(super) Rc<LeaderState>);

impl Keyspace for KeyspaceHandler {
    async fn load_keyspace(
        &self,
        _: CallContext,
        request: LoadKeyspaceRequest,
    ) -> Result<LoadKeyspaceResponse, Status> {
        self.0.check_request(request.header.as_ref())?;
        let keyspace = self.0.read(|state| state.keyspace_by_name(&request.name)).await?;
        let (header, keyspace) = self.0.split_result(keyspace.ok_or(KeyspaceError::NotFound).map(Some));
        Ok(LoadKeyspaceResponse { header, keyspace })
    }

    async fn load_keyspace_by_id(
        &self,
        _: CallContext,
        request: LoadKeyspaceByIdRequest,
    ) -> Result<LoadKeyspaceResponse, Status> {
        self.0.check_request(request.header.as_ref())?;
        let keyspace = self.0.read(|state| state.keyspace(request.id)).await?;
        let (header, keyspace) = self.0.split_result(keyspace.ok_or(KeyspaceError::NotFound).map(Some));
        Ok(LoadKeyspaceResponse { header, keyspace })
    }

    async fn watch_keyspaces(
        &self,
        _: CallContext,
        request: WatchKeyspacesRequest,
        responses: Outbound<WatchKeyspacesResponse>,
    ) -> Result<(), Status> {
        self.0.check_request(request.header.as_ref())?;
        let (mut keyspaces, mut seen) = self.0.read(|state| (state.keyspaces(0, 0), state.space().revision())).await?;
        loop {
            if !keyspaces.is_empty() {
                responses.send(&WatchKeyspacesResponse { header: self.0.header(), keyspaces }).await?;
            }
            let until = self.0.proposals.next_revision(seen).await?;
            let prefix = self.0.peek().keys().keyspaces();
            keyspaces = changed_values(&self.0, &prefix, seen, until)?;
            seen = until;
        }
    }

    async fn update_keyspace_state(
        &self,
        _: CallContext,
        request: UpdateKeyspaceStateRequest,
    ) -> Result<UpdateKeyspaceStateResponse, Status> {
        self.0.check_request(request.header.as_ref())?;
        let unknown = |_| Status::invalid_argument(format!("unknown keyspace state {}", request.state));
        let (to, now) = (KeyspaceState::try_from(request.state).map_err(unknown)?, executor::unix_time());
        let command = self.0.write(|state| state.set_keyspace_state(request.id, to, now));
        let (header, keyspace) = self.0.split_result(command.await?.map(Some));
        Ok(UpdateKeyspaceStateResponse { header, keyspace })
    }

    async fn get_all_keyspaces(
        &self,
        _: CallContext,
        request: GetAllKeyspacesRequest,
    ) -> Result<GetAllKeyspacesResponse, Status> {
        self.0.check_request(request.header.as_ref())?;
        let keyspaces = self.0.read(|state| state.keyspaces(request.start_id, request.limit)).await?;
        Ok(GetAllKeyspacesResponse { header: self.0.header(), keyspaces })
    }
}
