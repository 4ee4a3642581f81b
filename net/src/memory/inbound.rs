//! Memory accounting for requests, and the queue of streams that wait for the inbound quota.

use super::{ConnectionMemory, CoreMemory, push_waker};
use crate::metrics::{add, sub};
use h2::FlowControl;
use std::cell::RefCell;
use std::rc::Rc;
use std::task::{Context, Waker};

/// A stream's entry in the core's wait queue.
//RENAME Place Waiter
pub(super) struct Place {
    pub(super) waker: RefCell<Option<Waker>>,
}

/// A stream's position in the core's wait queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
//RENAME Line QueuePosition
pub(crate) enum Line {
    //RENAME No NotQueued
    No,
    //RENAME Waits Queued
    Waits,
    /// First in the queue. The stream may exceed the quotas until its message is complete.
    Head,
}

/// The memory charged to one stream's requests.
pub(crate) struct InboundCharge {
    memory: Rc<ConnectionMemory>,
    bytes: u64,
    //RENAME owed unreleased
    owed: usize,
    //RENAME place waiter
    place: Option<Rc<Place>>,
}

impl InboundCharge {
    pub(crate) fn new(memory: &Rc<ConnectionMemory>) -> InboundCharge {
        InboundCharge { memory: Rc::clone(memory), bytes: 0, owed: 0, place: None }
    }

    /// Charges received bytes, and records that their flow-control window must be released.
    //RENAME arrived record_received
    pub(crate) fn arrived(&mut self, bytes: usize) {
        self.take(bytes);
        self.owed += bytes;
    }

    //RENAME take charge
    fn take(&mut self, bytes: usize) {
        self.bytes += bytes as u64;
        add(&self.memory.inbound, bytes as u64);
        add(&self.memory.core.metrics.inbound_bytes, bytes as u64);
    }

    /// Releases the window for received bytes if the quotas allow it. Otherwise a stream in the middle of a message
    /// joins the wait queue, whose head may exceed the quotas. A stream between messages is woken when memory is freed.
    pub(crate) fn release(&mut self, flow: &mut FlowControl, is_inside_message: bool, cx: &mut Context<'_>) {
        if self.owed == 0 {
            return;
        }
        let mut is_allowed = self.memory.has_inbound_room();
        if !is_allowed && is_inside_message {
            is_allowed = self.line_up(cx);
        } else if !is_allowed {
            push_waker(&mut self.memory.core.inbound_waiters.borrow_mut(), cx.waker());
        }
        if is_allowed {
            self.release_now(flow);
        }
    }

    /// Releases the window for received bytes regardless of the quotas.
    pub(crate) fn release_now(&mut self, flow: &mut FlowControl) {
        if self.owed > 0 {
            // An error means that the stream is closed, and its window no longer matters.
            let _ = flow.release_capacity(std::mem::take(&mut self.owed));
        }
    }

    /// Charges a message's decompressed size, if it fits the quotas or the stream heads the wait queue. Otherwise the
    /// stream stays queued, and the result is `false`.
    pub(crate) fn reserve(&mut self, bytes: usize, cx: &mut Context<'_>) -> bool {
        let is_allowed = self.memory.has_inbound_room_for(bytes as u64) || self.line_up(cx);
        if is_allowed {
            self.take(bytes);
            self.completed();
        }
        is_allowed
    }

    /// Joins the wait queue if necessary. Returns whether the stream is at its head.
    //RENAME line_up enqueue
    pub(super) fn line_up(&mut self, cx: &mut Context<'_>) -> bool {
        let core = &self.memory.core;
        let waiter = self.place.get_or_insert_with(|| {
            let waiter = Rc::new(Place { waker: RefCell::default() });
            core.queue.borrow_mut().push_back(Rc::clone(&waiter));
            waiter
        });
        *waiter.waker.borrow_mut() = Some(cx.waker().clone());
        core.is_head(waiter)
    }

    //RENAME is_owing has_unreleased_window
    pub(crate) fn is_owing(&self) -> bool {
        self.owed > 0
    }

    //RENAME line queue_position
    pub(crate) fn line(&self) -> Line {
        match &self.place {
            None => Line::No,
            Some(waiter) if self.memory.core.is_head(waiter) => Line::Head,
            Some(_) => Line::Waits,
        }
    }

    /// Leaves the wait queue after a complete message. The head stays until its message is consumed; otherwise every
    /// queued stream would exceed the quotas in turn.
    //RENAME completed finish_message
    pub(crate) fn completed(&mut self) {
        if self.line() == Line::Waits {
            self.leave();
        }
    }

    /// Frees the charge for the consumed messages.
    //RENAME settle discharge
    pub(crate) fn settle(&mut self) {
        let bytes = std::mem::take(&mut self.bytes);
        if bytes > 0 {
            sub(&self.memory.inbound, bytes);
            let core = &self.memory.core;
            sub(&core.metrics.inbound_bytes, bytes);
            // Other connections may wait only for the core's quota, so this connection's own usage does not matter.
            if core.metrics.inbound_bytes.get() <= core.inbound_max {
                core.wake_queue();
            }
        }
        self.leave();
    }

    //RENAME leave dequeue
    fn leave(&mut self) {
        if let Some(waiter) = self.place.take() {
            self.memory.core.leave(&waiter);
        }
    }
}

impl Drop for InboundCharge {
    fn drop(&mut self) {
        self.settle();
    }
}

/// A charge against the core's inbound quota, for an HTTP/1.1 body or large gRPC headers.
pub(crate) struct BodyCharge {
    core: Rc<CoreMemory>,
    bytes: u64,
}

impl BodyCharge {
    /// Returns `None` if `bytes` do not fit the core's quota. Zero bytes always fit.
    pub(crate) fn new(core: &Rc<CoreMemory>, bytes: usize) -> Option<BodyCharge> {
        let bytes = bytes as u64;
        if bytes > 0 && core.metrics.inbound_bytes.get() + bytes > core.inbound_max {
            return None;
        }
        add(&core.metrics.inbound_bytes, bytes);
        Some(BodyCharge { core: Rc::clone(core), bytes })
    }
}

impl Drop for BodyCharge {
    fn drop(&mut self) {
        sub(&self.core.metrics.inbound_bytes, self.bytes);
        self.core.wake_queue();
    }
}
