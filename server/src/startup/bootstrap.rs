//! Bootstraps the cluster by creating its first region.
//!
//! Nodes that start together each create a first region, and PD accepts one. A marker file exists from before a node
//! creates its region until it has acted on PD's decision. After a crash, the marker proves that the region has never
//! served a request.

use std::cell::Cell;
use std::io::ErrorKind;
use std::path::Path;

use base::{PeerId, ShardId};
use pd_client::PdClientError;
use proto::{metapb, pdpb};
use shard::RegionError;
use shard::lifecycle::{create_peer, destroy_peer};

use super::Coordinator;
use crate::NodeConfig;
use crate::coordinator::regions::register_region;
use crate::error::{NodeError, pd_error};

const MARKER_FILE: &str = "bootstrapping";
const FIRST_EPOCH: metapb::RegionEpoch = metapb::RegionEpoch { conf_ver: 1, version: 1 };

/// Creates the cluster's first region unless the cluster is already bootstrapped. The region is durable before PD
/// learns of it, so a node that crashes in between resumes with the same region. Sets `is_new_cluster` if it tries.
pub(super) async fn bootstrap(
    coordinator: &Coordinator,
    store: &metapb::Store,
    config: &NodeConfig,
    is_new_cluster: &Cell<bool>,
) -> Result<(), NodeError> {
    let marker = config.data_dir.join(MARKER_FILE);
    if coordinator.pd()?.is_bootstrapped().await.map_err(pd_error)? {
        let was_interrupted = executor::fs::exists(&marker).await.map_err(|error| marker_error(&marker, error))?;
        destroy_unused_first_region(coordinator, was_interrupted.then_some(store.id)).await?;
        if !was_interrupted {
            return Ok(());
        }
    } else if config.join_only {
        return Err(NodeError::NoCluster);
    } else {
        is_new_cluster.set(true);
        propose_first_region(coordinator, store, &marker).await?;
    }
    match executor::fs::remove_file(&marker).await {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(marker_error(&marker, error)),
        _ => Ok(()),
    }
}

async fn propose_first_region(
    coordinator: &Coordinator,
    store: &metapb::Store,
    marker: &Path,
) -> Result<(), NodeError> {
    let (pd, host) = (coordinator.pd()?, coordinator.host()?);
    let shard = host.shard(ShardId(0)).ok_or(NodeError::Stopped)?;
    let local = coordinator.regions.map().routes().next();
    let region = match local.and_then(|(region, _)| shard.region_by_id(region)) {
        Some(region) => (*region).clone(),
        None => {
            let id = pd.alloc_id().await.map_err(pd_error)?;
            let peer_id = pd.alloc_id().await.map_err(pd_error)?;
            let peers = vec![metapb::Peer { id: peer_id, store_id: store.id, ..Default::default() }];
            let region = metapb::Region { id, region_epoch: Some(FIRST_EPOCH), peers, ..Default::default() };
            executor::fs::write_atomic(marker, &[]).await.map_err(|error| marker_error(marker, error))?;
            create_peer(&shard, region.clone()).await.map_err(|error| NodeError::Refused(error.to_string()))?;
            register_region(coordinator, ShardId(0), &region, 0);
            region
        }
    };
    match pd.bootstrap(store.clone(), region).await {
        // An earlier attempt succeeded and its response was lost, or another node bootstrapped first.
        Err(PdClientError::Refused { kind: pdpb::ErrorType::AlreadyBootstrapped, .. }) => {
            destroy_unused_first_region(coordinator, Some(store.id)).await
        }
        result => result.map_err(pd_error),
    }
}

/// Destroys the local first region if another node bootstrapped the cluster. PD must never get a report of it.
/// `candidate` is this node's store id if the region is known to come from an unfinished bootstrap.
async fn destroy_unused_first_region(coordinator: &Coordinator, candidate: Option<u64>) -> Result<(), NodeError> {
    let Some((region, shard)) = coordinator.regions.map().routes().next() else { return Ok(()) };
    let Some(shard) = coordinator.host()?.shard(shard) else { return Ok(()) };
    let Some(local) = shard.region_by_id(region) else { return Ok(()) };
    let is_first = local.region_epoch == Some(FIRST_EPOCH) && local.start_key.is_empty() && local.end_key.is_empty();
    let [peer] = local.peers[..] else { return Ok(()) };
    if !is_first {
        return Ok(());
    }
    let first = coordinator.pd()?.first_region().await.map_err(pd_error)?;
    let has_lost = match (first, candidate) {
        (Some(first), _) => first.id != region.0,
        // PD may lack the winner's region until its first heartbeat. It does have the winner's store, which the
        // bootstrap registers. The other stores register after this check.
        (None, Some(own)) => {
            let stores = coordinator.pd()?.stores().await.map_err(pd_error)?;
            !stores.is_empty() && stores.iter().all(|store| store.id != own)
        }
        // A recovered PD has neither, and the region may hold data.
        (None, None) => false,
    };
    if has_lost {
        tracing::info!(%region, "another node bootstrapped the cluster; destroying the local first region");
        match destroy_peer(&shard, region, PeerId(peer.id)).await {
            Ok(()) | Err(RegionError::RegionNotFound(_)) => {}
            Err(error) => return Err(NodeError::LostBootstrap(error.to_string())),
        }
    }
    Ok(())
}

fn marker_error(marker: &Path, source: std::io::Error) -> NodeError {
    NodeError::Io { what: format!("failed to access {}", marker.display()), source }
}
