//! The epoll backend: one tokio current-thread runtime and one `LocalSet` per core.
//!
//! Classes share a core in turn here: tokio has one queue per core. Only scans wait until it has looked at its sockets. Files go
//! through the helpers.

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;

use crate::sync::remote_wake::with_dispatcher;
use crate::types::future::reschedule;
use crate::types::{Class, CoreMetrics};

/// A timer of the runtime.
pub(crate) type Timer = Pin<Box<tokio::time::Sleep>>;

pub(crate) fn timer(duration: Duration) -> Timer {
    Box::pin(tokio::time::sleep(duration))
}

/// Makes the runtime of this thread, then runs `main` on it if `ready` says so.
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
        // tokio polls some sixty tasks before it looks at its sockets: with slices of scans among them that takes milliseconds.
        Class::Scan => tokio::task::spawn_local(async move {
            tokio::task::yield_now().await;
            future.await;
        }),
        _ => tokio::task::spawn_local(future),
    });
}

#[derive(Debug)]
pub(crate) struct Listener(tokio::net::TcpListener);

pub(crate) use tokio::net::TcpStream as Stream;

impl Listener {
    pub(crate) fn new(listener: std::net::TcpListener) -> io::Result<Listener> {
        listener.set_nonblocking(true)?;
        Ok(Listener(tokio::net::TcpListener::from_std(listener)?))
    }

    pub(crate) fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }

    pub(crate) async fn accept(&self) -> io::Result<(Stream, SocketAddr)> {
        self.0.accept().await
    }
}

pub(crate) async fn connect(address: SocketAddr) -> io::Result<Stream> {
    Stream::connect(address).await
}

pub(crate) fn into_fd(stream: Stream) -> io::Result<OwnedFd> {
    Ok(OwnedFd::from(stream.into_std()?))
}

pub(crate) fn from_fd(fd: OwnedFd) -> io::Result<Stream> {
    let stream = std::net::TcpStream::from(fd);
    stream.set_nonblocking(true)?;
    Stream::from_std(stream)
}
