//! Latches serialize read-modify-write commands per key. They are per core, in memory and FIFO. Keys are hashed, so two
//! keys may share a latch, which only causes an extra wait.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use futures_channel::oneshot;

/// Latches that a command acquires before it yields.
const LATCHES_PER_SLICE: usize = 2048;

/// The latches of one core.
#[derive(Default)]
pub struct Latches {
    held: RefCell<BTreeMap<u64, VecDeque<oneshot::Sender<()>>>>,
}

/// A set of acquired latches, released on drop.
pub struct LatchGuard {
    latches: Rc<Latches>,
    slots: Vec<u64>,
    waiting: Option<(u64, oneshot::Receiver<()>)>,
}

impl Latches {
    /// Acquires the latches of `keys`. All callers acquire them in the same order, which prevents deadlocks.
    pub async fn lock<'a>(self: &Rc<Self>, keys: impl IntoIterator<Item = &'a [u8]>) -> LatchGuard {
        let mut slots: Vec<u64> = keys.into_iter().map(|key| base::hash::fold_bytes(0, key)).collect();
        slots.sort_unstable();
        slots.dedup();
        let mut guard = LatchGuard { latches: self.clone(), slots: Vec::with_capacity(slots.len()), waiting: None };
        for slot in slots {
            let grant = {
                let mut held = self.held.borrow_mut();
                match held.get_mut(&slot) {
                    None => {
                        held.insert(slot, VecDeque::new());
                        None
                    }
                    Some(waiting) => {
                        let (sender, receiver) = oneshot::channel();
                        waiting.push_back(sender);
                        Some(receiver)
                    }
                }
            };
            if let Some(grant) = grant {
                let (_, grant) = guard.waiting.insert((slot, grant));
                // The sender stays in the queue until the latch is granted.
                let _ = grant.await;
                guard.waiting = None;
            }
            guard.slots.push(slot);
            if guard.slots.len().is_multiple_of(LATCHES_PER_SLICE) {
                executor::yield_now().await;
            }
        }
        guard
    }
}

impl Drop for LatchGuard {
    fn drop(&mut self) {
        // Dropped while waiting: the latch may have just been granted.
        if let Some((slot, mut grant)) = self.waiting.take()
            && let Ok(Some(())) = grant.try_recv()
        {
            self.slots.push(slot);
        }
        let mut held = self.latches.held.borrow_mut();
        for slot in &self.slots {
            let Some(waiting) = held.get_mut(slot) else { continue };
            let mut granted = false;
            while let Some(next) = waiting.pop_front() {
                // Skip waiters that were cancelled.
                if next.send(()).is_ok() {
                    granted = true;
                    break;
                }
            }
            if !granted {
                held.remove(slot);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt as _;

    #[test]
    fn waiters_are_served_in_order_and_cancelled_ones_are_skipped() {
        let latches = Rc::new(Latches::default());
        let first = latches.lock([b"k".as_slice(), b"l"]).now_or_never().expect("free");
        let mut second = Box::pin(latches.lock([b"k".as_slice()]));
        let mut third = Box::pin(latches.lock([b"k".as_slice()]));
        assert!((&mut second).now_or_never().is_none());
        assert!((&mut third).now_or_never().is_none());
        drop(second);
        let mut fourth = Box::pin(latches.lock([b"k".as_slice()]));
        assert!((&mut fourth).now_or_never().is_none());
        drop(first);
        // The third waiter is dropped after the latch was granted to it.
        drop(third);
        let third = fourth.now_or_never().expect("the latch is granted");
        assert!(latches.lock([b"l".as_slice()]).now_or_never().is_some(), "l was released");
        drop(third);
        assert!(latches.held.borrow().is_empty());
    }
}
