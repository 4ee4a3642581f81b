//! Runs the mailbox and the wake queue under loom, because the simulator has no parallel cores. Loom tries the orders of
//! the threads and the stale values that a load may return. A lost wake-up shows as a deadlock.
#![allow(clippy::duplicate_mod, dead_code, unreachable_pub, reason = "the real sources are compiled a second time")]

#[path = "../mailbox.rs"]
mod mailbox;
mod primitives;
#[path = "../wake_queue.rs"]
mod wake_queue;

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use futures_util::FutureExt as _;
use loom::future::block_on;
use loom::thread::spawn;

use super::remote_wake;
use mailbox::{Closed, mailbox};
use primitives::AtomicBool;
use wake_queue::WakeQueue;

/// Each further preemption multiplies the number of runs.
fn check(test: fn()) {
    let mut model = loom::model::Builder::new();
    model.preemption_bound.get_or_insert(2);
    model.check(test);
}

#[test]
fn a_receiver_is_woken_for_each_sender() {
    check(|| {
        let (sender, mut receiver) = mailbox(2);
        let sender = Arc::new(sender);
        let threads = [1, 2].map(|message| {
            let sender = sender.clone();
            spawn(move || sender.try_send(message))
        });
        let mut received = [(); 2].map(|()| block_on(receiver.recv()));
        received.sort();
        assert_eq!(received, [Some(1), Some(2)]);
        assert_eq!(threads.map(|thread| thread.join().expect("no panic")), [Ok(()), Ok(())]);
    });
}

#[test]
fn a_waiting_sender_delivers_in_order_before_the_end() {
    check(|| {
        let (sender, mut receiver) = mailbox(1);
        sender.try_send(1).expect("capacity");
        spawn(move || block_on(sender.send(2)).expect("a receiver"));
        assert_eq!([(); 3].map(|()| block_on(receiver.recv())), [Some(1), Some(2), None]);
    });
}

#[test]
fn a_cancelled_send_passes_its_wake_up_on() {
    check(|| {
        let (sender, mut receiver) = mailbox(1);
        sender.try_send(1).expect("capacity");
        let (mut cancelled, other) = (Box::pin(sender.send(2)), sender.clone());
        assert_eq!(cancelled.as_mut().now_or_never(), None);
        spawn(move || block_on(other.send(3)).expect("a receiver"));
        assert_eq!(receiver.try_recv(), Some(1));
        drop(cancelled);
        assert_eq!(block_on(receiver.recv()), Some(3));
    });
}

#[test]
fn a_dropped_receiver_leaves_no_message_and_no_waiting_sender() {
    check(|| {
        let ((sender, receiver), message) = (mailbox(1), Arc::new(()));
        let closing = spawn(move || drop(receiver));
        (0..2).for_each(|_| drop(block_on(sender.send(message.clone()))));
        closing.join().expect("no panic");
        assert_eq!(Arc::strong_count(&message), 1);
        assert_eq!(block_on(sender.send(message.clone())), Err(Closed(message)));
    });
}

#[test]
fn a_core_never_sleeps_through_a_wake_up() {
    check(|| {
        let (queue, is_queued) = (Arc::new(WakeQueue::default()), Arc::new(AtomicBool::new(false)));
        let events = [(); 2].map(|()| Arc::new(AtomicBool::new(false)));
        let threads = events.clone().map(|event| {
            let (queue, is_queued) = (queue.clone(), is_queued.clone());
            spawn(move || {
                event.store(true, Relaxed);
                queue.push(7, &is_queued)
            })
        });
        let mut has_seen_all = false;
        queue.drain(|_| has_seen_all = events.iter().all(|event| event.load(Relaxed)));
        let sleeps = queue.prepare_sleep();
        let notifies = threads.map(|thread| thread.join().expect("no panic"));
        assert!(has_seen_all || !sleeps || notifies.contains(&true));
    });
}
