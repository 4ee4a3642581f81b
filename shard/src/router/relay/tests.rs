use std::collections::BTreeSet;

use prost::Message as _;
use proto::raft_serverpb::RaftMessage;
use raftstore::eraftpb::{Message, MessageType};

use super::*;

#[test]
fn each_store_has_a_few_owners_and_all_cores_own_some() {
    for (cores, raft_connections, expected) in
        [(1, 0, 1), (2, 0, 2), (5, 0, 2), (16, 0, 2), (64, 0, 4), (7, 3, 3), (3, 9, 3)]
    {
        let node = ConnectionOwners::new(cores, &ShardConfig { raft_connections, ..ShardConfig::default() });
        let mut all = BTreeSet::new();
        for store in (1..300).map(StoreId) {
            let owners: BTreeSet<usize> = (0..cores).map(|core| node.owner_of(core, store)).collect();
            assert_eq!(owners.len(), expected, "{cores} cores");
            all.extend(owners);
        }
        assert!(all.into_iter().eq(0..cores), "{cores} cores");
    }
}

#[test]
fn a_hung_owner_gets_a_bounded_amount_of_appends_and_every_heartbeat() {
    executor::run_one(executor::IoChoice::Epoll, async || {
        let config =
            ShardConfig { raft_connections: 1, raft_queue_bytes: 0, entry_max_bytes: 1000, ..Default::default() };
        let (node, store) = (ConnectionOwners::new(2, &config), StoreId(7));
        let owner = node.owner_of(0, store) as u16;
        let relay = Relay::start(CoreId(1 - owner), node.clone(), RaftClient::default());
        let encoded = |kind: MessageType| {
            Message { msg_type: kind as i32, context: vec![0; 900].into(), ..Message::default() }.encode_to_vec()
        };
        for (kind, total) in [(MessageType::MsgAppend, 3), (MessageType::MsgHeartbeat, 13)] {
            (0..10).for_each(|_| {
                relay.send_raft(store, RaftMessage { message: encoded(kind).into(), ..Default::default() })
            });
            assert_eq!(relay.queued_bytes(store), total * encoded(kind).len());
        }
        relay.flush();
        Relay::start(CoreId(owner), node, RaftClient::default());
        let channel = relay.channel(store).await.expect("a relayed channel");
        let refusal = channel.unary("/", CallContext::default(), Bytes::new()).await.expect_err("no address");
        assert_eq!((refusal.message.as_str(), relay.queued_bytes(store)), ("the store's address is unknown", 0));
    });
}

#[test]
fn the_next_group_stands_in_for_a_hung_owner() {
    executor::run_one(executor::IoChoice::Epoll, async || {
        let (node, store) = (ConnectionOwners::new(4, &ShardConfig::default()), StoreId(7));
        let [owner, other] = [0, 1].map(|core| node.owner_of(core, store));
        let relay = Relay::start(CoreId(2 - owner as u16), node.clone(), RaftClient::default());
        let channel = relay.channel(store).await.expect("a relayed channel");
        relay.send_raft(store, RaftMessage::default());
        relay.flush();
        executor::sleep(2 * node.hang_time).await;
        assert_eq!(node.running_owner_of(relay.core, store), other);
        Relay::start(CoreId(owner as u16), node.clone(), RaftClient::default());
        channel.unary("/", CallContext::default(), Bytes::new()).await.expect_err("no address");
        assert_eq!(node.running_owner_of(relay.core, store), owner);
    });
}
