//! TCP sockets. Streams implement tokio's I/O traits, which h2 requires.

use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use socket2::{SockAddr, SockRef};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::time::sleep;
use crate::backend::glommio::net as glommio;
use crate::backend::{epoll, sim, uring};
use crate::runtime::context;
use crate::system::socket::bound_listener;
use crate::types::IoKind;

/// Retry interval and limit of a bind to a port that is in use.
const BIND_RETRY_INTERVAL: Duration = Duration::from_millis(10);
const BIND_TRIES: u32 = 50;

/// A listening socket of one core.
#[derive(derive_more::Debug)]
pub struct TcpListener(#[debug(skip)] Listener);

enum Listener {
    Uring(uring::Listener),
    Glommio(glommio::Listener),
    Epoll(epoll::Listener),
    Sim(sim::SimListener),
}

impl TcpListener {
    /// Listens on `address` with `SO_REUSEADDR`. Port 0 picks a free port.
    ///
    /// # Errors
    /// Returns the OS error, for example if the address is in use or not local.
    pub async fn bind(address: SocketAddr) -> io::Result<TcpListener> {
        Ok(TcpListener(match context::backend() {
            IoKind::Uring => Listener::Uring(uring::Listener::new(bind(address).await?)),
            IoKind::Glommio => Listener::Glommio(glommio::Listener::new(bind(address).await?)?),
            IoKind::Epoll => Listener::Epoll(epoll::listener(bind(address).await?)?),
            IoKind::Sim => Listener::Sim(sim::SimListener::bind(address).await?),
        }))
    }

    /// Returns the bound address, including the assigned port.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        match &self.0 {
            Listener::Uring(listener) => listener.local_addr(),
            Listener::Glommio(listener) => listener.local_addr(),
            Listener::Epoll(listener) => listener.local_addr(),
            Listener::Sim(listener) => listener.local_addr(),
        }
    }

    /// Accepts a connection and returns it with its peer's address. Only one task may call this at a time. Cancel-safe.
    ///
    /// # Errors
    /// Returns the OS error. Most errors are transient or concern one connection, so sleep briefly and accept again.
    pub async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        let (stream, peer) = match &self.0 {
            Listener::Uring(listener) => listener.accept().await.map(|(stream, peer)| (Stream::Uring(stream), peer)),
            Listener::Glommio(listener) => {
                listener.accept().await.map(|(stream, peer)| (Stream::Glommio(stream), peer))
            }
            Listener::Epoll(listener) => listener.accept().await.map(|(stream, peer)| (Stream::Epoll(stream), peer)),
            Listener::Sim(listener) => listener.accept().await.map(|(stream, peer)| (Stream::Sim(stream), peer)),
        }?;
        Ok((TcpStream(stream), peer))
    }
}

/// One TCP connection, bound to its core; see [`TcpStream::into_handoff`].
#[derive(derive_more::Debug)]
pub struct TcpStream(#[debug(skip)] Stream);

enum Stream {
    Uring(uring::Stream),
    Glommio(glommio::Stream),
    Epoll(epoll::Stream),
    Sim(sim::SimStream),
}

impl TcpStream {
    /// Connects to `address`.
    ///
    /// # Errors
    /// Returns the OS error. If the peer does not respond, the error takes minutes, so use a
    /// [`timeout`](crate::timeout).
    pub async fn connect(address: SocketAddr) -> io::Result<TcpStream> {
        Ok(TcpStream(match context::backend() {
            IoKind::Uring => Stream::Uring(uring::connect(address).await?),
            IoKind::Glommio => Stream::Glommio(glommio::connect(address).await?),
            IoKind::Epoll => Stream::Epoll(epoll::Stream::connect(address).await?),
            IoKind::Sim => Stream::Sim(sim::SimStream::connect(address).await?),
        }))
    }

    /// Sets `TCP_NODELAY`.
    pub fn set_nodelay(&self, on: bool) -> io::Result<()> {
        match &self.0 {
            Stream::Uring(stream) => SockRef::from(stream).set_tcp_nodelay(on),
            Stream::Glommio(stream) => SockRef::from(stream).set_tcp_nodelay(on),
            Stream::Epoll(stream) => stream.set_nodelay(on),
            Stream::Sim(stream) => stream.set_nodelay(on),
        }
    }

    /// Sets `TCP_USER_TIMEOUT` (RFC 5482): how long sent data may stay unacknowledged before the connection fails. By
    /// default the kernel retransmits for about 15 minutes, with exponential backoff.
    pub fn set_user_timeout(&self, limit: Duration) -> io::Result<()> {
        match &self.0 {
            Stream::Uring(stream) => SockRef::from(stream).set_tcp_user_timeout(Some(limit)),
            Stream::Glommio(stream) => SockRef::from(stream).set_tcp_user_timeout(Some(limit)),
            Stream::Epoll(stream) => SockRef::from(stream).set_tcp_user_timeout(Some(limit)),
            // Simulated links deliver held segments as soon as a partition heals.
            Stream::Sim(_) => Ok(()),
        }
    }

    /// Returns the remote address.
    ///
    /// # Errors
    /// Returns the OS error, for example after the peer has reset the connection.
    pub fn peer_addr(&self) -> io::Result<SocketAddr> {
        match &self.0 {
            Stream::Uring(stream) => SockRef::from(stream).peer_addr().map(inet),
            Stream::Glommio(stream) => SockRef::from(stream).peer_addr().map(inet),
            Stream::Epoll(stream) => stream.peer_addr(),
            Stream::Sim(stream) => stream.peer_addr(),
        }
    }

    /// Returns the local address.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        match &self.0 {
            Stream::Uring(stream) => SockRef::from(stream).local_addr().map(inet),
            Stream::Glommio(stream) => SockRef::from(stream).local_addr().map(inet),
            Stream::Epoll(stream) => stream.local_addr(),
            Stream::Sim(stream) => stream.local_addr(),
        }
    }

    /// Detaches the connection from its core, so that another core can serve it. Only valid before any read or write.
    ///
    /// # Errors
    /// Returns the OS error, such as a lack of descriptors, and closes the connection.
    pub fn into_handoff(self) -> io::Result<StreamHandoff> {
        Ok(StreamHandoff(match self.0 {
            Stream::Uring(stream) => Handoff::Socket(stream.into_fd()?),
            Stream::Glommio(stream) => Handoff::Socket(glommio::into_fd(stream)?),
            Stream::Epoll(stream) => Handoff::Socket(epoll::into_fd(stream)?),
            Stream::Sim(stream) => Handoff::Sim(stream.into_handoff()),
        }))
    }

    /// Attaches a detached connection to the current core.
    pub fn from_handoff(handoff: StreamHandoff) -> io::Result<TcpStream> {
        Ok(TcpStream(match handoff.0 {
            Handoff::Socket(socket) => match context::backend() {
                IoKind::Uring => Stream::Uring(uring::Stream::new(socket.into())),
                IoKind::Glommio => Stream::Glommio(glommio::from_fd(socket)?),
                IoKind::Epoll => Stream::Epoll(epoll::from_fd(socket)?),
                IoKind::Sim => unreachable!("the simulator has no sockets"),
            },
            Handoff::Sim(handoff) => Stream::Sim(sim::SimStream::from_handoff(handoff)),
        }))
    }
}

/// A connection in transit between two cores. Dropping it closes the connection.
#[derive(Debug)]
pub struct StreamHandoff(Handoff);

#[derive(Debug)]
enum Handoff {
    Socket(OwnedFd),
    Sim(sim::SimHandoff),
}

impl AsyncRead for TcpStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match &mut self.0 {
            Stream::Uring(stream) => stream.poll_read(cx, into),
            Stream::Glommio(stream) => stream.poll_read(cx, into),
            Stream::Epoll(stream) => Pin::new(stream).poll_read(cx, into),
            Stream::Sim(stream) => Pin::new(stream).poll_read(cx, into),
        }
    }
}

impl AsyncWrite for TcpStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match &mut self.0 {
            Stream::Uring(stream) => stream.poll_write(cx, &[IoSlice::new(bytes)]),
            Stream::Glommio(stream) => stream.poll_write(cx, bytes),
            Stream::Epoll(stream) => Pin::new(stream).poll_write(cx, bytes),
            Stream::Sim(stream) => Pin::new(stream).poll_write(cx, bytes),
        }
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match &mut self.0 {
            Stream::Uring(stream) => stream.poll_write(cx, slices),
            Stream::Glommio(stream) => stream.poll_write_vectored(cx, slices),
            Stream::Epoll(stream) => Pin::new(stream).poll_write_vectored(cx, slices),
            Stream::Sim(stream) => Pin::new(stream).poll_write_vectored(cx, slices),
        }
    }

    fn is_write_vectored(&self) -> bool {
        match &self.0 {
            Stream::Uring(_) | Stream::Glommio(_) => true,
            Stream::Epoll(stream) => stream.is_write_vectored(),
            Stream::Sim(stream) => stream.is_write_vectored(),
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.0 {
            Stream::Uring(stream) => stream.poll_flush(cx),
            Stream::Glommio(_) => Poll::Ready(Ok(())),
            Stream::Epoll(stream) => Pin::new(stream).poll_flush(cx),
            Stream::Sim(stream) => Pin::new(stream).poll_flush(cx),
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.0 {
            Stream::Uring(stream) => stream.poll_shutdown(cx),
            Stream::Glommio(stream) => stream.poll_shutdown(cx),
            Stream::Epoll(stream) => Pin::new(stream).poll_shutdown(cx),
            Stream::Sim(stream) => Pin::new(stream).poll_shutdown(cx),
        }
    }
}

/// Binds a listening socket, and retries for half a second if the port is in use. After a process that used io_uring
/// has exited, the kernel keeps its sockets open for a short time.
async fn bind(address: SocketAddr) -> io::Result<std::net::TcpListener> {
    for _ in 0..BIND_TRIES {
        match bound_listener(address) {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => sleep(BIND_RETRY_INTERVAL).await,
            bound => return bound,
        }
    }
    bound_listener(address)
}

fn inet(address: SockAddr) -> SocketAddr {
    address.as_socket().expect("a TCP socket has an IP address")
}
