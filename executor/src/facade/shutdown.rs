//! Requests to stop the process.

use std::future::poll_fn;

use futures_util::future::Either;

use crate::backend::sim;
use crate::runtime::context;
use crate::sync::remote_wake::RemoteWaker;
use crate::system::signal;
use crate::types::IoKind;

/// Waits for SIGTERM or SIGINT. In the simulator, waits until the node is stopped.
///
/// The first call installs the signal handlers permanently. A signal wakes every waiter, and later calls are ready at
/// once. A second SIGINT exits the process immediately.
#[track_caller]
pub fn shutdown_signal() -> impl Future<Output = ()> {
    if context::backend() == IoKind::Sim {
        return Either::Left(sim::shutdown_signal());
    }
    let signals = signal::install();
    Either::Right(async move {
        let (mut remote_waker, waiter) = (RemoteWaker::default(), signals.waiter());
        poll_fn(|cx| waiter.poll(remote_waker.waker(cx))).await;
    })
}

/// Resolves every [`shutdown_signal`], as SIGTERM does. In the simulator, this affects only the current node.
pub fn request_shutdown() {
    if context::backend() == IoKind::Sim {
        sim::request_shutdown();
    } else {
        signal::request();
    }
}
