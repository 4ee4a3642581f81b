//! The way from a core to the mailbox of another one, or to its own: letters arrive in the order in which they were sent.
//!
//! Mailboxes fill, since raft messages between cores are letters, too. What is sent waits here for room then, and all that is sent
//! later goes behind it, or is refused. What may be lost waits as well, up to a bound: the heartbeats of a tick come at once and always
//! in the same order, so that a mailbox that is full for a moment would cost the same regions theirs each time.
//!
//! Clients' requests and their answers gather until the tasks that are runnable have had their turn, and then share a letter: to wake
//! another core costs more than to serve a get.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;

use base::CoreId;
use executor::{Class, MailSender};

use super::mail::{Answered, CoreMail, RemoteRequest};

/// Requests or answers in one letter at most: the other core serves them without a break.
const GATHERED_MAX: usize = 128;
/// Letters behind which none waits that may be lost: some megabytes of heartbeats, more than a core can serve in a tick.
const WAITING_MAX: usize = 16_384;

/// One core's way to one mailbox.
pub(crate) struct Outbox {
    from: CoreId,
    mail: MailSender<CoreMail>,
    requests: RefCell<Vec<RemoteRequest>>,
    replies: RefCell<Vec<(u64, Answered)>>,
    /// A task is about to send those.
    is_gathering: Cell<bool>,
    /// What waits for room. What has to arrive has no bound but that of what there is to say: one letter of requests, answers
    /// to those that were taken in, and news and orders of the node's regions.
    waiting: RefCell<VecDeque<CoreMail>>,
    /// A task sends what waits, and may hold the first of it.
    is_sending: Cell<bool>,
}

impl Outbox {
    pub(crate) fn new(from: CoreId, mail: MailSender<CoreMail>) -> Rc<Outbox> {
        let (requests, replies, is_gathering, waiting, is_sending) = Default::default();
        Rc::new(Outbox { from, mail, requests, replies, is_gathering, waiting, is_sending })
    }

    /// Whether requests are welcome: the core is there, and nothing waits for room.
    pub(crate) fn is_open(&self) -> bool {
        !self.is_sending.get() && !self.mail.is_closed()
    }

    /// Sends a request with the next others. The caller has seen that the way [is open](Self::is_open).
    pub(crate) fn request(self: &Rc<Self>, request: RemoteRequest) {
        self.gather(&self.requests, request);
    }

    /// Sends an answer with the next others.
    pub(crate) fn reply(self: &Rc<Self>, token: u64, answer: Answered) {
        self.gather(&self.replies, (token, answer));
    }

    fn gather<T>(self: &Rc<Self>, gathered: &RefCell<Vec<T>>, one: T) {
        gathered.borrow_mut().push(one);
        if gathered.borrow().len() >= GATHERED_MAX {
            self.send_gathered();
        } else if !self.is_gathering.replace(true) {
            let outbox = self.clone();
            executor::spawn_local(Class::Foreground, async move {
                outbox.is_gathering.set(false);
                outbox.send_gathered();
            });
        }
    }

    /// Sends the requests and answers that there are.
    fn send_gathered(self: &Rc<Self>) {
        let (replies, requests) = (self.replies.take(), self.requests.take());
        if !replies.is_empty() {
            self.post(CoreMail::Replies(replies));
        }
        if !requests.is_empty() {
            self.post(CoreMail::Requests { from: self.from, requests });
        }
    }

    /// As [`send`](Self::send), unless very many wait already: then `letter` is lost.
    pub(crate) fn offer(self: &Rc<Self>, letter: CoreMail) {
        if self.waiting.borrow().len() < WAITING_MAX {
            self.send(letter);
        }
    }

    /// Sends `letter` as soon as there is room.
    pub(crate) fn send(self: &Rc<Self>, letter: CoreMail) {
        self.send_gathered();
        self.post(letter);
    }

    fn try_post(&self, letter: CoreMail) -> Result<(), CoreMail> {
        if self.is_sending.get() {
            return Err(letter);
        }
        self.mail.try_send(letter).map_err(|full| full.0)
    }

    fn post(self: &Rc<Self>, letter: CoreMail) {
        let Err(letter) = self.try_post(letter) else { return };
        self.waiting.borrow_mut().push_back(letter);
        if self.is_sending.replace(true) {
            return;
        }
        let outbox = self.clone();
        executor::spawn_local(Class::Foreground, async move {
            while let Some(letter) = { outbox.waiting.borrow_mut().pop_front() } {
                if outbox.mail.send(letter).await.is_err() {
                    // A core that is gone takes no more mail. Whoever waits for an answer learns that there is none.
                    drop(outbox.waiting.take());
                }
            }
            outbox.is_sending.set(false);
        });
    }
}
