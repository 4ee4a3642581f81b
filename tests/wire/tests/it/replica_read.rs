//! Follower reads through plain gRPC: every peer must immediately return a write that the leader has acknowledged.

use crate::common::clients::{Clients, Route};
use crate::common::{STEADY_LEADERS, block_on, bytes, split_request};
use basalt_wire::cluster::Cluster;
use bytes::Bytes;
use proto::kvrpcpb::{self as kv, Context};

const ROUNDS: u64 = 300;

fn number(round: u64) -> Bytes {
    bytes(round.to_string())
}

#[test]
fn followers_return_the_latest_acknowledged_write() {
    // One core per node, so that migrations do not transfer leaders.
    let cluster = Cluster::replicated(3, 1, STEADY_LEADERS);
    cluster.ctl(&["scheduler", "pause", "all", "600"]);
    block_on(async {
        let clients = Clients::connect(&cluster).await;
        let mut total_retries = 0;
        for round in 0..ROUNDS {
            let route = clients.put(b"counter", &number(round)).await;
            assert_eq!(route.followers().count(), 2);
            let followers: Vec<_> = route.followers().map(|peer| route.context(peer)).collect();
            let [one, other] = [0, 1].map(|at| clients.get(&followers[at], b"counter"));
            let (one, other) = tokio::join!(one, other);
            for (found, retries) in [one, other] {
                assert_eq!(found, Some(number(round)), "round {round}");
                total_retries += retries;
            }
        }
        assert!(total_retries < ROUNDS / 10, "{total_retries} retries in {ROUNDS} rounds without faults");
        let read_index_requests: u64 =
            (0..3).map(|number| cluster.metric(number, "basalt_shard_read_index_total")).sum();
        assert!(
            read_index_requests >= 2 * ROUNDS,
            "{read_index_requests} ReadIndex requests for {} sequential follower reads",
            2 * ROUNDS
        );
        every_read_is_served(&clients).await;
        follower_rejections(&clients).await;
        reads_after_splits(&clients).await;
    });
}

/// Sends every kind of raw read to the followers.
async fn every_read_is_served(clients: &Clients) {
    clients.put(b"read-a", b"1").await;
    let route = clients.put(b"read-b", b"2").await;
    for peer in route.followers() {
        let (context, store) = (Some(route.context(peer)), clients.store(peer));
        let keys = vec![bytes("read-a"), bytes("read-b"), bytes("read-c")];
        let request = kv::RawBatchGetRequest { context: context.clone(), keys, ..Default::default() };
        let response: kv::RawBatchGetResponse = store.tikv("RawBatchGet", &request).await;
        assert_eq!((response.region_error, response.pairs.len()), (None, 2));
        let (start_key, end_key) = (bytes("read-"), bytes("read-z"));
        let request =
            kv::RawScanRequest { context: context.clone(), start_key, end_key, limit: 10, ..Default::default() };
        let response: kv::RawScanResponse = store.tikv("RawScan", &request).await;
        let values: Vec<_> = response.kvs.iter().map(|pair| pair.value.clone()).collect();
        assert_eq!((response.region_error, values), (None, vec![bytes("1"), bytes("2")]));
        let ranges = vec![kv::KeyRange { start_key: bytes("read-"), end_key: bytes("read-z") }];
        let request = kv::RawBatchScanRequest {
            context: context.clone(),
            ranges: ranges.clone(),
            each_limit: 1,
            ..Default::default()
        };
        let response: kv::RawBatchScanResponse = store.tikv("RawBatchScan", &request).await;
        assert_eq!((response.region_error, response.kvs.len()), (None, 1));
        let request = kv::RawChecksumRequest { context, algorithm: kv::ChecksumAlgorithm::Crc64Xor as i32, ranges };
        let response: kv::RawChecksumResponse = store.tikv("RawChecksum", &request).await;
        assert_eq!((response.region_error, response.total_kvs), (None, 2));
    }
}

async fn follower_rejections(clients: &Clients) {
    let route = clients.put(b"refused", b"1").await;
    let follower = route.followers().next().expect("a follower");
    let (replica, store) = (route.context(follower), clients.store(follower));
    let get = async |context: Context| {
        let request = kv::RawGetRequest { context: Some(context), key: bytes("refused"), ..Default::default() };
        let response: kv::RawGetResponse = store.tikv("RawGet", &request).await;
        response.region_error.expect("a region error")
    };
    let plain = get(Context { replica_read: false, ..replica.clone() }).await;
    assert_eq!(plain.not_leader.and_then(|error| error.leader), Some(route.leader));
    let stale = get(Context { stale_read: true, ..replica.clone() }).await;
    let not_ready = stale.data_is_not_ready.expect("DataIsNotReady");
    assert_eq!((not_ready.region_id, not_ready.peer_id, not_ready.safe_ts), (route.region.id, follower.id, 0));
    let mut old = replica.clone();
    old.region_epoch.as_mut().expect("an epoch").version -= 1;
    let old = get(old).await;
    assert_eq!(old.epoch_not_match.map(|error| error.current_regions), Some(vec![route.region.clone()]));
    // A follower rejects writes, even with `replica_read` set.
    let request = kv::RawPutRequest {
        context: Some(replica.clone()),
        key: bytes("refused"),
        value: bytes("2"),
        ..Default::default()
    };
    let response: kv::RawPutResponse = store.tikv("RawPut", &request).await;
    assert!(response.region_error.is_some_and(|error| error.not_leader.is_some()));
    let request = kv::RawCasRequest {
        context: Some(replica),
        key: bytes("refused"),
        value: bytes("2"),
        previous_value: bytes("1"),
        ..Default::default()
    };
    let response: kv::RawCasResponse = store.tikv("RawCompareAndSwap", &request).await;
    assert!(response.region_error.is_some_and(|error| error.not_leader.is_some()));
    // A leader serves a stale read as a normal read.
    let stale = Context { stale_read: true, ..route.context(route.leader) };
    assert_eq!(clients.get(&stale, b"refused").await.0, Some(bytes("1")));
}

/// A follower that has not applied a split yet waits for it instead of returning EpochNotMatch.
async fn reads_after_splits(clients: &Clients) {
    for round in 0..20 {
        let key = format!("split-{round:02}");
        let mut tries = 0;
        let (route, response) = loop {
            let route = clients.put(key.as_bytes(), b"1").await;
            let request = split_request(&route.context(route.leader), &[key.as_bytes()]);
            let response: kv::SplitRegionResponse = clients.store(route.leader).tikv("SplitRegion", &request).await;
            // On a busy machine the leader may have changed. `put` finds the new one.
            if response.region_error.as_ref().is_none_or(|error| error.not_leader.is_none()) {
                break (route, response);
            }
            tries += 1;
            assert!(tries < 50, "the peer accepts puts but returns NotLeader for a split: {response:?}");
        };
        assert_eq!(response.region_error, None);
        // The right half keeps the region id and the leader.
        let region =
            response.regions.into_iter().find(|region| region.id == route.region.id).expect("the original region id");
        assert!(base::keys::contains(&region.start_key, &region.end_key, key.as_bytes()));
        let route = Route { region, ..route };
        for peer in route.followers() {
            let found = clients.get(&route.context(peer), key.as_bytes()).await.0;
            assert_eq!(found, Some(bytes("1")));
        }
    }
}
