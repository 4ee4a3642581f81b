//! The memory of requests.
//!
//! A message is *admitted* once its whole declared length is charged. Until then its stream is not read, so HTTP/2's flow
//! control stops the client.

use super::{ConnectionMemory, CoreMemory};
use crate::metrics::{add, sub};
use base::quota::Charge;
use std::rc::Rc;
use std::task::{Context, Poll};

/// What a stream does with its connection's window.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WindowUse {
    None,
    /// It waits for admission, and may meanwhile keep this much of the window.
    Keeps(u64),
    /// It needs the window for the rest of an admitted message.
    Needs,
}

/// The memory of one stream's current message.
pub(crate) struct InboundCharge {
    memory: Rc<ConnectionMemory>,
    pub(crate) charge: Charge,
    window_use: WindowUse,
}

impl InboundCharge {
    pub(crate) fn new(memory: &Rc<ConnectionMemory>) -> InboundCharge {
        InboundCharge { memory: Rc::clone(memory), charge: Charge::new(&memory.inbound), window_use: WindowUse::None }
    }

    /// Waits until `bytes` are charged. The client can meanwhile send up to `unread_bytes_max` on this stream.
    #[inline]
    pub(crate) fn poll_admission(&mut self, bytes: u64, unread_bytes_max: u64, cx: &mut Context<'_>) -> Poll<()> {
        let admission = self.charge.poll_grow(bytes, cx);
        self.set_window_use(if admission.is_ready() { WindowUse::None } else { WindowUse::Keeps(unread_bytes_max) });
        admission
    }

    /// Returns whether the last [`poll_admission`](Self::poll_admission) was pending.
    pub(crate) fn is_waiting(&self) -> bool {
        matches!(self.window_use, WindowUse::Keeps(_))
    }

    /// Records whether the stream waits for the rest of an admitted message.
    #[inline]
    pub(crate) fn set_incomplete(&mut self, is_incomplete: bool) {
        self.set_window_use(if is_incomplete { WindowUse::Needs } else { WindowUse::None });
    }

    #[inline]
    fn set_window_use(&mut self, window_use: WindowUse) {
        if window_use != self.window_use {
            self.count(sub);
            self.window_use = window_use;
            self.count(add);
        }
    }

    fn count(&self, change: fn(&std::cell::Cell<u64>, u64)) {
        let window = &self.memory.window;
        match self.window_use {
            WindowUse::None => {}
            WindowUse::Keeps(bytes) => {
                change(&window.waiting_streams, 1);
                change(&window.waiting_bytes, bytes);
            }
            WindowUse::Needs => change(&window.incomplete_messages, 1),
        }
    }
}

impl Drop for InboundCharge {
    fn drop(&mut self) {
        self.set_window_use(WindowUse::None);
    }
}

/// A charge that cannot wait: that for the body of a plain HTTP request, or for large headers.
pub(crate) struct BodyCharge(#[expect(dead_code, reason = "kept for its drop")] Charge);

impl BodyCharge {
    /// Returns `None` if `bytes` do not fit the core's quota. Zero bytes always fit.
    pub(crate) fn new(core: &CoreMemory, bytes: usize) -> Option<BodyCharge> {
        (bytes as u64 <= core.inbound.free()).then(|| {
            let mut charge = Charge::new(&core.bodies);
            charge.set(bytes as u64);
            BodyCharge(charge)
        })
    }
}
