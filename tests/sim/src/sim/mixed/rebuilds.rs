//! Rebuilds random replicas. `basalt ctl rebuild-replica` leaves equal replicas alone, so the task calls the stores itself.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use base::Prng;
use futures_util::future::join_all;
use proto::basalt::{ReplicaClient, ReplicaRequest};
use proto::rpc::Status;

use crate::client::{Client, call_context};
use crate::sim::Feature;
use crate::sim::comparison::connect;
use crate::sim::pd_group::PD_ENDPOINTS;
use crate::sim::workload::{Blocked, History, count};

/// A rebuild that takes longer continues without its caller, and may overlap with the next.
const TIMEOUT: Duration = Duration::from_secs(2);

pub(super) async fn run(mut prng: Prng, history: Rc<History>, stop: Rc<Cell<bool>>) {
    while !stop.get() {
        executor::sleep(Duration::from_millis(500)).await;
        if history.blocked.get() == Blocked::Nothing
            && prng.one_in(5)
            && (!history.plan.has(Feature::OddReplica) || has_no_finding().await)
        {
            // The next attempt follows an error.
            drop(rebuild_some(&mut prng).await);
        }
    }
    count(&history.workers_done);
}

/// A rebuild overrides a verdict, so a random one could erase either version.
async fn has_no_finding() -> bool {
    let Some(pd) = connect().await else { return false };
    pd.differences().await.is_ok_and(|found| found.is_empty())
}

/// Rebuilds the replicas of one store from those of another, in the regions that can spare one.
pub(in crate::sim) async fn rebuild_some(prng: &mut Prng) -> Result<(), Status> {
    let client = Client::new(PD_ENDPOINTS);
    let mut stores = client.pd.store_ids().await?;
    prng.shuffle(&mut stores);
    let [store_id, from, ..] = stores[..] else { return Ok(()) };
    let channel = net::Channel::new(client.pd.store_address(store_id).await?, net::ChannelConfig::default());
    let replicas = ReplicaClient::new(channel);
    let regions = client.pd.regions().await?.into_iter().filter(|region| region.peers.len() > 2);
    join_all(regions.map(async |region| {
        let sources = region.peers.iter().filter(|peer| peer.store_id == from).map(|peer| peer.id).collect();
        let request = ReplicaRequest {
            cluster_id: client.pd.cluster_id(),
            store_id,
            region: Some(region),
            sources,
            ..Default::default()
        };
        if replicas.rebuild(call_context(TIMEOUT), &request).await.is_ok() {
            base::rare::reached("replica rebuilt");
        }
    }))
    .await;
    Ok(())
}
