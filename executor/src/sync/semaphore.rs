//! A semaphore that the cores of a node share.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::mailbox::{Full, MailboxSender, mailbox};

/// Admits a limited number of tasks at a time, in the order of their arrival.
pub struct Semaphore(Mutex<Queue>);

struct Queue {
    permits: usize,
    idle: usize,
    /// Permits in use that are not passed on, because the limit has been lowered.
    surplus: usize,
    waiters: VecDeque<MailboxSender<Permit>>,
}

/// Dropping it admits the next task.
pub struct Permit(Option<Arc<Semaphore>>);

impl Semaphore {
    /// Creates a semaphore that admits `permits` tasks.
    pub fn new(permits: usize) -> Arc<Semaphore> {
        Arc::new(Semaphore(Mutex::new(Queue { permits, idle: permits, surplus: 0, waiters: VecDeque::new() })))
    }

    /// Returns the number of tasks that are admitted at a time.
    pub fn permits(&self) -> usize {
        self.queue().permits
    }

    /// Changes that number. Admitted tasks keep their permits.
    pub fn resize(self: &Arc<Self>, permits: usize) {
        let added = {
            let mut queue = self.queue();
            let before = std::mem::replace(&mut queue.permits, permits);
            let removed = before.saturating_sub(permits);
            queue.surplus += removed.saturating_sub(queue.idle);
            queue.idle = queue.idle.saturating_sub(removed);
            permits.saturating_sub(before)
        };
        (0..added).for_each(|_| drop(Permit(Some(self.clone()))));
    }

    /// Waits for a permit.
    pub async fn acquire(self: &Arc<Self>) -> Permit {
        let mut receiver = {
            let mut queue = self.queue();
            if queue.idle > 0 {
                queue.idle -= 1;
                return Permit(Some(self.clone()));
            }
            let (sender, receiver) = mailbox(1);
            if queue.waiters.len() == queue.waiters.capacity() {
                queue.waiters.retain(|waiter| !waiter.is_closed());
            }
            queue.waiters.push_back(sender);
            receiver
        };
        receiver.recv().await.expect("a live waiter leaves the queue only with a permit")
    }

    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes the first waiter, or counts the permit as idle. A surplus permit ends here.
    fn next_waiter(&self) -> Option<MailboxSender<Permit>> {
        let mut queue = self.queue();
        if queue.surplus > 0 {
            queue.surplus -= 1;
            return None;
        }
        let waiter = queue.waiters.pop_front();
        queue.idle += usize::from(waiter.is_none());
        waiter
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let Some(semaphore) = self.0.take() else { return };
        while let Some(waiter) = semaphore.next_waiter() {
            match waiter.try_send(Permit(Some(semaphore.clone()))) {
                Ok(()) => return,
                // The waiter has left. Disarm its permit, so that this loop passes it on.
                Err(Full(mut unwanted)) => unwanted.0 = None,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn permits_pass_in_order_and_skip_waiters_that_left() {
        let workers = Semaphore::new(1);
        let first = workers.acquire().now_or_never().expect("a worker is idle");
        let [mut left, mut admitted, mut second, mut third] = [(); 4].map(|()| Box::pin(workers.acquire()));
        for waiter in [&mut left, &mut admitted, &mut second, &mut third] {
            assert!(waiter.now_or_never().is_none());
        }
        drop(left);
        drop(first);
        assert!((&mut second).now_or_never().is_none());
        drop(admitted);
        assert!((&mut third).now_or_never().is_none());
        drop(second.now_or_never().expect("the earlier waiters are gone"));
        drop(third.now_or_never().expect("it is the last waiter"));
        assert_eq!(workers.queue().idle, 1);
    }

    #[test]
    fn a_lower_limit_applies_as_permits_return_and_a_higher_one_at_once() {
        let workers = Semaphore::new(3);
        let [first, second] = [(); 2].map(|()| workers.acquire().now_or_never().expect("a worker is idle"));
        workers.resize(1);
        let mut third = Box::pin(workers.acquire());
        drop(first);
        assert!((&mut third).now_or_never().is_none());
        workers.resize(2);
        let third = third.now_or_never().expect("the new permit");
        assert!(workers.acquire().now_or_never().is_none());
        drop((second, third));
        assert_eq!(workers.queue().idle, 2);
    }
}
