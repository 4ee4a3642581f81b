//! PD groups: what clients see, membership changes, and data directories of older versions.

mod bootstrap;
mod changes;
mod group;
mod region_queries;

use crate::common::{self, cx, on_core};
use group::{Group, TIMEOUT};
use pd::PdServer;
use proto::rpc::{CallContext, Code, Metadata};
use proto::{etcdserverpb, pdpb};
use std::path::Path;
use std::time::Duration;

fn forwarded_to(url: &str) -> CallContext {
    let mut metadata = Metadata::new();
    metadata.push("pd-forwarded-host", url);
    CallContext { metadata, ..CallContext::default() }
}

#[test]
fn every_member_names_the_leader_and_only_the_leader_serves() {
    on_core(|path| async move {
        let group = Group::start(&path).await;
        let leader = group.leader().await;
        for index in 0..3 {
            let response = group.wait_until_leader_known(index, leader).await;
            let names: Vec<_> = response.members.iter().map(|member| member.name.as_str()).collect();
            assert_eq!(names, ["pd-0", "pd-1", "pd-2"]);
            assert_eq!(response.leader, response.etcd_leader);
            let urls: Vec<_> = response.members.iter().flat_map(|member| member.client_urls.clone()).collect();
            assert_eq!(urls, group.cluster.iter().map(|(_, url)| url.clone()).collect::<Vec<_>>());
            let etcd = etcdserverpb::ClusterClient::new(group.channel(index));
            let listed = etcd.member_list(cx(), &etcdserverpb::MemberListRequest::default()).await.expect("members");
            let listed: Vec<u64> = listed.members.iter().map(|member| member.id).collect();
            assert_eq!(listed, response.members.iter().map(|member| member.member_id).collect::<Vec<_>>());
        }
        let follower = (leader + 1) % 3;
        let request = pdpb::AllocIdRequest { header: group.header(leader), count: 0 };
        let refused = group.pd(follower).alloc_id(cx(), &request).await.expect_err("not the leader");
        assert_eq!(refused.code, Code::Unavailable);
        assert!(refused.message.contains("not leader"), "{refused}");
        let (requests, mut responses) = group.pd(follower).tso(cx()).await.expect("the stream opens");
        drop(requests);
        assert!(responses.next().await.expect_err("a follower serves no timestamps").message.contains("not leader"));
        // Unary RPCs and streams that name the leader are forwarded to it.
        let url = &group.cluster[leader].1;
        let id = group.pd(follower).alloc_id(forwarded_to(url), &request).await.expect("forwarded").id;
        let next = group.pd(leader).alloc_id(cx(), &request).await.expect("served").id;
        assert_eq!(next, id + 1);
        let (requests, mut responses) = group.pd(follower).tso(forwarded_to(url)).await.expect("the stream opens");
        let tso_request = pdpb::TsoRequest { header: group.header(leader), count: 7, dc_location: String::new() };
        requests.send(&tso_request).await.expect("sent");
        assert_eq!(responses.next().await.expect("no error").expect("a response").count, 7);
        requests.close();
        assert_eq!(responses.next().await, Ok(None));
    });
}

#[test]
fn follower_does_not_name_a_leader_that_is_stepping_down() {
    on_core(|path| async move {
        let group = Group::start(&path).await;
        for _ in 0..10 {
            let leader = group.leader().await;
            let (to, follower) = ((leader + 1) % 3, (leader + 2) % 3);
            group.wait_until_leader_known(follower, leader).await;
            let (requests, mut responses) = group.pd(leader).tso(cx()).await.expect("the stream opens");
            let request = pdpb::TsoRequest { header: group.header(leader), count: 1, dc_location: String::new() };
            requests.send(&request).await.expect("sent");
            responses.next().await.expect("a timestamp");
            let client = group.pd(follower);
            // Like a stock client, ask another member as soon as the stream ends.
            let reconnect = async {
                responses.next().await.expect_err("the term ends");
                client.get_members(cx(), &pdpb::GetMembersRequest::default()).await.expect("members").leader
            };
            let path = format!("/pd/api/v1/leader/transfer/pd-{to}");
            let (named, (status, _)) = futures_util::join!(reconnect, group.http(leader, "POST", &path));
            assert_eq!(status, 200);
            assert_ne!(named.map(|member| member.name), Some(format!("pd-{leader}")));
        }
    });
}

#[test]
fn any_member_serves_rest_requests() {
    on_core(|path| async move {
        let group = Group::start(&path).await;
        let leader = group.leader().await;
        for index in 0..3 {
            group.wait_until_leader_known(index, leader).await;
            let (status, members) = group.http(index, "GET", "/pd/api/v1/members").await;
            assert_eq!((status, members["members"].as_array().map(Vec::len)), (200, Some(3)));
            assert_eq!(members["leader"]["name"], group.cluster[leader].0);
            let (_, health) = group.http(index, "GET", "/pd/api/v1/health").await;
            let healthy = health.as_array().expect("a list").iter().filter(|member| member["health"] == true).count();
            assert_eq!(healthy, 3, "{health}");
            let (status, config) = group.http(index, "GET", "/pd/api/v1/config").await;
            assert_eq!((status, &config["name"]), (200, &group.cluster[leader].0.as_str().into()));
        }
        let to = (leader + 1) % 3;
        group.transfer((leader + 2) % 3, to).await;
        assert_eq!(group.http(to, "POST", "/pd/api/v1/leader/transfer/nobody").await.0, 404);
        assert_eq!(group.http(to, "POST", "/pd/api/v1/leader/resign").await.0, 200);
        assert_ne!(group.leader().await, to);
    });
}

#[test]
fn stopped_leader_transfers_and_catches_up_by_snapshot() {
    on_core(|path| async move {
        let mut group = Group::start(&path).await;
        let first = group.leader().await;
        let kv = |group: &Group, index| etcdserverpb::KvClient::new(group.channel(index));
        let put = |key: String, bytes: usize| etcdserverpb::PutRequest {
            key: key.into(),
            value: vec![7; bytes].into(),
            ..Default::default()
        };
        kv(&group, first).put(cx(), &put("/k/first".into(), 10)).await.expect("acknowledged");
        group.servers[first].take().expect("running").stop().await.expect("stops");
        let second = group.leader().await;
        assert_ne!(second, first);
        // Write more than the leader's log retains for lagging members.
        for number in 0..40 {
            kv(&group, second).put(cx(), &put(format!("/k/{number}"), 300_000)).await.expect("acknowledged");
        }
        group.start_member(first).await;
        let revision = async {
            let request = etcdserverpb::StatusRequest::default();
            loop {
                let maintenance = |index| etcdserverpb::MaintenanceClient::new(group.channel(index));
                let (ours, theirs) =
                    (maintenance(first).status(cx(), &request).await, maintenance(second).status(cx(), &request).await);
                if let (Ok(ours), Ok(theirs)) = (ours, theirs)
                    && ours.raft_applied_index == theirs.raft_applied_index
                    && ours.db_size == theirs.db_size
                {
                    return ours.db_size;
                }
                executor::sleep(Duration::from_millis(20)).await;
            }
        };
        assert!(executor::timeout(TIMEOUT, revision).await.expect("it catches up") > 12_000_000);
        // As the leader, it serves all the keys.
        group.transfer(second, first).await;
        let range = etcdserverpb::RangeRequest {
            key: "/k/".into(),
            range_end: "/k0".into(),
            count_only: true,
            ..Default::default()
        };
        assert_eq!(kv(&group, first).range(cx(), &range).await.expect("read").count, 41);
    });
}

#[test]
fn data_directory_of_another_member_is_rejected() {
    on_core(|path| async move {
        let mut group = Group::start(&path).await;
        let leader = group.leader().await;
        group.servers[leader].take().expect("running").stop().await.expect("stops");
        let mut other = group.config(leader);
        other.name = group.cluster[(leader + 1) % 3].0.clone();
        assert!(PdServer::start(other).await.is_err(), "the directory belongs to another member");
    });
}

/// `data_dir_v1` predates PD's Raft log. It holds a cluster with a store, a region, five keys, an id and a timestamp.
#[test]
fn v1_data_directory_is_upgraded() {
    on_core(|path| async move {
        let from = Path::new("tests/data_dir_v1");
        for name in ["image", "journal-0000000000000001"] {
            let bytes = executor::fs::read(&from.join(name)).await.expect("the fixture exists");
            executor::fs::write_atomic(&path.join(name), &bytes).await.expect("copied");
        }
        // The second start reads the upgraded directory.
        for start in 0..2 {
            let pd = common::start(&path).await;
            assert_eq!(pd.server.cluster_id().0, 7_711_102_392_888_683_661);
            let range = etcdserverpb::RangeRequest {
                key: "/k/".into(),
                range_end: "/k0".into(),
                ..etcdserverpb::RangeRequest::default()
            };
            let found = pd.kv.range(cx(), &range).await.expect("keys").kvs;
            let values: Vec<_> = found.iter().map(|kv| kv.value.clone()).collect();
            assert_eq!(values, ["value 0", "value 1", "value 2", "value 3", "value 4"]);
            let region = pdpb::GetRegionByIdRequest { header: pd.header(), region_id: 2, need_buckets: false };
            assert!(pd.pd.get_region_by_id(cx(), &region).await.expect("response").region.is_some());
            let id =
                pd.pd.alloc_id(cx(), &pdpb::AllocIdRequest { header: pd.header(), count: 0 }).await.expect("an id").id;
            assert_eq!(id, 1_001 + 1_000 * start);
            // After a downtime, timestamps wait for a store.
            pd.store_heartbeat(pdpb::StoreStats { store_id: 1, ..Default::default() }).await;
            let (requests, mut responses) = pd.pd.tso(cx()).await.expect("the stream opens");
            requests
                .send(&pdpb::TsoRequest { header: pd.header(), count: 1, ..Default::default() })
                .await
                .expect("sent");
            let timestamp = responses.next().await.expect("no error").expect("a response").timestamp.expect("one");
            assert!(timestamp.physical > 1_795_380_933_418);
            pd.server.stop().await.expect("stops");
        }
    });
}

#[test]
fn v1_data_directory_cannot_be_a_member_of_three() {
    on_core(|path| async move {
        let group = Group::start(&path.join("group")).await;
        let from = Path::new("tests/data_dir_v1");
        let mut config = group.config(0);
        config.data_dir = path.join("old");
        config.listen = "127.0.0.1:0".parse().expect("an address");
        executor::fs::create_dir_all(&config.data_dir).await.expect("a directory");
        for name in ["image", "journal-0000000000000001"] {
            let bytes = executor::fs::read(&from.join(name)).await.expect("the fixture exists");
            executor::fs::write_atomic(&config.data_dir.join(name), &bytes).await.expect("copied");
        }
        let error = PdServer::start(config).await.expect_err("it belongs to a group of one").to_string();
        assert!(error.contains("belongs to a group of"), "{error}");
    });
}

/// `data_dir_v2` predates membership changes. It holds a group of one with a changed setting.
#[test]
fn v2_data_directory_is_upgraded() {
    on_core(|path| async move {
        let from = Path::new("tests/data_dir_v2");
        for name in ["image", "journal-0000000000000001"] {
            let bytes = executor::fs::read(&from.join(name)).await.expect("the fixture exists");
            executor::fs::write_atomic(&path.join(name), &bytes).await.expect("copied");
        }
        // The second start reads the upgraded directory.
        let mut member_ids = Vec::new();
        for _ in 0..2 {
            let pd = common::start(&path).await;
            assert_eq!(pd.server.cluster_id().0, 7_711_167_288_574_090_862);
            assert_eq!(pd.get_json("/pd/api/v1/config/schedule").await["leader-schedule-limit"], 17);
            let members = pd.get_json("/pd/api/v1/members").await["members"].clone();
            member_ids.push(members[0]["member_id"].as_u64().expect("a member id"));
            // The upgraded group accepts new members.
            let learner = r#"{"url": "http://127.0.0.1:1", "learner": true}"#;
            let (status, added) = pd.http("POST", "/pd/api/v1/members", learner).await;
            let added: serde_json::Value = serde_json::from_str(&added).expect("JSON");
            assert_eq!(status, 200, "{added}");
            let path = format!("/pd/api/v1/members/id/{}", added["member_id"]);
            assert_eq!(pd.http("DELETE", &path, "").await.0, 200);
            pd.server.stop().await.expect("stops");
        }
        assert_eq!(member_ids[0], member_ids[1]);
    });
}
