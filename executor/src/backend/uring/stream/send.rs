//! The sending half of a connection. One send is in flight at a time, and carries all bytes that were written in one
//! iteration of the core's event loop.
//!
//! In [`RingMode::Full`] a send is first tried without waiting, so that it shares the system call in which the core
//! sleeps. After a short send the connection is *blocked*: its sends wait in the kernel for space in the socket, and
//! writers wait, until all buffered bytes have been sent.

use std::io::{self, IoSlice};
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use io_uring::opcode;

use super::{Connection, SEND};
use crate::backend::uring::ring::{Completion, Handler, OpId, Ring};
use crate::system::ring_setup::RingMode;
use crate::types::spare::{borrow_spare, return_spare};

/// Bytes that may wait for the next send. None are added while the connection is blocked.
const QUEUED_MAX: usize = 256 << 10;

#[derive(Default)]
pub(super) struct Sender {
    queued: Vec<u8>,
    /// The bytes of the current send. The kernel reads them while `op` is set.
    sending: Vec<u8>,
    /// How many bytes of `sending` the socket has accepted.
    sent: usize,
    op: Option<OpId>,
    is_blocked: bool,
    errno: Option<i32>,
    writer: Option<Waker>,
}

impl Sender {
    /// Returns whether no bytes are left to send.
    pub(super) fn is_idle(&self) -> bool {
        self.op.is_none() && (self.errno.is_some() || (self.sending.is_empty() && self.queued.is_empty()))
    }

    pub(super) fn is_blocked(&self) -> bool {
        self.is_blocked && self.errno.is_none()
    }

    /// Returns whether some accepted bytes have not reached the socket.
    pub(super) fn is_truncated(&self) -> bool {
        !self.sending.is_empty() || !self.queued.is_empty()
    }

    pub(super) fn poll_write(&mut self, cx: &Context<'_>, slices: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        std::task::ready!(self.poll_until(cx, !self.is_blocked && self.queued.len() < QUEUED_MAX))?;
        let before = self.queued.len();
        let offered: usize = slices.iter().map(|slice| slice.len()).sum();
        borrow_spare(&mut self.queued, offered.min(QUEUED_MAX - before));
        for slice in slices {
            self.queued.extend_from_slice(&slice[..slice.len().min(QUEUED_MAX - self.queued.len())]);
        }
        Poll::Ready(Ok(self.queued.len() - before))
    }

    pub(super) fn poll_flush(&mut self, cx: &Context<'_>) -> Poll<io::Result<()>> {
        self.poll_until(cx, !self.is_blocked)
    }

    pub(super) fn poll_idle(&mut self, cx: &Context<'_>) -> Poll<io::Result<()>> {
        self.poll_until(cx, self.is_idle())
    }

    fn poll_until(&mut self, cx: &Context<'_>, is_ready: bool) -> Poll<io::Result<()>> {
        if let Some(errno) = self.errno {
            return Poll::Ready(Err(io::Error::from_raw_os_error(errno)));
        }
        if is_ready {
            return Poll::Ready(Ok(()));
        }
        self.writer = Some(cx.waker().clone());
        Poll::Pending
    }

    pub(super) fn forget_writer(&mut self) {
        self.writer = None;
    }

    /// Abandons the unsent bytes.
    pub(super) fn abort(&mut self, ring: &Ring) {
        self.errno.get_or_insert(libc::ETIMEDOUT);
        if let Some(op) = self.op {
            ring.cancel(op);
        }
    }

    /// Starts a send if there are bytes and none is in flight.
    pub(super) fn flush(&mut self, ring: &Ring, connection: &Rc<Connection>) {
        if self.op.is_some() || self.is_idle() {
            return;
        }
        if self.sending.is_empty() {
            std::mem::swap(&mut self.sending, &mut self.queued);
        }
        let rest = &self.sending[self.sent..];
        let send = opcode::Send::new(connection.fd(), rest.as_ptr(), rest.len() as u32);
        // A successful `start_inline` send does not wake the core, so its completion may be handled much later. Use it
        // only if no writer, queued bytes or close of the socket waits for that completion.
        let is_awaited = self.writer.is_some() || !self.queued.is_empty() || connection.is_dropped.get();
        let handler = Rc::clone(connection) as Rc<dyn Handler>;
        // SAFETY: the connection owns the socket and `sending`, which is not touched while `op` is set.
        self.op = Some(unsafe {
            if self.is_blocked || ring.mode() == RingMode::Basic {
                ring.start(handler, SEND, send.flags(libc::MSG_NOSIGNAL).build())
            } else {
                // `MSG_WAITALL` makes a short send count as a failure, which wakes the core to send the rest.
                let entry = send.flags(libc::MSG_NOSIGNAL | libc::MSG_DONTWAIT | libc::MSG_WAITALL).build();
                if is_awaited { ring.start(handler, SEND, entry) } else { ring.start_inline(handler, SEND, entry) }
            }
        });
    }

    /// Handles a completion. Returns whether another send is needed.
    pub(super) fn complete(&mut self, completion: Completion) -> bool {
        self.op = None;
        match completion.count() {
            Ok(count) => self.sent += count,
            Err(_) if completion.is_retryable() => {}
            Err(_) => self.errno = self.errno.or(Some(-completion.result)),
        }
        if self.sent == self.sending.len() {
            self.sent = 0;
            return_spare(&mut self.sending);
            self.is_blocked &= !self.queued.is_empty();
        } else {
            self.is_blocked = true;
        }
        if let Some(writer) = self.writer.take() {
            writer.wake();
        }
        !self.is_idle()
    }
}
