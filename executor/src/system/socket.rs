//! Socket calls that the standard library lacks.

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsRawFd, RawFd};

/// The number of pending connections that the kernel queues for `accept`.
const BACKLOG: i32 = 1024;

/// Binds a blocking listener.
pub(crate) fn bound_listener(address: SocketAddr) -> io::Result<std::net::TcpListener> {
    let listener = std::net::TcpListener::bind(address)?;
    // A second `listen` only changes the backlog.
    // SAFETY: the descriptor is a listening socket, open during the call.
    if unsafe { libc::listen(listener.as_raw_fd(), BACKLOG) } != 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(listener)
}

/// Sends as many bytes as the socket accepts without blocking.
pub(crate) fn try_write_vectored(socket: RawFd, slices: &[io::IoSlice<'_>]) -> io::Result<usize> {
    const SLICES_MAX: usize = 1024;
    let slices = &slices[..slices.len().min(SLICES_MAX)];
    // SAFETY: all-zero is a valid message header: no name, no control data, no flags.
    let mut header: libc::msghdr = unsafe { std::mem::zeroed() };
    header.msg_iov = slices.as_ptr().cast::<libc::iovec>().cast_mut();
    header.msg_iovlen = slices.len() as _;
    // SAFETY: `IoSlice` has the layout of `iovec`; the slices live through the call, which only reads them.
    let sent = unsafe { libc::sendmsg(socket, &raw const header, libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL) };
    if sent < 0 { Err(io::Error::last_os_error()) } else { Ok(sent as usize) }
}
