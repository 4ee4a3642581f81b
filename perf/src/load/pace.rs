//! Request pacing. A closed loop sends the next request when the previous one completes. An open loop sends requests at
//! a fixed rate, regardless of the server.
//!
//! In an open loop, latency is measured from the scheduled time instead of the send time. This avoids coordinated
//! omission: a server stall affects every request that was scheduled during it.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::task::{Poll, Waker};
use std::time::Duration;

use base::Instant;
use futures_util::FutureExt as _;

use super::timer::Timer;

/// The shortest sleep in [`WaitMode::Sleep`].
const MIN_SLEEP: Duration = Duration::from_micros(500);
/// A generator that wakes up later than this counts as stalled.
const STALL: Duration = Duration::from_millis(2);
/// The rate that a load keeps to by sending its requests in groups. A task for each would limit the generator.
const GROUPS_PER_SECOND: f64 = 10_000.0;

/// How the generator waits for the next scheduled request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WaitMode {
    /// Busy-polls the clock and the sockets. Accurate to a few microseconds.
    Spin,
    /// Sleeps for at least [`MIN_SLEEP`]. Requests may be sent that much late, which counts towards their latency.
    ///
    /// Used for write loads. A VM's CPU quota may also cover its disk emulation, so spinning can cause throttling. One
    /// VM with all CPUs busy was paused for 15 ms in every 100 ms.
    Sleep,
}

/// A sequence of evenly spaced send times.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Schedule {
    origin: Instant,
    per_second: f64,
    operations_issued: u64,
    /// The number of requests that share a send time.
    group: u64,
}

impl Schedule {
    pub(crate) fn new(origin: Instant, per_second: f64) -> Schedule {
        Schedule { origin, per_second, operations_issued: 0, group: 1 }
    }

    /// Returns the send time of request `number`, counted from 0. Rounding errors do not accumulate.
    fn send_time(&self, number: u64) -> Instant {
        self.origin + Duration::from_secs_f64(number as f64 / self.per_second)
    }

    /// Takes the next send time.
    pub(crate) fn next(&mut self) -> Instant {
        self.operations_issued += self.group;
        self.send_time(self.operations_issued - self.group)
    }

    /// Takes the send times before `end`, in at most 1,000 groups. Returns the last time of each, and its size.
    fn take_before(&mut self, end: Instant) -> Vec<(Instant, u64)> {
        let first = self.operations_issued;
        self.operations_issued = first.max((end.since(self.origin).as_secs_f64() * self.per_second).ceil() as u64);
        let size = (self.operations_issued - first).div_ceil(1000).max(1);
        let group = |start: u64| (start, size.min(self.operations_issued - start));
        let groups = (first..self.operations_issued).step_by(size as usize).map(group);
        groups.map(|(start, size)| (self.send_time(start + size - 1), size)).collect()
    }

    /// Skips the send times that are more than `queue_timeout` in the past.
    fn skip(&mut self, now: Instant, queue_timeout: Duration) {
        while self.send_time(self.operations_issued) + queue_timeout < now {
            self.operations_issued += 1;
        }
    }
}

/// Decides when workers send requests.
pub(crate) enum Pace {
    /// Immediately after the previous response.
    Closed,
    /// At scheduled times, whether or not the server keeps up.
    Open(OpenLoop),
}

/// The schedule of an open loop and the workers that wait for it.
pub(crate) struct OpenLoop {
    schedule: RefCell<Schedule>,
    /// Ordered by send time.
    sleepers: RefCell<VecDeque<(Instant, Waker)>>,
    /// Requests that find no free worker within this time are dropped. With `None` they are sent late.
    queue_timeout: Option<Duration>,
    wait_mode: WaitMode,
    stalled: Cell<Duration>,
}

impl Pace {
    /// Returns an open loop of `per_second` requests per second that starts now.
    pub(crate) fn open(per_second: f64, queue_timeout: Option<Duration>, wait_mode: WaitMode) -> Pace {
        Pace::Open(OpenLoop {
            schedule: RefCell::new(Schedule::new(executor::now(), per_second)),
            sleepers: RefCell::default(),
            queue_timeout,
            wait_mode,
            stalled: Cell::default(),
        })
    }

    /// Lets each send time stand for up to `size_max` requests, and returns their number.
    pub(crate) fn group(&mut self, size_max: usize) -> usize {
        let Pace::Open(open) = self else { return size_max };
        let schedule = open.schedule.get_mut();
        let size = ((schedule.per_second / GROUPS_PER_SECOND) as usize).clamp(1, size_max);
        schedule.group = size as u64;
        size
    }

    /// Returns the offered rate per second, or `None` in a closed loop.
    pub(crate) fn offered(&self) -> Option<f64> {
        match self {
            Pace::Closed => None,
            Pace::Open(open) => Some(open.schedule.borrow().per_second),
        }
    }

    /// Drops the requests that were due before `end` and have found no worker. Returns their times in groups.
    pub(crate) fn drop_before(&self, end: Instant) -> Vec<(Instant, u64)> {
        match self {
            Pace::Closed => Vec::new(),
            Pace::Open(open) => open.schedule.borrow_mut().take_before(end),
        }
    }

    /// Waits until the next request is due and returns its scheduled time, which is in the past if all workers were
    /// busy. An open loop makes progress only while [`Pace::drive`] runs.
    pub(crate) async fn next_due(&self) -> Instant {
        let Pace::Open(open) = self else {
            return executor::now();
        };
        if let Some(queue_timeout) = open.queue_timeout {
            open.schedule.borrow_mut().skip(executor::now(), queue_timeout);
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

    /// Runs `work` while waking workers at their scheduled times.
    pub(crate) async fn drive<T>(&self, work: impl Future<Output = T>) -> T {
        let Pace::Open(open) = self else { return work.await };
        futures_util::select_biased! {
            done = work.fuse() => done,
            never = open.drive().fuse() => match never {},
        }
    }

    /// Returns the total stall time that the generator has detected. Always zero in a closed loop.
    pub(crate) fn stalled(&self) -> Duration {
        match self {
            Pace::Closed => Duration::ZERO,
            Pace::Open(open) => open.stalled.get(),
        }
    }

    /// Wakes all workers, due or not.
    pub(crate) fn wake_all(&self) {
        if let Pace::Open(open) = self {
            open.wake_until(Instant(u64::MAX));
        }
    }
}

impl OpenLoop {
    async fn drive(&self) -> ! {
        if self.wait_mode == WaitMode::Sleep {
            let Err(error) = self.sleep_loop().await;
            eprintln!("the generator's timer failed, falling back to busy-waiting: {error}");
        }
        loop {
            let before = executor::now();
            executor::yield_now().await;
            self.wake_due(before);
        }
    }

    async fn sleep_loop(&self) -> std::io::Result<!> {
        let timer = Timer::new()?;
        loop {
            let soonest = executor::now() + MIN_SLEEP;
            let next = self.sleepers.borrow().front().map_or(soonest, |(due, _)| soonest.max(*due));
            timer.sleep_until(next).await?;
            self.wake_due(next);
        }
    }

    /// Wakes the workers that are due, and records a stall if the `planned` wake-up time is long past.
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
    fn a_schedule_does_not_drift() {
        let mut schedule = Schedule::new(Instant(1_000), 3.0);
        let send_times: Vec<u64> = (0..3_000_001).map(|_| schedule.next().0).collect();
        assert_eq!(send_times[..3], [1_000, 333_334_333, 666_667_667]);
        assert_eq!(send_times[3_000_000], 1_000_000_000_001_000, "a million seconds later, to the nanosecond");
    }

    #[test]
    fn only_high_rates_are_sent_in_groups_and_they_keep_the_rate() {
        executor::run_one(executor::IoChoice::Epoll, || async {
            for (rate, size) in [(19_999.0, 1), (50_000.0, 5), (1e6, 32)] {
                let mut pace = Pace::open(rate, None, WaitMode::Sleep);
                assert_eq!(pace.group(32), size);
                let Pace::Open(open) = &mut pace else { unreachable!() };
                let [first, second] = [(); 2].map(|()| open.schedule.get_mut().next());
                assert_eq!(second.since(first), Duration::from_secs_f64(size as f64 / rate));
            }
        });
    }

    #[test]
    fn only_requests_older_than_the_queue_timeout_are_dropped() {
        let mut schedule = Schedule::new(Instant(0), 1000.0);
        let ms = |count: u64| Instant(count * 1_000_000);
        schedule.skip(ms(5), Duration::from_millis(10));
        assert_eq!(schedule.next(), ms(0));
        schedule.skip(ms(30), Duration::from_millis(10));
        assert_eq!(schedule.next(), ms(20));
    }

    #[test]
    fn a_sleeping_generator_is_never_early_and_detects_stalls() {
        executor::run_one(executor::IoChoice::Epoll, || async {
            let pace = std::rc::Rc::new(Pace::open(100.0, None, WaitMode::Sleep));
            let same = pace.clone();
            let worker = executor::spawn_local(executor::Class::Foreground, async move {
                for number in 0.. {
                    assert!(same.next_due().await <= executor::now());
                    if number == 3 {
                        std::thread::sleep(Duration::from_millis(50));
                    }
                    if number > 3 && same.stalled() >= Duration::from_millis(35) {
                        return;
                    }
                    assert!(number < 1000, "{:?}", same.stalled());
                }
            });
            pace.drive(worker).await;
        });
    }

    #[test]
    fn open_loop_latency_starts_at_the_scheduled_time() {
        // Requests take 3 ms and are due every 2 ms, so the single worker falls 1 ms further behind with each.
        let lateness = executor::run_one(executor::IoChoice::Epoll, || async {
            let pace = Pace::open(500.0, None, WaitMode::Spin);
            let work = async {
                let mut seen = Vec::new();
                for _ in 0..10 {
                    let due = pace.next_due().await;
                    let started = executor::now();
                    while executor::now().since(started) < Duration::from_millis(3) {}
                    seen.push(executor::now().since(due));
                }
                seen
            };
            pace.drive(work).await
        });
        for (number, late) in lateness.iter().enumerate() {
            assert!(*late >= Duration::from_millis(3 + number as u64), "{number}: {lateness:?}");
        }
    }
}
