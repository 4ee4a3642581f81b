//! Requests to stop the process.

use std::future::{Future, poll_fn};

use crate::backend::sim;
use crate::runtime::context;
use crate::sync::remote_wake::WakePlace;
use crate::system::signal;
use crate::types::IoKind;

/// Waits until the process is asked to stop, by SIGTERM or SIGINT; in the simulator, until the node is stopped.
///
/// The signals are caught from the first call on, for the rest of the process's life. Every waiter is woken, and who
/// asks later is ready at once. A second SIGINT ends the process on the spot.
#[track_caller]
pub fn shutdown_signal() -> impl Future<Output = ()> {
    let sim = (context::backend() == IoKind::Sim).then(sim::shutdown_signal);
    let signals = sim.is_none().then(signal::install);
    async move {
        match (sim, signals) {
            (Some(sim), _) => sim.await,
            (None, Some(signals)) => {
                let (mut place, waiter) = (WakePlace::default(), signals.waiter());
                poll_fn(|cx| waiter.poll(place.waker(cx))).await;
            }
            (None, None) => unreachable!("either the simulator or the kernel sends signals"),
        }
    }
}

/// Asks this process to stop, as SIGTERM does: every [`shutdown_signal`] resolves. In the
/// simulator, the node of the calling task.
pub fn request_shutdown() {
    if context::backend() == IoKind::Sim {
        sim::request_shutdown();
    } else {
        signal::request();
    }
}
