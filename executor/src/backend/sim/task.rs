//! Simulated tasks: a slab of futures and the ready queue.

use super::context::{self, Core};
use super::promise::{self, Completion};
use super::world::TraceKind;
use crate::types::future::OnOutput;
use crate::types::metrics::{add, decrement};
use crate::types::{Class, LocalFuture};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, Wake, Waker};

/// A slab slot and the generation of the task in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct TaskId {
    pub(super) slot: u32,
    pub(super) generation: u32,
}

/// A live task.
pub(super) struct Entry {
    /// `None` while the task is being polled.
    pub(super) future: Option<LocalFuture<()>>,
    pub(super) core: Rc<Core>,
    pub(super) class: Class,
    pub(super) cancelled: bool,
    wake: Arc<TaskWake>,
    waker: Waker,
    type_name: &'static str,
    /// The start of the busy-loop detector's current window.
    window_at: u64,
    /// The number of polls in that window.
    window_polls: u32,
}

/// The IDs of woken tasks, each at most once. The `Mutex` makes wakers `Send`, and is never contended.
#[derive(Default)]
pub(super) struct ReadyQueue(Mutex<Vec<TaskId>>);

impl ReadyQueue {
    pub(super) fn push(&self, id: TaskId) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).push(id);
    }

    /// Removes the ID at the index that `pick` chooses, given the queue's length.
    pub(super) fn take(&self, pick: impl FnOnce(u64) -> u64) -> Option<TaskId> {
        let mut ids = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if ids.is_empty() {
            return None;
        }
        let index = pick(ids.len() as u64) as usize;
        Some(ids.swap_remove(index))
    }
}

struct TaskWake {
    id: TaskId,
    queued: AtomicBool,
    ready: Arc<ReadyQueue>,
}

impl Wake for TaskWake {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if !self.queued.swap(true, Ordering::Relaxed) {
            self.ready.push(self.id);
        }
    }
}

#[derive(Default)]
struct Slot {
    generation: u32,
    entry: Option<Entry>,
}

/// All tasks of the world.
#[derive(Default)]
pub(super) struct Tasks {
    slots: Vec<Slot>,
    free: Vec<u32>,
}

/// A task that was taken out of the slab for one poll.
pub(super) struct Runnable {
    pub(super) future: LocalFuture<()>,
    pub(super) core: Rc<Core>,
    pub(super) waker: Waker,
    pub(super) class: Class,
    pub(super) cancelled: bool,
}

impl Tasks {
    fn add(
        &mut self,
        ready: &Arc<ReadyQueue>,
        core: &Rc<Core>,
        class: Class,
        type_name: &'static str,
        future: LocalFuture<()>,
    ) -> TaskId {
        let slot = self.free.pop().unwrap_or_else(|| {
            self.slots.push(Slot::default());
            (self.slots.len() - 1) as u32
        });
        let vacant = &mut self.slots[slot as usize];
        let id = TaskId { slot, generation: vacant.generation };
        let wake = Arc::new(TaskWake { id, queued: AtomicBool::new(true), ready: ready.clone() });
        vacant.entry = Some(Entry {
            future: Some(future),
            core: core.clone(),
            class,
            cancelled: false,
            waker: Waker::from(wake.clone()),
            wake,
            type_name,
            window_at: 0,
            window_polls: 0,
        });
        id
    }

    pub(super) fn get(&mut self, id: TaskId) -> Option<&mut Entry> {
        let slot = &mut self.slots[id.slot as usize];
        if slot.generation == id.generation { slot.entry.as_mut() } else { None }
    }

    /// Removes a task. The caller drops it, in the task's own context.
    pub(super) fn remove(&mut self, id: TaskId) -> Option<Entry> {
        let slot = &mut self.slots[id.slot as usize];
        if slot.generation != id.generation {
            return None;
        }
        let entry = slot.entry.take()?;
        decrement(&entry.core.metrics.tasks);
        slot.generation = slot.generation.wrapping_add(1);
        self.free.push(id.slot);
        Some(entry)
    }

    /// Removes all tasks whose core matches `pick`, in slot order. Takes linear time.
    pub(super) fn remove_all(&mut self, pick: impl Fn(&Rc<Core>) -> bool) -> Vec<Entry> {
        let picked: Vec<TaskId> = (0..)
            .zip(&self.slots)
            .filter(|(_, slot)| slot.entry.as_ref().is_some_and(|entry| pick(&entry.core)))
            .map(|(at, slot)| TaskId { slot: at, generation: slot.generation })
            .collect();
        picked.into_iter().filter_map(|id| self.remove(id)).collect()
    }

    /// Takes a woken task's future for a poll at time `now`. Returns `None` if the task is gone or already being
    /// polled.
    pub(super) fn start_poll(&mut self, id: TaskId, now: u64, busy_polls_max: u32) -> Option<Runnable> {
        let entry = self.get(id)?;
        entry.wake.queued.store(false, Ordering::Relaxed);
        entry.count_poll(now, busy_polls_max);
        add(&entry.core.metrics.polls_total[entry.class.index()], 1);
        Some(Runnable {
            future: entry.future.take()?,
            core: entry.core.clone(),
            waker: entry.waker.clone(),
            class: entry.class,
            cancelled: entry.cancelled,
        })
    }
}

impl Entry {
    fn count_poll(&mut self, now: u64, busy_polls_max: u32) {
        /// 100 ms, in nanoseconds.
        const WINDOW: u64 = 100_000_000;
        if now - self.window_at > WINDOW {
            (self.window_at, self.window_polls) = (now, 0);
        }
        self.window_polls += 1;
        assert!(
            self.window_polls <= busy_polls_max,
            "busy loop: node {:?}, core {}, a task of class {:?} was polled {} times within {} virtual microseconds \
             (limit {busy_polls_max} in 100 ms); it wakes itself without waiting for time to pass: {}",
            self.core.node.name,
            self.core.id,
            self.class,
            self.window_polls,
            (now - self.window_at) / 1_000,
            self.type_name,
        );
    }
}

/// A handle to a spawned task. Awaiting it returns the output, and dropping it detaches the task.
pub(crate) struct SimTask<T> {
    id: TaskId,
    core: Rc<Core>,
    completion: Completion<T>,
}

/// Spawns a task on the current core. If the core has exited, the future is dropped and the handle never resolves.
pub(crate) fn spawn_local<T: 'static>(class: Class, future: impl Future<Output = T> + 'static) -> SimTask<T> {
    spawn_on(&context::current(), class, future)
}

pub(super) fn spawn_on<F: Future + 'static>(core: &Rc<Core>, class: Class, future: F) -> SimTask<F::Output> {
    let (promise, completion) = promise::promise();
    let work = Box::pin(OnOutput::new(future, move |output| promise.fulfill(output)));
    SimTask { id: launch(core, class, std::any::type_name::<F>(), work), core: core.clone(), completion }
}

fn launch(core: &Rc<Core>, class: Class, type_name: &'static str, work: LocalFuture<()>) -> TaskId {
    if !core.is_alive() {
        let _entered = context::enter(core);
        drop(work);
        return TaskId { slot: 0, generation: u32::MAX };
    }
    let world = &core.world;
    let id = world.tasks.borrow_mut().add(&world.ready, core, class, type_name, work);
    add(&core.metrics.tasks, 1);
    add(&core.metrics.tasks_spawned_total, 1);
    world.record(TraceKind::Spawn, u64::from(id.slot));
    world.ready.push(id);
    id
}

impl<T> SimTask<T> {
    /// Returns whether the task has finished, even if its output has been taken.
    pub(crate) fn is_done(&self) -> bool {
        self.completion.is_fulfilled()
    }

    /// Cancels the task. The loop drops its future later, not in this call.
    pub(crate) fn cancel(self) {
        let waker = match self.core.world.tasks.borrow_mut().get(self.id) {
            Some(entry) => {
                entry.cancelled = true;
                entry.waker.clone()
            }
            None => return,
        };
        waker.wake();
    }
}

impl<T> Future for SimTask<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        Pin::new(&mut self.completion).poll(cx)
    }
}
