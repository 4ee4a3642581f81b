//! Mailboxes between tasks, cores and threads.

use std::future::poll_fn;
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::task::Poll;
use std::time::Duration;

use executor::{
    Class, Closed, Full, IoChoice, LocalFuture, MailboxReceiver, MailboxSender, blocking, mailbox, spawn_local,
    timeout, yield_now,
};

use crate::support::{on_all, on_cores, with_all};

on_all! {
    messages_keep_their_order,
    a_full_mailbox_rejects_sends_until_a_receive,
    waiting_senders_are_served_in_fifo_order,
    a_cancelled_sender_passes_its_wake_up_on,
    recv_drains_the_queue_after_all_senders_are_dropped,
    sends_fail_after_the_receiver_is_dropped,
    recv_many_respects_its_limit,
    recv_is_cancel_safe,
    threads_wake_a_sleeping_receiver,
    short_tasks_receive_the_results_of_short_jobs,
}

with_all! {
    four_cores_send_to_each_other,
    a_request_to_a_dropped_receiver_never_hangs,
}

async fn messages_keep_their_order() {
    let (sender, mut receiver) = mailbox(8);
    let task = spawn_local(Class::Raft, async move {
        for number in 0..1000 {
            sender.send(number).await.expect("open");
        }
    });
    for number in 0..1000 {
        assert_eq!(receiver.recv().await, Some(number));
    }
    task.await;
    assert_eq!(receiver.recv().await, None);
}

async fn a_full_mailbox_rejects_sends_until_a_receive() {
    let (sender, mut receiver) = mailbox(2);
    assert_eq!(sender.capacity(), 2);
    sender.try_send(1).expect("not full");
    sender.try_send(2).expect("not full");
    assert_eq!(sender.try_send(3), Err(Full(3)));
    assert!(!sender.is_closed());
    assert_eq!((sender.len(), receiver.len()), (2, 2));
    assert_eq!(receiver.try_recv(), Some(1));
    sender.try_send(3).expect("not full");
}

async fn waiting_senders_are_served_in_fifo_order() {
    let (sender, mut receiver) = mailbox(1);
    sender.try_send(0).expect("not full");
    for number in 1..=4 {
        let sender = sender.clone();
        drop(spawn_local(Class::Foreground, async move { sender.send(number).await }));
        yield_now().await;
        yield_now().await;
    }
    drop(sender);
    for number in 0..=4 {
        assert_eq!(receiver.recv().await, Some(number));
    }
    assert_eq!(receiver.recv().await, None);
}

async fn a_cancelled_sender_passes_its_wake_up_on() {
    let (sender, mut receiver) = mailbox(1);
    sender.try_send(0).expect("not full");
    let mut first = Box::pin(sender.send(1));
    assert!(poll_fn(|cx| Poll::Ready(first.as_mut().poll(cx))).await.is_pending());
    let second = {
        let sender = sender.clone();
        spawn_local(Class::Foreground, async move { sender.send(2).await })
    };
    yield_now().await;
    yield_now().await;
    assert_eq!(receiver.try_recv(), Some(0), "wakes the first waiter");
    drop(first);
    second.await.expect("the second waiter gets the free slot");
    assert_eq!(receiver.recv().await, Some(2));
}

async fn recv_drains_the_queue_after_all_senders_are_dropped() {
    let (sender, mut receiver) = mailbox(4);
    let clone = sender.clone();
    sender.try_send(1).expect("not full");
    drop(sender);
    clone.try_send(2).expect("not full");
    drop(clone);
    assert_eq!(receiver.recv().await, Some(1));
    assert_eq!(receiver.recv().await, Some(2));
    assert_eq!(receiver.recv().await, None);
    assert_eq!(receiver.recv_many(&mut Vec::new(), 4).await, 0);

    let (sender, mut receiver) = mailbox::<()>(1);
    let waiter = spawn_local(Class::Foreground, async move { receiver.recv().await });
    yield_now().await;
    yield_now().await;
    drop(sender);
    assert_eq!(waiter.await, None, "a sleeping receiver is woken");
}

async fn sends_fail_after_the_receiver_is_dropped() {
    let (sender, receiver) = mailbox(1);
    let held = Rc::new(());
    let message = Arc::new(());
    sender.try_send(Arc::clone(&message)).expect("not full");
    let waiter = {
        let (sender, message, held) = (sender.clone(), Arc::clone(&message), Rc::clone(&held));
        spawn_local(Class::Foreground, async move {
            let _held = held;
            sender.send(message).await.map_err(|Closed(_)| ())
        })
    };
    yield_now().await;
    yield_now().await;
    drop(receiver);
    assert_eq!(waiter.await, Err(()));
    assert!(sender.is_closed());
    assert!(sender.try_send(Arc::clone(&message)).is_err());
    assert_eq!(Arc::strong_count(&message), 1, "unreceived messages are dropped");
}

async fn recv_many_respects_its_limit() {
    let (sender, mut receiver) = mailbox(8);
    for number in 0..5 {
        sender.try_send(number).expect("not full");
    }
    let mut batch = Vec::new();
    assert_eq!(receiver.recv_many(&mut batch, 3).await, 3);
    assert_eq!(receiver.recv_many(&mut batch, 3).await, 2);
    assert_eq!(batch, [0, 1, 2, 3, 4]);
}

async fn recv_is_cancel_safe() {
    let (sender, mut receiver) = mailbox(1);
    {
        let mut waiter = std::pin::pin!(receiver.recv());
        assert!(poll_fn(|cx| Poll::Ready(waiter.as_mut().poll(cx))).await.is_pending());
        sender.try_send(1).expect("not full");
    }
    assert_eq!(receiver.recv().await, Some(1));
}

async fn threads_wake_a_sleeping_receiver() {
    const EACH: u64 = 2000;
    let (sender, mut receiver) = mailbox(16);
    for thread in 0..4u64 {
        let sender = sender.clone();
        std::thread::spawn(move || {
            for number in 0..EACH {
                let mut message = thread * EACH + number;
                while let Err(Full(again)) = sender.try_send(message) {
                    message = again;
                    std::thread::yield_now();
                }
            }
        });
    }
    drop(sender);
    let (mut count, mut sum) = (0, 0);
    while let Some(number) = receiver.recv().await {
        count += 1;
        sum += number;
    }
    assert_eq!((count, sum), (4 * EACH, (0..4 * EACH).sum()));
}

/// Each task finishes right after a pool thread wakes it, often while that thread still holds the waker.
async fn short_tasks_receive_the_results_of_short_jobs() {
    for _ in 0..50 {
        let tasks: Vec<_> = (0..40u64)
            .map(|number| {
                spawn_local(Class::Foreground, async move { blocking(Class::Foreground, move || number).await })
            })
            .collect();
        for (number, task) in tasks.into_iter().enumerate() {
            assert_eq!(task.await, number as u64);
        }
    }
}

const CORES: usize = 4;
const EACH: u64 = 5000;

type Receivers = Vec<Option<MailboxReceiver<u64>>>;

/// Every core sends to every core through mailboxes that are nearly always full, and receives from all.
fn four_cores_send_to_each_other(io: IoChoice) {
    let (senders, receivers): (Vec<MailboxSender<u64>>, Receivers) = (0..CORES)
        .map(|_| {
            let (sender, receiver) = mailbox(4);
            (sender, Some(receiver))
        })
        .unzip();
    let senders = Mutex::new((0..CORES).map(|_| Some(senders.clone())).collect::<Vec<_>>());
    let receivers = Mutex::new(receivers);
    on_cores(io, CORES, move |core| {
        let at = usize::from(core.0);
        let senders = senders.lock().expect("no panic")[at].take().expect("each core starts once");
        let receiver = receivers.lock().expect("no panic")[at].take().expect("each core starts once");
        Box::pin(exchange(senders, receiver)) as LocalFuture<()>
    });
}

async fn exchange(senders: Vec<MailboxSender<u64>>, mut receiver: MailboxReceiver<u64>) {
    let tasks: Vec<_> = senders
        .into_iter()
        .map(|sender| {
            spawn_local(Class::Raft, async move {
                for number in 0..EACH {
                    sender.send(number).await.expect("all receive until all have sent");
                }
            })
        })
        .collect();
    let (mut count, mut sum) = (0, 0);
    let mut batch = Vec::new();
    while count < CORES as u64 * EACH {
        let got = receiver.recv_many(&mut batch, 3).await;
        assert!(got > 0, "senders live until all is received");
        count += got as u64;
        sum += batch.drain(..).sum::<u64>();
    }
    assert_eq!(sum, CORES as u64 * (0..EACH).sum::<u64>());
    for task in tasks {
        task.await;
    }
}

/// A mailbox of requests, each of which is the sender for its reply.
type Requests = MailboxReceiver<MailboxSender<()>>;

/// Core 1 sends requests, and core 0 drops its receiver at any moment, even between the sender's check for a closed
/// mailbox and its push. The sender must always see its reply mailbox close.
fn a_request_to_a_dropped_receiver_never_hangs(io: IoChoice) {
    const ROUNDS: usize = 3000;
    let (handoff_sender, handoff_receiver) = mailbox::<Requests>(1);
    let (handoff_sender, handoff_receiver) = (Mutex::new(Some(handoff_sender)), Mutex::new(Some(handoff_receiver)));
    on_cores(io, 2, move |core| {
        if core.0 == 0 {
            let mut handoff_receiver =
                handoff_receiver.lock().expect("no panic").take().expect("each core starts once");
            return Box::pin(async move {
                while let Some(mut requests) = handoff_receiver.recv().await {
                    drop(requests.recv().await);
                }
            });
        }
        let handoff_sender = handoff_sender.lock().expect("no panic").take().expect("each core starts once");
        Box::pin(async move {
            for _ in 0..ROUNDS {
                let (sender, requests) = mailbox(4);
                handoff_sender.send(requests).await.expect("core 0 is receiving");
                loop {
                    let (reply, mut replies) = mailbox(1);
                    if sender.send(reply).await.is_err() {
                        break;
                    }
                    let reply = timeout(Duration::from_secs(60), replies.recv()).await;
                    assert_eq!(reply, Ok(None), "dropping the request closes its reply mailbox");
                }
            }
        })
    });
}
