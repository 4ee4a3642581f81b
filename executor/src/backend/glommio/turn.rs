//! Limits a turn on glommio: the time that tasks run before the rings are polled again.
//!
//! glommio 0.9 limits a turn with a timer on its latency ring, and treats any completion on that ring as a preemption.
//! If one arrives before the first task of a turn starts (after a context switch or a late cross-thread wake-up),
//! glommio concludes that no task is runnable and sleeps until the next event. With a 1 ms timer, a core hangs in 8% of
//! runs on a busy machine. That timer is therefore disabled. Instead, tasks that exceed their [`Budget`] are deferred,
//! the queues drain, glommio polls its rings, and [`ReactorPoll`] resumes the tasks.
//!
//! Each scheduling class has its own budget per turn. glommio's shares do not suffice: a queue that becomes runnable
//! starts at the running queue's virtual time, so the same queue would come first in every turn and use the whole turn.
//!
//! A late wake-up can still cause the hang, if it arrives in the microsecond between glommio's last ring poll and the
//! first task of a turn. Any other event ends the hang, and a periodic tick bounds it. The tick is fast only while the
//! core is busy, because waking an idle core costs 150 µs of CPU time on a virtual machine.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use super::timer::{ReactorPoll, Timer};
use crate::system::clock::Stopwatch;
use crate::types::Class;
use crate::types::budget::Budget;

/// The tick intervals of a busy and an idle core. A core becomes idle if it polls no task between two ticks.
const TICK_BUSY: Duration = Duration::from_millis(10);
const TICK_IDLE: Duration = Duration::from_millis(200);
/// An idle core becomes busy after this many polls in one `TICK_IDLE`. That is one poll per `TICK_BUSY`, the rate that
/// a busy core needs to stay busy.
const BUSY_POLLS: u64 = (TICK_IDLE.as_millis() / TICK_BUSY.as_millis()) as u64;

/// Tracks the budget of the current turn and the tasks that are deferred to the next.
#[derive(Default)]
pub(crate) struct TurnLimiter {
    budget: Budget,
    /// The total number of polls, which selects the tick interval.
    polls_total: Cell<u64>,
    /// In FIFO order. Bounded by the number of tasks on the core.
    deferred: RefCell<Vec<Waker>>,
    /// Wakes the task that runs [`TurnLimiter::serve`].
    serve_waker: Cell<Option<Waker>>,
    closed: Cell<bool>,
}

enum Event {
    TurnOver,
    Tick,
    Closed,
}

impl TurnLimiter {
    /// Returns whether `class` has spent its budget. If so, defers the task to the next turn.
    fn defer_if_over_budget(&self, class: Class, cx: &Context<'_>) -> bool {
        if self.closed.get() || !self.budget.is_spent(class) {
            return false;
        }
        let mut deferred = self.deferred.borrow_mut();
        deferred.push(cx.waker().clone());
        if deferred.len() == 1 {
            self.wake_serve_task();
        }
        true
    }

    /// Polls `future` only while its class has budget left in the turn.
    pub(crate) fn limit(
        self: Rc<TurnLimiter>,
        class: Class,
        mut future: impl Future<Output = ()> + Unpin,
    ) -> impl Future<Output = ()> {
        poll_fn(move |cx| {
            if self.defer_if_over_budget(class, cx) {
                return Poll::Pending;
            }
            let stopwatch = Stopwatch::start();
            let polled = Pin::new(&mut future).poll(cx);
            self.budget.spend(class, stopwatch.nanos());
            self.polls_total.set(self.polls_total.get() + 1);
            polled
        })
    }

    /// Stops [`TurnLimiter::serve`] and lifts the limit. A stopping core only drops its tasks, which need not wait.
    pub(crate) fn close(&self) {
        self.closed.set(true);
        self.wake_deferred();
        self.wake_serve_task();
    }

    fn wake_deferred(&self) {
        self.deferred.take().into_iter().for_each(Waker::wake);
    }

    fn wake_serve_task(&self) {
        if let Some(waker) = self.serve_waker.take() {
            waker.wake();
        }
    }

    /// Runs the task that starts turns and drives the tick.
    pub(crate) async fn serve(self: Rc<TurnLimiter>) {
        let mut tick = Timer::new(TICK_BUSY);
        let (mut seen, mut is_busy) = (0, true);
        loop {
            match poll_fn(|cx| self.poll_event(&mut tick, cx)).await {
                Event::Closed => return,
                Event::Tick => {
                    is_busy = self.polls_total.get() - seen >= if is_busy { 1 } else { BUSY_POLLS };
                    seen = self.polls_total.get();
                    tick = Timer::new(if is_busy { TICK_BUSY } else { TICK_IDLE });
                }
                Event::TurnOver => {
                    let mut reactor_poll = ReactorPoll::default();
                    poll_fn(|cx| self.poll_unless_closed(&mut reactor_poll, cx)).await;
                    self.budget.reset();
                    self.wake_deferred();
                }
            }
        }
    }

    fn poll_unless_closed(&self, reactor_poll: &mut ReactorPoll, cx: &mut Context<'_>) -> Poll<()> {
        if self.closed.get() || Pin::new(reactor_poll).poll(cx).is_ready() {
            return Poll::Ready(());
        }
        self.serve_waker.set(Some(cx.waker().clone()));
        Poll::Pending
    }

    fn poll_event(&self, tick: &mut Timer, cx: &mut Context<'_>) -> Poll<Event> {
        if self.closed.get() {
            return Poll::Ready(Event::Closed);
        }
        if !self.deferred.borrow().is_empty() {
            return Poll::Ready(Event::TurnOver);
        }
        if Pin::new(tick).poll(cx).is_ready() {
            return Poll::Ready(Event::Tick);
        }
        self.serve_waker.set(Some(cx.waker().clone()));
        Poll::Pending
    }
}
