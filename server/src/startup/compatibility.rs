//! Keeps a node out of a cluster with whose stores it cannot exchange data.

use pd_client::PdClient;
use proto::metapb::StoreState;
use proto::{Level, Release};

use crate::NodeConfig;
use crate::error::{NodeError, pd_error};

/// Checks PD's stores before this one, with the ID `own`, registers.
pub(super) async fn check(config: &NodeConfig, pd: &PdClient, own: Option<u64>) -> Result<(), NodeError> {
    if !pd.is_bootstrapped().await.map_err(pd_error)? {
        return Ok(());
    }
    let stores = pd.stores().await.map_err(pd_error)?;
    // A stray TiKV must not keep the nodes of a cluster from restarting.
    let is_member = stores.iter().any(|store| Some(store.id) == own);
    for store in stores.iter().filter(|store| store.state() != StoreState::Tombstone) {
        let release = Release::of(store);
        if release.is_tikv() && !is_member && !config.shard.poses_as_tikv {
            return Err(NodeError::TikvCluster { store: store.id });
        }
        if release.level > Level::NEWEST {
            return Err(NodeError::OldRelease { needed: release.name.to_owned() });
        }
    }
    Ok(())
}
