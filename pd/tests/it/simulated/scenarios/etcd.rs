//! etcd's API on all members of a group, across leader changes and partitions.

use super::{Cluster, address, secs};
use net::{Channel, ChannelConfig};
use proto::etcdserverpb::watch_request::RequestUnion;
use proto::etcdserverpb::*;
use proto::meta_storagepb as meta;
use proto::rpc::{CallContext, Inbound, Status};
use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

/// The error message after which etcd's Go client retries a write.
const TRY_ANOTHER: &str = "there is no connection available";

fn channel(index: usize) -> Channel {
    Channel::new(address(index), ChannelConfig::default())
}

/// Returns a context without a deadline, so that only the server can end the call.
fn cx() -> CallContext {
    CallContext::default()
}

fn requiring_leader() -> CallContext {
    let mut cx = cx();
    cx.metadata.push("hasleader", "true");
    cx
}

/// Writes the test's key and returns the revision.
async fn put(index: usize, lease: i64) -> Result<i64, Status> {
    let request = PutRequest { key: "/k".into(), lease, ..PutRequest::default() };
    Ok(KvClient::new(channel(index)).put(cx(), &request).await?.header.expect("a header").revision)
}

/// Returns the number of times that the test's key was written.
async fn version(index: usize) -> Result<i64, Status> {
    let request = RangeRequest { key: "/k".into(), ..RangeRequest::default() };
    Ok(KvClient::new(channel(index)).range(cx(), &request).await?.kvs.first().map_or(0, |kv| kv.version))
}

/// Watches the test's key, and closes the request stream.
async fn watch(index: usize, cx: CallContext, start_revision: i64) -> Inbound<WatchResponse> {
    let (requests, mut responses) = WatchClient::new(channel(index)).watch(cx).await.expect("opens");
    let create = WatchCreateRequest { key: "/k".into(), start_revision, ..WatchCreateRequest::default() };
    requests.send(&WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }).await.expect("sent");
    assert!(responses.next().await.expect("no error").expect("a response").created);
    responses
}

async fn next_revisions(watch: &mut Inbound<WatchResponse>) -> Vec<i64> {
    let response = watch.next().await.expect("no error").expect("a response");
    assert!(!response.canceled, "{response:?}");
    response.events.iter().map(|event| event.kv.as_ref().expect("a key").mod_revision).collect()
}

#[test]
fn every_member_reads_the_latest_write_of_any_other() {
    Cluster::new(3).run(async {
        for count in 1..=9 {
            put(count % 3, 0).await.expect("written");
            assert_eq!(version(count / 3 % 3).await, Ok(count as i64));
        }
        assert_eq!(put(0, 7).await, put(1, 7).await, "a follower returns the leader's error");
    });
}

#[test]
fn a_follower_serves_watches_and_leases_through_the_loss_of_the_leader() {
    for hangs in [false, true] {
        let cluster = Cluster::new(3);
        let leader = cluster.leader(0);
        let follower = (leader + 1) % 3;
        let (mut events, mut meta_events, lease, first) = cluster.run(async move {
            let events = watch(follower, requiring_leader(), 0).await;
            let grant = LeaseGrantRequest { ttl: 3, id: 0 };
            let lease = LeaseClient::new(channel(follower)).lease_grant(cx(), &grant).await.expect("a lease").id;
            let first = put(follower, lease).await.expect("written");
            let request = meta::WatchRequest { key: "/k".into(), start_revision: first + 1, ..Default::default() };
            let meta_events = meta::MetaStorageClient::new(channel(follower)).watch(cx(), &request).await;
            (events, meta_events.expect("opens"), lease, first)
        });
        cluster.sim.spawn_on(cluster.client, async move {
            let client = LeaseClient::new(channel(follower));
            let (requests, mut responses) = client.lease_keep_alive(cx()).await.expect("opens");
            for _ in 0..40 {
                requests.send(&LeaseKeepAliveRequest { id: lease }).await.expect("sent");
                assert_eq!(responses.next().await.expect("no error").expect("a response").ttl, 3);
                executor::sleep(Duration::from_millis(150)).await;
            }
        });
        cluster.sim.run_for(secs(1));
        if hangs {
            cluster.sim.pause(cluster.machines[leader], secs(4));
        } else {
            cluster.sim.kill(cluster.machines[leader]);
        }
        cluster.run(async move {
            assert_eq!(version(follower).await, Ok(1), "a read is repeated on the next leader");
            executor::sleep(secs(4)).await;
            let second = put(follower, lease).await.expect("the lease is alive");
            assert_eq!(next_revisions(&mut events).await, [first]);
            assert_eq!(next_revisions(&mut events).await, [second]);
            let update = meta_events.next().await.expect("no error").expect("a response");
            assert_eq!(update.events[0].kv.as_ref().map(|kv| kv.mod_revision), Some(second));
            // The lease expires once the renewals end.
            assert_eq!(next_revisions(&mut events).await.len(), 1);
            assert_eq!(version(follower).await, Ok(0));
        });
    }
}

#[test]
fn a_write_whose_response_is_lost_is_not_repeated() {
    let cluster = Cluster::new(3);
    let leader = cluster.leader(0);
    let follower = (leader + 1) % 3;
    // The followers have the entry but cannot acknowledge it before the leader hangs.
    let slow = |delay| [1, 2].map(|offset| cluster.slow_disk((leader + offset) % 3, delay));
    slow(Duration::from_millis(50));
    let outcome = Rc::new(RefCell::new(None));
    let result = Rc::clone(&outcome);
    cluster.sim.spawn_on(cluster.client, async move { drop(result.replace(Some(put(follower, 0).await))) });
    cluster.sim.run_for(Duration::from_millis(40));
    cluster.sim.pause(cluster.machines[leader], secs(60));
    slow(Duration::ZERO);
    cluster.sim.run_for(secs(4));
    let status = outcome.take().expect("a response").expect_err("the outcome is unknown");
    assert_eq!(status.message, "etcdserver: request timed out, possibly due to previous leader failure");
    assert_eq!(cluster.run(version(follower)), Ok(1));
}

#[test]
fn a_member_that_is_cut_off_sends_its_clients_elsewhere() {
    for offset in [0, 1] {
        let cluster = Cluster::new(3);
        let cut = (cluster.leader(0) + offset) % 3;
        let others = [(cut + 1) % 3, (cut + 2) % 3];
        let (plain, strict, first) = cluster.run(async move {
            let first = put(cut, 0).await.expect("written");
            (watch(cut, cx(), first + 1).await, watch(cut, requiring_leader(), first + 1).await, first)
        });
        others.iter().for_each(|other| cluster.sim.partition(cluster.machines[cut], cluster.machines[*other]));
        cluster.sim.run_for(secs(2));
        cluster.run(async move {
            let second = put(others[0], 0).await.expect("written");
            assert_eq!(version(cut).await, Err(Status::unavailable(TRY_ANOTHER)));
            assert_eq!(put(cut, 0).await, Err(Status::unavailable(TRY_ANOTHER)));
            assert_eq!(plain.one().await, Err(Status::unavailable(TRY_ANOTHER)));
            assert_eq!(strict.one().await, Err(Status::unavailable("etcdserver: no leader")));
            assert_eq!(next_revisions(&mut watch(others[1], cx(), first + 1).await).await, [second]);
        });
        cluster.sim.heal_all();
        cluster.sim.run_for(secs(3));
        assert_eq!(cluster.run(version(cut)), Ok(2));
    }
}

#[test]
fn history_and_compaction_survive_restarts_and_reach_a_new_member() {
    let cluster = Cluster::new(3);
    let revisions = cluster.run(async {
        let revisions = [put(0, 0).await, put(1, 0).await, put(2, 0).await].map(|put| put.expect("written"));
        let compact = CompactionRequest { revision: revisions[1], physical: false };
        KvClient::new(channel(0)).compact(cx(), &compact).await.expect("compacts");
        revisions
    });
    // The second start reads the image that the first one wrote.
    for _ in 0..2 {
        (0..3).for_each(|index| cluster.sim.kill(cluster.machines[index]));
        (0..3).for_each(|index| cluster.start(index));
        cluster.sim.run_for(secs(3));
    }
    cluster.start(3);
    cluster.sim.run_for(secs(3));
    cluster.run(async move {
        for index in 0..4 {
            assert_eq!(next_revisions(&mut watch(index, cx(), revisions[1]).await).await, revisions[1..]);
            let cancelled = watch(index, cx(), revisions[0]).await.one().await.expect("a response");
            assert_eq!((cancelled.canceled, cancelled.compact_revision), (true, revisions[1]));
        }
    });
}
