//! Bootstrap of a PD group, and initial members that have lost their data directory.

use super::group::{Group, TIMEOUT, free_addresses};
use crate::common::{cx, on_core};
use pd::{GroupError, PdConfig, PdError, PdServer};
use proto::etcdserverpb as etcd;
use std::assert_matches;
use std::time::Duration;

/// Checks that a member with a wiped data directory fails, because the others remember it.
async fn assert_rejected_after_wipe(group: &Group, index: usize) {
    let _ = executor::fs::remove_dir_all(&group.config(index).data_dir).await;
    let mut server = PdServer::start(group.config(index)).await.expect("the check happens after the start");
    let error = executor::timeout(TIMEOUT, server.failed()).await.expect("the member exits");
    assert_matches!(error, PdError::Group(GroupError::LostData), "{error}");
    server.stop().await.expect("stops");
}

#[test]
fn wiped_initial_member_cannot_vote() {
    on_core(|path| async move {
        let mut group = Group::start(&path).await;
        let leader = group.leader().await;
        let (wiped, behind) = ((leader + 1) % 3, (leader + 2) % 3);
        // Only the leader and the member that will be wiped acknowledge the write.
        group.servers[behind].take().expect("running").stop().await.expect("stops");
        let kv = etcd::KvClient::new(group.channel(leader));
        let put = etcd::PutRequest { key: "/k".into(), value: "v".into(), ..Default::default() };
        kv.put(cx(), &put).await.expect("acknowledged");
        group.servers[wiped].take().expect("running").stop().await.expect("stops");
        assert_rejected_after_wipe(&group, wiped).await;
        // If the wiped member could vote, it and `behind` would form a quorum that lacks the key.
        group.servers[leader].take().expect("running").stop().await.expect("stops");
        group.start_member(behind).await;
        assert_rejected_after_wipe(&group, wiped).await;
        assert!(!group.server(behind).is_leader());

        group.start_member(leader).await;
        let new_leader = group.leader().await;
        let name = &group.cluster[wiped].0;
        assert_eq!(group.http(new_leader, "DELETE", &format!("/pd/api/v1/members/name/{name}")).await.0, 200);
        let join = vec![group.cluster[new_leader].1.clone()];
        let config = PdConfig { initial_cluster: Vec::new(), join, ..group.config(wiped) };
        group.servers[wiped] = Some(PdServer::start(config).await.expect("it joins"));
        let voters = async {
            let client = etcd::ClusterClient::new(group.channel(new_leader));
            loop {
                let list = client.member_list(cx(), &etcd::MemberListRequest::default()).await.expect("a list").members;
                if list.len() == 3 && list.iter().all(|member| !member.is_learner) {
                    return;
                }
                executor::sleep(Duration::from_millis(10)).await;
            }
        };
        executor::timeout(TIMEOUT, voters).await.expect("it votes");
        let range = etcd::RangeRequest { key: "/k".into(), ..Default::default() };
        let kv = etcd::KvClient::new(group.channel(group.leader().await));
        assert_eq!(kv.range(cx(), &range).await.expect("read").count, 1);
    });
}

#[test]
fn a_new_group_waits_for_its_slowest_member() {
    on_core(|path| async move {
        let cluster = free_addresses(3);
        let mut group = Group { servers: vec![None, None, None], cluster, dir: path };
        group.start_member(0).await;
        group.start_member(1).await;
        for _ in 0..2 {
            executor::sleep(Duration::from_millis(1_000)).await;
            assert!(
                !group.server(0).is_leader() && !group.server(1).is_leader(),
                "two of three members bootstrapped alone"
            );
            // Member 1 has not voted or acknowledged anything, so it may return without its data.
            group.servers[1].take().expect("running").stop().await.expect("stops");
            let _ = executor::fs::remove_dir_all(&group.config(1).data_dir).await;
            group.start_member(1).await;
        }
        group.start_member(2).await;
        let leader = group.leader().await;
        // After the bootstrap, two members are enough.
        let slow = (leader + 1) % 3;
        for index in [slow, leader] {
            group.servers[index].take().expect("running").stop().await.expect("stops");
            group.leader().await;
            group.start_member(index).await;
        }
    });
}
