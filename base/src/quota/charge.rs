//! The memory of one buffer.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::task::{Context, Poll};

use super::{Demand, Grant, Share, Waiter};

/// A part of a share, or the overdraft. It is freed on drop.
pub struct Charge {
    share: Rc<Share>,
    bytes: u64,
    kind: Kind,
    /// Drawn at the first wait, so that an older charge grows first. It is 0 until then.
    ticket: u64,
    waiter: Option<Rc<Waiter>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Shared,
    Unread,
    Overdraft,
}

impl Charge {
    /// Returns an empty charge.
    #[inline]
    pub fn new(share: &Rc<Share>) -> Charge {
        Charge { share: share.clone(), bytes: 0, kind: Kind::Shared, ticket: 0, waiter: None }
    }

    /// Returns the share that is charged.
    pub fn share(&self) -> &Rc<Share> {
        &self.share
    }

    /// Returns the size.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns whether this is the overdraft.
    pub fn is_overdraft(&self) -> bool {
        self.kind == Kind::Overdraft
    }

    /// Moves the memory to a new charge, and leaves this one empty.
    #[inline]
    pub fn take(&mut self) -> Charge {
        let empty = Charge::new(&self.share);
        std::mem::replace(self, empty)
    }

    /// Changes the size without waiting, and ends any wait. An overdraft ends at 0.
    #[inline]
    pub fn set(&mut self, bytes: u64) {
        if bytes != self.bytes || self.waiter.is_some() {
            self.change(bytes);
        }
    }

    fn change(&mut self, bytes: u64) {
        self.leave_queue();
        let (share, before) = (&*self.share, std::mem::replace(&mut self.bytes, bytes));
        match self.kind {
            Kind::Shared => share.count(before, bytes),
            Kind::Unread => {
                share.count(before, bytes);
                share.unread.update(|unread| unread - before + bytes);
            }
            Kind::Overdraft if bytes > 0 => share.quota.overdraft.set(Some(bytes)),
            Kind::Overdraft => self.end_overdraft(),
        }
        self.share.changed();
    }

    /// Returns whether the charge could grow by `more` at once.
    #[inline]
    pub fn can_grow(&self, more: u64) -> bool {
        self.is_overdraft() || self.share.admits(Demand { bytes: self.bytes, more })
    }

    /// Grows to at least `bytes`, once the quota grants them. Pass the same size until the result is ready.
    #[inline]
    pub fn poll_grow(&mut self, bytes: u64, cx: &mut Context<'_>) -> Poll<()> {
        if self.waiter.is_none() && (bytes <= self.bytes || self.can_grow(bytes - self.bytes)) {
            self.set(bytes.max(self.bytes));
            return Poll::Ready(());
        }
        self.wait(bytes, cx)
    }

    #[cold]
    fn wait(&mut self, bytes: u64, cx: &mut Context<'_>) -> Poll<()> {
        let waiter = self.waiter.clone().unwrap_or_else(|| self.join_queue(bytes));
        if waiter.grant.get().is_none() {
            waiter.waker.borrow_mut().clone_from(cx.waker());
            return Poll::Pending;
        }
        self.leave_queue();
        Poll::Ready(())
    }

    fn join_queue(&mut self, bytes: u64) -> Rc<Waiter> {
        let (share, demand) = (&self.share, Demand { bytes: self.bytes, more: bytes - self.bytes });
        if self.ticket == 0 {
            share.quota.next_ticket.update(|ticket| ticket + 1);
            self.ticket = share.quota.next_ticket.get();
        }
        let waker = RefCell::new(std::task::Waker::noop().clone());
        let waiter = Rc::new(Waiter { demand, grant: Cell::new(None), waker });
        share.waiters.borrow_mut()[demand.class()].insert(self.ticket, waiter.clone());
        if !share.has_turn.replace(true) {
            share.quota.turns.borrow_mut().push_back(share.clone());
        }
        share.changed();
        self.waiter.insert(waiter).clone()
    }

    /// Takes what was granted, or gives up the place in the queue.
    fn leave_queue(&mut self) {
        let Some(waiter) = self.waiter.take() else { return };
        match waiter.grant.get() {
            None => drop(self.share.waiters.borrow_mut()[waiter.demand.class()].remove(&self.ticket)),
            Some(grant) => {
                self.bytes += waiter.demand.more;
                self.kind = if grant == Grant::Overdraft { Kind::Overdraft } else { Kind::Shared };
            }
        }
    }

    /// Sets the final size of memory that only the client can free, by reading. An overdraft ends if that leaves an
    /// eighth of the quota free.
    pub fn await_client(&mut self, bytes: u64) {
        self.leave_queue();
        let quota = &self.share.quota;
        match self.kind {
            Kind::Overdraft if bytes + quota.limit / 8 > quota.free() => return self.change(bytes),
            Kind::Overdraft => self.end_overdraft(),
            Kind::Shared => self.share.unread.update(|unread| unread + self.bytes),
            Kind::Unread => {}
        }
        self.kind = Kind::Unread;
        self.change(bytes);
    }

    fn end_overdraft(&mut self) {
        let quota = &self.share.quota;
        quota.overdraft.set(None);
        if quota.has_waiters() {
            quota.free_wanted.set(0);
        }
        (self.bytes, self.kind) = (0, Kind::Shared);
    }
}

impl Drop for Charge {
    #[inline]
    fn drop(&mut self) {
        self.set(0);
    }
}
