//! Clocks and timers.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use base::{Instant, UnixTime};

use crate::backend::{epoll, glommio, sim, uring};
use crate::runtime::context;
use crate::system::clock::{monotonic_nanos, read_clock};
use crate::types::IoKind;

/// Returns `CLOCK_MONOTONIC`, or the simulated node's monotonic clock. Works on any thread.
pub fn now() -> Instant {
    if sim::active() { sim::now() } else { Instant(monotonic_nanos()) }
}

/// Returns `CLOCK_REALTIME`, or the simulated node's wall clock. Works on any thread.
pub fn unix_time() -> UnixTime {
    if sim::active() { sim::unix_time() } else { UnixTime(read_clock(libc::CLOCK_REALTIME)) }
}

/// Returns the CPU time of the calling thread, at the cost of a system call. In the simulator it is always zero.
pub fn thread_cpu_time() -> Duration {
    if sim::active() { Duration::ZERO } else { Duration::from_nanos(read_clock(libc::CLOCK_THREAD_CPUTIME_ID)) }
}

/// A reading of two clocks, for leases. While they agree within the drift allowance, neither has been stopped, slewed
/// or stepped. See [`Clocks::within`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Clocks {
    /// `CLOCK_BOOTTIME`, which keeps running while the machine is suspended.
    pub boottime: Instant,
    /// `CLOCK_MONOTONIC_RAW`, which time synchronization does not slew.
    pub monotonic_raw: Instant,
}

impl Clocks {
    /// The drift allowance is the `limit` of `within` divided by this. It tolerates a preemption between the readings
    /// of the two clocks, but not a suspended machine.
    const DRIFT_DIVISOR: u32 = 20;

    /// Returns whether both clocks show less than `limit` since `earlier` and agree within the drift allowance. If they
    /// disagree, the result is false, so that the caller renews its lease.
    pub fn within(self, limit: Duration, earlier: Clocks) -> bool {
        let (boottime, raw) = (self.boottime.since(earlier.boottime), self.monotonic_raw.since(earlier.monotonic_raw));
        boottime.max(raw) < limit && boottime.abs_diff(raw) <= limit / Clocks::DRIFT_DIVISOR
    }
}

/// Reads the clocks for leases. Costs two vDSO calls, about 50 ns in total.
pub fn clocks() -> Clocks {
    if sim::active() {
        return Clocks { boottime: sim::boottime(), monotonic_raw: sim::now() };
    }
    Clocks {
        boottime: Instant(read_clock(libc::CLOCK_BOOTTIME)),
        monotonic_raw: Instant(read_clock(libc::CLOCK_MONOTONIC_RAW)),
    }
}

/// Waits for `duration`. On epoll, timers fire on whole milliseconds, never early.
#[track_caller]
pub fn sleep(duration: Duration) -> Sleep {
    sleep_until(now() + duration)
}

/// Waits until `deadline`. Completes without yielding if it has passed.
#[track_caller]
pub fn sleep_until(deadline: Instant) -> Sleep {
    let timer = match context::backend() {
        IoKind::Uring => Timer::Uring(uring::Timer::at(deadline.0)),
        IoKind::Glommio => Timer::Glommio(None),
        IoKind::Epoll => Timer::Epoll(None),
        IoKind::Sim => Timer::Sim(sim::sleep_until(deadline)),
    };
    Sleep { deadline, timer }
}

/// See [`sleep`].
#[derive(derive_more::Debug)]
#[must_use = "a timer does nothing unless it is awaited"]
#[debug("Sleep({deadline:?})")]
pub struct Sleep {
    deadline: Instant,
    timer: Timer,
}

enum Timer {
    Uring(uring::Timer),
    Glommio(Option<glommio::Timer>),
    Epoll(Option<epoll::Timer>),
    Sim(sim::Sleep),
}

impl Sleep {
    /// Returns the time at which the timer fires.
    pub fn deadline(&self) -> Instant {
        self.deadline
    }
}

impl Future for Sleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let deadline = self.deadline;
        match &mut self.timer {
            Timer::Sim(timer) => Pin::new(timer).poll(cx),
            Timer::Uring(timer) => Pin::new(timer).poll(cx),
            Timer::Glommio(timer) => poll_timer(deadline, timer, cx, glommio::Timer::new),
            Timer::Epoll(timer) => poll_timer(deadline, timer, cx, epoll::timer),
        }
    }
}

/// Polls a runtime's timer. Creates it on the first poll, and again if it fires before `deadline`.
fn poll_timer<T: Future + Unpin>(
    deadline: Instant,
    timer: &mut Option<T>,
    cx: &mut Context<'_>,
    make: impl Fn(Duration) -> T,
) -> Poll<()> {
    loop {
        if let Some(running) = timer
            && Pin::new(running).poll(cx).is_pending()
        {
            return Poll::Pending;
        }
        let now = now();
        if now >= deadline {
            *timer = None;
            return Poll::Ready(());
        }
        *timer = Some(make(deadline.since(now)));
    }
}

/// The error of a [`timeout`] that expired.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("timed out")]
pub struct Elapsed;

/// Waits up to `duration` for `future`. The future is polled first, so a ready future wins over an expired timer.
///
/// # Errors
/// Returns [`Elapsed`] and drops the future if the timeout expires.
pub async fn timeout<T>(duration: Duration, future: impl Future<Output = T>) -> Result<T, Elapsed> {
    let mut future = std::pin::pin!(future);
    let mut limit = sleep(duration);
    std::future::poll_fn(|cx| {
        if let Poll::Ready(value) = future.as_mut().poll(cx) {
            return Poll::Ready(Ok(value));
        }
        Pin::new(&mut limit).poll(cx).map(|()| Err(Elapsed))
    })
    .await
}
