//! Messages between cores when the mailbox is almost full.

use std::cell::RefCell;
use std::net::{IpAddr, Ipv4Addr};
use std::rc::Rc;
use std::time::Duration;

use base::{CoreId, Prng, RegionId, ShardId, StoreId};
use executor::sim::{Sim, SimConfig};
use executor::{Class, mailbox};
use proto::raft_serverpb::RaftMessage;
use shard::{Control, CoreHost, CoreMessage, RemoteResponse, ShardMessage};

const MESSAGES: u64 = 300;
const OTHER: CoreId = CoreId(1);

/// Returns the sequence numbers that the test put into a message.
fn numbers(message: CoreMessage) -> Vec<u64> {
    match message {
        CoreMessage::Replies(replies) => replies.iter().map(|(token, _)| *token).collect(),
        CoreMessage::Control(control) => match *control {
            Control::Shard(ShardMessage::SafePoint(number)) => vec![number.cluster],
            Control::Raft(messages) => messages.iter().map(|message| message.region_id).collect(),
            _ => unreachable!("the test sends no such message"),
        },
        _ => unreachable!("the test sends no such message"),
    }
}

/// Sends messages of several kinds to another core. Returns their sequence numbers in order of arrival.
async fn exchange(mut prng: Prng) -> Vec<u64> {
    let (own, _own_receiver) = mailbox(1);
    let (sender, mut receiver) = mailbox(prng.range(1, 5) as usize);
    let host: Rc<CoreHost> = CoreHost::new(CoreId(0), crate::single_node::node_shared(StoreId(1), vec![own, sender]));
    let arrived: Rc<RefCell<Vec<u64>>> = Rc::default();
    let (received, mut pauses) = (arrived.clone(), prng.fork());
    let reader = executor::spawn_local(Class::Foreground, async move {
        while received.borrow().last() != Some(&MESSAGES) {
            let message = receiver.recv().await.expect("the host has a sender");
            received.borrow_mut().extend(numbers(message));
            if pauses.one_in(3) {
                executor::sleep(Duration::from_micros(pauses.below(50))).await;
            }
        }
    });
    for number in 1..=MESSAGES {
        match prng.below(3) {
            0 => {
                host.update_routes(&[(RegionId(number), Some(ShardId(1)))]);
                host.deliver([Box::new(RaftMessage { region_id: number, ..Default::default() })]);
            }
            1 => host.reply(OTHER, number, RemoteResponse::NeedsReroute(RegionId(1))),
            _ => host.control(OTHER, ShardMessage::SafePoint(number.into())),
        }
        if prng.one_in(2) {
            executor::sleep(Duration::from_micros(prng.below(50))).await;
        }
    }
    reader.await;
    arrived.take()
}

#[test]
fn requests_are_batched_and_rejected_when_the_mailbox_is_full() {
    let sim = Sim::new(1, SimConfig::default());
    let node = sim.add_node("node", IpAddr::V4(Ipv4Addr::new(10, 0, 0, 1)));
    let test = async {
        let ((own, _own_receiver), (sender, mut receiver)) = (mailbox(1), mailbox(1));
        let host: Rc<CoreHost> =
            CoreHost::new(CoreId(0), crate::single_node::node_shared(StoreId(1), vec![own, sender]));
        let send_request = || host.forward(OTHER, Default::default(), Default::default(), None, drop);
        for count in [3, 2] {
            (0..count).for_each(|_| send_request().expect("no message is queued"));
            executor::sleep(Duration::from_secs(1)).await;
        }
        assert!(send_request().is_err(), "the second batch still waits for mailbox space");
        for count in [3, 2] {
            assert!(
                matches!(receiver.recv().await, Some(CoreMessage::Requests { requests, .. }) if requests.len() == count)
            );
        }
    };
    sim.block_on(node, test, Duration::from_secs(10)).expect("all messages arrive");
}

#[test]
fn messages_from_one_core_arrive_in_order() {
    for seed in 0..50 {
        let mut prng = Prng::new(seed);
        let sim = Sim::new(seed, SimConfig::arbitrary(&mut prng));
        let node = sim.add_node("node", IpAddr::V4(Ipv4Addr::new(10, 0, 0, 1)));
        let exchanged = sim.block_on(node, exchange(prng), Duration::from_secs(10));
        assert_eq!(exchanged, Some((1..=MESSAGES).collect()), "seed {seed}");
    }
}

#[test]
fn raft_messages_are_queued_up_to_a_limit_and_then_dropped() {
    const BURST: u64 = 10_000;
    let sim = Sim::new(1, SimConfig::default());
    let node = sim.add_node("node", IpAddr::V4(Ipv4Addr::new(10, 0, 0, 1)));
    let test = async {
        let ((own, _own_receiver), (sender, mut receiver)) = (mailbox(1), mailbox(2));
        let host: Rc<CoreHost> =
            CoreHost::new(CoreId(0), crate::single_node::node_shared(StoreId(1), vec![own, sender]));
        host.update_routes(&[(RegionId(1), Some(ShardId(1)))]);
        (0..5 * BURST).for_each(|_| host.deliver([Box::new(RaftMessage { region_id: 1, ..Default::default() })]));
        host.control(OTHER, ShardMessage::SafePoint(2.into()));
        let mut arrived = 0;
        while numbers(receiver.recv().await.expect("the host has a sender")) == [1] {
            arrived += 1;
        }
        arrived
    };
    let arrived = sim.block_on(node, test, Duration::from_secs(60)).expect("the control message arrives");
    assert!((BURST..2 * BURST).contains(&arrived), "{arrived}");
}
