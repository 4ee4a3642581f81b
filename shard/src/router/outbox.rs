//! Ordered delivery from a core to one mailbox, which may be its own.
//!
//! Raft messages between cores can fill a mailbox. Messages then queue in the outbox, and later ones queue behind them
//! or are rejected. Droppable messages queue too, up to a limit: a tick's heartbeats arrive in one burst and in a fixed
//! order, so a briefly full mailbox would always drop those of the same regions.
//!
//! Client requests and responses are batched into one message until the runnable tasks have run, because waking another
//! core costs more than serving a get.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;

use base::CoreId;
use executor::{Class, MailboxSender};

use super::control::Control;
use super::message::{CoreMessage, RemoteRequest, RemoteResponse};

/// Maximum requests or responses per message. The receiving core handles them without yielding.
const BATCH_LEN_MAX: usize = 128;
/// Queue length at which droppable messages are dropped: megabytes of heartbeats, more than a core handles per tick.
const QUEUE_LEN_MAX: usize = 16_384;

/// One core's sending end of one mailbox.
pub(crate) struct Outbox {
    from: CoreId,
    mailbox: MailboxSender<CoreMessage>,
    requests: RefCell<Vec<RemoteRequest>>,
    replies: RefCell<Vec<(u64, RemoteResponse)>>,
    /// A task is scheduled to send `requests` and `replies`.
    is_batching: Cell<bool>,
    /// Messages that wait for space in the mailbox. Reliable ones are bounded only by their sources: one batch of
    /// requests, the responses to admitted requests, and the events and operators of the node's regions.
    queue: RefCell<VecDeque<CoreMessage>>,
    /// The length of `queue`, counting each Raft message of a batch.
    queue_len: Cell<usize>,
    /// A task is draining the queue, and may hold its first message.
    is_sending: Cell<bool>,
}

impl Outbox {
    pub(crate) fn new(from: CoreId, mailbox: MailboxSender<CoreMessage>) -> Rc<Outbox> {
        let (requests, replies, is_batching, queue, queue_len, is_sending) = Default::default();
        Rc::new(Outbox { from, mailbox, requests, replies, is_batching, queue, queue_len, is_sending })
    }

    /// Returns whether requests may be sent: the receiving core is running and no message is queued.
    pub(crate) fn is_open(&self) -> bool {
        !self.is_sending.get() && !self.mailbox.is_closed()
    }

    /// Adds a request to the next batch. The caller has checked [`is_open`](Self::is_open).
    pub(crate) fn request(self: &Rc<Self>, request: RemoteRequest) {
        self.add_to_batch(&self.requests, request);
    }

    /// Adds a response to the next batch.
    pub(crate) fn reply(self: &Rc<Self>, token: u64, response: RemoteResponse) {
        self.add_to_batch(&self.replies, (token, response));
    }

    /// Adds `item` to `batch`, which is sent once it is full or the runnable tasks have run.
    fn add_to_batch<T>(self: &Rc<Self>, batch: &RefCell<Vec<T>>, item: T) {
        batch.borrow_mut().push(item);
        if batch.borrow().len() >= BATCH_LEN_MAX {
            self.flush_batches();
        } else if !self.is_batching.replace(true) {
            let outbox = self.clone();
            executor::spawn_local(Class::Foreground, async move {
                outbox.is_batching.set(false);
                outbox.flush_batches();
            });
        }
    }

    fn flush_batches(self: &Rc<Self>) {
        let (replies, requests) = (self.replies.take(), self.requests.take());
        if !replies.is_empty() {
            self.deliver(CoreMessage::Replies(replies));
        }
        if !requests.is_empty() {
            self.deliver(CoreMessage::Requests { from: self.from, requests });
        }
    }

    /// Like [`send`](Self::send), but drops `message` if the queue is full.
    pub(crate) fn send_lossy(self: &Rc<Self>, message: CoreMessage) {
        if self.queue_len.get() < QUEUE_LEN_MAX {
            self.send(message);
        }
    }

    /// Sends `message` as soon as the mailbox has space.
    pub(crate) fn send(self: &Rc<Self>, message: CoreMessage) {
        self.flush_batches();
        self.deliver(message);
    }

    fn try_deliver(&self, message: CoreMessage) -> Result<(), CoreMessage> {
        if self.is_sending.get() {
            return Err(message);
        }
        self.mailbox.try_send(message).map_err(|full| full.0)
    }

    /// Puts `message` into the mailbox, or queues it behind earlier ones for a task that waits for space.
    fn deliver(self: &Rc<Self>, message: CoreMessage) {
        let Err(message) = self.try_deliver(message) else { return };
        self.queue_len.update(|len| len + len_of(&message));
        self.queue.borrow_mut().push_back(message);
        if self.is_sending.replace(true) {
            return;
        }
        let outbox = self.clone();
        executor::spawn_local(Class::Foreground, async move {
            while let Some(message) = { outbox.queue.borrow_mut().pop_front() } {
                outbox.queue_len.update(|len| len - len_of(&message));
                if outbox.mailbox.send(message).await.is_err() {
                    // The core has exited. Dropping the messages closes their reply channels.
                    drop(outbox.queue.take());
                    outbox.queue_len.set(0);
                }
            }
            outbox.is_sending.set(false);
        });
    }
}

fn len_of(message: &CoreMessage) -> usize {
    if let CoreMessage::Control(control) = message
        && let Control::Raft(batch) = &**control
    {
        return batch.len();
    }
    1
}
