//! The calls of one connection, stored in reusable slots with their wakers.

use super::waker::{ConnectionWaker, SlotWaker};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

struct Slot<C> {
    call: Option<C>,
    wake: Arc<SlotWaker>,
    waker: Waker,
}

/// A set of futures that a connection's task polls in the order in which they are woken.
///
/// A call that reuses a slot allocates nothing.
pub(crate) struct CallSet<C> {
    connection_waker: Arc<ConnectionWaker>,
    slots: Vec<Slot<C>>,
    free: Vec<u32>,
}

impl<C> CallSet<C> {
    pub(crate) fn new(connection_waker: Arc<ConnectionWaker>) -> CallSet<C> {
        CallSet { connection_waker, slots: Vec::new(), free: Vec::new() }
    }

    /// Returns the number of open calls.
    pub(crate) fn len(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    /// Adds a call and polls it for the first time.
    pub(crate) fn insert(&mut self, call: C, poll: impl FnOnce(&mut C, &mut Context<'_>) -> Poll<()>) {
        let index = self.free.pop().unwrap_or_else(|| {
            let index = u32::try_from(self.slots.len()).expect("streams are limited below 2^32");
            let wake = SlotWaker::new(&self.connection_waker, index);
            let waker = Waker::from(Arc::clone(&wake));
            self.slots.push(Slot { call: None, wake, waker });
            index
        });
        self.slots[index as usize].call = Some(call);
        self.poll(index, poll);
    }

    /// Polls at most `limit` woken calls. Returns how many it polled.
    pub(crate) fn poll_ready(
        &mut self,
        limit: usize,
        mut poll: impl FnMut(&mut C, &mut Context<'_>) -> Poll<()>,
    ) -> usize {
        let mut polled = 0;
        while polled < limit
            && let Some(index) = self.connection_waker.pop_ready()
        {
            polled += 1;
            self.poll(index, &mut poll);
        }
        polled
    }

    pub(crate) fn wake_all(&self) {
        self.slots.iter().filter(|slot| slot.call.is_some()).for_each(|slot| slot.waker.wake_by_ref());
    }

    /// Calls `visit` on every call, and removes those for which it returns `Ready`.
    pub(crate) fn sweep(&mut self, mut visit: impl FnMut(&mut C) -> Poll<()>) {
        for index in 0..self.slots.len() as u32 {
            let slot = &mut self.slots[index as usize];
            if let Some(call) = &mut slot.call
                && visit(call).is_ready()
            {
                slot.call = None;
                self.free.push(index);
            }
        }
    }

    fn poll(&mut self, index: u32, poll: impl FnOnce(&mut C, &mut Context<'_>) -> Poll<()>) {
        let slot = &mut self.slots[index as usize];
        slot.wake.rearm();
        // A waker may outlive its call. It then finds an empty slot, or wakes the next call spuriously.
        let Some(call) = &mut slot.call else { return };
        if poll(call, &mut Context::from_waker(&slot.waker)).is_ready() {
            slot.call = None;
            self.free.push(index);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_are_reused_and_stale_wakers_are_harmless() {
        let mut calls: CallSet<u32> = CallSet::new(Arc::default());
        let mut stale = None;
        calls.insert(1, |_, cx| {
            stale = Some(cx.waker().clone());
            Poll::Ready(())
        });
        assert_eq!(calls.len(), 0);
        calls.insert(2, |_, _| Poll::Pending);
        assert_eq!((calls.len(), calls.slots.len()), (1, 1));
        stale.expect("set by the first call").wake();
        let mut seen = Vec::new();
        let polled = calls.poll_ready(10, |call, _| {
            seen.push(*call);
            Poll::Pending
        });
        assert_eq!((polled, seen), (1, vec![2]));
    }

    #[test]
    fn a_call_that_wakes_itself_is_polled_up_to_the_limit() {
        let mut calls: CallSet<u32> = CallSet::new(Arc::default());
        let poll = |call: &mut u32, cx: &mut Context<'_>| {
            *call += 1;
            cx.waker().wake_by_ref();
            Poll::Pending
        };
        calls.insert(0, poll);
        assert_eq!(calls.poll_ready(5, poll), 5);
        calls.sweep(|call| {
            assert_eq!(*call, 6);
            Poll::Ready(())
        });
        assert_eq!(calls.len(), 0);
        assert_eq!(calls.poll_ready(5, poll), 1, "the waker of a finished call");
        assert_eq!(calls.poll_ready(5, poll), 0);
    }
}
