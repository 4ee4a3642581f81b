//! Letters from core to core while the mailbox has hardly any room.

use std::cell::RefCell;
use std::net::{IpAddr, Ipv4Addr};
use std::rc::Rc;
use std::time::Duration;

use base::{CoreId, Prng, RegionId, ShardId, StoreId};
use executor::sim::{Sim, SimConfig};
use executor::{Class, mailbox};
use proto::raft_serverpb::RaftMessage;
use shard::{Answered, Control, CoreHost, CoreMail};

const LETTERS: u64 = 300;
const OTHER: CoreId = CoreId(1);

/// The numbers that the test has given to what is in a letter.
fn numbers(letter: CoreMail) -> Vec<u64> {
    match letter {
        CoreMail::Replies(replies) => replies.iter().map(|(token, _)| *token).collect(),
        CoreMail::Control(control) => match *control {
            Control::SafePoint(number) => vec![number.cluster],
            Control::Raft(letter) => vec![letter.region_id],
            _ => unreachable!("nobody has sent it"),
        },
        _ => unreachable!("nobody has sent it"),
    }
}

/// Sends letters of all kinds from one core to another; returns those that have arrived.
async fn exchange(mut prng: Prng) -> Vec<u64> {
    let (own, _own_mail) = mailbox(1);
    let (sender, mut mail) = mailbox(prng.range(1, 5) as usize);
    let host: Rc<CoreHost> = CoreHost::new(CoreId(0), crate::single_node::node(StoreId(1), vec![own, sender]));
    let arrived: Rc<RefCell<Vec<u64>>> = Rc::default();
    let (book, mut pauses) = (arrived.clone(), prng.fork());
    let reader = executor::spawn_local(Class::Foreground, async move {
        while book.borrow().last() != Some(&LETTERS) {
            let letter = mail.recv().await.expect("the host has a sender");
            book.borrow_mut().extend(numbers(letter));
            if pauses.one_in(3) {
                executor::sleep(Duration::from_micros(pauses.below(50))).await;
            }
        }
    });
    for number in 1..=LETTERS {
        match prng.below(3) {
            0 => {
                host.update_routes(&[(RegionId(number), Some(ShardId(1)))]);
                host.deliver(Box::new(RaftMessage { region_id: number, ..Default::default() }));
            }
            1 => host.reply(OTHER, number, Answered::Moving(RegionId(1))),
            _ => host.control(OTHER, Control::SafePoint(number.into())),
        }
        if prng.one_in(2) {
            executor::sleep(Duration::from_micros(prng.below(50))).await;
        }
    }
    reader.await;
    arrived.take()
}

#[test]
fn requests_of_one_moment_share_a_letter_and_none_waits_behind_a_full_mailbox() {
    let sim = Sim::new(1, SimConfig::default());
    let node = sim.add_node("node", IpAddr::V4(Ipv4Addr::new(10, 0, 0, 1)));
    let story = async {
        let ((own, _own_mail), (sender, mut mail)) = (mailbox(1), mailbox(1));
        let host: Rc<CoreHost> = CoreHost::new(CoreId(0), crate::single_node::node(StoreId(1), vec![own, sender]));
        let ask = || host.ask(OTHER, Default::default(), executor::now(), None, drop);
        for count in [3, 2] {
            (0..count).for_each(|_| ask().expect("nothing waits"));
            executor::sleep(Duration::from_secs(1)).await;
        }
        assert!(ask().is_err(), "the second letter waits for room");
        for count in [3, 2] {
            assert!(matches!(mail.recv().await, Some(CoreMail::Requests { requests, .. }) if requests.len() == count));
        }
    };
    sim.block_on(node, story, Duration::from_secs(10)).expect("all letters arrive");
}

#[test]
fn letters_of_a_core_arrive_in_the_order_in_which_they_were_sent() {
    for seed in 0..50 {
        let mut prng = Prng::new(seed);
        let sim = Sim::new(seed, SimConfig::arbitrary(&mut prng));
        let node = sim.add_node("node", IpAddr::V4(Ipv4Addr::new(10, 0, 0, 1)));
        let exchanged = sim.block_on(node, exchange(prng), Duration::from_secs(10));
        assert_eq!(exchanged, Some((1..=LETTERS).collect()), "seed {seed}");
    }
}

#[test]
fn a_burst_of_raft_messages_waits_for_room_and_a_flood_is_cut_off() {
    const BURST: u64 = 10_000;
    let sim = Sim::new(1, SimConfig::default());
    let node = sim.add_node("node", IpAddr::V4(Ipv4Addr::new(10, 0, 0, 1)));
    let story = async {
        let ((own, _own_mail), (sender, mut mail)) = (mailbox(1), mailbox(2));
        let host: Rc<CoreHost> = CoreHost::new(CoreId(0), crate::single_node::node(StoreId(1), vec![own, sender]));
        host.update_routes(&[(RegionId(1), Some(ShardId(1)))]);
        (0..5 * BURST).for_each(|_| host.deliver(Box::new(RaftMessage { region_id: 1, ..Default::default() })));
        host.control(OTHER, Control::SafePoint(2.into()));
        let mut arrived = 0;
        while numbers(mail.recv().await.expect("the host has a sender")) == [1] {
            arrived += 1;
        }
        arrived
    };
    let arrived = sim.block_on(node, story, Duration::from_secs(60)).expect("what has to arrive does");
    assert!((BURST..2 * BURST).contains(&arrived), "{arrived}");
}
