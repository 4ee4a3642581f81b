//! The calls of PD's resource manager.

use std::collections::BTreeMap;

use prost::Message as _;
use proto::resource_manager::{GetResourceGroupRequest, ResourceGroup, ResourceManagerClient};

use crate::{PdClient, PdClientError};

/// The prefix of the etcd keys `KEYSPACE/NAME`, which hold the settings of the keyspaces' groups.
const KEYSPACE_SETTINGS: &str = "resource_group/keyspace/settings/";

impl PdClient {
    /// Returns the resource group `name` that has no keyspace. A failure leaves the route as it is, because PD may lack
    /// this service.
    pub async fn resource_group(&self, name: &str) -> Result<ResourceGroup, PdClientError> {
        let route = self.0.members.route().await?;
        let stub = ResourceManagerClient::new(route.channel.clone());
        let request = GetResourceGroupRequest { resource_group_name: name.to_owned(), ..Default::default() };
        let response = stub.get_resource_group(self.0.call_context(), &request).await?;
        Ok(response.group.unwrap_or_default())
    }

    /// Returns the stored settings of each keyspace's resource group `name`.
    pub async fn keyspace_resource_groups(&self, name: &str) -> Result<BTreeMap<u32, ResourceGroup>, PdClientError> {
        let parse = |key: &[u8], value| {
            let (keyspace, own) = std::str::from_utf8(key).ok()?.strip_prefix(KEYSPACE_SETTINGS)?.split_once('/')?;
            Some((keyspace.parse::<u32>().ok().filter(|_| own == name)?, ResourceGroup::decode(value).ok()?))
        };
        let mut groups = BTreeMap::new();
        self.etcd_scan(KEYSPACE_SETTINGS, |pair| groups.extend(parse(&pair.key, pair.value))).await?;
        Ok(groups)
    }
}
