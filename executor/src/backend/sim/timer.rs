//! The world's queue of future events, ordered by time.

use super::clock::Clock;
use super::context::{self, Core};
use super::net::EndKey;
use super::node::Node;
use super::world::World;
use base::Instant;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

/// World time in nanoseconds, then the order of insertion.
pub(super) type Key = (u64, u64);

/// The callback of a completed disk operation.
pub(super) type DiskCallback = Box<dyn FnOnce(&Rc<World>)>;

/// A scheduled event.
pub(super) enum Event {
    /// A sleeping task wakes.
    Wake { clock: Option<LocalDeadline>, waker: Waker },
    /// Segments that this end of a connection sent arrive at the other.
    Arrive(EndKey),
    /// This end of a connection is reset by the other.
    Reset(EndKey),
    /// This end's retransmission timer of the given generation expires.
    RetransmitTimeout(EndKey, u32),
    /// A pause ends, unless a later one has replaced it.
    Resume { node: usize, pause: u64 },
    /// A disk operation completes.
    Disk { node: usize, done: DiskCallback },
    /// A blocking job runs or returns its result. Dropped if the process is gone.
    Work { core: Rc<Core>, work: Box<dyn FnOnce()> },
}

/// A deadline on a node's own clock.
pub(super) struct LocalDeadline {
    node: usize,
    until: Instant,
    /// The event's current key in the queue, shared with the `Sleep`.
    key: Rc<Cell<Key>>,
}

impl Event {
    /// Returns the node whose process owns the event.
    pub(super) fn owner(&self) -> Option<usize> {
        match self {
            Event::Disk { node, .. } => Some(*node),
            Event::Work { core, .. } => Some(core.node.index),
            _ => None,
        }
    }
}

/// The event queue. Operations take logarithmic time unless stated otherwise.
#[derive(Default)]
pub(super) struct Timers {
    queue: BTreeMap<Key, Event>,
    count: u64,
}

impl Timers {
    /// Adds an event. Events with the same time fire in insertion order.
    pub(super) fn add(&mut self, at: u64, event: Event) -> Key {
        self.count += 1;
        let key = (at, self.count);
        self.queue.insert(key, event);
        key
    }

    /// Returns the time of the earliest event.
    pub(super) fn next_at(&self) -> Option<u64> {
        self.queue.first_key_value().map(|(key, _)| key.0)
    }

    /// Takes the first event that is due at `now`.
    pub(super) fn take_due(&mut self, now: u64) -> Option<(Key, Event)> {
        if self.next_at()? > now {
            return None;
        }
        self.queue.pop_first()
    }

    /// Removes an event that has not fired.
    pub(super) fn remove(&mut self, key: Key) -> Option<Event> {
        self.queue.remove(&key)
    }

    /// Removes and returns all events that match `pick`, in order. Takes linear time.
    pub(super) fn take_all(&mut self, mut pick: impl FnMut(&Event) -> bool) -> Vec<Event> {
        self.queue.extract_if(.., |_, event| pick(event)).map(|(_, event)| event).collect()
    }

    /// Reschedules a node's sleeps after its clock changed, so that none wakes early. Takes linear time.
    pub(super) fn reschedule_sleeps(&mut self, node: usize, clock: &Clock) {
        let sleeps =
            self.take_all(|event| matches!(event, Event::Wake { clock: Some(local), .. } if local.node == node));
        for event in sleeps {
            let Event::Wake { clock: Some(local), .. } = &event else { continue };
            let (at, key) = (clock.world_time(local.until), local.key.clone());
            key.set(self.add(at, event));
        }
    }

    /// Replaces the waker of a sleep's event and returns the old one. Fails if the event has fired.
    fn update_waker(&mut self, key: Key, cx: &Context<'_>) -> Result<Option<Waker>, ()> {
        match self.queue.get_mut(&key) {
            Some(Event::Wake { waker, .. }) if waker.will_wake(cx.waker()) => Ok(None),
            Some(Event::Wake { waker, .. }) => Ok(Some(std::mem::replace(waker, cx.waker().clone()))),
            _ => Err(()),
        }
    }
}

enum Deadline {
    /// A time on the node's monotonic clock.
    Local(Rc<Node>, Instant),
    /// A world time.
    World(u64),
}

/// A future that resolves at a deadline. Dropping it removes its event.
pub(crate) struct Sleep {
    world: Rc<World>,
    until: Deadline,
    key: Option<Rc<Cell<Key>>>,
}

/// Sleeps until the current node's monotonic clock reaches `deadline`.
pub(crate) fn sleep_until(deadline: Instant) -> Sleep {
    context::with(|core| Sleep {
        world: core.world.clone(),
        until: Deadline::Local(core.node.clone(), deadline),
        key: None,
    })
}

/// Sleeps for `nanos` of world time, independently of any node's clock.
pub(super) fn delay(world: &Rc<World>, nanos: u64) -> Sleep {
    Sleep { world: world.clone(), until: Deadline::World(world.now().saturating_add(nanos)), key: None }
}

impl Future for Sleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let now = self.world.now();
        let (at, local) = match &self.until {
            Deadline::Local(node, deadline) if node.clock.get().now(now) >= *deadline => (now, None),
            Deadline::Local(node, deadline) => (node.clock.get().world_time(*deadline), Some((node.index, *deadline))),
            Deadline::World(at) => (*at, None),
        };
        if at <= now {
            self.cancel_event();
            return Poll::Ready(());
        }
        let world = self.world.clone();
        let mut timers = world.timers.borrow_mut();
        let armed = match &self.key {
            Some(key) => timers.update_waker(key.get(), cx),
            None => Err(()),
        };
        if armed.is_err() {
            let waker = cx.waker().clone();
            let key = Rc::<Cell<Key>>::default();
            let clock = local.map(|(node, until)| LocalDeadline { node, until, key: key.clone() });
            key.set(timers.add(at, Event::Wake { clock, waker }));
            self.key = Some(key);
        }
        drop(timers);
        drop(armed);
        Poll::Pending
    }
}

impl Sleep {
    fn cancel_event(&mut self) {
        if let Some(key) = self.key.take() {
            let event = self.world.timers.borrow_mut().remove(key.get());
            drop(event); // outside the borrow, because it holds a waker
        }
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        self.cancel_event();
    }
}
