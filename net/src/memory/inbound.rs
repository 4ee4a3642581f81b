//! Memory accounting for requests, and the queue of streams that wait for the inbound quota.
//!
//! *Releasing the window* returns HTTP/2 flow-control credit, so that the client can send more.

use super::{ConnectionMemory, CoreMemory, push_waker};
use crate::metrics::{add, sub};
use h2::FlowControl;
use std::cell::RefCell;
use std::rc::Rc;
use std::task::{Context, Waker};

/// A stream's entry in the core's wait queue.
pub(super) struct Waiter {
    pub(super) waker: RefCell<Option<Waker>>,
}

/// A stream's position in the core's wait queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum QueuePosition {
    NotQueued,
    Queued,
    /// First in the queue. The stream may exceed the quotas until its message is complete.
    Head,
}

/// The memory charged to one stream's requests.
pub(crate) struct InboundCharge {
    memory: Rc<ConnectionMemory>,
    bytes: u64,
    unreleased_window_bytes: usize,
    waiter: Option<Rc<Waiter>>,
}

impl InboundCharge {
    pub(crate) fn new(memory: &Rc<ConnectionMemory>) -> InboundCharge {
        InboundCharge { memory: Rc::clone(memory), bytes: 0, unreleased_window_bytes: 0, waiter: None }
    }

    /// Charges received bytes, and records that their flow-control window must be released.
    pub(crate) fn record_received(&mut self, bytes: usize) {
        self.charge(bytes);
        self.unreleased_window_bytes += bytes;
        add(&self.memory.received, bytes as u64);
    }

    fn charge(&mut self, bytes: usize) {
        self.bytes += bytes as u64;
        add(&self.memory.inbound, bytes as u64);
        add(&self.memory.core.metrics.inbound_bytes, bytes as u64);
    }

    /// Releases the window for received bytes if the quotas allow it. Otherwise a stream in the middle of a message
    /// joins the wait queue, whose head may exceed the quotas. A stream between messages is woken when memory is freed.
    pub(crate) fn release(&mut self, flow: &mut FlowControl, is_inside_message: bool, cx: &mut Context<'_>) {
        if self.unreleased_window_bytes == 0 {
            return;
        }
        let mut is_allowed = self.memory.has_inbound_quota();
        if !is_allowed && is_inside_message {
            is_allowed = self.enqueue(cx);
        } else if !is_allowed {
            push_waker(&mut self.memory.core.inbound_waiters.borrow_mut(), cx.waker());
        }
        if is_allowed {
            self.release_now(flow);
        }
    }

    /// Releases the window for received bytes regardless of the quotas.
    pub(crate) fn release_now(&mut self, flow: &mut FlowControl) {
        if self.unreleased_window_bytes > 0 {
            // An error means that the stream is closed, and its window no longer matters.
            let _ = flow.release_capacity(std::mem::take(&mut self.unreleased_window_bytes));
        }
    }

    /// Charges a message's decompressed size, if it fits the quotas or the stream heads the wait queue. Otherwise the
    /// stream stays queued, and the result is `false`.
    pub(crate) fn reserve(&mut self, bytes: usize, cx: &mut Context<'_>) -> bool {
        let is_allowed = self.memory.has_inbound_quota_for(bytes as u64) || self.enqueue(cx);
        if is_allowed {
            self.charge(bytes);
            self.finish_message();
        }
        is_allowed
    }

    /// Joins the wait queue if necessary. Returns whether the stream is at its head.
    pub(super) fn enqueue(&mut self, cx: &mut Context<'_>) -> bool {
        let core = &self.memory.core;
        let waiter = self.waiter.get_or_insert_with(|| {
            let waiter = Rc::new(Waiter { waker: RefCell::default() });
            core.queue.borrow_mut().push_back(Rc::clone(&waiter));
            waiter
        });
        *waiter.waker.borrow_mut() = Some(cx.waker().clone());
        core.is_head(waiter)
    }

    pub(crate) fn has_unreleased_window(&self) -> bool {
        self.unreleased_window_bytes > 0
    }

    pub(crate) fn queue_position(&self) -> QueuePosition {
        match &self.waiter {
            None => QueuePosition::NotQueued,
            Some(waiter) if self.memory.core.is_head(waiter) => QueuePosition::Head,
            Some(_) => QueuePosition::Queued,
        }
    }

    /// Leaves the wait queue after a complete message. The head of the queue stays until the handler has consumed its
    /// message; otherwise the queued streams would exceed the quotas one after another, without freeing any memory.
    pub(crate) fn finish_message(&mut self) {
        if self.queue_position() == QueuePosition::Queued {
            self.dequeue();
        }
    }

    /// Frees the charge for the consumed messages.
    pub(crate) fn discharge(&mut self) {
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
        self.dequeue();
    }

    fn dequeue(&mut self) {
        if let Some(waiter) = self.waiter.take() {
            self.memory.core.dequeue(&waiter);
        }
    }
}

impl Drop for InboundCharge {
    fn drop(&mut self) {
        self.discharge();
    }
}

/// A charge against the core's inbound quota, for the body of a plain HTTP request or large headers.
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
