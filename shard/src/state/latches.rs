//! Latches serialize read-modify-write commands per key. They are per core, in memory and FIFO. Keys are hashed, so two
//! keys may share a latch, which only causes an extra wait.

use std::cell::RefCell;
use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::rc::Rc;

use foldhash::fast::FixedState;
use futures_channel::oneshot;

/// Latches that a command releases before it yields.
pub const LATCHES_PER_SLICE: usize = 2048;

/// The first latches in a table that has just grown each cost a page fault, so acquiring needs shorter slices.
const ACQUIRED_PER_SLICE: usize = 256;

/// The latches of one core.
#[derive(Default)]
pub struct Latches {
    held: RefCell<HashMap<u64, Waiters, FixedState>>,
}

/// The commands that wait for one latch, each with its size.
#[derive(Default)]
struct Waiters {
    queue: VecDeque<(oneshot::Sender<()>, u64)>,
    bytes: u64,
}

impl Waiters {
    /// Passes the latch to the first waiter that was not cancelled. Returns whether there was one.
    fn pass_on(&mut self) -> bool {
        std::iter::from_fn(|| self.queue.pop_front()).any(|(next, bytes)| {
            self.bytes -= bytes;
            next.send(()).is_ok()
        })
    }
}

/// The latches of some keys. All callers acquire them in the same order, which prevents deadlocks.
#[derive(Default)]
pub struct LatchSet(Vec<u64>);

impl LatchSet {
    /// Hashes and sorts `keys`.
    pub fn of(keys: impl IntoIterator<Item = impl AsRef<[u8]>>) -> LatchSet {
        let mut slots: Vec<u64> = keys.into_iter().map(|key| base::hash::fold_bytes(0, key.as_ref())).collect();
        slots.sort_unstable();
        slots.dedup();
        LatchSet(slots)
    }
}

/// A set of acquired latches, released on drop.
pub struct LatchGuard {
    latches: Rc<Latches>,
    slots: Vec<u64>,
    waiting: Option<(u64, oneshot::Receiver<()>)>,
}

impl Latches {
    /// Returns whether no latch is held.
    pub fn is_empty(&self) -> bool {
        self.held.borrow().is_empty()
    }

    /// Acquires the latches of `keys`.
    pub async fn lock<'a>(self: &Rc<Self>, keys: impl IntoIterator<Item = &'a [u8]>) -> LatchGuard {
        self.acquire(LatchSet::of(keys)).await
    }

    /// Acquires a set of latches.
    pub async fn acquire(self: &Rc<Self>, set: LatchSet) -> LatchGuard {
        self.acquire_for(set, 0, u64::MAX).await.expect("there is no limit")
    }

    /// Acquires a set of latches for a command of `bytes`. Fails instead of waiting behind more than `queue_bytes_max`.
    pub async fn acquire_for(
        self: &Rc<Self>,
        LatchSet(slots): LatchSet,
        bytes: u64,
        queue_bytes_max: u64,
    ) -> Option<LatchGuard> {
        // Growing in steps would rehash the latches that this call has acquired.
        self.held.borrow_mut().reserve(slots.len());
        let is_large = slots.len() > LATCHES_PER_SLICE;
        let mut guard = LatchGuard { latches: self.clone(), slots: Vec::with_capacity(slots.len()), waiting: None };
        for slot in slots {
            let grant = {
                let mut held = self.held.borrow_mut();
                match held.get_mut(&slot) {
                    None => {
                        held.insert(slot, Waiters::default());
                        None
                    }
                    Some(waiting) if waiting.bytes > queue_bytes_max => return None,
                    Some(waiting) => {
                        let (sender, receiver) = oneshot::channel();
                        waiting.queue.push_back((sender, bytes));
                        waiting.bytes += bytes;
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
            if guard.slots.len().is_multiple_of(ACQUIRED_PER_SLICE) && is_large {
                executor::yield_now().await;
            }
        }
        Some(guard)
    }

    fn release(&self, slots: &[u64]) {
        let mut held = self.held.borrow_mut();
        for slot in slots {
            let Entry::Occupied(mut waiting) = held.entry(*slot) else { continue };
            if !waiting.get_mut().pass_on() {
                waiting.remove();
            }
        }
        if held.is_empty() {
            held.shrink_to(LATCHES_PER_SLICE);
        }
    }
}

impl LatchGuard {
    /// Like a drop, but yields between slices of many latches.
    pub async fn release(mut self) {
        while self.slots.len() > LATCHES_PER_SLICE {
            self.latches.release(&self.slots.split_off(self.slots.len() - LATCHES_PER_SLICE));
            executor::yield_now().await;
        }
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
        self.latches.release(&self.slots);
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

    #[test]
    fn a_cancelled_release_frees_the_remaining_latches() {
        executor::run_one(executor::IoChoice::Epoll, async || {
            let latches = Rc::new(Latches::default());
            let guard = latches.acquire(LatchSet::of((0..3 * LATCHES_PER_SLICE).map(usize::to_be_bytes))).await;
            let mut release = Box::pin(guard.release());
            assert!(release.as_mut().now_or_never().is_none());
            assert_eq!(latches.held.borrow().len(), 2 * LATCHES_PER_SLICE);
            drop(release);
            assert!(latches.is_empty());
        });
    }

    #[test]
    fn a_full_queue_refuses_a_command_and_frees_its_other_latches() {
        use futures_util::FutureExt as _;

        let latches = Rc::new(Latches::default());
        let acquire = |keys: &[&str]| Box::pin(latches.acquire_for(LatchSet::of(keys), 60, 100));
        let first = acquire(&["hot"]).now_or_never().expect("a free latch");
        let mut waiting = [(); 2].map(|()| acquire(&["hot"]));
        assert!(waiting.iter_mut().all(|waiter| waiter.now_or_never().is_none()));
        assert!(matches!(acquire(&["a", "b", "hot", "c"]).now_or_never(), Some(None)));
        assert!(matches!(acquire(&["a", "b", "c"]).now_or_never(), Some(Some(_))));
        drop(first);
        assert!(acquire(&["hot"]).now_or_never().is_none(), "it waits again");
    }
}
