//! glommio's timers.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use crate::system::clock::monotonic_nanos;

pub(crate) type Timer = glommio::timer::Timer;

/// Resolves once glommio has run all runnable tasks and polled its rings and timers.
///
/// A zero-length timer does not work: a timer that is due is ready at its first poll, so a loop on it never yields.
/// This future instead registers the shortest timer that is not yet due, and spins until the timer is due. glommio then
/// fires the timer without sleeping. On a virtual machine, this wait takes 46 µs, against 151 µs with a sleep.
#[derive(Default)]
pub(crate) struct ReactorPoll(Option<Timer>);

const INITIAL_DELAY: Duration = Duration::from_micros(1);

impl Future for ReactorPoll {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        if let Some(timer) = &mut self.0 {
            return Pin::new(timer).poll(cx).map(|_| ());
        }
        let mut delay = INITIAL_DELAY;
        loop {
            let mut timer = Timer::new(delay);
            let due = monotonic_nanos() + delay.as_nanos() as u64;
            if Pin::new(&mut timer).poll(cx).is_pending() {
                while monotonic_nanos() < due {
                    std::hint::spin_loop();
                }
                self.0 = Some(timer);
                return Poll::Pending;
            }
            // The thread was preempted, so the timer was already due.
            delay *= 2;
        }
    }
}
