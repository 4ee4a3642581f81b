//! Listening sockets. An accept stays in flight when its caller is cancelled, and the next caller gets its connection.

use std::cell::Cell;
use std::future::poll_fn;
use std::io;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::fd::{AsRawFd, FromRawFd};
use std::ptr;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use io_uring::opcode;
use io_uring::types::Fd;

use super::ring::{Completion, Handler, OpId, Ring};
use super::stream::Stream;

pub(crate) struct Listener {
    state: Rc<State>,
    ring: Rc<Ring>,
}

struct State {
    socket: TcpListener,
    op: Cell<Option<OpId>>,
    accepted: Cell<Option<io::Result<TcpStream>>>,
    waker: Cell<Option<Waker>>,
}

impl Listener {
    pub(crate) fn new(socket: TcpListener) -> Listener {
        let state = State { socket, op: Cell::new(None), accepted: Cell::new(None), waker: Cell::new(None) };
        Listener { state: Rc::new(state), ring: Ring::current() }
    }

    pub(crate) fn local_addr(&self) -> io::Result<SocketAddr> {
        self.state.socket.local_addr()
    }

    pub(crate) async fn accept(&self) -> io::Result<(Stream, SocketAddr)> {
        loop {
            let socket = poll_fn(|cx| self.poll_accept(cx)).await?;
            // A connection that was reset in the backlog has no peer address.
            if let Ok(peer) = socket.peer_addr() {
                return Ok((Stream::new(socket), peer));
            }
        }
    }

    fn poll_accept(&self, cx: &Context<'_>) -> Poll<io::Result<TcpStream>> {
        let state = &self.state;
        if let Some(accepted) = state.accepted.take() {
            return Poll::Ready(accepted);
        }
        state.waker.set(Some(cx.waker().clone()));
        if state.op.get().is_none() {
            let accept = opcode::Accept::new(Fd(state.socket.as_raw_fd()), ptr::null_mut(), ptr::null_mut());
            let entry = accept.flags(libc::SOCK_CLOEXEC).build();
            // SAFETY: the handler owns the descriptor. The operation uses no buffer.
            state.op.set(Some(unsafe { self.ring.start(Rc::clone(state) as Rc<dyn Handler>, 0, entry) }));
        }
        Poll::Pending
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        if let Some(op) = self.state.op.get() {
            self.ring.cancel(op);
        }
    }
}

impl Handler for State {
    fn complete(self: Rc<Self>, _ring: &Ring, completion: Completion) {
        self.op.set(None);
        if !completion.is_retryable() {
            // SAFETY: the result of a successful accept is a new descriptor that nothing else owns.
            self.accepted.set(Some(completion.count().map(|_| unsafe { TcpStream::from_raw_fd(completion.result) })));
        }
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}
