//! The epoll backend: one tokio current-thread runtime and one `LocalSet` per core.
//!
//! tokio has one run queue per core, so the CPU shares of the scheduling classes do not apply. Only `Class::Scan` gets
//! special treatment: a new scan task waits for tokio's next socket poll. File I/O runs on the blocking pool and the
//! log thread.

use std::io;
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;

pub(crate) use tokio::net::{TcpListener as Listener, TcpStream as Stream};

use crate::sync::remote_wake::with_dispatcher;
use crate::types::future::reschedule;
use crate::types::{Class, CoreMetrics};

pub(crate) type Timer = Pin<Box<tokio::time::Sleep>>;

pub(crate) fn timer(duration: Duration) -> Timer {
    Box::pin(tokio::time::sleep(duration))
}

/// Builds this thread's runtime and passes the result to `ready`. If `ready` returns true, runs `main`.
pub(crate) fn run<T>(
    metrics: Rc<CoreMetrics>,
    ready: impl FnOnce(io::Result<()>) -> bool,
    main: impl Future<Output = T>,
) -> Option<T> {
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_io().enable_time().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            ready(Err(error));
            return None;
        }
    };
    if !ready(Ok(())) {
        return None;
    }
    let tasks = tokio::task::LocalSet::new();
    let main = with_dispatcher(metrics, |dispatcher| spawn(Class::Foreground, dispatcher), reschedule, main);
    Some(runtime.block_on(tasks.run_until(main)))
}

pub(crate) fn spawn(class: Class, future: impl Future<Output = ()> + 'static) {
    drop(match class {
        // tokio polls about 60 tasks between socket polls. That takes milliseconds if the tasks run parts of scans.
        Class::Scan => tokio::task::spawn_local(async move {
            tokio::task::yield_now().await;
            future.await;
        }),
        _ => tokio::task::spawn_local(future),
    });
}

pub(crate) fn listener(listener: std::net::TcpListener) -> io::Result<Listener> {
    listener.set_nonblocking(true)?;
    Listener::from_std(listener)
}

pub(crate) fn into_fd(stream: Stream) -> io::Result<OwnedFd> {
    Ok(OwnedFd::from(stream.into_std()?))
}

pub(crate) fn from_fd(fd: OwnedFd) -> io::Result<Stream> {
    let stream = std::net::TcpStream::from(fd);
    stream.set_nonblocking(true)?;
    Stream::from_std(stream)
}
