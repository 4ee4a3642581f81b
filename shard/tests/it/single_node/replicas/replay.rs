//! Recovery replays admin entries that the engine has not flushed.

use base::RegionId;
use executor::sleep;
use mvcc::{Cf, Modify};
use prost::Message as _;
use proto::eraftpb::ConfChangeType::{AddLearnerNode, RemoveNode};
use proto::metapb::PeerRole::Voter;
use proto::raft_cmdpb::SplitRequest;
use proto::raft_serverpb::RaftMessage;
use raftstore::eraftpb::{Message, MessageType};
use shard::status::hard_state;
use shard::{ApplyingRecord, PeerRecord, RegionError, admin, stored_data};

use super::harness::{LATENCY, Machine, REGION, SETTLE, link, open, peer, region};
use crate::single_node::detached;
use crate::single_node::recovery::crash_points::{CrashHook, Steps};

#[test]
fn replay_stops_at_a_peers_own_removal_that_follows_another_conf_change() {
    let machine = Machine::new(3);
    machine.run(async |stores| {
        stores.create_region(&region(REGION, &[Voter; 3]), 1).await;
        stores.drop_messages(|message| message.is_tombstone);
        for change in [(AddLearnerNode, 4), (RemoveNode, 3)] {
            stores.change_peers(1, &[change]);
            sleep(20 * LATENCY).await;
        }
        // A new term makes the removed peer log its commit index.
        stores.drop_messages(|message| link(message).contains(&3));
        let state = hard_state(&stores.shard(1), REGION).expect("the leader");
        let [from, to] = [1, 3].map(|store| peer(REGION, store, Voter));
        let (msg_type, term, commit) = (MessageType::MsgHeartbeat as i32, state.term + 1, state.commit);
        let heartbeat = Message { msg_type, from: from.id, to: to.id, term, commit, ..Message::default() };
        let (from_peer, to_peer, message) = (Some(from), Some(to), heartbeat.encode_to_vec().into());
        let envelope = RaftMessage { region_id: REGION.0, from_peer, to_peer, message, ..Default::default() };
        shard::push_raft(&stores.shard(3), Box::new(envelope));
        sleep(20 * LATENCY).await;
    });
    machine.run(async |stores| {
        let [remaining, removed] = [1, 3].map(|store| hard_state(&stores.shard(store), REGION).expect("a peer").commit);
        assert_eq!(removed, remaining, "the removal is committed");
        assert_eq!(stores.region_on(3).peers.len(), 4);
        sleep(SETTLE).await;
        assert_eq!(stores.shard(3).regions(), 0);
    });
}

/// A recovery crashes after each of its engine writes in turn, with that write flushed. One write has the split's
/// child, and only the next has the split's event number.
#[test]
fn the_child_of_a_replayed_split_keeps_its_log() {
    for writes in 1.. {
        let machine = Machine::new(1);
        machine.run(async |stores| {
            let (shard, parent) = (stores.shard(1), region(REGION, &[Voter]));
            stores.create_region(&parent, 1).await;
            let split =
                SplitRequest { split_key: "m".into(), new_region_id: 20, new_peer_ids: vec![21], ..Default::default() };
            admin::propose_split(&shard, &parent, vec![split]).await.expect("split");
            sleep(SETTLE).await;
            let (context, _) = shard.context_of(RegionId(20)).expect("the child");
            let put = Modify::Put { cf: Cf::Default, key: "a".into(), value: "1".into() };
            shard.write(&context, vec![put], true, None).await.expect("write");
        });
        let has_recovered = machine.run_offline(async move |engines| {
            let opened = open(1, CrashHook::wrap(engines[0].clone(), Steps::new(writes, 0, 0)), detached()).await;
            engines[0].flush().expect("flush");
            opened.is_ok()
        });
        machine.run(async move |stores| {
            sleep(SETTLE).await;
            let data = stored_data(&stores.shard(1).ctx.engine, b"z", b"{").expect("readable");
            assert_eq!(data.len(), 1, "after {writes} writes");
        });
        if has_recovered {
            assert!(writes > 2, "the split was not replayed");
            break;
        }
    }
}

/// Each block of the log is lost in turn. One holds only the record of the first split.
#[test]
fn a_lost_split_record_erases_no_flushed_data() {
    let mut losses = 0;
    for block in 1..16 {
        let machine = Machine::new(1);
        machine.run(async |stores| {
            let shard = stores.shard(1);
            stores.create_region(&region(REGION, &[Voter]), 1).await;
            let put = Modify::Put { cf: Cf::Default, key: "a".into(), value: "1".into() };
            shard.write(&shard.context_of(REGION).expect("a peer").0, vec![put], true, None).await.expect("write");
            shard.ctx.engine.flush().expect("flush");
            for (key, id) in [("f", 20), ("m", 30)] {
                let split = SplitRequest {
                    split_key: key.into(),
                    new_region_id: id,
                    new_peer_ids: vec![id + 1],
                    ..Default::default()
                };
                admin::propose_split(&shard, &stores.region_on(1), vec![split]).await.expect("split");
                sleep(20 * LATENCY).await;
            }
        });
        machine.corrupt_first_log(block);
        losses += u32::from(machine.accept_data_loss());
        machine.run(async move |stores| {
            let data = stored_data(&stores.shard(1).ctx.engine, b"z", b"{").expect("readable");
            assert_eq!(data.len(), 1, "without block {block}");
        });
    }
    assert!(losses > 3, "only {losses} blocks were in use");
}

/// The two stores share one environment, and so stand for two shards of a node.
#[test]
fn no_shard_creates_a_peer_again_that_only_a_corrupt_log_knows() {
    let machine = Machine::new(2);
    machine.run(async |stores| {
        for (id, start, end) in [(REGION, "", "f"), (RegionId(20), "f", "m"), (RegionId(30), "m", "")] {
            let mut part = region(id, &[Voter]);
            (part.start_key, part.end_key) = (start.into(), end.into());
            stores.create_region(&part, 1).await;
        }
    });
    machine.corrupt_first_log(4);
    machine.run_offline(async |engines| {
        let environment = detached();
        let corrupt = open(1, engines[0].clone(), environment.clone()).await.expect("open");
        let (id, lost) = corrupt.lost[0];
        let intact = open(2, engines[1].clone(), environment).await.expect("open").start(&[]).await.expect("start");
        for (peer_id, expected) in [(lost.0, Err(RegionError::StaleCommand)), (lost.0 + 1, Ok(()))] {
            let mut region = region(id, &[Voter]);
            (region.peers[0].id, region.peers[0].store_id) = (peer_id, 2);
            let peer =
                PeerRecord { region: Some(region), peer_id, applied_index: 20, applied_term: 6, ..Default::default() };
            let record = ApplyingRecord { peer: Some(peer), ..Default::default() };
            assert_eq!(shard::snapshot::install_snapshot(&intact, record).await, expected);
        }
    });
}
