//! Keeps a node out of a cluster with whose stores it cannot exchange data.

use std::time::Duration;

use futures_util::future::join_all;
use pd_client::PdClient;
use proto::basalt::ReplicaClient;
use proto::metapb::{Store, StoreState};
use proto::rpc::{CallContext, Code};
use proto::{Level, Release};

use crate::NodeConfig;
use crate::error::{NodeError, pd_error};

/// An old store that stays silent for this long counts as stopped. It gets no data in any case.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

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
        if release.is_tikv() && !is_member && !config.shard.testing.poses_as_tikv {
            return Err(NodeError::TikvCluster { store: store.id });
        }
        if release.level > Level::NEWEST {
            return Err(NodeError::OldRelease { needed: release.name.to_owned() });
        }
    }
    Ok(())
}

/// Fails while a store runs whose release does not understand this node.
///
/// PD's list cannot tell that: after an upgrade with all nodes stopped, it has only old stores. So each of them is
/// called. A node that has been upgraded meanwhile responds too, but only after it has registered again.
pub(super) async fn check_no_old_store_runs(config: &NodeConfig, pd: &PdClient) -> Result<(), NodeError> {
    if !pd.is_bootstrapped().await.map_err(pd_error)? {
        return Ok(());
    }
    let is_old = |store: &Store| {
        let release = Release::of(store);
        store.state() != StoreState::Tombstone && !release.is_tikv() && release.supported < Level::FLOOR
    };
    let responds = async |store: &Store| {
        let client = ReplicaClient::new(net::Channel::new(store.address.clone(), config.channel_config()));
        let response =
            client.close(CallContext::with_deadline(executor::now() + PROBE_TIMEOUT), &Default::default()).await;
        !response.is_err_and(|status| matches!(status.code, Code::Unavailable | Code::DeadlineExceeded))
    };
    let mut old = pd.stores().await.map_err(pd_error)?;
    old.retain(is_old);
    let responses = join_all(old.iter().map(responds)).await;
    for (store, _) in old.iter().zip(responses).filter(|(_, responds)| *responds) {
        let mut listed = pd.stores().await.map_err(pd_error)?.into_iter();
        if listed.any(|now| now.id == store.id && is_old(&now)) {
            let (release, address) = (Release::of(store).name.to_owned(), store.address.clone());
            return Err(NodeError::OldStoreRuns { store: store.id, release, address });
        }
    }
    Ok(())
}
