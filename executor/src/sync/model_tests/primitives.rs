//! Models of the queues and the waker, which loom cannot see into.

use std::collections::VecDeque;
use std::sync::atomic::Ordering::{AcqRel, Acquire};
use std::task::Waker;

pub(super) use loom::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, fence};
pub(super) use loom::sync::{Mutex, MutexGuard};

/// Loom sees only the length, of which a load may be stale. One of its locks would order all accesses, and thus hide a
/// missing fence. It switches threads only before its own operations, so the items change together with the length.
pub(super) struct ArrayQueue<T> {
    len: AtomicUsize,
    capacity: usize,
    items: std::sync::Mutex<VecDeque<T>>,
}

impl<T> ArrayQueue<T> {
    pub(super) fn new(capacity: usize) -> ArrayQueue<T> {
        ArrayQueue { len: AtomicUsize::new(0), capacity, items: Default::default() }
    }

    pub(super) fn push(&self, item: T) -> Result<(), T> {
        if self.len.try_update(AcqRel, Acquire, |len| (len < self.capacity).then_some(len + 1)).is_err() {
            return Err(item);
        }
        self.items.lock().expect("no panic").push_back(item);
        Ok(())
    }

    pub(super) fn pop(&self) -> Option<T> {
        self.len.try_update(AcqRel, Acquire, |len| len.checked_sub(1)).ok()?;
        self.items.lock().expect("no panic").pop_front()
    }

    pub(super) fn len(&self) -> usize {
        self.len.load(Acquire)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub(super) fn is_full(&self) -> bool {
        self.len() == self.capacity
    }

    pub(super) fn capacity(&self) -> usize {
        self.capacity
    }
}

#[derive(derive_more::Deref)]
pub(super) struct SegQueue<T>(ArrayQueue<T>);

impl<T> Default for SegQueue<T> {
    fn default() -> SegQueue<T> {
        SegQueue(ArrayQueue::new(usize::MAX))
    }
}

impl<T> SegQueue<T> {
    pub(super) fn push(&self, item: T) {
        assert!(self.0.push(item).is_ok());
    }
}

pub(super) struct AtomicWaker(Mutex<Option<Waker>>);

impl AtomicWaker {
    pub(super) fn new() -> AtomicWaker {
        AtomicWaker(Mutex::new(None))
    }

    pub(super) fn register(&self, waker: &Waker) {
        *self.0.lock().expect("no panic") = Some(waker.clone());
    }

    pub(super) fn take(&self) -> Option<Waker> {
        self.0.lock().expect("no panic").take()
    }

    pub(super) fn wake(&self) {
        self.take().into_iter().for_each(Waker::wake);
    }
}
