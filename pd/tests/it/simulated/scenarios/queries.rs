//! Region lookups at a leader that is cut off from its group.

use super::{Cluster, address, cx, secs, stub};
use net::{Channel, ChannelConfig};
use proto::pdpb::GetRegionRequest;
use proto::rpc::call;
use std::time::Duration;

#[test]
fn an_open_query_stream_is_not_served_after_the_lease() {
    let cluster = Cluster::new(3);
    cluster.bootstrap();
    cluster.sim.run_for(secs(3));
    let (leader, header) = (cluster.leader(0), cluster.header());
    for other in (0..3).filter(|other| *other != leader) {
        cluster.sim.partition(cluster.machines[leader], cluster.machines[other]);
    }
    // The two requests start with the same field.
    let request = GetRegionRequest { header, ..Default::default() };
    let (unary, streamed) = cluster.run(async move {
        let (pd, channel) = (stub(leader), Channel::new(address(leader), ChannelConfig::default()));
        let (requests, mut responses) =
            call::stream::<_, ()>(&channel, "/pdpb.PD/QueryRegion", cx()).await.expect("opens");
        let get = async || pd.get_region(cx(), &request).await.is_ok();
        let query = async || requests.send(&request).await.is_ok() && matches!(responses.next().await, Ok(Some(())));
        futures_util::join!(served_for(get), served_for(query))
    });
    assert!(!streamed.is_zero() && streamed < unary + Duration::from_millis(10), "{streamed:?} against {unary:?}");
}

/// Returns the time until the last success of `request`.
async fn served_for(mut request: impl AsyncFnMut() -> bool) -> Duration {
    let (started, mut served) = (executor::now(), Duration::ZERO);
    while request().await && served < secs(2) {
        served = executor::now().since(started);
        executor::sleep(Duration::from_millis(1)).await;
    }
    served
}
