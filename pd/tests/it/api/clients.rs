//! The requests of tikv-client, client-go and client-java at start-up and in operation, including their quirks.

use crate::common::{cx, error_of, peer, region, with_pd};
use proto::health::{HealthCheckRequest, HealthClient, health_check_response::ServingStatus};
use proto::meta_storagepb as meta;
use proto::pdpb::*;
use proto::rpc::{CallContext, Channel, Code, Metadata};
use proto::{etcdserverpb, keyspacepb};
use std::time::Duration;

fn largest(response: &TsoResponse) -> u64 {
    let timestamp = response.timestamp.expect("a timestamp");
    (timestamp.physical << 18 | timestamp.logical).unsigned_abs()
}

#[test]
fn tikv_client_finds_the_leader_its_regions_and_its_stores() {
    with_pd(|pd| async move {
        pd.bootstrap().await;
        pd.report(&[region(2, "", "b", 2), region(3, "b", "", 2)]).await;
        // The client does not know the cluster id yet and sends no header.
        let members = pd.pd.get_members(cx(), &GetMembersRequest::default()).await.expect("members");
        let cluster_id = members.header.expect("a header").cluster_id;
        let url = members.leader.expect("a leader").client_urls.remove(0);
        assert!(url.starts_with("http://"), "{url}");
        let header = Some(RequestHeader { cluster_id, sender_id: 0 });
        let request = GetRegionRequest { header, region_key: "c".into(), need_buckets: false };
        let found = pd.pd.get_region(cx(), &request).await.expect("response");
        assert_eq!((found.region.map(|region| region.id), found.leader), (Some(3), Some(peer(30, 1))));
        let stores = GetAllStoresRequest { header, exclude_tombstone_stores: false };
        let stores = pd.pd.get_all_stores(cx(), &stores).await.expect("response");
        assert_eq!(error_of(&stores.header), None);
        let addresses: Vec<_> = stores.stores.iter().map(|store| store.address.as_str()).collect();
        assert_eq!(addresses, ["127.0.0.1:20161"], "host and port, without a scheme");
        let store = pd.pd.get_store(cx(), &GetStoreRequest { header, store_id: 1 }).await.expect("response");
        assert_eq!(store.store.map(|store| store.id), Some(1));
    });
}

#[test]
fn tso_requests_can_be_pipelined() {
    with_pd(|pd| async move {
        let (requests, mut responses) = pd.pd.tso(cx()).await.expect("the stream opens");
        for count in 1..=64 {
            let request = TsoRequest { header: pd.header(), count, dc_location: "global".into() };
            requests.send(&request).await.expect("sent");
        }
        let mut last = 0;
        for count in 1..=64 {
            let response = responses.next().await.expect("no error").expect("a response");
            assert_eq!((response.count, error_of(&response.header)), (count, None), "responses are in order");
            assert!(largest(&response) - u64::from(count) >= last);
            last = largest(&response);
        }
    });
}

#[test]
fn timestamps_of_two_streams_never_overlap() {
    with_pd(|pd| async move {
        let request = |count| TsoRequest { header: pd.header(), count, dc_location: String::new() };
        let (first, mut to_first) = pd.pd.tso(cx()).await.expect("the stream opens");
        let (second, mut to_second) = pd.pd.tso(cx()).await.expect("the stream opens");
        let mut batches = Vec::new();
        for round in 1..=50 {
            first.send(&request(round)).await.expect("sent");
            second.send(&request(2 * round)).await.expect("sent");
            let (one, other) = (to_first.next().await, to_second.next().await);
            for response in [one, other] {
                let response = response.expect("no error").expect("a response");
                batches.push((largest(&response) - u64::from(response.count) + 1, largest(&response)));
            }
        }
        batches.sort_unstable();
        assert!(batches.windows(2).all(|pair| pair[0].1 < pair[1].0), "{batches:?}");
        let min = pd.pd.get_min_ts(cx(), &GetMinTsRequest { header: pd.header() }).await;
        let min = min.expect("response").timestamp.expect("a timestamp");
        assert!((min.physical << 18 | min.logical).unsigned_abs() > batches[99].1);
    });
}

#[test]
fn timestamps_follow_the_clock() {
    with_pd(|pd| async move {
        let (requests, mut responses) = pd.pd.tso(cx()).await.expect("the stream opens");
        for _ in 0..3 {
            let before = executor::unix_time().millis();
            let request = TsoRequest { header: pd.header(), count: 1, dc_location: String::new() };
            requests.send(&request).await.expect("sent");
            let response = responses.next().await.expect("no error").expect("a response");
            let physical = response.timestamp.expect("a timestamp").physical.unsigned_abs();
            // The physical part is updated every 50 ms, from the same clock as the test's.
            assert!(
                physical + 60 >= before && physical <= executor::unix_time().millis() + 60,
                "{physical} at {before}"
            );
            executor::sleep(Duration::from_millis(70)).await;
        }
    });
}

#[test]
fn client_java_takes_a_timestamp_as_if_the_call_were_unary() {
    with_pd(|pd| async move {
        let (requests, mut responses) = pd.pd.tso(cx()).await.expect("the stream opens");
        let request = TsoRequest { header: pd.header(), count: 1, dc_location: String::new() };
        requests.send(&request).await.expect("sent");
        // The client half-closes before it reads, and expects one response and OK.
        requests.close();
        assert!(responses.next().await.expect("no error").is_some());
        assert_eq!(responses.next().await, Ok(None));
    });
}

#[test]
fn client_go_and_the_pd_client_start() {
    with_pd(|pd| async move {
        pd.bootstrap().await;
        // Clients check the health of every member every second.
        let health = HealthClient::new(pd.channel.clone());
        let alive = health.check(cx(), &HealthCheckRequest::default()).await.expect("response");
        assert_eq!(alive.status(), ServingStatus::Serving);
        // Clients look up microservices before they know the cluster id. None are registered.
        let cluster_id = pd.server.cluster_id().0;
        for id in [0, cluster_id] {
            let prefix = format!("/ms/{cluster_id}/router/registry/");
            let get = meta::GetRequest {
                header: Some(meta::RequestHeader { cluster_id: id, source: String::new() }),
                key: prefix.clone().into(),
                range_end: prefix.replace("registry/", "registry0").into(),
                ..Default::default()
            };
            let found = pd.meta.get(cx(), &get).await.expect("response");
            assert!(found.kvs.is_empty() && found.header.is_some_and(|header| header.revision > 0));
        }
        let get = meta::GetRequest {
            header: Some(meta::RequestHeader { cluster_id: 7, source: String::new() }),
            ..Default::default()
        };
        let status = pd.meta.get(cx(), &get).await.expect_err("wrong cluster id");
        assert_eq!(status.code, Code::FailedPrecondition);
        // The etcd client connects to the URLs in the member list. The safe point key is absent until it is set.
        let cluster = etcdserverpb::ClusterClient::new(pd.channel.clone());
        let list = cluster.member_list(cx(), &etcdserverpb::MemberListRequest::default()).await.expect("members");
        assert_eq!(list.members[0].client_urls, [pd.server.url().to_owned()]);
        let key = "/tidb/store/gcworker/saved_safe_point".into();
        let range = etcdserverpb::RangeRequest { key, ..Default::default() };
        let found = pd.kv.range(cx(), &range).await.expect("response");
        assert_eq!((found.count, found.kvs.len()), (0, 0));
        let keyspace = keyspacepb::LoadKeyspaceRequest { header: pd.header(), name: "DEFAULT".into() };
        let keyspace = pd.keyspaces.load_keyspace(cx(), &keyspace).await.expect("response").keyspace;
        assert_eq!(keyspace.map(|meta| meta.name), Some("DEFAULT".to_owned()));
    });
}

/// Clients fall back to an older RPC only if the newer one returns UNIMPLEMENTED.
#[test]
fn unsupported_rpcs_return_unimplemented() {
    with_pd(|pd| async move {
        for path in ["/pdpb.PD/WatchGCSafePointV2", "/pdpb.PD/NoSuchMethod", "/no.such.Service/Method"] {
            let status = pd.channel.unary(path, cx(), bytes::Bytes::new()).await.expect_err(path);
            assert_eq!(status.code, Code::Unimplemented, "{path}: {status}");
        }
    });
}

#[test]
fn discovery_rpcs_ignore_the_cluster_id() {
    with_pd(|pd| async move {
        let foreign = Some(RequestHeader { cluster_id: 7, sender_id: 0 });
        let members = pd.pd.get_members(cx(), &GetMembersRequest { header: foreign }).await.expect("members");
        assert_eq!(members.members.len(), 1);
        pd.pd.is_snapshot_recovering(cx(), &IsSnapshotRecoveringRequest { header: foreign }).await.expect("response");
        // All other RPCs check it, including those for keyspaces.
        let load = keyspacepb::LoadKeyspaceRequest { header: foreign, name: "DEFAULT".into() };
        let status = pd.keyspaces.load_keyspace(cx(), &load).await.expect_err("refused");
        assert_eq!(status.code, Code::FailedPrecondition);
        let all = keyspacepb::GetAllKeyspacesRequest { header: foreign, ..Default::default() };
        assert!(pd.keyspaces.get_all_keyspaces(cx(), &all).await.is_err());
    });
}

#[test]
fn request_forwarded_to_this_member_is_served() {
    with_pd(|pd| async move {
        for host in [pd.server.url().to_owned(), pd.server.addr().to_string()] {
            let mut metadata = Metadata::new();
            metadata.push("pd-forwarded-host", host.as_str());
            metadata.push("pd-allow-follower-handle", "");
            let forwarded = CallContext { metadata, ..CallContext::default() };
            let members = pd.pd.get_members(forwarded, &GetMembersRequest::default()).await.expect(&host);
            assert_eq!(members.members.len(), 1);
        }
    });
}

#[test]
fn keyspace_watch_starts_with_the_existing_keyspaces() {
    with_pd(|pd| async move {
        pd.bootstrap().await;
        let watch = keyspacepb::WatchKeyspacesRequest { header: pd.header() };
        let mut stream = pd.keyspaces.watch_keyspaces(cx(), &watch).await.expect("the stream opens");
        let names = |response: Option<keyspacepb::WatchKeyspacesResponse>| -> Vec<String> {
            response.expect("a response").keyspaces.into_iter().map(|meta| meta.name).collect()
        };
        assert_eq!(names(stream.next().await.expect("no error")), ["DEFAULT"]);
        assert_eq!(pd.http("POST", "/pd/api/v2/keyspaces", r#"{"name":"one"}"#).await.0, 200);
        assert_eq!(names(stream.next().await.expect("no error")), ["one"]);
    });
}
