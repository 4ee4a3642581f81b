//! TCP connections. Reads drain a receive buffer, and writes fill a buffer that is sent at the end of the turn. A
//! *turn* here is one iteration of the core's event loop.
//!
//! A dropped stream behaves like a closed socket: its written bytes are still sent, for at most [`LINGER`].

mod connect;
mod receive;
mod send;

use std::cell::{Cell, RefCell};
use std::io::{self, IoSlice};
use std::net::{Shutdown, TcpStream};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use io_uring::opcode;
use io_uring::types::{Fd, Timespec};
use socket2::SockRef;
use tokio::io::ReadBuf;

use super::ring::{Completion, Handler, OpId, Ring};
use crate::system::ring_setup::RingMode;

pub(crate) use connect::connect;
use receive::Receiver;
use send::Sender;

/// How long a dropped stream waits for a peer that does not read. Then the connection is reset.
const LINGER: Duration = Duration::from_secs(if cfg!(test) { 1 } else { 10 });
static LINGER_TIMESPEC: Timespec = Timespec::new().sec(LINGER.as_secs());

/// Tags of a connection's operations.
const RECEIVE: u8 = 0;
const SEND: u8 = 1;
const LINGER_TIMEOUT: u8 = 2;

pub(crate) struct Stream {
    connection: Rc<Connection>,
    ring: Rc<Ring>,
}

/// The state that the ring keeps alive while operations are in flight. Dropping it closes the socket.
struct Connection {
    socket: TcpStream,
    receiver: RefCell<Receiver>,
    sender: RefCell<Sender>,
    /// Whether the ring is due to call `flush`, which starts and cancels the connection's operations.
    is_deferred: Cell<bool>,
    /// Whether the `Stream` was dropped.
    is_dropped: Cell<bool>,
    /// The `LINGER` timeout in flight.
    linger: Cell<Option<OpId>>,
}

impl Stream {
    /// Takes over a connected socket. It must be in blocking mode: on a non-blocking socket, older kernels fail an
    /// operation with `EAGAIN` instead of waiting.
    pub(crate) fn new(socket: TcpStream) -> Stream {
        let connection = Connection {
            socket,
            receiver: RefCell::default(),
            sender: RefCell::default(),
            is_deferred: Cell::new(false),
            is_dropped: Cell::new(false),
            linger: Cell::new(None),
        };
        Stream { connection: Rc::new(connection), ring: Ring::current() }
    }

    /// Returns the socket's descriptor for another core. Fails after a read or write, whose bytes the ring may hold.
    pub(crate) fn into_fd(self) -> io::Result<OwnedFd> {
        if self.connection.receiver.borrow().is_started() || !self.connection.sender.borrow().is_idle() {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "a connection in use cannot move to another core"));
        }
        self.as_fd().try_clone_to_owned()
    }

    pub(crate) fn poll_read(&self, cx: &Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let mut receiver = self.connection.receiver.borrow_mut();
        let read = receiver.poll_read(cx, into);
        if receiver.needs_receive() {
            self.connection.defer(&self.ring);
        }
        read
    }

    pub(crate) fn poll_write(&self, cx: &Context<'_>, slices: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        let written = ready!(self.connection.sender.borrow_mut().poll_write(cx, slices));
        self.connection.defer(&self.ring);
        Poll::Ready(written)
    }

    /// Pending only while the socket's buffer is known to be full. Otherwise the bytes leave at the end of the turn.
    pub(crate) fn poll_flush(&self, cx: &Context<'_>) -> Poll<io::Result<()>> {
        self.connection.sender.borrow_mut().poll_flush(cx)
    }

    pub(crate) fn poll_shutdown(&self, cx: &Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.connection.sender.borrow_mut().poll_idle(cx))?;
        Poll::Ready(self.connection.socket.shutdown(Shutdown::Write))
    }
}

impl AsFd for Stream {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.connection.socket.as_fd()
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        self.connection.is_dropped.set(true);
        self.connection.receiver.borrow_mut().close();
        self.connection.sender.borrow_mut().forget_writer();
        // Any other reference belongs to the ring. Let `flush` cancel the receive and send the remaining bytes.
        if Rc::strong_count(&self.connection) > 1 {
            self.connection.defer(&self.ring);
        }
    }
}

impl Connection {
    fn fd(&self) -> Fd {
        Fd(self.socket.as_raw_fd())
    }

    fn defer(self: &Rc<Self>, ring: &Ring) {
        if !self.is_deferred.replace(true) {
            ring.defer(Rc::clone(self) as Rc<dyn Handler>);
        }
    }

    /// Keeps a timeout in flight for as long as a dropped stream waits for its peer.
    fn update_linger(self: &Rc<Self>, ring: &Ring) {
        let sender = self.sender.borrow();
        let may_wait = sender.is_blocked() || (ring.mode() == RingMode::Basic && !sender.is_idle());
        match self.linger.get() {
            None if may_wait => {
                let entry = opcode::Timeout::new(&raw const LINGER_TIMESPEC).build();
                // SAFETY: the timespec is static.
                let op = unsafe { ring.start(Rc::clone(self) as Rc<dyn Handler>, LINGER_TIMEOUT, entry) };
                self.linger.set(Some(op));
            }
            Some(op) if sender.is_idle() => ring.cancel(op),
            _ => {}
        }
    }
}

impl Handler for Connection {
    fn complete(self: Rc<Self>, ring: &Ring, completion: Completion) {
        let needs_flush = match completion.tag {
            RECEIVE => self.receiver.borrow_mut().complete(ring, completion),
            SEND => self.sender.borrow_mut().complete(completion) || self.linger.get().is_some(),
            _ => {
                self.linger.set(None);
                self.sender.borrow_mut().abort(ring);
                false
            }
        };
        if needs_flush {
            self.defer(ring);
        }
    }

    fn flush(self: Rc<Self>, ring: &Ring) {
        self.is_deferred.set(false);
        if ring.is_closing() {
            return;
        }
        self.sender.borrow_mut().flush(ring, &self);
        self.receiver.borrow_mut().flush(ring, &self);
        if self.is_dropped.get() {
            self.update_linger(ring);
        }
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        if self.sender.get_mut().is_truncated() {
            // Reset the connection, so that the peer does not mistake the truncated stream for a complete one.
            let _ = SockRef::from(&self.socket).set_linger(Some(Duration::ZERO));
        }
    }
}
