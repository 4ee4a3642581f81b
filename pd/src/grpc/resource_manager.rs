//! The `resource_manager.ResourceManager` service: resource groups and their tokens.

use crate::leader::LeaderState;
use pd_core::state::{GroupId, ResourceGroupError, State, keyspace_of};
use prost::Message as _;
use proto::resource_manager::*;
use proto::rpc::{CallContext, Inbound, Outbound, Status};
use std::rc::Rc;

/// PD's response to a change.
const SUCCESS: &str = "Success!";

pub(super) struct ResourceManagerHandler(pub(super) Rc<LeaderState>);

impl ResourceManagerHandler {
    async fn put(
        &self,
        request: PutResourceGroupRequest,
        must_exist: bool,
    ) -> Result<PutResourceGroupResponse, Status> {
        self.0.check_serving()?;
        let group = request.group.ok_or(ResourceGroupError::Invalid)?;
        self.0.check_size(group.encoded_len())?;
        self.0.write(|state| self.0.resource_usage.put(state, group, must_exist)).await??;
        Ok(PutResourceGroupResponse { error: None, body: SUCCESS.to_owned() })
    }
}

impl ResourceManager for ResourceManagerHandler {
    async fn list_resource_groups(
        &self,
        _: CallContext,
        request: ListResourceGroupsRequest,
    ) -> Result<ListResourceGroupsResponse, Status> {
        let list = |state: &State| {
            let describe = |group| self.0.resource_usage.describe(state, group, request.with_ru_stats);
            let groups = state.resource_groups(keyspace_of(request.keyspace_id));
            groups.map(|groups| groups.into_iter().map(describe).collect())
        };
        Ok(ListResourceGroupsResponse { error: None, groups: self.0.read(list).await?? })
    }

    async fn get_resource_group(
        &self,
        _: CallContext,
        request: GetResourceGroupRequest,
    ) -> Result<GetResourceGroupResponse, Status> {
        let get = |state: &State| {
            let group = state.resource_group(&GroupId::new(request.keyspace_id, &request.resource_group_name));
            group.map(|group| self.0.resource_usage.describe(state, group, request.with_ru_stats))
        };
        Ok(GetResourceGroupResponse { error: None, group: Some(self.0.read(get).await??) })
    }

    /// Replaces an existing group, as PD does: TiDB repeats the call when it retries a DDL job.
    async fn add_resource_group(
        &self,
        _: CallContext,
        request: PutResourceGroupRequest,
    ) -> Result<PutResourceGroupResponse, Status> {
        self.put(request, false).await
    }

    async fn modify_resource_group(
        &self,
        _: CallContext,
        request: PutResourceGroupRequest,
    ) -> Result<PutResourceGroupResponse, Status> {
        self.put(request, true).await
    }

    async fn delete_resource_group(
        &self,
        _: CallContext,
        request: DeleteResourceGroupRequest,
    ) -> Result<DeleteResourceGroupResponse, Status> {
        self.0.check_serving()?;
        let id = GroupId::new(request.keyspace_id, &request.resource_group_name);
        self.0.write(|state| self.0.resource_usage.delete(state, &id)).await??;
        Ok(DeleteResourceGroupResponse { error: None, body: SUCCESS.to_owned() })
    }

    async fn acquire_token_buckets(
        &self,
        _: CallContext,
        mut requests: Inbound<TokenBucketsRequest>,
        outbound: Outbound<TokenBucketsResponse>,
    ) -> Result<(), Status> {
        while let Some(batch) = requests.next().await? {
            let mut responses = Vec::new();
            for request in &batch.requests {
                responses.extend(self.0.read(|state| self.0.resource_usage.acquire(state, &batch, request)).await?);
                executor::yield_now().await;
            }
            outbound.send(&TokenBucketsResponse { error: None, responses }).await?;
        }
        Ok(())
    }
}
