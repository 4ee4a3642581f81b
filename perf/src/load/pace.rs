//! When requests begin: as soon as the last one has its answer (closed loop), or at a fixed rate, whatever the server
//! does (open loop).
//!
//! In an open loop latency counts from the moment a request was due, not from when somebody had time to send it. So a
//! stall of the server shows in all requests that would have been sent meanwhile ("coordinated omission" hides them).

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::convert::Infallible;
use std::future::poll_fn;
use std::task::{Poll, Waker};
use std::time::Duration;

use base::Instant;
use futures_util::FutureExt as _;

use super::timer::Alarm;

/// The shortest sleep of a generator that [rests](Waiting::Rests).
const REST: Duration = Duration::from_micros(500);
/// A generator that is later than this has not had its CPU.
const STALL: Duration = Duration::from_millis(2);

/// What the generator does until the next request is due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Waiting {
    /// It looks at the clock and at its sockets, and is on time to some microseconds.
    Spins,
    /// It sleeps, for [`REST`] at least. Requests may leave so much late, which counts as their latency.
    ///
    /// For loads that write. A virtual machine may have a quota of as many CPUs as it shows, of which its disk takes some as well:
    /// with all of them busy, one such was stopped for 15 ms in every 100 (docs/performance.md).
    Rests,
}

/// Moments at equal distances, each given out once.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Schedule {
    begin: Instant,
    per_second: f64,
    given: u64,
}

impl Schedule {
    pub(crate) fn new(begin: Instant, per_second: f64) -> Schedule {
        Schedule { begin, per_second, given: 0 }
    }

    /// The moment with the number `number`, from 0. Distances do not add up rounding errors.
    fn moment(&self, number: u64) -> Instant {
        self.begin + Duration::from_secs_f64(number as f64 / self.per_second)
    }

    /// The next moment.
    pub(crate) fn next(&mut self) -> Instant {
        self.given += 1;
        self.moment(self.given - 1)
    }

    /// Passes over the moments that are more than `patience` ago.
    pub(crate) fn skip(&mut self, now: Instant, patience: Duration) {
        while self.moment(self.given) + patience < now {
            self.given += 1;
        }
    }
}

/// What the workers of a load go by.
pub(crate) enum Pace {
    /// At once.
    Closed,
    /// At moments that come whether the server is ready or not.
    Open(OpenLoop),
}

/// The moments, and who waits for them.
pub(crate) struct OpenLoop {
    schedule: RefCell<Schedule>,
    /// In the order of their moments.
    sleepers: RefCell<VecDeque<(Instant, Waker)>>,
    /// Requests that nobody had time for within this are given up: the user has gone. Without it they are late.
    patience: Option<Duration>,
    waiting: Waiting,
    stalled: Cell<Duration>,
}

impl Pace {
    /// `per_second` requests a second, from now on.
    pub(crate) fn open(per_second: f64, patience: Option<Duration>, waiting: Waiting) -> Pace {
        Pace::Open(OpenLoop {
            schedule: RefCell::new(Schedule::new(executor::now(), per_second)),
            sleepers: RefCell::default(),
            patience,
            waiting,
            stalled: Cell::default(),
        })
    }

    /// Another rate from now on. What was given out stays due when it was.
    pub(crate) fn change(&self, per_second: f64) {
        if let Pace::Open(open) = self {
            open.schedule.replace(Schedule::new(executor::now(), per_second));
        }
    }

    /// Requests that are due each second; `None` in a closed loop.
    pub(crate) fn offered(&self) -> Option<f64> {
        match self {
            Pace::Closed => None,
            Pace::Open(open) => Some(open.schedule.borrow().per_second),
        }
    }

    /// Returns when the next request is due, with that moment: in the past if all workers were busy then. In an open loop
    /// it returns only while [`Pace::keep`] runs.
    pub(crate) async fn turn(&self) -> Instant {
        let Pace::Open(open) = self else {
            return executor::now();
        };
        if let Some(patience) = open.patience {
            open.schedule.borrow_mut().skip(executor::now(), patience);
        }
        let due = open.schedule.borrow_mut().next();
        let mut is_queued = false;
        poll_fn(|cx| {
            if is_queued || executor::now() >= due {
                return Poll::Ready(due);
            }
            is_queued = true;
            open.sleepers.borrow_mut().push_back((due, cx.waker().clone()));
            Poll::Pending
        })
        .await
    }

    /// Does `work`, and wakes workers meanwhile when they are due.
    pub(crate) async fn keep<T>(&self, work: impl Future<Output = T>) -> T {
        let Pace::Open(open) = self else { return work.await };
        futures_util::select_biased! {
            done = work.fuse() => done,
            never = open.keep().fuse() => match never {},
        }
    }

    /// For how long the generator has stood still so far, as far as it has noticed: in an open loop.
    pub(crate) fn stalled(&self) -> Duration {
        match self {
            Pace::Closed => Duration::ZERO,
            Pace::Open(open) => open.stalled.get(),
        }
    }

    /// Wakes everybody, due or not.
    pub(crate) fn wake_all(&self) {
        if let Pace::Open(open) = self {
            open.wake_until(Instant(u64::MAX));
        }
    }
}

impl OpenLoop {
    async fn keep(&self) -> Infallible {
        if self.waiting == Waiting::Rests {
            let Err(error) = self.rest().await;
            eprintln!("the generator has no timer, and spins: {error}");
        }
        loop {
            let before = executor::now();
            executor::yield_now().await;
            self.wake_due(before);
        }
    }

    async fn rest(&self) -> std::io::Result<Infallible> {
        let alarm = Alarm::new()?;
        loop {
            let soonest = executor::now() + REST;
            let next = self.sleepers.borrow().front().map_or(soonest, |(due, _)| soonest.max(*due));
            alarm.sleep_until(next).await?;
            self.wake_due(next);
        }
    }

    /// Wakes those who are due, as was meant to be done at `planned`.
    fn wake_due(&self, planned: Instant) {
        let now = executor::now();
        if now.since(planned) > STALL {
            self.stalled.update(|before| before + now.since(planned));
        }
        self.wake_until(now);
    }

    fn wake_until(&self, now: Instant) {
        let mut sleepers = self.sleepers.borrow_mut();
        while let Some((_, waker)) = sleepers.pop_front_if(|(due, _)| *due <= now) {
            waker.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_schedule_keeps_its_rate_however_late_it_is_asked() {
        let mut schedule = Schedule::new(Instant(1_000), 3.0);
        let moments: Vec<u64> = (0..3_000_001).map(|_| schedule.next().0).collect();
        assert_eq!(moments[..3], [1_000, 333_334_333, 666_667_667]);
        assert_eq!(moments[3_000_000], 1_000_000_000_001_000, "a million seconds later, to the nanosecond");
    }

    #[test]
    fn only_what_is_older_than_the_patience_is_given_up() {
        let mut schedule = Schedule::new(Instant(0), 1000.0);
        let ms = |count: u64| Instant(count * 1_000_000);
        schedule.skip(ms(5), Duration::from_millis(10));
        assert_eq!(schedule.next(), ms(0));
        schedule.skip(ms(30), Duration::from_millis(10));
        assert_eq!(schedule.next(), ms(20));
    }

    #[test]
    fn a_generator_that_rests_is_never_early_and_notices_that_it_was_held_up() {
        executor::run_one(executor::IoChoice::Epoll, || async {
            let pace = std::rc::Rc::new(Pace::open(100.0, None, Waiting::Rests));
            let same = pace.clone();
            let worker = executor::spawn_local(executor::Class::Foreground, async move {
                for number in 0.. {
                    assert!(same.turn().await <= executor::now());
                    if number == 3 {
                        std::thread::sleep(Duration::from_millis(50));
                    }
                    if number > 3 && same.stalled() >= Duration::from_millis(35) {
                        return;
                    }
                    assert!(number < 1000, "{:?}", same.stalled());
                }
            });
            pace.keep(worker).await;
        });
    }

    #[test]
    fn an_open_loop_counts_from_when_a_request_was_due() {
        // One worker whose requests take 3 ms, due every 2 ms: each is a millisecond later than the one before.
        let lateness = executor::run_one(executor::IoChoice::Epoll, || async {
            let pace = Pace::open(500.0, None, Waiting::Spins);
            let work = async {
                let mut seen = Vec::new();
                for _ in 0..10 {
                    let due = pace.turn().await;
                    let begun = executor::now();
                    while executor::now().since(begun) < Duration::from_millis(3) {}
                    seen.push(executor::now().since(due));
                }
                seen
            };
            pace.keep(work).await
        });
        for (number, late) in lateness.iter().enumerate() {
            assert!(*late >= Duration::from_millis(3 + number as u64), "{number}: {lateness:?}");
        }
    }
}
