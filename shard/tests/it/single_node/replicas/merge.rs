//! Merges whose source has a peer that lags, is removed or is left behind.

use std::time::Duration;

use base::{PeerId, RegionId};
use executor::sleep;
use proto::eraftpb::ConfChangeType::RemoveNode;
use proto::metapb::PeerRole::{Learner, Voter};
use proto::metapb::{Region, RegionEpoch};
use shard::{Operator, ShardEvent, admin};

use super::harness::{LATENCY, Machine, REGION, SETTLE, Stores, link, region};

fn source() -> Region {
    Region { end_key: "m".into(), ..region(REGION, &[Voter; 3]) }
}

fn target() -> Region {
    Region { start_key: "m".into(), ..region(RegionId(20), &[Voter; 3]) }
}

fn start_merge(stores: &Stores) {
    let epoch = source().region_epoch.unwrap_or_default();
    admin::spawn_operator(stores.host(1), Operator::Merge { region: REGION, epoch, target: Box::new(target()) });
}

/// The target's peer on the store of the removed peer would wait for its source forever.
#[test]
fn a_merge_is_abandoned_if_a_peer_is_removed_while_the_source_drains() {
    Machine::new(3).run(async |stores| {
        stores.create_region(&source(), 1).await;
        stores.change_peers(1, &[(RemoveNode, 3)]);
        sleep(LATENCY).await;
        assert_eq!(stores.region_on(1), source(), "the removal is still in flight");
        start_merge(&stores);
        sleep(SETTLE).await;
        assert_eq!(stores.region_on(1).region_epoch, Some(RegionEpoch { conf_ver: 2, version: 1 }));
    });
}

/// The target's leader cannot commit the merge, because the source's peer on its store lacks PrepareMerge.
#[test]
fn a_waiting_source_stays_pinned_to_its_target_and_soon_takes_its_leadership() {
    Machine::new(3).run(async |stores| {
        stores.create_region(&source(), 1).await;
        stores.create_region(&target(), 2).await;
        stores.drop_messages(|message| message.region_id == REGION.0 && link(message).contains(&2));
        start_merge(&stores);
        sleep(Duration::from_secs(4)).await;
        assert_eq!(stores.shard(1).region_ids(), [RegionId(target().id)]);
        let pins = stores.count_events(1, |event| matches!(event, ShardEvent::Colocate { .. }));
        assert!(pins > 1, "the balancer may separate the regions");
    });
}

/// Responds to store 1 as stores do that have merged its region away, and checks that it tells its coordinator.
async fn assert_learns_of_merge(stores: &Stores) {
    sleep(SETTLE).await;
    for message in stores.take_sent() {
        shard::push_raft(&stores.shard(1), Box::new(shard::merged_response(&message, &target())));
    }
    sleep(LATENCY).await;
    assert!(stores.count_events(1, |event| matches!(event, ShardEvent::MergedRemotely { .. })) > 0);
}

/// A learner never campaigns, and PD no longer knows the region.
#[test]
fn a_learner_finds_out_that_its_region_was_merged() {
    Machine::new(1).run(async |stores| {
        stores.create_peer(1, &Region { peers: region(REGION, &[Learner, Voter]).peers, ..source() }).await;
        assert_learns_of_merge(&stores).await;
    });
}

#[test]
fn a_peer_with_a_corrupt_log_finds_out_that_its_region_was_merged() {
    let machine = Machine::new(1);
    machine.run(async |stores| {
        stores.create_peer(1, &source()).await;
        shard::close(&stores.shard(1)).await;
    });
    machine.corrupt_first_log(1);
    assert!(machine.accept_data_loss());
    machine.run(async |stores| {
        assert!(shard::status::peer_of(&stores.shard(1), REGION).is_some_and(|peer| peer.is_broken));
        assert_learns_of_merge(&stores).await;
    });
}

/// Only store 3 applies the first merge, and then merges the target away. The other two keep a quorum and a leader.
#[test]
fn a_leader_that_has_lost_its_source_finds_out_that_its_region_was_merged() {
    Machine::new(3).run(async |stores| {
        let (id, epoch) = (RegionId(target().id), source().region_epoch.unwrap_or_default());
        stores.create_region(&source(), 3).await;
        stores.create_region(&target(), 3).await;
        stores.drop_messages(|message| message.region_id != REGION.0);
        admin::spawn_operator(stores.host(3), Operator::Merge { region: REGION, epoch, target: Box::new(target()) });
        sleep(8 * LATENCY).await;
        for store in [1, 2] {
            let destroyed =
                shard::lifecycle::destroy_peer(&stores.shard(store), REGION, PeerId(REGION.0 + store)).await;
            destroyed.expect("destroy the source");
        }
        stores.drop_messages(|_| false);
        sleep(SETTLE).await;
        assert_eq!(stores.shard(3).region_ids(), [id]);
        for store in [1, 2] {
            admin::merge_source_destroyed(&stores.shard(store), id, REGION, PeerId(REGION.0 + store));
        }
        stores.drop_messages(|message| link(message).contains(&3));
        sleep(2 * SETTLE).await;
        let leader = (1..=2).find(|store| stores.shard(*store).is_leader(id)).expect("a leader");
        let message = stores.take_sent().into_iter().rfind(|message| link(message) == [leader, 3]);
        let notice = shard::merged_response(&message.expect("a heartbeat"), &region(RegionId(30), &[Voter; 3]));
        shard::push_raft(&stores.shard(leader), Box::new(notice));
        sleep(LATENCY).await;
        assert_eq!(stores.count_events(leader, |event| matches!(event, ShardEvent::MergedRemotely { .. })), 1);
        let checks =
            stores.count_events(leader, |event| matches!(event, ShardEvent::LeaderMissing(peer) if peer.is_broken));
        assert!(checks > 0, "if store 3 is gone, only PD knows of the merge");
    });
}
