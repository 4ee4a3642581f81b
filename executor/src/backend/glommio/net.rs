//! glommio's sockets. glommio waits for readiness on its rings, and reads and writes with ordinary system calls.

use std::cell::RefCell;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, IntoRawFd, OwnedFd};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use futures_util::io::{AsyncRead, AsyncWrite};
use tokio::io::ReadBuf;

use crate::system::socket::try_write_vectored;
use crate::types::LocalFuture;

/// Bounds one read, because the destination must be zeroed first.
const READ_MAX: usize = 64 << 10;

/// Accepts connections.
///
/// An accept stays in flight when its caller is cancelled, and the next caller gets its connection. Dropping glommio's
/// future could lose a connection that the kernel has already accepted.
pub(crate) struct Listener {
    listener: Rc<glommio::net::TcpListener>,
    address: SocketAddr,
    pending: RefCell<Option<LocalFuture<io::Result<Stream>>>>,
}

impl Listener {
    pub(crate) fn new(listener: std::net::TcpListener) -> io::Result<Listener> {
        let address = listener.local_addr()?;
        // SAFETY: the descriptor is a listening socket, and glommio's listener becomes its sole owner.
        let listener = unsafe { glommio::net::TcpListener::from_raw_fd(listener.into_raw_fd()) };
        Ok(Listener { listener: Rc::new(listener), address, pending: RefCell::new(None) })
    }

    pub(crate) fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }

    pub(crate) async fn accept(&self) -> io::Result<(Stream, SocketAddr)> {
        loop {
            let stream = self.next().await?;
            // A connection that was already reset has no peer address. Skip it.
            if let Ok(peer) = stream.0.peer_addr() {
                return Ok((stream, peer));
            }
        }
    }

    async fn next(&self) -> io::Result<Stream> {
        std::future::poll_fn(|cx| {
            let mut pending = self.pending.borrow_mut();
            let accepting = pending.get_or_insert_with(|| {
                let listener = Rc::clone(&self.listener);
                Box::pin(async move { accept(&listener).await })
            });
            let accepted = ready!(accepting.as_mut().poll(cx));
            *pending = None;
            Poll::Ready(accepted)
        })
        .await
    }
}

async fn accept(listener: &glommio::net::TcpListener) -> io::Result<Stream> {
    let stream = listener.accept().await.map_err(io::Error::from)?;
    // glommio accepts without `SOCK_CLOEXEC`.
    // SAFETY: the stream keeps its descriptor open during the call.
    if unsafe { libc::fcntl(stream.as_raw_fd(), libc::F_SETFD, libc::FD_CLOEXEC) } != 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(Stream(stream))
}

/// One TCP connection.
#[derive(Debug)]
pub(crate) struct Stream(glommio::net::TcpStream);

pub(crate) async fn connect(address: SocketAddr) -> io::Result<Stream> {
    Ok(Stream(glommio::net::TcpStream::connect(address).await.map_err(io::Error::from)?))
}

impl AsFd for Stream {
    fn as_fd(&self) -> BorrowedFd<'_> {
        // SAFETY: the stream keeps its descriptor open for as long as it is borrowed.
        unsafe { BorrowedFd::borrow_raw(self.0.as_raw_fd()) }
    }
}

/// Returns a close-on-exec duplicate of the socket's descriptor. The stream closes the original.
pub(crate) fn into_fd(stream: Stream) -> io::Result<OwnedFd> {
    stream.as_fd().try_clone_to_owned()
}

pub(crate) fn from_fd(fd: OwnedFd) -> io::Result<Stream> {
    // SAFETY: the descriptor is a connected socket, and glommio's stream becomes its sole owner.
    Ok(Stream(unsafe { glommio::net::TcpStream::from_raw_fd(fd.into_raw_fd()) }))
}

impl Stream {
    pub(crate) fn poll_read(&mut self, cx: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let len = into.remaining().min(READ_MAX);
        let read = ready!(Pin::new(&mut self.0).poll_read(cx, into.initialize_unfilled_to(len)))?;
        into.advance(read);
        Poll::Ready(Ok(()))
    }

    pub(crate) fn poll_write(&mut self, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, bytes)
    }

    pub(crate) fn poll_write_vectored(
        &mut self,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match try_write_vectored(self, slices) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                // Wait for the socket to become writable by writing the first non-empty slice.
                let first = slices.iter().find(|slice| !slice.is_empty()).map_or(&[][..], |slice| slice);
                self.poll_write(cx, first)
            }
            done => Poll::Ready(done),
        }
    }

    pub(crate) fn poll_shutdown(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_close(cx)
    }
}
