//! Streams: a task's handle to one end of a connection.

use super::EndKey;
use super::listener::SynOutcome;
use crate::backend::sim::config::nanos;
use crate::backend::sim::context;
use crate::backend::sim::timer::delay;
use crate::backend::sim::world::World;
use std::io::{self, ErrorKind, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The initial retry delay of a connection attempt. It doubles with each retry.
const CONNECT_RETRY_NS: u64 = 200_000_000;

/// A reliable byte stream, like TCP. Dropping it closes its end.
pub(crate) struct SimStream {
    world: Rc<World>,
    end: Option<EndKey>,
}

/// A stream in transit to another core of its node. Dropping it closes its end.
#[derive(Debug)]
pub(crate) struct SimHandoff {
    end: Option<EndKey>,
}

impl SimStream {
    pub(super) fn new(world: &Rc<World>, end: EndKey) -> SimStream {
        SimStream { world: world.clone(), end: Some(end) }
    }

    /// Connects from the current node.
    ///
    /// # Errors
    /// `ConnectionRefused` without a listener, `TimedOut` after `connect_timeout`, or `HostUnreachable` if no node has
    /// the address.
    pub(crate) async fn connect(address: SocketAddr) -> io::Result<SimStream> {
        let core = context::current();
        let (world, node) = (&core.world, &core.node);
        let Some(to) = world.resolve(node, address) else {
            delay(world, nanos(world.config.link.latency)).await;
            return Err(ErrorKind::HostUnreachable.into());
        };
        let deadline = world.now().saturating_add(nanos(world.config.connect_timeout));
        let mut retry = CONNECT_RETRY_NS;
        loop {
            delay(world, world.one_way_latency(node.index, to)).await;
            match world.deliver_syn(node, to, address)? {
                SynOutcome::Accepted(stream) => {
                    delay(world, world.one_way_latency(to, node.index)).await;
                    return Ok(stream);
                }
                SynOutcome::Refused => {
                    delay(world, world.one_way_latency(to, node.index)).await;
                    return Err(ErrorKind::ConnectionRefused.into());
                }
                SynOutcome::Lost => {
                    let left = deadline.saturating_sub(world.now());
                    delay(world, retry.min(left)).await;
                    if retry >= left {
                        return Err(ErrorKind::TimedOut.into());
                    }
                    retry *= 2;
                }
            }
        }
    }

    fn key(&self) -> io::Result<EndKey> {
        self.end.ok_or_else(|| ErrorKind::NotConnected.into())
    }

    fn address(&self, end: EndKey) -> io::Result<SocketAddr> {
        let mut net = self.world.net.borrow_mut();
        let conn = net.conn(end).ok_or(ErrorKind::NotConnected)?;
        Ok(conn.ends[usize::from(end.side)].address)
    }

    pub(crate) fn peer_addr(&self) -> io::Result<SocketAddr> {
        self.address(self.key()?.other())
    }

    pub(crate) fn local_addr(&self) -> io::Result<SocketAddr> {
        self.address(self.key()?)
    }

    /// A no-op: the simulator does not model Nagle's algorithm.
    pub(crate) fn set_nodelay(&self, _nodelay: bool) -> io::Result<()> {
        Ok(())
    }

    /// Detaches the stream, so that another core of the same node can take it.
    pub(crate) fn into_handoff(mut self) -> SimHandoff {
        SimHandoff { end: self.end.take() }
    }

    /// Attaches a stream that another core of this node detached.
    pub(crate) fn from_handoff(mut handoff: SimHandoff) -> SimStream {
        SimStream { world: context::current().world.clone(), end: handoff.end.take() }
    }
}

impl World {
    fn one_way_latency(&self, from: usize, to: usize) -> u64 {
        let net = self.net.borrow();
        self.latency(&net, from, to)
    }
}

impl AsyncRead for SimStream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.world.read(self.key()?, cx, buf)
    }
}

impl AsyncWrite for SimStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.world.write(self.key()?, cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.world.write(self.key()?, cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(self.world.shutdown_write(self.key()?))
    }
}

impl Drop for SimStream {
    fn drop(&mut self) {
        if let Some(end) = self.end {
            self.world.close(end);
        }
    }
}

impl Drop for SimHandoff {
    fn drop(&mut self) {
        if let Some(end) = self.end
            && context::active()
        {
            context::current().world.close(end);
        }
    }
}
