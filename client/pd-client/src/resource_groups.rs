//! The calls of PD's resource manager.

use proto::resource_manager::{GetResourceGroupRequest, ResourceGroup, ResourceManagerClient};

use crate::{PdClient, PdClientError};

impl PdClient {
    /// Returns the resource group `name`. A failure leaves the route as it is, because PD may lack this service.
    pub async fn resource_group(&self, name: &str) -> Result<ResourceGroup, PdClientError> {
        let route = self.0.members.route().await?;
        let stub = ResourceManagerClient::new(route.channel.clone());
        let request = GetResourceGroupRequest { resource_group_name: name.to_owned(), ..Default::default() };
        let response = stub.get_resource_group(self.0.call_context(), &request).await?;
        Ok(response.group.unwrap_or_default())
    }
}
