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
use executor::{Class, MailSender};

use super::mail::{Answered, CoreMail, RemoteRequest};

/// Maximum requests or responses per message. The receiving core handles them without yielding.
//RENAME GATHERED_MAX BATCH_LEN_MAX
const GATHERED_MAX: usize = 128;
/// Queue length at which droppable messages are dropped: megabytes of heartbeats, more than a core handles per tick.
//RENAME WAITING_MAX QUEUE_LEN_MAX
const WAITING_MAX: usize = 16_384;

/// One core's sending end of one mailbox.
pub(crate) struct Outbox {
    from: CoreId,
    //RENAME mail mailbox
    mail: MailSender<CoreMail>,
    requests: RefCell<Vec<RemoteRequest>>,
    replies: RefCell<Vec<(u64, Answered)>>,
    /// A task is scheduled to send `requests` and `replies`.
    //RENAME is_gathering is_batching
    is_gathering: Cell<bool>,
    /// Messages that wait for space in the mailbox. Reliable ones are bounded only by their sources: one batch of
    /// requests, the responses to admitted requests, and the events and operators of the node's regions.
    //RENAME waiting queue
    waiting: RefCell<VecDeque<CoreMail>>,
    /// A task is draining the queue, and may hold its first message.
    is_sending: Cell<bool>,
}

impl Outbox {
    pub(crate) fn new(from: CoreId, mailbox: MailSender<CoreMail>) -> Rc<Outbox> {
        let (requests, replies, is_batching, queue, is_sending) = Default::default();
        Rc::new(Outbox {
            from,
            mail: mailbox,
            requests,
            replies,
            is_gathering: is_batching,
            waiting: queue,
            is_sending,
        })
    }

    /// Returns whether requests may be sent: the receiving core is running and no message is queued.
    pub(crate) fn is_open(&self) -> bool {
        !self.is_sending.get() && !self.mail.is_closed()
    }

    /// Adds a request to the next batch. The caller has checked [`is_open`](Self::is_open).
    pub(crate) fn request(self: &Rc<Self>, request: RemoteRequest) {
        self.gather(&self.requests, request);
    }

    /// Adds a response to the next batch.
    pub(crate) fn reply(self: &Rc<Self>, token: u64, response: Answered) {
        self.gather(&self.replies, (token, response));
    }

    //RENAME gather add_to_batch
    fn gather<T>(self: &Rc<Self>, batch: &RefCell<Vec<T>>, item: T) {
        batch.borrow_mut().push(item);
        if batch.borrow().len() >= GATHERED_MAX {
            self.send_gathered();
        } else if !self.is_gathering.replace(true) {
            let outbox = self.clone();
            executor::spawn_local(Class::Foreground, async move {
                outbox.is_gathering.set(false);
                outbox.send_gathered();
            });
        }
    }

    //RENAME send_gathered flush_batches
    fn send_gathered(self: &Rc<Self>) {
        let (replies, requests) = (self.replies.take(), self.requests.take());
        if !replies.is_empty() {
            self.post(CoreMail::Replies(replies));
        }
        if !requests.is_empty() {
            self.post(CoreMail::Requests { from: self.from, requests });
        }
    }

    /// Like [`send`](Self::send), but drops `message` if the queue is full.
    //RENAME offer send_lossy
    pub(crate) fn offer(self: &Rc<Self>, message: CoreMail) {
        if self.waiting.borrow().len() < WAITING_MAX {
            self.send(message);
        }
    }

    /// Sends `message` as soon as the mailbox has space.
    pub(crate) fn send(self: &Rc<Self>, message: CoreMail) {
        self.send_gathered();
        self.post(message);
    }

    //RENAME try_post try_deliver
    fn try_post(&self, message: CoreMail) -> Result<(), CoreMail> {
        if self.is_sending.get() {
            return Err(message);
        }
        self.mail.try_send(message).map_err(|full| full.0)
    }

    //RENAME post deliver
    fn post(self: &Rc<Self>, message: CoreMail) {
        let Err(message) = self.try_post(message) else { return };
        self.waiting.borrow_mut().push_back(message);
        if self.is_sending.replace(true) {
            return;
        }
        let outbox = self.clone();
        executor::spawn_local(Class::Foreground, async move {
            while let Some(message) = { outbox.waiting.borrow_mut().pop_front() } {
                if outbox.mail.send(message).await.is_err() {
                    // The core has exited. Dropping the messages closes their reply channels.
                    drop(outbox.waiting.take());
                }
            }
            outbox.is_sending.set(false);
        });
    }
}
