//! Streams of region lookups at members that lose their leader, or their lease.

use super::{Cluster, address, cx, secs, stub};
use net::{Channel, ChannelConfig};
use proto::pdpb::{GetRegionRequest, QueryRegionRequest};
use proto::rpc::{CallContext, call};
use std::cell::RefCell;
use std::rc::Rc;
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

#[test]
fn followers_relay_queries_through_an_election_and_stop_without_a_quorum() {
    let cluster = Cluster::new(3);
    cluster.bootstrap();
    cluster.sim.run_for(secs(3));
    let (leader, header) = (cluster.leader(0), cluster.header());
    let followers = [(leader + 1) % 3, (leader + 2) % 3];
    // The number of responses on each follower's stream, or its error.
    let outcomes = followers.map(|follower| {
        let outcome = Rc::new(RefCell::new(Ok::<u32, String>(0)));
        let recorded = Rc::clone(&outcome);
        cluster.sim.spawn_on(cluster.client, async move {
            let pd = stub(follower);
            let (requests, mut responses) = pd.query_region(CallContext::default()).await.expect("opens");
            let request = QueryRegionRequest { header, keys: vec!["a".into()], ..Default::default() };
            for count in 1.. {
                let _ = requests.send(&request).await;
                match responses.next().await {
                    Ok(response) => assert_eq!(response.expect("a response").key_id_map, [super::first_region().id]),
                    Err(status) => {
                        *recorded.borrow_mut() = Err(status.message);
                        return;
                    }
                }
                *recorded.borrow_mut() = Ok(count);
                executor::sleep(Duration::from_millis(20)).await;
            }
        });
        outcome
    });
    let counts_after = |duration| {
        cluster.sim.run_for(duration);
        outcomes.each_ref().map(|outcome| outcome.borrow().clone().expect("no lookup fails"))
    };
    counts_after(secs(1));
    cluster.sim.kill(cluster.machines[leader]);
    let (before, after) = (counts_after(Duration::from_millis(100)), counts_after(secs(10)));
    assert!((0..2).all(|stream| before[stream] > 10 && after[stream] > before[stream] + 100), "{before:?} {after:?}");

    cluster.sim.kill(cluster.machines[followers[0]]);
    cluster.sim.run_for(secs(20));
    assert!(outcomes[1].borrow().as_ref().is_err_and(|text| text.contains("not leader")), "{:?}", outcomes[1]);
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
