//! Conf changes and migrations must leave a region with a leader and a quorum.

use std::assert_matches;

use base::ShardId;
use executor::sleep;
use proto::eraftpb::ConfChangeType::AddNode;
use proto::metapb::PeerRole::{DemotingVoter, IncomingVoter, Learner, Voter};
use proto::metapb::{Region, RegionEpoch};
use shard::{MigrationError, MigrationTicket, RegionError, ShardEvent, migration};

use super::harness::{LATENCY, Machine, REGION, SETTLE, link, region};

#[test]
fn a_peer_that_the_quorum_would_need_is_promoted_only_once_it_has_the_log() {
    Machine::new(2).run(async |stores| {
        let promote = async || {
            sleep(SETTLE).await;
            stores.change_peers(1, &[(AddNode, 2)]);
            sleep(SETTLE).await;
            stores.region_on(1).peers[1].role()
        };
        let region = region(REGION, &[Voter, Learner]);
        stores.create_peer(1, &region).await;
        assert_eq!(promote().await, Learner);
        stores.create_peer(2, &region).await;
        assert_eq!(promote().await, Voter);
    });
}

#[test]
fn a_leader_steps_down_when_it_applies_its_own_demotion() {
    Machine::new(4).run(async |stores| {
        stores.create_region(&region(REGION, &[DemotingVoter, Voter, Voter, IncomingVoter]), 2).await;
        let elections_won = || stores.count_events(1, |event| matches!(event, ShardEvent::BecameLeader { .. }));
        let before = elections_won();
        // Only the demoting voter gets the entry that leaves the joint configuration, so only it can win next.
        stores.drop_messages(|message| link(message) != [2, 1]);
        stores.change_peers(2, &[]);
        sleep(2 * LATENCY).await;
        stores.drop_messages(|message| link(message).contains(&2));
        sleep(SETTLE).await;
        assert!(elections_won() > before);
        assert_eq!(stores.region_on(1).peers[0].role(), Learner);
        assert!(stores.shard(3).is_leader(REGION) || stores.shard(4).is_leader(REGION), "no voter leads");
    });
}

/// The remaining voter may have lost the removal's commit index in a crash, and then needs the removed peer's vote.
#[test]
fn only_a_voter_tells_a_removed_voter_to_destroy_itself() {
    Machine::new(3).run(async |stores| {
        let region_epoch = Some(RegionEpoch { conf_ver: 3, version: 1 });
        let after = Region { region_epoch, ..region(REGION, &[Voter, Learner]) };
        stores.create_peer(2, &after).await;
        stores.create_peer(3, &region(REGION, &[Voter; 3])).await;
        sleep(SETTLE).await;
        assert!(stores.take_sent().iter().any(|message| link(message) == [3, 2]));
        assert_eq!(stores.shard(3).regions(), 1, "only the learner knows of the removal");
        stores.create_peer(1, &after).await;
        sleep(SETTLE).await;
        assert_eq!(stores.shard(3).regions(), 0);
    });
}

/// Otherwise two peers that both have to migrate pass the leadership back and forth, and never replace the third.
#[test]
fn a_leader_that_the_quorum_needs_does_not_step_down_to_migrate() {
    Machine::new(3).run(async |stores| {
        stores.create_region(&region(REGION, &[Voter; 3]), 1).await;
        stores.drop_messages(|message| link(message).contains(&3));
        sleep(SETTLE).await;
        let ticket = MigrationTicket { region: REGION, source: ShardId(0), target: ShardId(1), migration_number: 1 };
        let result = migration::migrate(stores.host(1), &ticket, false).await;
        assert_matches!(result, Err(MigrationError::Region(RegionError::ServerIsBusy { .. })));
        assert!(stores.shard(1).is_leader(REGION));
    });
}
