//! Bootstraps the cluster by creating its first region.

use base::{PeerId, ShardId};
use pd_client::PdClientError;
use proto::{metapb, pdpb};

use super::Coordinator;
use crate::error::{NodeError, pd_error};

/// Of a cluster's first region.
const FIRST_EPOCH: metapb::RegionEpoch = metapb::RegionEpoch { conf_ver: 1, version: 1 };

impl Coordinator {
    /// Makes the cluster's first region, if this is its first node. The region is durable here before PD hears of it,
    /// so a crash in between finds it and goes on.
    pub(super) async fn bootstrap(&self, store: &metapb::Store, joins: bool) -> Result<(), NodeError> {
        let pd = self.pd()?;
        if pd.is_bootstrapped().await.map_err(pd_error)? {
            return self.drop_the_losing_region().await;
        }
        if joins {
            return Err(NodeError::NoCluster);
        }
        let host = self.host()?;
        let shard = host.shard(ShardId(0)).ok_or(NodeError::Stopped)?;
        let held = self.directory.borrow().routes().next();
        let region = match held {
            Some((region, _)) => shard.region_by_id(region).map(|region| (*region).clone()),
            None => None,
        };
        let region = match region {
            Some(region) => region,
            None => {
                let region = metapb::Region {
                    id: pd.alloc_id().await.map_err(pd_error)?,
                    region_epoch: Some(FIRST_EPOCH),
                    peers: vec![metapb::Peer {
                        id: pd.alloc_id().await.map_err(pd_error)?,
                        store_id: store.id,
                        ..Default::default()
                    }],
                    ..Default::default()
                };
                shard.create(region.clone()).await.map_err(|error| NodeError::Refused(error.to_string()))?;
                self.born(ShardId(0), &region, 0);
                region
            }
        };
        match pd.bootstrap(store.clone(), region).await {
            // An earlier try got through, and its answer was lost; or another node was first.
            Err(PdClientError::Refused { kind: pdpb::ErrorType::AlreadyBootstrapped, .. }) => {
                self.drop_the_losing_region().await
            }
            done => done.map_err(pd_error),
        }
    }

    /// Nodes that start together each make a first region, and one of them wins. The others end theirs here, before
    /// anybody hears of it: a region that has everything, and was never changed, though the cluster has another one.
    async fn drop_the_losing_region(&self) -> Result<(), NodeError> {
        let Some((region, shard)) = self.directory.borrow().routes().next() else { return Ok(()) };
        let Some(shard) = self.host()?.shard(shard) else { return Ok(()) };
        let Some(held) = shard.region_by_id(region) else { return Ok(()) };
        let is_first = held.region_epoch == Some(FIRST_EPOCH) && held.start_key.is_empty() && held.end_key.is_empty();
        let [peer] = held.peers[..] else { return Ok(()) };
        if !is_first {
            return Ok(());
        }
        let known = self.pd()?.first_region().await.map_err(pd_error)?;
        if known.is_some_and(|known| known.id != region.0) {
            tracing::info!(%region, "another node has made the cluster's first region");
            shard.destroy(region, PeerId(peer.id)).await.map_err(|error| NodeError::Pd(error.to_string()))?;
        }
        Ok(())
    }
}
