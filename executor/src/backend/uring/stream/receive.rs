//! The receiving half of a connection.
//!
//! Receiving starts with the first read and pauses while [`BUFFERED_MAX`] bytes are unread, so TCP's flow control still
//! slows a peer down.

use std::collections::VecDeque;
use std::io;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use io_uring::{cqueue, opcode};
use tokio::io::ReadBuf;

use super::{Connection, RECEIVE};
use crate::backend::uring::buffers::GROUP;
use crate::backend::uring::ring::{Completion, Handler, OpId, Ring};
use crate::types::metrics::add;
use crate::types::spare::{borrow_spare, return_spare};

/// Receiving pauses at this many unread bytes. One batch of completions can overshoot the limit by the total size of
/// the ring's provided buffers.
const BUFFERED_MAX: usize = 64 << 10;
/// Receive buffer sizes in `RingMode::Basic`, which has no multishot receive. The large size is used after a receive
/// that filled its buffer.
const SINGLE_SMALL: usize = 4 << 10;
const SINGLE_LARGE: usize = 64 << 10;

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Unused,
    Open,
    /// The peer has sent EOF, or the stream was dropped.
    Closed,
    /// Holds the error number.
    Failed(i32),
}

#[derive(Default)]
pub(super) struct Receiver {
    phase: Phase,
    buffered: VecDeque<u8>,
    op: Option<OpId>,
    /// Whether the cancellation of `op` has been requested.
    is_cancelled: bool,
    /// The receive buffer in `RingMode::Basic`. The kernel owns it while `op` is set.
    single: Vec<u8>,
    /// Whether the last receive filled `single`.
    was_full: bool,
    reader: Option<Waker>,
}

impl Receiver {
    pub(super) fn is_started(&self) -> bool {
        self.phase != Phase::Unused
    }

    pub(super) fn poll_read(&mut self, cx: &Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if !self.buffered.is_empty() {
            self.copy_to(into);
            return Poll::Ready(Ok(()));
        }
        match self.phase {
            Phase::Closed => Poll::Ready(Ok(())),
            Phase::Failed(errno) => Poll::Ready(Err(io::Error::from_raw_os_error(errno))),
            Phase::Unused | Phase::Open => {
                self.phase = Phase::Open;
                self.reader = Some(cx.waker().clone());
                Poll::Pending
            }
        }
    }

    fn copy_to(&mut self, into: &mut ReadBuf<'_>) {
        let count = self.buffered.len().min(into.remaining());
        let (front, back) = self.buffered.as_slices();
        into.put_slice(&front[..count.min(front.len())]);
        into.put_slice(&back[..count.saturating_sub(front.len())]);
        self.buffered.drain(..count);
        if self.buffered.is_empty() {
            with_empty(&mut self.buffered, return_spare);
        }
    }

    pub(super) fn close(&mut self) {
        (self.phase, self.buffered, self.reader) = (Phase::Closed, VecDeque::new(), None);
    }

    fn wants_data(&self) -> bool {
        self.phase == Phase::Open && self.buffered.len() < BUFFERED_MAX
    }

    pub(super) fn needs_receive(&self) -> bool {
        self.op.is_none() && self.wants_data()
    }

    /// Starts or cancels the receive, depending on the number of unread bytes.
    pub(super) fn flush(&mut self, ring: &Ring, connection: &Rc<Connection>) {
        match self.op {
            None if self.wants_data() => self.start(ring, connection),
            Some(op) if !self.wants_data() && !self.is_cancelled => {
                self.is_cancelled = true;
                ring.cancel(op);
            }
            _ => {}
        }
    }

    fn start(&mut self, ring: &Ring, connection: &Rc<Connection>) {
        let entry = if ring.buffers().is_some() {
            opcode::RecvMulti::new(connection.fd(), GROUP).build()
        } else {
            let len = if self.was_full { SINGLE_LARGE } else { SINGLE_SMALL };
            if self.single.capacity() != len {
                self.single = Vec::with_capacity(len);
            }
            opcode::Recv::new(connection.fd(), self.single.as_mut_ptr(), len as u32).build()
        };
        // SAFETY: the connection owns the socket and `single`, which is not touched while `op` is set.
        self.op = Some(unsafe { ring.start(Rc::clone(connection) as Rc<dyn Handler>, RECEIVE, entry) });
        self.is_cancelled = false;
    }

    /// Handles a completion. Returns whether [`Receiver::flush`] needs to run.
    pub(super) fn complete(&mut self, ring: &Ring, completion: Completion) -> bool {
        if !cqueue::more(completion.flags) {
            self.op = None;
        }
        self.take_data(ring, completion);
        match -completion.result {
            // The kernel ran out of provided buffers. They are all returned before `flush` restarts the receive.
            libc::ENOBUFS => add(&ring.metrics().ring_buffer_shortages_total, 1),
            libc::ECANCELED | libc::EINTR | libc::EAGAIN => {}
            errno => {
                if errno >= 0 && self.phase == Phase::Open {
                    self.phase = if errno == 0 { Phase::Closed } else { Phase::Failed(errno) };
                }
                if let Some(reader) = self.reader.take() {
                    reader.wake();
                }
            }
        }
        self.op.is_some() != self.wants_data()
    }

    fn take_data(&mut self, ring: &Ring, completion: Completion) {
        let (len, is_open) = (completion.count().unwrap_or(0), self.phase == Phase::Open);
        if is_open && self.buffered.is_empty() {
            with_empty(&mut self.buffered, |buffer| borrow_spare(buffer, len));
        }
        match (ring.buffers(), cqueue::buffer_select(completion.flags)) {
            (Some(buffers), Some(id)) if is_open => buffers.consume(id, len, |bytes| self.buffered.extend(bytes)),
            (Some(buffers), Some(id)) => buffers.consume(id, len, |_| ()),
            (None, _) if is_open && len > 0 => {
                // SAFETY: the completed receive has initialized the first `len` bytes of the vector's capacity.
                self.buffered.extend(unsafe { std::slice::from_raw_parts(self.single.as_ptr(), len) });
                self.was_full = len == self.single.capacity();
            }
            _ => {}
        }
    }
}

/// Lets `change` replace the memory of an empty queue.
fn with_empty(queue: &mut VecDeque<u8>, change: impl FnOnce(&mut Vec<u8>)) {
    let mut buffer = Vec::from(std::mem::take(queue));
    change(&mut buffer);
    *queue = buffer.into();
}
