//! Cross-thread wake-ups on glommio and epoll. The wakers of the io_uring backend and the simulator are safe on any
//! thread, so [`RemoteWaker`] passes them through.
//!
//! A runtime's waker must not leave its thread. glommio 0.9 releases a task reference from a foreign thread in two
//! steps (decrement to zero, then queue the task again), and a task that finishes in between is freed while in use.
//! Other threads therefore hold a [`Slot`], which owns no runtime state. Waking a slot pushes it onto its core's
//! lock-free list. One task per core, the dispatcher, drains the list and wakes the tasks locally. Only a push onto an
//! empty list wakes the dispatcher, so a burst of wake-ups costs one.

use std::cell::{RefCell, UnsafeCell};
use std::future::poll_fn;
use std::ptr;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, AtomicPtr, Ordering, fence};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, Wake, Waker};

use crate::types::metrics::add;
use crate::types::{CoreMetrics, LocalFuture};

thread_local! {
    /// The queue of this thread's core, if its backend needs one.
    static CURRENT: RefCell<Option<Arc<RemoteQueue>>> = const { RefCell::new(None) };
}

fn with_current<T>(read: impl FnOnce(&Arc<RemoteQueue>) -> T) -> Option<T> {
    CURRENT.try_with(|queue| queue.borrow().as_ref().map(read)).ok().flatten()
}

/// Runs `main` alongside this thread's dispatcher. `spawn` starts the dispatcher task, and `yield_now` lets it run.
pub(crate) async fn with_dispatcher<T>(
    metrics: Rc<CoreMetrics>,
    spawn: impl FnOnce(LocalFuture<()>),
    yield_now: impl AsyncFn(),
    main: impl Future<Output = T>,
) -> T {
    let queue = Arc::new(RemoteQueue::default());
    CURRENT.set(Some(Arc::clone(&queue)));
    let running = Rc::new(());
    let (dispatched, token) = (Arc::clone(&queue), Rc::clone(&running));
    spawn(Box::pin(async move {
        poll_fn(|cx| dispatched.poll_dispatch(cx, &metrics)).await;
        drop(token);
    }));
    while !queue.is_open() {
        yield_now().await;
    }
    let output = main.await;
    queue.close();
    while Rc::strong_count(&running) > 1 {
        yield_now().await;
    }
    output
}

/// The list of woken slots that a core's dispatcher drains.
#[derive(Debug, Default)]
struct RemoteQueue {
    /// Newest first; each entry is an `Arc<Slot>` turned into a pointer.
    head: AtomicPtr<Slot>,
    /// The dispatcher's waker, the only runtime waker that other threads call. The core's thread removes it before the
    /// runtime shuts down.
    dispatcher: Mutex<Option<Waker>>,
    closed: AtomicBool,
}

/// Holds one runtime waker, which only the owning core's thread accesses.
#[derive(Debug)]
struct Slot {
    owner: Arc<RemoteQueue>,
    queued: AtomicBool,
    next: AtomicPtr<Slot>,
    waker: UnsafeCell<Option<Waker>>,
}

// SAFETY: only the owner's thread accesses `waker`, which `is_on_owner_thread` checks before each access. All other
// fields are atomic, and `Waker` is `Send` and `Sync`.
unsafe impl Sync for Slot {}
// SAFETY: as above.
unsafe impl Send for Slot {}

impl Slot {
    /// Replaces the runtime waker. Must be called on the owner's thread.
    fn swap(&self, waker: Option<Waker>) -> Option<Waker> {
        assert!(self.is_on_owner_thread());
        // SAFETY: only the owner's thread calls this, and no reference into the cell outlives the statement.
        unsafe { std::mem::replace(&mut *self.waker.get(), waker) }
    }

    fn is_on_owner_thread(&self) -> bool {
        with_current(|queue| Arc::ptr_eq(queue, &self.owner)).unwrap_or(false)
    }

    /// Releases the runtime waker. From another thread, this queues the slot for the dispatcher.
    fn clear(self: &Arc<Slot>) {
        if self.is_on_owner_thread() {
            drop(self.swap(None));
        } else {
            self.wake_by_ref();
        }
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        // A task that outlived its core left its waker in the slot. Leak it rather than drop it on a foreign thread.
        if let Some(waker) = self.waker.get_mut().take()
            && !self.is_on_owner_thread()
        {
            std::mem::forget(waker);
        }
    }
}

impl Wake for Slot {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if self.is_on_owner_thread() {
            if let Some(waker) = self.swap(None) {
                waker.wake();
            }
        } else if !self.queued.swap(true, Ordering::AcqRel) {
            self.owner.push(Arc::clone(self));
        }
    }
}

impl RemoteQueue {
    fn push(&self, slot: Arc<Slot>) {
        if self.closed.load(Ordering::Acquire) {
            return;
        }
        let slot = Arc::into_raw(slot).cast_mut();
        let mut head = self.head.load(Ordering::Relaxed);
        loop {
            // SAFETY: the list owns one reference of `slot`, so it is alive.
            unsafe { (*slot).next.store(head, Ordering::Relaxed) };
            match self.head.compare_exchange_weak(head, slot, Ordering::AcqRel, Ordering::Relaxed) {
                Ok(_) => break,
                Err(newer) => head = newer,
            }
        }
        if head.is_null()
            && let Some(dispatcher) = &*self.lock()
        {
            dispatcher.wake_by_ref();
        }
        fence(Ordering::SeqCst);
        if self.closed.load(Ordering::Relaxed) {
            // The queue was closed during the push. Drain it to break the reference cycle between queue and slots.
            drop(self.take_all());
        }
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Option<Waker>> {
        self.dispatcher.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes the woken slots, oldest first.
    fn take_all(&self) -> Vec<Arc<Slot>> {
        let mut node = self.head.swap(ptr::null_mut(), Ordering::AcqRel);
        let mut slots = Vec::new();
        while !node.is_null() {
            // SAFETY: the pointer came from `Arc::into_raw` in `push`, and the swap gave this thread the whole list.
            let slot = unsafe { Arc::from_raw(node) };
            node = slot.next.load(Ordering::Relaxed);
            slots.push(slot);
        }
        slots.reverse();
        slots
    }

    /// Returns whether the dispatcher has registered its waker.
    fn is_open(&self) -> bool {
        self.lock().is_some()
    }

    /// Runs one pass of the dispatcher on the owner's thread. Returns `Ready` once the queue is closed.
    fn poll_dispatch(&self, cx: &mut Context<'_>, metrics: &CoreMetrics) -> Poll<()> {
        if self.closed.load(Ordering::Acquire) {
            return Poll::Ready(());
        }
        {
            let mut dispatcher = self.lock();
            if !dispatcher.as_ref().is_some_and(|waker| waker.will_wake(cx.waker())) {
                *dispatcher = Some(cx.waker().clone());
            }
        }
        add(&metrics.remote_wakes_total, self.dispatch());
        Poll::Pending
    }

    /// Returns the number of woken slots.
    fn dispatch(&self) -> u64 {
        let slots = self.take_all();
        let count = slots.len() as u64;
        for slot in slots {
            // A swap, not a store: it acquires the writes of any thread that found the slot already queued. It also
            // orders the task's next reads after the reset, so a later writer queues the slot again.
            slot.queued.swap(false, Ordering::AcqRel);
            if let Some(waker) = slot.swap(None) {
                waker.wake();
            }
        }
        count
    }

    /// Stops the dispatcher. Must be called on the owner's thread, when no task of the core is waiting.
    fn close(&self) {
        self.closed.store(true, Ordering::Release);
        fence(Ordering::SeqCst);
        let dispatcher = self.lock().take();
        self.dispatch();
        if let Some(dispatcher) = dispatcher {
            dispatcher.wake();
        }
    }
}

impl Drop for RemoteQueue {
    fn drop(&mut self) {
        drop(self.take_all());
    }
}

/// Lets other threads wake one future. Store it in the future: dropping it releases the runtime waker.
#[derive(Debug, Default)]
pub(crate) struct RemoteWaker {
    slot: Option<Arc<Slot>>,
    /// Whether `waker` has stored a runtime waker in the slot since the last `clear`.
    armed: bool,
}

impl RemoteWaker {
    /// Returns a waker for the current task that may be woken, cloned and dropped on any thread.
    pub(crate) fn waker(&mut self, cx: &Context<'_>) -> Waker {
        let Some(owner) = with_current(Arc::clone) else {
            // On an io_uring core, in the simulator or on a plain thread, the waker is already safe on any thread.
            return cx.waker().clone();
        };
        if self.slot.as_ref().is_some_and(|slot| !Arc::ptr_eq(&slot.owner, &owner)) {
            self.clear();
            self.slot = None;
        }
        let slot = match self.slot.take() {
            Some(slot) => slot,
            None => Arc::new(Slot {
                owner,
                queued: AtomicBool::new(false),
                next: AtomicPtr::new(ptr::null_mut()),
                waker: UnsafeCell::new(None),
            }),
        };
        slot.swap(Some(cx.waker().clone()));
        self.armed = true;
        self.slot = Some(Arc::clone(&slot));
        Waker::from(slot)
    }

    /// Releases the runtime waker. The `RemoteWaker` can be used again.
    pub(crate) fn clear(&mut self) {
        if std::mem::take(&mut self.armed)
            && let Some(slot) = &self.slot
        {
            slot.clear();
        }
    }
}

impl Drop for RemoteWaker {
    fn drop(&mut self) {
        self.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{IoChoice, preflight, run_one};

    /// A slot owns its queue, and the queue owns its queued slots. A slot pushed during shutdown could leak both.
    #[test]
    fn wakes_during_core_shutdown_leak_nothing() {
        for io in [IoChoice::Epoll, IoChoice::Glommio] {
            if preflight(io, None).is_err() {
                continue;
            }
            for _ in 0..100 {
                let stop = Arc::new(AtomicBool::new(false));
                let stopped = Arc::clone(&stop);
                let (queue, threads) = run_one(io, move || async move {
                    let mut remote_waker = RemoteWaker::default();
                    let waker = poll_fn(|cx| Poll::Ready(remote_waker.waker(cx))).await;
                    let thread = || {
                        let (waker, stop) = (waker.clone(), Arc::clone(&stopped));
                        std::thread::spawn(move || {
                            while !stop.load(Ordering::Relaxed) {
                                waker.wake_by_ref();
                            }
                        })
                    };
                    let threads = [thread(), thread()];
                    crate::yield_now().await;
                    (with_current(Arc::downgrade).expect("a dispatcher runs"), threads)
                });
                stop.store(true, Ordering::Relaxed);
                for thread in threads {
                    thread.join().expect("no panic");
                }
                assert_eq!(queue.strong_count(), 0);
            }
        }
    }
}
