//! Rebuilds random replicas. `basalt ctl rebuild-replica` leaves equal replicas alone, so the task calls the stores itself.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use base::Prng;
use proto::rpc::{self, Channel as _, Status};
use shard::consistency::protocol::{Method, ReplicaRequest};

use crate::client::{Client, call_context};
use crate::sim::pd_group::PD_ENDPOINTS;
use crate::sim::workload::{Blocked, History, count};

/// A rebuild that takes longer continues without its caller, and may overlap with the next.
const TIMEOUT: Duration = Duration::from_secs(1);

pub(super) async fn run(mut prng: Prng, history: Rc<History>, stop: Rc<Cell<bool>>) {
    let client = Client::new(PD_ENDPOINTS);
    while !stop.get() {
        if history.blocked.get() == Blocked::Nothing {
            let key = history.plan.draw_bound(&mut prng);
            if rebuild(&client, &key, &mut prng).await.is_ok() {
                base::rare::reached("replica rebuilt");
            }
        }
        executor::sleep(Duration::from_millis(prng.range(1, 1000))).await;
    }
    count(&history.workers_done);
}

/// Rebuilds one replica of the region of `key` from another.
async fn rebuild(client: &Client, key: &[u8], prng: &mut Prng) -> Result<(), Status> {
    let (region, _) = client.pd.region(key).await?;
    let mut peers = region.peers.clone();
    prng.shuffle(&mut peers);
    let (store_id, sources) = (peers[0].store_id, peers.get(1).iter().map(|peer| peer.id).collect());
    let request =
        ReplicaRequest { cluster_id: client.pd.cluster_id(), store_id, region, sources, ..Default::default() };
    let channel = net::Channel::new(client.pd.store_address(store_id).await?, net::ChannelConfig::default());
    channel.unary(Method::Rebuild.path(), call_context(TIMEOUT), rpc::encode(&request)).await.map(drop)
}
