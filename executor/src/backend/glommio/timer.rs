//! glommio's timers.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use crate::system::clock::monotonic_nanos;

/// A timer of the runtime.
pub(crate) type Timer = glommio::timer::Timer;

pub(crate) fn timer(duration: Duration) -> Timer {
    Timer::new(duration)
}

/// Ready once glommio has run all that was runnable, and looked at its rings and timers.
///
/// A timer of no length would not do: glommio's are ready at their first poll if they are due by then. We saw cores that
/// waited for one in a loop never do anything else. So this is the shortest that is not due yet, and its end is waited
/// for on the spot: glommio then finds it due, and does not sleep (46 µs a round against 151, virtual machine, 2026-11).
#[derive(Default)]
pub(crate) struct Looked(Option<Timer>);

/// The length to begin with.
const LOOKED_AFTER: Duration = Duration::from_micros(1);

impl Future for Looked {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        if let Some(timer) = &mut self.0 {
            return Pin::new(timer).poll(cx).map(|_| ());
        }
        let mut after = LOOKED_AFTER;
        loop {
            let mut timer = timer(after);
            let due = monotonic_nanos() + after.as_nanos() as u64;
            if Pin::new(&mut timer).poll(cx).is_pending() {
                while monotonic_nanos() < due {
                    std::hint::spin_loop();
                }
                self.0 = Some(timer);
                return Poll::Pending;
            }
            // The thread lost its CPU in between.
            after *= 2;
        }
    }
}
