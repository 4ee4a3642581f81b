//! QueryRegion on every member of a group.

use super::group::{Group, TIMEOUT};
use crate::common::{cx, on_core, region, store};
use proto::pdpb::{BootstrapRequest, QueryRegionRequest, QueryRegionResponse};
use proto::rpc::{Inbound, Outbound, Status};

type Stream = (Outbound<QueryRegionRequest>, Inbound<QueryRegionResponse>);

/// Returns the ids of the regions of the request's keys.
async fn query((requests, responses): &mut Stream, request: &QueryRegionRequest) -> Result<Vec<u64>, Status> {
    // The error of a stream that has ended is in its responses.
    let _ = requests.send(request).await;
    let response = executor::timeout(TIMEOUT, responses.next()).await.expect("the member responds")?;
    Ok(response.expect("a response").key_id_map)
}

#[test]
fn a_stream_to_any_member_outlives_leader_transfers() {
    on_core(|path| async move {
        let group = Group::start(&path).await;
        let leader = group.leader().await;
        let header = group.header(leader);
        let bootstrap = BootstrapRequest { header, store: Some(store(1)), region: Some(region(2, "", "", 1)) };
        group.pd(leader).bootstrap(cx(), &bootstrap).await.expect("bootstrap");
        let request = QueryRegionRequest { header, keys: vec!["a".into(), "z".into()], ..Default::default() };
        let clients = [0, 1, 2].map(|index| group.pd(index));
        let mut streams = Vec::new();
        for client in &clients {
            streams.push(client.query_region(cx()).await.expect("the stream opens"));
        }
        for next in [leader, (leader + 1) % 3] {
            group.transfer(leader, next).await;
            for stream in &mut streams {
                assert_eq!(query(stream, &request).await, Ok(vec![2, 2]));
            }
        }

        let mut foreign = clients[leader].query_region(cx()).await.expect("the stream opens");
        let refused = query(&mut foreign, &QueryRegionRequest::default()).await.expect_err("no cluster id");
        assert!(refused.message.starts_with("mismatch cluster id"), "{refused}");
    });
}
