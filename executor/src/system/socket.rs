//! Socket calls that the standard library lacks.

use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd;

use socket2::SockRef;

/// The number of pending connections that the kernel queues for `accept`.
const BACKLOG: i32 = 1024;

/// Binds a blocking listener.
pub(crate) fn bound_listener(address: SocketAddr) -> io::Result<std::net::TcpListener> {
    let listener = std::net::TcpListener::bind(address)?;
    // A second `listen` only changes the backlog.
    SockRef::from(&listener).listen(BACKLOG)?;
    Ok(listener)
}

/// Sends as many bytes as the socket accepts without blocking.
pub(crate) fn try_write_vectored(socket: &impl AsFd, slices: &[io::IoSlice<'_>]) -> io::Result<usize> {
    const SLICES_MAX: usize = 1024;
    let slices = &slices[..slices.len().min(SLICES_MAX)];
    SockRef::from(socket).send_vectored_with_flags(slices, libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL)
}
