//! Membership changes while the group serves requests.

use super::group::{Group, TIMEOUT, free_addresses};
use crate::common::{self, cx, on_core};
use pd::{PdConfig, PdError, PdServer};
use proto::etcdserverpb as etcd;
use proto::pdpb;
use proto::rpc::Code;
use std::assert_matches;
use std::cell::Cell;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

/// Starts a group of one member, with addresses for `count`.
async fn group_of_one(dir: &Path, count: usize) -> Group {
    let cluster = free_addresses(count);
    let mut group = Group { servers: Vec::new(), cluster, dir: dir.to_owned() };
    group.servers.push(Some(PdServer::start(config(&group, 0, &[])).await.expect("the first member")));
    group.servers.resize_with(count, || None);
    group
}

/// Returns a member's configuration. `join` has the indexes of the members to join through.
fn config(group: &Group, index: usize, join: &[usize]) -> PdConfig {
    let join = join.iter().map(|index| group.cluster[*index].1.clone()).collect();
    PdConfig { initial_cluster: Vec::new(), join, ..group.config(index) }
}

async fn join(group: &mut Group, index: usize, through: usize) {
    let server = PdServer::start(config(group, index, &[through])).await.expect("the member joins");
    group.servers[index] = Some(server);
}

/// Returns each member's name and whether it is a learner, as one member lists them.
async fn list(group: &Group, index: usize) -> Vec<(String, bool)> {
    let client = etcd::ClusterClient::new(group.channel(index));
    let response = client.member_list(cx(), &etcd::MemberListRequest::default()).await.expect("a list");
    response.members.into_iter().map(|member| (member.name, member.is_learner)).collect()
}

/// Waits until each of these members lists exactly these members, all as voters.
async fn wait_for_members(group: &Group, indexes: &[usize]) {
    let expected: Vec<(String, bool)> = indexes.iter().map(|index| (group.cluster[*index].0.clone(), false)).collect();
    for index in indexes {
        let wait = async {
            while list(group, *index).await != expected {
                executor::sleep(Duration::from_millis(10)).await;
            }
        };
        let waited = executor::timeout(TIMEOUT, wait).await;
        assert!(waited.is_ok(), "member {index} lists {:?}, not {expected:?}", list(group, *index).await);
    }
}

/// Spawns a task that requests timestamps from the current leader and checks that they increase. Returns their count.
fn take_timestamps(group: &Group) -> (Rc<Cell<u64>>, executor::Task<()>) {
    let counter = Rc::new(Cell::new(0));
    let clients: Vec<_> = (0..group.cluster.len()).map(|index| group.pd(index)).collect();
    let (count, header) = (Rc::clone(&counter), group.header(0));
    let task = executor::spawn_local(executor::Class::Foreground, async move {
        let mut last = (0, 0);
        for client in clients.iter().cycle() {
            if let Ok((requests, mut responses)) = client.tso(cx()).await {
                let request = pdpb::TsoRequest { header, count: 1, dc_location: String::new() };
                while requests.send(&request).await.is_ok()
                    && let Ok(Some(response)) = responses.next().await
                {
                    let timestamp = response.timestamp.expect("a timestamp");
                    let now = (timestamp.physical, timestamp.logical);
                    assert!(now > last, "{now:?} after {last:?}");
                    last = now;
                    count.set(count.get() + 1);
                    executor::sleep(Duration::from_millis(1)).await;
                }
            }
            executor::sleep(Duration::from_millis(5)).await;
        }
    });
    (counter, task)
}

async fn wait_for_timestamps(counter: &Cell<u64>) {
    let before = counter.get();
    let wait = async {
        while counter.get() < before + 10 {
            executor::sleep(Duration::from_millis(5)).await;
        }
    };
    executor::timeout(TIMEOUT, wait).await.expect("the TSO makes progress");
}

async fn assert_exits_as_removed(mut server: PdServer) {
    let error = executor::timeout(TIMEOUT, server.failed()).await.expect("the member exits");
    assert_matches!(error, PdError::Removed, "{error}");
    // Stop it, as its process would, to free the port.
    server.stop().await.expect("stops");
}

#[test]
fn one_becomes_three_becomes_one() {
    on_core(|path| async move {
        let mut group = group_of_one(&path, 4).await;
        let (counter, task) = take_timestamps(&group);
        wait_for_timestamps(&counter).await;
        let put = |text: &'static str| etcd::PutRequest { key: text.into(), value: text.into(), ..Default::default() };
        let kv = |group: &Group, index| etcd::KvClient::new(group.channel(index));
        kv(&group, 0).put(cx(), &put("/k/alone")).await.expect("acknowledged");
        join(&mut group, 1, 0).await;
        wait_for_members(&group, &[0, 1]).await;
        join(&mut group, 2, 1).await;
        wait_for_members(&group, &[0, 1, 2]).await;
        wait_for_timestamps(&counter).await;
        let (status, members) = group.http(2, "GET", "/pd/api/v1/members").await;
        assert_eq!((status, members["members"].as_array().map(Vec::len)), (200, Some(3)));

        // Stop the leader. The others continue, remove it and add a replacement.
        let dead = group.leader().await;
        let left: Vec<usize> = (0..3).filter(|index| *index != dead).collect();
        group.servers[dead].take().expect("running").stop().await.expect("stops");
        let leader = group.leader().await;
        wait_for_timestamps(&counter).await;
        let path = format!("/pd/api/v1/members/name/pd-{dead}");
        assert_eq!(group.http(left[0], "DELETE", &path).await.0, 200);
        assert_eq!(group.http(left[1], "DELETE", &path).await, (404, format!("not found, pd: pd-{dead}").into()));
        wait_for_members(&group, &left).await;
        join(&mut group, 3, left[0]).await;
        wait_for_members(&group, &[left[0], left[1], 3]).await;
        wait_for_timestamps(&counter).await;
        // The old leader was down when it was removed, so it learns of its removal from the others.
        let back = PdServer::start(config(&group, dead, &[])).await.expect("the removal is not persisted yet");
        assert_exits_as_removed(back).await;
        let refused =
            PdServer::start(config(&group, dead, &[])).await.expect_err("the removal is persisted").to_string();
        assert!(refused.contains("was removed from its group"), "{refused}");

        // Shrink to one member, removing the leader too.
        let etcd_client = etcd::ClusterClient::new(group.channel(3));
        let members = etcd_client.member_list(cx(), &etcd::MemberListRequest::default()).await.expect("a list").members;
        for index in [leader, left[0], left[1]].into_iter().take_while(|index| *index != 3) {
            let Some(server) = group.servers[index].take() else { continue };
            let id = members.iter().find(|member| member.name == group.cluster[index].0).expect("a member").id;
            let response = etcd_client.member_remove(cx(), &etcd::MemberRemoveRequest { id }).await.expect("removed");
            assert!(response.members.iter().all(|member| member.id != id));
            assert_exits_as_removed(server).await;
        }
        wait_for_members(&group, &[3]).await;
        assert_eq!(group.leader().await, 3);
        wait_for_timestamps(&counter).await;
        task.cancel();
        let range = etcd::RangeRequest { key: "/k/alone".into(), ..Default::default() };
        assert_eq!(kv(&group, 3).range(cx(), &range).await.expect("read").count, 1);
        // It restarts from its data directory alone, as a group of one.
        group.servers[3].take().expect("running").stop().await.expect("stops");
        group.servers[3] = Some(PdServer::start(config(&group, 3, &[])).await.expect("starts"));
        assert_eq!(group.leader().await, 3);
        assert_eq!(kv(&group, 3).range(cx(), &range).await.expect("read").count, 1);
    });
}

#[test]
fn members_restart_from_their_data_directories() {
    on_core(|path| async move {
        let mut group = group_of_one(&path, 3).await;
        for index in 1..3 {
            join(&mut group, index, 0).await;
            wait_for_members(&group, &(0..=index).collect::<Vec<_>>()).await;
        }
        // Restart all members without any flags that name the others.
        for server in &mut group.servers[..3] {
            server.take().expect("running").stop().await.expect("stops");
        }
        for index in 0..3 {
            group.servers[index] = Some(PdServer::start(config(&group, index, &[])).await.expect("starts"));
        }
        group.leader().await;
        // Restart one member at a new address, which the others learn.
        group.servers[1].take().expect("running").stop().await.expect("stops");
        let moved = free_addresses(1).remove(0).1;
        group.cluster[1].1.clone_from(&moved);
        group.servers[1] = Some(PdServer::start(config(&group, 1, &[])).await.expect("starts"));
        let wait = async {
            loop {
                let client = etcd::ClusterClient::new(group.channel(2));
                let response = client.member_list(cx(), &etcd::MemberListRequest::default()).await.expect("a list");
                if response.members.iter().any(|member| member.client_urls == [moved.clone()]) {
                    return;
                }
                executor::sleep(Duration::from_millis(10)).await;
            }
        };
        executor::timeout(TIMEOUT, wait).await.expect("the new URL is published");
    });
}

#[test]
fn unsafe_membership_changes_are_rejected() {
    on_core(|path| async move {
        let mut group = group_of_one(&path, 4).await;
        let client = etcd::ClusterClient::new(group.channel(0));
        let id_of = async |name: &str| {
            let response = client.member_list(cx(), &etcd::MemberListRequest::default()).await.expect("a list");
            response.members.iter().find(|member| member.name == name).expect("a member").id
        };
        let alone = etcd::MemberRemoveRequest { id: id_of("pd-0").await };
        assert_eq!(
            client.member_remove(cx(), &alone).await.expect_err("the last member").code,
            Code::FailedPrecondition
        );
        let unknown =
            client.member_remove(cx(), &etcd::MemberRemoveRequest { id: 7 }).await.expect_err("unknown member");
        assert_eq!((unknown.code, unknown.message.as_str()), (Code::NotFound, "etcdserver: member not found"));

        // A learner that never starts is harmless and cannot be promoted.
        let add = etcd::MemberAddRequest { peer_urls: vec![group.cluster[3].1.clone()], is_learner: true };
        let added = client.member_add(cx(), &add).await.expect("added");
        let learner = added.member.expect("the new member");
        assert!(learner.is_learner && learner.client_urls.is_empty() && added.members.len() == 2);
        let again = client.member_add(cx(), &add).await.expect_err("the URL is taken");
        assert_eq!(again.message, "etcdserver: Peer URLs already exists");
        let promoted = client.member_promote(cx(), &etcd::MemberPromoteRequest { id: learner.id }).await;
        assert!(promoted.expect_err("the learner has no log").message.contains("in sync with leader"));
        client.member_remove(cx(), &etcd::MemberRemoveRequest { id: learner.id }).await.expect("removed");

        for index in 1..3 {
            join(&mut group, index, 0).await;
            wait_for_members(&group, &(0..=index).collect::<Vec<_>>()).await;
        }
        let mut duplicate = config(&group, 3, &[0]);
        duplicate.name = "pd-1".into();
        let refused = PdServer::start(duplicate).await.expect_err("there is a pd-1").to_string();
        assert!(refused.contains("there is a member of the name pd-1"), "{refused}");
        // With one of three members down, no other may be removed.
        let leader = group.leader().await;
        let (down, stays) = ((leader + 1) % 3, (leader + 2) % 3);
        group.servers[down].take().expect("running").stop().await.expect("stops");
        executor::sleep(Duration::from_millis(2_500)).await;
        let (status, text) = group.http(leader, "DELETE", &format!("/pd/api/v1/members/name/pd-{stays}")).await;
        assert_eq!(
            (status, text.as_str().is_some_and(|text| text.contains("not enough started members"))),
            (500, true)
        );
        let (status, _) = group.http(leader, "DELETE", &format!("/pd/api/v1/members/name/pd-{down}")).await;
        assert_eq!(status, 200);
        assert_eq!(common::http(group.server(leader).addr(), "DELETE", "/pd/api/v1/members/id/x", "").await.0, 400);
    });
}
