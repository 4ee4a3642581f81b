//! The calls that only tools make, such as backup and restore.

use proto::rpc::CallContext;
use proto::{keyspacepb, pdpb};

use crate::client::{Stub, check_header};
use crate::{PdClient, PdClientError};

impl PdClient {
    /// Returns the address of the member that calls go to, for requests to PD's REST API.
    pub async fn leader_address(&self) -> Result<String, PdClientError> {
        Ok(self.0.members.route().await?.leader().to_owned())
    }

    /// Returns the id of the keyspace `name`. The call is not retried.
    ///
    /// # Errors
    /// [`PdClientError::Refused`] for an unknown keyspace.
    pub async fn keyspace_id(&self, name: &str) -> Result<u32, PdClientError> {
        let route = self.0.members.route().await?;
        let stub = keyspacepb::KeyspaceClient::new(route.channel.clone());
        let request = keyspacepb::LoadKeyspaceRequest { header: self.0.header(), name: name.to_owned() };
        let response = self.0.attempt(&route, stub.load_keyspace(self.0.call_context(), &request)).await?;
        check_header(response.header.as_ref())?;
        Ok(response.keyspace.unwrap_or_default().id)
    }

    /// Returns up to `limit` keyspaces from `start_id` on, in the order of their ids. The call is not retried.
    pub async fn keyspaces(&self, start_id: u32, limit: u32) -> Result<Vec<keyspacepb::KeyspaceMeta>, PdClientError> {
        let route = self.0.members.route().await?;
        let stub = keyspacepb::KeyspaceClient::new(route.channel.clone());
        let request = keyspacepb::GetAllKeyspacesRequest { header: self.0.header(), start_id, limit };
        let response = self.0.attempt(&route, stub.get_all_keyspaces(self.0.call_context(), &request)).await?;
        check_header(response.header.as_ref())?;
        Ok(response.keyspaces)
    }

    /// Returns the GC safe point that applies to a keyspace. Unlike the list of all safe points, it needs no role.
    pub async fn safe_point_of_keyspace(&self, keyspace_id: u32) -> Result<u64, PdClientError> {
        let request = &pdpb::GetGcSafePointV2Request { header: self.0.header(), keyspace_id };
        let rpc = |stub: Stub, cx: CallContext| async move { stub.get_gc_safe_point_v2(cx, request).await };
        Ok(self.0.call(rpc, |response| &response.header).await?.safe_point)
    }

    /// Asks PD to spread the peers and leaders of these regions evenly among the regions of `group`.
    pub async fn scatter_regions(&self, regions_id: Vec<u64>, group: &str) -> Result<(), PdClientError> {
        let (header, group) = (self.0.header(), group.to_owned());
        let request =
            &pdpb::ScatterRegionRequest { header, regions_id, group, skip_store_limit: true, ..Default::default() };
        let rpc = |stub: Stub, cx: CallContext| async move { stub.scatter_region(cx, request).await };
        self.0.call(rpc, |response| &response.header).await.map(drop)
    }

    /// Returns whether an operator is running on the region.
    pub async fn has_operator(&self, region_id: u64) -> Result<bool, PdClientError> {
        let request = &pdpb::GetOperatorRequest { header: self.0.header(), region_id };
        let rpc = |stub: Stub, cx: CallContext| async move { stub.get_operator(cx, request).await };
        match self.0.call(rpc, |response| &response.header).await {
            Ok(response) => Ok(response.status() == pdpb::OperatorStatus::Running),
            Err(PdClientError::Refused { kind: pdpb::ErrorType::RegionNotFound, .. }) => Ok(false),
            Err(error) => Err(error),
        }
    }
}
