//! A bounded multi-producer, single-consumer channel between cores and threads.
//!
//! Sending to a receiver that is awake costs a push onto a lock-free queue and one fence, without a lock or system
//! call. If the receiver is asleep, exactly one sender wakes it.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::mem::DropGuard;
use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};
use std::task::{Context, Poll, Waker};

use super::primitives::{ArrayQueue, AtomicBool, AtomicU64, AtomicUsize, AtomicWaker, Mutex, MutexGuard, fence};
use super::remote_wake::RemoteWaker;

/// Creates a channel that holds up to `capacity` messages (at least 1), with many senders and one receiver.
///
/// The memory for `capacity` messages is allocated up front.
pub fn mailbox<T: Send + 'static>(capacity: usize) -> (MailboxSender<T>, MailboxReceiver<T>) {
    let shared = Arc::new(Shared {
        queue: ArrayQueue::new(capacity.max(1)),
        asleep: AtomicBool::new(false),
        receiver: AtomicWaker::new(),
        closed: AtomicBool::new(false),
        senders: AtomicUsize::new(1),
        waiting: AtomicUsize::new(0),
        waiters: Mutex::new(VecDeque::new()),
        next_waiter_id: AtomicU64::new(0),
    });
    (MailboxSender { shared: Arc::clone(&shared) }, MailboxReceiver { shared, remote_waker: RemoteWaker::default() })
}

struct Shared<T> {
    queue: ArrayQueue<T>,
    /// Set by the receiver before it sleeps. The sender that clears it wakes the receiver.
    asleep: AtomicBool,
    receiver: AtomicWaker,
    /// Set when the receiver or the last sender is dropped.
    closed: AtomicBool,
    senders: AtomicUsize,
    /// The length of `waiters`, so that the receiver can skip the lock when it is empty.
    waiting: AtomicUsize,
    /// Senders that wait for capacity, in FIFO order. Bounded by the number of sending tasks.
    waiters: Mutex<VecDeque<(u64, Waker)>>,
    next_waiter_id: AtomicU64,
}

impl<T> Shared<T> {
    fn wake_receiver(&self) {
        // Publish the message before reading `asleep`. The receiver sets `asleep` before it checks the queue again.
        fence(Ordering::SeqCst);
        if self.asleep.load(Ordering::Relaxed) && self.asleep.swap(false, Ordering::AcqRel) {
            self.receiver.wake();
        }
    }

    fn push(&self, message: T) -> Result<(), T> {
        if self.closed.load(Ordering::Acquire) {
            return Err(message);
        }
        self.queue.push(message)?;
        self.wake_receiver();
        if self.closed.load(Ordering::Relaxed) {
            // The receiver was dropped during the push and may have drained the queue before the message arrived. Drop
            // the message, so that a task that awaits its response sees the failure.
            self.drain();
        }
        Ok(())
    }

    /// Drops all queued messages.
    fn drain(&self) {
        while self.queue.pop().is_some() {}
    }

    fn pop(&self) -> Option<T> {
        let message = self.queue.pop()?;
        self.notify_capacity();
        Some(message)
    }

    fn notify_capacity(&self) {
        fence(Ordering::SeqCst);
        if self.waiting.load(Ordering::Relaxed) > 0 {
            self.wake_one_sender();
        }
    }

    fn waiters(&self) -> MutexGuard<'_, VecDeque<(u64, Waker)>> {
        self.waiters.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn wake_one_sender(&self) {
        let first = {
            let mut waiters = self.waiters();
            let first = waiters.pop_front();
            self.waiting.store(waiters.len(), Ordering::SeqCst);
            first
        };
        if let Some((_, waker)) = first {
            waker.wake();
        }
    }

    fn close(&self) {
        self.closed.store(true, Ordering::SeqCst);
        let waiters = {
            let mut waiters = self.waiters();
            self.waiting.store(0, Ordering::SeqCst);
            std::mem::take(&mut *waiters)
        };
        for (_, waker) in waiters {
            waker.wake();
        }
        self.wake_receiver();
    }
}

/// A message that was rejected because the mailbox is full or closed (see [`MailboxSender::is_closed`]).
#[derive(Debug, PartialEq, Eq)]
pub struct Full<T>(pub T);

/// A message that was rejected because the receiver has been dropped.
#[derive(Debug, PartialEq, Eq)]
pub struct Closed<T>(pub T);

/// The sending end of a [`mailbox`]. Clones send to the same receiver.
#[derive(derive_more::Debug)]
#[debug("MailboxSender({} of {})", self.len(), self.capacity())]
pub struct MailboxSender<T> {
    shared: Arc<Shared<T>>,
}

impl<T> Clone for MailboxSender<T> {
    fn clone(&self) -> MailboxSender<T> {
        self.shared.senders.fetch_add(1, Ordering::Relaxed);
        MailboxSender { shared: Arc::clone(&self.shared) }
    }
}

impl<T> Drop for MailboxSender<T> {
    fn drop(&mut self) {
        if self.shared.senders.fetch_sub(1, Ordering::AcqRel) == 1 {
            self.shared.close();
        }
    }
}

impl<T: Send + 'static> MailboxSender<T> {
    /// Sends without waiting, from any thread.
    ///
    /// # Errors
    /// Returns the message in [`Full`] if the mailbox is full or the receiver has been dropped.
    pub fn try_send(&self, message: T) -> Result<(), Full<T>> {
        self.shared.push(message).map_err(Full)
    }

    /// Sends as soon as there is capacity. Waiting senders are served in FIFO order, but `try_send` may overtake them.
    ///
    /// # Errors
    /// Returns the message in [`Closed`] if the receiver has been dropped.
    pub async fn send(&self, message: T) -> Result<(), Closed<T>> {
        let mut waiter = SendWaiter { shared: &self.shared, id: None, remote_waker: RemoteWaker::default() };
        let mut message = Some(message);
        poll_fn(|cx| {
            let unsent = message.take().expect("polled only until it is ready");
            match waiter.poll_push(cx, unsent) {
                Ok(result) => Poll::Ready(result),
                Err(unsent) => {
                    message = Some(unsent);
                    Poll::Pending
                }
            }
        })
        .await
    }
}

impl<T> MailboxSender<T> {
    /// Returns whether the receiver has been dropped.
    pub fn is_closed(&self) -> bool {
        self.shared.closed.load(Ordering::Acquire)
    }

    /// Returns the number of queued messages.
    pub fn len(&self) -> usize {
        self.shared.queue.len()
    }

    /// Returns whether no message is queued.
    pub fn is_empty(&self) -> bool {
        self.shared.queue.is_empty()
    }

    /// Returns the maximum number of queued messages.
    pub fn capacity(&self) -> usize {
        self.shared.queue.capacity()
    }
}

/// A sender that waits for capacity.
struct SendWaiter<'a, T> {
    shared: &'a Shared<T>,
    id: Option<u64>,
    remote_waker: RemoteWaker,
}

impl<T> SendWaiter<'_, T> {
    /// Returns the message in `Err` if the mailbox is full. The sender is then registered and retries when woken.
    fn poll_push(&mut self, cx: &Context<'_>, message: T) -> Result<Result<(), Closed<T>>, T> {
        let message = match self.try_push(message) {
            Ok(done) => return Ok(done),
            Err(message) => message,
        };
        self.register(cx);
        // A slot may have become free between the first attempt and the registration.
        self.try_push(message)
    }

    fn try_push(&mut self, message: T) -> Result<Result<(), Closed<T>>, T> {
        match self.shared.push(message) {
            Ok(()) => {
                self.deregister();
                Ok(Ok(()))
            }
            Err(message) if self.shared.closed.load(Ordering::Acquire) => Ok(Err(Closed(message))),
            Err(message) => Err(message),
        }
    }

    fn register(&mut self, cx: &Context<'_>) {
        let waker = self.remote_waker.waker(cx);
        let id = *self.id.get_or_insert_with(|| self.shared.next_waiter_id.fetch_add(1, Ordering::Relaxed));
        let mut waiters = self.shared.waiters();
        match waiters.iter_mut().find(|(other, _)| *other == id) {
            Some((_, old)) => *old = waker,
            None => waiters.push_back((id, waker)),
        }
        self.shared.waiting.store(waiters.len(), Ordering::SeqCst);
        fence(Ordering::SeqCst);
    }

    /// Removes the sender from the wait queue. Returns false if it was already dequeued, and so has consumed a wake-up.
    fn deregister(&mut self) -> bool {
        let Some(id) = self.id.take() else {
            return true;
        };
        let mut waiters = self.shared.waiters();
        let before = waiters.len();
        waiters.retain(|(other, _)| *other != id);
        self.shared.waiting.store(waiters.len(), Ordering::SeqCst);
        waiters.len() != before
    }
}

impl<T> Drop for SendWaiter<'_, T> {
    fn drop(&mut self) {
        // The send was cancelled after its wake-up. Pass the wake-up on to the next waiting sender.
        if self.id.is_some() && !self.deregister() && !self.shared.queue.is_full() {
            self.shared.wake_one_sender();
        }
    }
}

/// The receiving end of a [`mailbox`]. It may move to another core, and is used by one task at a time.
#[derive(derive_more::Debug)]
#[debug("MailboxReceiver({} of {})", shared.queue.len(), shared.queue.capacity())]
pub struct MailboxReceiver<T> {
    shared: Arc<Shared<T>>,
    remote_waker: RemoteWaker,
}

impl<T> Drop for MailboxReceiver<T> {
    fn drop(&mut self) {
        self.shared.close();
        drop(self.shared.receiver.take());
        // A sender that has not yet seen `closed` sees it after its push, and drops the message itself.
        fence(Ordering::SeqCst);
        self.shared.drain();
    }
}

impl<T: Send + 'static> MailboxReceiver<T> {
    /// Receives the next message, or `None` once the mailbox is empty and all senders are dropped. Cancel-safe.
    pub async fn recv(&mut self) -> Option<T> {
        // Deregisters the waker when this future is dropped.
        let mut receiver = DropGuard::new(self, |receiver| match receiver.shared.asleep.load(Ordering::Relaxed) {
            true => receiver.mark_awake(),
            false => receiver.remote_waker.clear(),
        });
        poll_fn(|cx| receiver.poll_recv(cx)).await
    }

    /// Returns the next message without waiting, if there is one.
    pub fn try_recv(&mut self) -> Option<T> {
        self.shared.pop()
    }

    /// Waits for a message, then appends up to `limit` queued messages to `into`. Returns their number, which is 0 once
    /// all senders are dropped. Cancel-safe.
    pub async fn recv_many(&mut self, into: &mut Vec<T>, limit: usize) -> usize {
        let Some(first) = self.recv().await else {
            return 0;
        };
        into.push(first);
        1 + self.try_recv_many(into, limit.saturating_sub(1))
    }

    /// Appends up to `limit` queued messages to `into` without waiting, and returns their number.
    pub fn try_recv_many(&mut self, into: &mut Vec<T>, limit: usize) -> usize {
        let mut taken = 0;
        while taken < limit
            && let Some(message) = self.shared.pop()
        {
            into.push(message);
            taken += 1;
        }
        taken
    }

    /// Polls for the next message, like [`MailboxReceiver::recv`]. Only the waker of the latest poll is woken.
    pub fn poll_recv(&mut self, cx: &mut Context<'_>) -> Poll<Option<T>> {
        if let Some(message) = self.shared.pop() {
            return Poll::Ready(Some(message));
        }
        let waker = self.remote_waker.waker(cx);
        self.shared.receiver.register(&waker);
        self.shared.asleep.store(true, Ordering::SeqCst);
        fence(Ordering::SeqCst);
        // A sender that saw `asleep` unset has pushed its message before this second check.
        let closed = self.shared.closed.load(Ordering::SeqCst);
        match self.shared.pop() {
            None if !closed => Poll::Pending,
            found => {
                self.mark_awake();
                Poll::Ready(found)
            }
        }
    }

    /// Returns the number of queued messages.
    pub fn len(&self) -> usize {
        self.shared.queue.len()
    }

    /// Returns whether no message is queued.
    pub fn is_empty(&self) -> bool {
        self.shared.queue.is_empty()
    }
}

impl<T> MailboxReceiver<T> {
    fn mark_awake(&mut self) {
        self.shared.asleep.store(false, Ordering::Relaxed);
        self.remote_waker.clear();
    }
}
