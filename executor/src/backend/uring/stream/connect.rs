//! Outgoing connections.

use std::cell::Cell;
use std::future::poll_fn;
use std::io;
use std::mem::DropGuard;
use std::net::SocketAddr;
use std::os::fd::AsRawFd;
use std::rc::Rc;
use std::task::{Poll, Waker};

use io_uring::opcode;
use io_uring::types::Fd;
use socket2::{Domain, SockAddr, Socket, Type};

use super::Stream;
use crate::backend::uring::ring::{Completion, Handler, Ring};

struct Connect {
    socket: Socket,
    address: SockAddr,
    completion: Cell<Option<Completion>>,
    waker: Cell<Option<Waker>>,
}

impl Handler for Connect {
    fn complete(self: Rc<Self>, _ring: &Ring, completion: Completion) {
        self.completion.set(Some(completion));
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

pub(crate) async fn connect(address: SocketAddr) -> io::Result<Stream> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    let state =
        Rc::new(Connect { socket, address: address.into(), completion: Cell::new(None), waker: Cell::new(None) });
    let entry = opcode::Connect::new(Fd(state.socket.as_raw_fd()), state.address.as_ptr().cast(), state.address.len());
    let ring = Ring::current();
    // SAFETY: the handler owns the socket and the address, and never changes them.
    let op = unsafe { ring.start(Rc::clone(&state) as Rc<dyn Handler>, 0, entry.build()) };
    // An abandoned connect would keep its socket for minutes.
    let cancel = DropGuard::new(op, |op| ring.cancel(op));
    let completion = poll_fn(|cx| {
        state.waker.set(Some(cx.waker().clone()));
        state.completion.take().map_or(Poll::Pending, Poll::Ready)
    })
    .await;
    DropGuard::dismiss(cancel);
    completion.count()?;
    let state = Rc::into_inner(state).expect("the ring releases a handler with its last completion");
    Ok(Stream::new(state.socket.into()))
}
