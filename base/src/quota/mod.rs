//! A core's account of one kind of memory, which connections share fairly.
//!
//! A connection has a [`Share`] of a [`Quota`], and each of its buffers has a [`Charge`]. A share may grow until it is as
//! large as what remains free, or twice that for a small charge. One busy connection thus gets half of the quota, and each
//! of n gets 1/(n+1). A share that holds next to nothing always gets a small charge.
//!
//! A charge that does not fit waits. Those of one share are granted in order, the small ones apart from the large ones,
//! and the shares take turns. One waiting charge at a time gets the *overdraft*: it leaves the quota, and may have any
//! size. A charge that is too large for any share therefore completes, and so do charges that all wait to grow.

mod charge;
#[cfg(test)]
mod tests;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::task::Waker;

pub use charge::Charge;

/// The largest charge that counts as small, and the largest step by which it may grow.
pub const SMALL_BYTES: u64 = 64 << 10;

/// The limit that the connections of a core share.
pub struct Quota {
    limit: u64,
    /// A share that holds no more than this gets any small charge.
    floor: u64,
    /// The sum of the shares, which excludes the overdraft.
    used: Cell<u64>,
    overdraft: Cell<Option<u64>>,
    /// The shares with waiters, in the order of their turns.
    turns: RefCell<VecDeque<Rc<Share>>>,
    /// No waiter can be served while less is free.
    free_wanted: Cell<u64>,
    next_ticket: Cell<u64>,
    report: Box<dyn Fn(u64)>,
}

/// What one connection holds of a quota.
pub struct Share {
    quota: Rc<Quota>,
    held: Cell<u64>,
    /// The part of `held` that is freed only when the client reads.
    unread: Cell<u64>,
    /// By ticket, at [`LARGE`] and [`SMALL`].
    waiters: RefCell<[BTreeMap<u64, Rc<Waiter>>; 2]>,
    has_turn: Cell<bool>,
}

const LARGE: usize = 0;
const SMALL: usize = 1;

/// A charge of `bytes` that is to grow by `more`.
#[derive(Clone, Copy)]
struct Demand {
    bytes: u64,
    more: u64,
}

impl Demand {
    fn class(self) -> usize {
        if self.bytes.max(self.more) <= SMALL_BYTES { SMALL } else { LARGE }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Grant {
    Shared,
    Overdraft,
}

struct Waiter {
    demand: Demand,
    /// Set once the quota counts the demand.
    grant: Cell<Option<Grant>>,
    waker: RefCell<Waker>,
}

impl Quota {
    /// Creates a quota of `limit` bytes.
    pub fn new(limit: u64) -> Rc<Quota> {
        Quota::reporting(limit, |_| {})
    }

    /// Like [`Quota::new`], and passes each new [`total`](Quota::total) to `report`.
    pub fn reporting(limit: u64, report: impl Fn(u64) + 'static) -> Rc<Quota> {
        let (used, overdraft, turns, next_ticket) = Default::default();
        let (free_wanted, report) = (Cell::new(u64::MAX), Box::new(report));
        let floor = SMALL_BYTES.min(limit / 16).saturating_sub(1);
        Rc::new(Quota { limit, floor, used, overdraft, turns, free_wanted, next_ticket, report })
    }

    /// Returns the sum of all charges.
    pub fn total(&self) -> u64 {
        self.used.get() + self.overdraft.get().unwrap_or(0)
    }

    /// Returns the bytes that no share holds.
    #[inline]
    pub fn free(&self) -> u64 {
        self.limit.saturating_sub(self.used.get())
    }

    /// Returns whether every share could take `bytes` at once.
    #[inline]
    pub fn is_ample_for(&self, bytes: u64) -> bool {
        !self.has_waiters() && self.used.get() + 2 * bytes <= self.free()
    }

    /// Returns whether a charge waits.
    #[inline]
    pub fn has_waiters(&self) -> bool {
        self.free_wanted.get() < u64::MAX
    }

    /// Serves the waiters that fit, and gives a free overdraft to the first that may have it.
    #[cold]
    fn serve_waiters(&self) {
        let (mut turns, mut woken) = (self.turns.take(), Vec::new());
        loop {
            let (before, mut served) = (woken.len(), Vec::new());
            turns.retain(|share| {
                let waker = share.serve(Grant::Shared);
                served.extend(waker.is_some().then(|| share.clone()));
                waker.map(|waker| woken.push(waker)).is_none()
            });
            turns.extend(served);
            if woken.len() > before {
                continue;
            }
            let overdraw = |(index, share): (usize, &Rc<Share>)| Some((index, share.serve(Grant::Overdraft)?));
            let Some((index, waker)) = turns.iter().enumerate().find_map(overdraw) else { break };
            woken.push(waker);
            let share = turns.remove(index);
            turns.extend(share);
        }
        turns.retain(|share| {
            share.has_turn.set(share.waiters.borrow().iter().any(|waiters| !waiters.is_empty()));
            share.has_turn.get()
        });
        self.free_wanted.set(turns.iter().map(|share| share.free_wanted()).min().unwrap_or(u64::MAX));
        self.turns.replace(turns);
        (self.report)(self.total());
        woken.into_iter().for_each(Waker::wake);
    }
}

impl Share {
    /// Opens the share of a connection.
    pub fn new(quota: &Rc<Quota>) -> Rc<Share> {
        let (held, unread, waiters, has_turn) = Default::default();
        Rc::new(Share { quota: quota.clone(), held, unread, waiters, has_turn })
    }

    /// Returns the limit for memory that is charged without waiting, such as the commands that a stream has started.
    /// Its owner stops above that limit, until some of its own memory is freed.
    #[inline]
    pub fn allowance(&self) -> u64 {
        self.quota.free().max(SMALL_BYTES)
    }

    /// Returns whether a new charge of `bytes` would be granted at once.
    pub fn has_room_for(&self, bytes: u64) -> bool {
        self.admits(Demand { bytes: 0, more: bytes })
    }

    #[inline]
    fn admits(&self, demand: Demand) -> bool {
        self.free_needed(demand) <= self.quota.free()
            && (!self.has_turn.get() || self.waiters.borrow()[demand.class()].is_empty())
    }

    /// Returns how much of the quota must be free for `demand` to fit.
    #[inline]
    fn free_needed(&self, demand: Demand) -> u64 {
        let (held, more) = (self.held.get(), demand.more);
        match demand.class() {
            SMALL if held - demand.bytes <= self.quota.floor => 0,
            SMALL => more + (held + more) / 2,
            _ => more + (held + more),
        }
    }

    /// A client that does not read would keep the overdraft, so it gets none.
    fn may_overdraw(&self, demand: Demand) -> bool {
        self.quota.overdraft.get().is_none() && self.unread.get() <= demand.bytes + demand.more
    }

    /// Returns how much of the quota must be free for one of the first waiters to be served.
    fn free_wanted(&self) -> u64 {
        let waiters = self.waiters.borrow();
        let first = waiters.iter().filter_map(|waiters| Some(waiters.first_key_value()?.1.demand));
        first.map(|demand| if self.may_overdraw(demand) { 0 } else { self.free_needed(demand) }).min().unwrap_or(0)
    }

    /// Serves the first waiter of a class, if one can get `grant`.
    fn serve(&self, grant: Grant) -> Option<Waker> {
        let fits = |demand| match grant {
            Grant::Shared => self.free_needed(demand) <= self.quota.free(),
            Grant::Overdraft => self.may_overdraw(demand),
        };
        let mut waiters = self.waiters.borrow_mut();
        let first = waiters.iter_mut().filter_map(BTreeMap::first_entry).find(|first| fits(first.get().demand));
        let waiter = first?.remove();
        let Demand { bytes, more } = waiter.demand;
        match grant {
            Grant::Shared => {
                crate::rare::reached("memory granted after a wait");
                self.count(bytes, bytes + more);
            }
            Grant::Overdraft => {
                crate::rare::reached("memory quota overdrawn");
                self.count(bytes, 0);
                self.quota.overdraft.set(Some(bytes + more));
            }
        }
        waiter.grant.set(Some(grant));
        Some(waiter.waker.replace(Waker::noop().clone()))
    }

    /// Counts a charge that changes from `before` to `after`.
    #[inline]
    fn count(&self, before: u64, after: u64) {
        self.held.update(|held| held - before + after);
        self.quota.used.update(|used| used - before + after);
    }

    /// Reports a change of this share, and serves the waiters that it lets proceed.
    #[inline]
    fn changed(&self) {
        let quota = &*self.quota;
        if self.has_turn.get() {
            quota.free_wanted.update(|wanted| wanted.min(self.free_wanted()));
        }
        if quota.has_waiters() && quota.free_wanted.get() <= quota.free() {
            return quota.serve_waiters();
        }
        (quota.report)(quota.total());
    }
}
