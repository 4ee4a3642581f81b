//! Turns of a glommio core: how long tasks run before the rings are looked at again.
//!
//! glommio 0.9 limits a turn by a timer in its latency ring, and takes any completion there for "the time is up". If
//! one is there before the first task of a turn has begun (the thread lost its CPU in between, or another thread's wake
//! arrived late), it concludes that nothing was runnable and sleeps until something else happens: we saw a core hang
//! in 8% of runs on a busy machine with a limit of one millisecond. So that timer is put out of reach, and turns are
//! limited here: when tasks have used their [`Budget`], those that come next are put off, the queues run empty, glommio
//! looks at its rings, and [`Looked`] lets the tasks go on.
//!
//! Each class has a budget of its own in a turn, by its shares. glommio's shares would not do here: a queue that becomes
//! runnable again begins at the virtual time of the one that runs, so of several that begin a turn together the same one
//! would be the first each time, and take all of it.
//!
//! What is left of the fault is the late wake: it must come within the microsecond between glommio's last look at its
//! rings and the first task of the turn, on a core that something else has woken. Any other event ends it; where there
//! is none, a heartbeat bounds what it costs. That beats fast only while there is work, since a wake of an idle core
//! costs 150 µs of processor (virtual machine, 2026-11).

use std::cell::{Cell, RefCell};
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use super::timer::{Looked, Timer, timer};
use crate::system::clock::Stopwatch;
use crate::types::Class;
use crate::types::budget::Budget;

/// The longest sleep of a busy core, which it is until it has run no task since the last beat, and of another one.
const BEAT_BUSY: Duration = Duration::from_millis(10);
const BEAT_IDLE: Duration = Duration::from_millis(200);
/// Polls during a long sleep that make a core busy: one for each short one. With fewer it would most likely find none at the next beat.
const BUSY_POLLS: u64 = (BEAT_IDLE.as_millis() / BEAT_BUSY.as_millis()) as u64;

/// What a core's tasks have used of their turn, and who waits for the next.
#[derive(Default)]
pub(crate) struct Rounds {
    budget: Budget,
    /// Polls ever, for the heartbeat.
    total: Cell<u64>,
    /// In the order in which they came; bounded by the tasks of the core.
    put_off: RefCell<Vec<Waker>>,
    server: Cell<Option<Waker>>,
    closed: Cell<bool>,
}

enum Event {
    TurnOver,
    Beat,
    Closed,
}

impl Rounds {
    /// True if the turn is over for a task of `class`, which is then woken in the next.
    fn is_over(&self, class: Class, cx: &Context<'_>) -> bool {
        if self.closed.get() || !self.budget.is_spent(class) {
            return false;
        }
        let mut put_off = self.put_off.borrow_mut();
        put_off.push(cx.waker().clone());
        if put_off.len() == 1 {
            self.wake_server();
        }
        true
    }

    /// Polls `future` only while its class has budget left in the turn.
    pub(crate) fn limit(
        self: Rc<Rounds>,
        class: Class,
        mut future: impl Future<Output = ()> + Unpin,
    ) -> impl Future<Output = ()> {
        poll_fn(move |cx| {
            if self.is_over(class, cx) {
                return Poll::Pending;
            }
            let stopwatch = Stopwatch::start();
            let polled = Pin::new(&mut future).poll(cx);
            self.budget.spend(class, stopwatch.nanos());
            self.total.set(self.total.get() + 1);
            polled
        })
    }

    /// Ends [`Rounds::serve`], and the limit of turns with it: a core that ends has only drops left for its tasks, and
    /// those need not wait for a next turn.
    pub(crate) fn close(&self) {
        self.closed.set(true);
        self.wake_put_off();
        self.wake_server();
    }

    fn wake_put_off(&self) {
        for waker in self.put_off.take() {
            waker.wake();
        }
    }

    fn wake_server(&self) {
        if let Some(server) = self.server.take() {
            server.wake();
        }
    }

    /// The task that begins the turns and beats.
    pub(crate) async fn serve(self: Rc<Rounds>) {
        let mut beat = timer(BEAT_BUSY);
        let (mut seen, mut is_busy) = (0, true);
        loop {
            match poll_fn(|cx| self.poll_event(&mut beat, cx)).await {
                Event::Closed => return,
                Event::Beat => {
                    is_busy = self.total.get() - seen >= if is_busy { 1 } else { BUSY_POLLS };
                    seen = self.total.get();
                    beat = timer(if is_busy { BEAT_BUSY } else { BEAT_IDLE });
                }
                Event::TurnOver => {
                    let mut looked = Looked::default();
                    poll_fn(|cx| self.poll_unless_closed(&mut looked, cx)).await;
                    self.budget.reset();
                    self.wake_put_off();
                }
            }
        }
    }

    fn poll_unless_closed(&self, looked: &mut Looked, cx: &mut Context<'_>) -> Poll<()> {
        if self.closed.get() || Pin::new(looked).poll(cx).is_ready() {
            return Poll::Ready(());
        }
        self.server.set(Some(cx.waker().clone()));
        Poll::Pending
    }

    fn poll_event(&self, beat: &mut Timer, cx: &mut Context<'_>) -> Poll<Event> {
        if self.closed.get() {
            return Poll::Ready(Event::Closed);
        }
        if !self.put_off.borrow().is_empty() {
            return Poll::Ready(Event::TurnOver);
        }
        if Pin::new(beat).poll(cx).is_ready() {
            return Poll::Ready(Event::Beat);
        }
        self.server.set(Some(cx.waker().clone()));
        Poll::Pending
    }
}
