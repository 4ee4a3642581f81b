//! Timers: an ordered map of deadlines in memory, and one timeout operation on the ring.
//!
//! The operation is replaced only when an earlier deadline appears, and dropping a timer leaves the operation in
//! flight. Most timers are dropped before they fire, so a timer per request costs no work in the kernel. In exchange,
//! the core occasionally wakes for a timer that no longer exists.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use io_uring::opcode;
use io_uring::types::{TimeoutFlags, Timespec};

use super::ring::{Completion, Handler, OpId, Ring};
use crate::system::clock::monotonic_nanos;

/// A deadline in nanoseconds of `CLOCK_MONOTONIC`, and a serial number.
type Key = (u64, u64);

#[derive(Default)]
pub(super) struct Timers {
    waiting: RefCell<BTreeMap<Key, Waker>>,
    serial: Cell<u64>,
    armed: RefCell<Option<(Rc<Timeout>, OpId)>>,
}

thread_local! {
    static CURRENT: RefCell<Option<Rc<Timers>>> = const { RefCell::new(None) };
}

impl Timers {
    pub(super) fn set_current(timers: Option<Rc<Timers>>) {
        CURRENT.set(timers);
    }

    fn earliest(&self) -> Option<u64> {
        self.waiting.borrow().first_key_value().map(|((deadline, _), _)| *deadline)
    }

    /// Returns whether the ring will wake the core no later than the earliest deadline.
    pub(super) fn is_armed(&self) -> bool {
        let covers = |earliest, timeout: &Timeout| !timeout.is_done.get() && timeout.deadline <= earliest;
        self.earliest().is_none_or(|earliest| self.armed.borrow().as_ref().is_some_and(|(t, _)| covers(earliest, t)))
    }

    /// Submits a timeout for the earliest deadline, unless the timeout in flight expires no later.
    pub(super) fn arm(&self, ring: &Ring) {
        let Some(deadline) = self.earliest().filter(|_| !self.is_armed()) else { return };
        let timespec = Timespec::from(Duration::from_nanos(deadline.min(i64::MAX as u64)));
        let timeout = Rc::new(Timeout { deadline, timespec, is_done: Cell::new(false) });
        let entry = opcode::Timeout::new(&raw const timeout.timespec).flags(TimeoutFlags::ABS).build();
        // SAFETY: the handler owns the timespec and never changes it.
        let op = unsafe { ring.start(Rc::clone(&timeout) as Rc<dyn Handler>, 0, entry) };
        if let Some((later, op)) = self.armed.replace(Some((timeout, op)))
            && !later.is_done.get()
        {
            ring.cancel(op);
        }
    }

    /// Wakes the timers whose deadline has passed.
    pub(super) fn fire(&self, now: u64) {
        while self.earliest().is_some_and(|deadline| deadline <= now) {
            let (_, waker) = self.waiting.borrow_mut().pop_first().expect("seen above");
            waker.wake();
        }
    }
}

/// The operation that ends the core's sleep.
struct Timeout {
    deadline: u64,
    timespec: Timespec,
    is_done: Cell<bool>,
}

impl Handler for Timeout {
    fn complete(self: Rc<Self>, _ring: &Ring, _completion: Completion) {
        self.is_done.set(true);
    }
}

/// A future that resolves once its deadline has passed.
pub(crate) struct Timer {
    deadline: u64,
    registered: Option<(Rc<Timers>, Key)>,
}

impl Timer {
    /// `deadline` is in nanoseconds of `CLOCK_MONOTONIC`.
    pub(crate) fn at(deadline: u64) -> Timer {
        Timer { deadline, registered: None }
    }
}

impl Future for Timer {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        if let Some((timers, key)) = &self.registered {
            return match timers.waiting.borrow_mut().get_mut(key) {
                Some(waker) => {
                    waker.clone_from(cx.waker());
                    Poll::Pending
                }
                None => Poll::Ready(()),
            };
        }
        if monotonic_nanos() >= self.deadline {
            return Poll::Ready(());
        }
        let timers = CURRENT.with_borrow(Option::clone).expect("called on an io_uring core");
        let key = (self.deadline, timers.serial.replace(timers.serial.get() + 1));
        timers.waiting.borrow_mut().insert(key, cx.waker().clone());
        self.registered = Some((timers, key));
        Poll::Pending
    }
}

impl Drop for Timer {
    fn drop(&mut self) {
        if let Some((timers, key)) = &self.registered {
            let waker = timers.waiting.borrow_mut().remove(key);
            drop(waker);
        }
    }
}
