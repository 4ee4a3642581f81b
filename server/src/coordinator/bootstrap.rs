//! Bootstraps the cluster by creating its first region.

use base::{PeerId, ShardId};
use pd_client::PdClientError;
use proto::{metapb, pdpb};
use shard::lifecycle::{create_peer, destroy_peer};

use super::Coordinator;
use crate::error::{NodeError, pd_error};

const FIRST_EPOCH: metapb::RegionEpoch = metapb::RegionEpoch { conf_ver: 1, version: 1 };

impl Coordinator {
    /// Creates the cluster's first region unless the cluster is already bootstrapped. The region is durable before PD
    /// learns of it, so a node that crashes in between resumes with the same region.
    pub(super) async fn bootstrap(&self, store: &metapb::Store, join_only: bool) -> Result<(), NodeError> {
        let pd = self.pd()?;
        if pd.is_bootstrapped().await.map_err(pd_error)? {
            return self.destroy_unused_first_region(None).await;
        }
        if join_only {
            return Err(NodeError::NoCluster);
        }
        let host = self.host()?;
        let shard = host.shard(ShardId(0)).ok_or(NodeError::Stopped)?;
        let local = self.region_map.borrow().routes().next();
        let region = match local.and_then(|(region, _)| shard.region_by_id(region)) {
            Some(region) => (*region).clone(),
            None => {
                let id = pd.alloc_id().await.map_err(pd_error)?;
                let peer_id = pd.alloc_id().await.map_err(pd_error)?;
                let peers = vec![metapb::Peer { id: peer_id, store_id: store.id, ..Default::default() }];
                let region = metapb::Region { id, region_epoch: Some(FIRST_EPOCH), peers, ..Default::default() };
                create_peer(&shard, region.clone()).await.map_err(|error| NodeError::Refused(error.to_string()))?;
                self.register_region(ShardId(0), &region, 0);
                region
            }
        };
        match pd.bootstrap(store.clone(), region).await {
            // An earlier attempt succeeded and its response was lost, or another node bootstrapped first.
            Err(PdClientError::Refused { kind: pdpb::ErrorType::AlreadyBootstrapped, .. }) => {
                self.destroy_unused_first_region(Some(store.id)).await
            }
            result => result.map_err(pd_error),
        }
    }

    /// Destroys the local first region if another node bootstrapped the cluster. Nodes that start together each create
    /// a region with the full key range and the initial epoch. The losers destroy theirs before reporting it to PD.
    /// `refused_store` is this node's store id if PD has just refused its bootstrap request.
    async fn destroy_unused_first_region(&self, refused_store: Option<u64>) -> Result<(), NodeError> {
        let Some((region, shard)) = self.region_map.borrow().routes().next() else { return Ok(()) };
        let Some(shard) = self.host()?.shard(shard) else { return Ok(()) };
        let Some(local) = shard.region_by_id(region) else { return Ok(()) };
        let is_first =
            local.region_epoch == Some(FIRST_EPOCH) && local.start_key.is_empty() && local.end_key.is_empty();
        let [peer] = local.peers[..] else { return Ok(()) };
        if !is_first {
            return Ok(());
        }
        let first = self.pd()?.first_region().await.map_err(pd_error)?;
        let has_lost = match (first, refused_store) {
            (Some(first), _) => first.id != region.0,
            // PD may lack the winner's region until its first heartbeat. It does have the winner's store, which the
            // bootstrap registers. The other stores register after this check.
            (None, Some(own)) => self.pd()?.stores().await.map_err(pd_error)?.iter().all(|store| store.id != own),
            // A recovered PD has neither, and the region may hold data.
            (None, None) => false,
        };
        if has_lost {
            tracing::info!(%region, "another node bootstrapped the cluster; destroying the local first region");
            destroy_peer(&shard, region, PeerId(peer.id)).await.map_err(|error| NodeError::Pd(error.to_string()))?;
        }
        Ok(())
    }
}
