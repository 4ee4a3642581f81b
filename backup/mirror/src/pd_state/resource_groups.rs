//! The settings of resource groups. Tokens and consumption stay with each cluster.
//!
//! The groups are read from the keys that clients watch, because PD's list needs a call for each keyspace. A group is named
//! `NAME`, or `KEYSPACE_ID/NAME` if it has a keyspace.

use client::{Attempt, Failure};
use prost::Message as _;
use proto::resource_manager::{
    DeleteResourceGroupRequest, GetResourceGroupRequest, GroupMode, KeyspaceIdValue, PutResourceGroupRequest,
    ResourceGroup, ResourceManagerClient,
};

use super::items::{Change, Item, Items};
use crate::Side;

const SETTINGS: &str = "resource_group/settings/";
const KEYSPACE_SETTINGS: &str = "resource_group/keyspace/settings/";
/// PD makes this group itself, also in each keyspace.
const DEFAULT_GROUP: &str = "default";

impl Item for ResourceGroup {
    const KIND: &str = "resource group";
    const BATCH: usize = 1;

    async fn list(side: &Side) -> Attempt<Option<Items<ResourceGroup>>> {
        let mut groups = Items::new();
        for prefix in [SETTINGS, KEYSPACE_SETTINGS] {
            for pair in side.pd.etcd_list(prefix).await? {
                let name = String::from_utf8_lossy(&pair.key[prefix.len()..]).into_owned();
                groups.extend(settings(&name, prefix == KEYSPACE_SETTINGS, &pair.value).map(|group| (name, group)));
            }
        }
        // A PD with a resource manager has at least the default group.
        Ok(Some(groups).filter(|groups| !groups.is_empty()))
    }

    fn is_reserved(name: &str) -> bool {
        name.rsplit('/').next() == Some(DEFAULT_GROUP)
    }

    fn is_permanent(&self) -> bool {
        self.name == DEFAULT_GROUP
    }

    /// An older stock PD ignores the keyspace of a request, and would change the group of that name without one.
    async fn obstacles(target: &Side, groups: &[&ResourceGroup]) -> Attempt<Vec<Option<String>>> {
        let mut knows_keyspaces = true;
        if let Some(keyspace_id) = groups.iter().map(|group| group.keyspace_id).find(Option::is_some) {
            let resource_group_name = DEFAULT_GROUP.to_owned();
            let request = GetResourceGroupRequest { resource_group_name, keyspace_id, ..Default::default() };
            let found = manager(target).await?.get_resource_group(target.call_context(), &request).await?.group;
            knows_keyspaces = found.is_some_and(|group| group.keyspace_id == keyspace_id);
        }
        let obstacle = |group: &&ResourceGroup| {
            (group.keyspace_id.is_some() && !knows_keyspaces).then(|| "its PD has no groups for keyspaces".to_owned())
        };
        Ok(groups.iter().map(obstacle).collect())
    }

    async fn write(target: &Side, changes: &[Change<'_, ResourceGroup>]) -> Attempt<()> {
        let manager = manager(target).await?;
        for Change { present, wanted, .. } in changes {
            let (cx, put) = (target.call_context(), PutResourceGroupRequest { group: wanted.cloned() });
            let error = match (present, wanted) {
                (None, _) => manager.add_resource_group(cx, &put).await?.error,
                (Some(_), Some(_)) => manager.modify_resource_group(cx, &put).await?.error,
                (Some(ResourceGroup { name, keyspace_id, .. }), None) => {
                    let request =
                        DeleteResourceGroupRequest { resource_group_name: name.clone(), keyspace_id: *keyspace_id };
                    manager.delete_resource_group(cx, &request).await?.error
                }
            };
            error.map_or(Ok(()), |error| Err(Failure::Unknown(error.message)))?;
        }
        Ok(())
    }
}

/// Decodes a stored group, whose key decides its identity. The stock PD exits on another mode than RU.
fn settings(name: &str, has_keyspace: bool, stored: &[u8]) -> Option<ResourceGroup> {
    let (keyspace_id, name) = match name.split_once('/') {
        Some((id, name)) if has_keyspace => (Some(KeyspaceIdValue { value: id.parse().ok()? }), name),
        _ => (None, name),
    };
    let mut group = ResourceGroup::decode(stored).ok().filter(|group| group.mode() == GroupMode::RuMode)?;
    group.r_u_settings.as_mut()?.r_u.as_mut()?.tokens = 0.0;
    Some(ResourceGroup { name: name.to_owned(), keyspace_id, ru_stats: None, ..group })
}

async fn manager(side: &Side) -> Attempt<ResourceManagerClient<net::Channel>> {
    Ok(ResourceManagerClient::new(net::Channel::new(side.pd.leader_address().await?, side.config.clone())))
}
