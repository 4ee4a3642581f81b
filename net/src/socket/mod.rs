//! The socket as h2 sees it. It batches writes, limits the bytes read per pass, and detects frame floods. A *pass* is
//! one poll of the connection's task.
//!
//! h2 owns a [`BufferedSocket`], which collects its frames in one buffer. The connection's task calls
//! [`SocketHandle::flush`] at the end of each pass, so the responses of many streams go out in one system call.

mod flood;
mod read_buffer;

pub(crate) use flood::{Flood, FloodDetector};
pub(crate) use read_buffer::ReadBuffer;

use crate::metrics::{NetMetrics, add};
use bytes::Bytes;
use executor::io::{AsyncRead, AsyncWrite, ReadBuf, borrow_spare, return_spare};
use std::cell::RefCell;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

/// Maximum bytes that a pass reads before it yields to other tasks.
const PASS_READ_BYTES: usize = 256 << 10;
/// Maximum unwritten bytes. Above this, h2's writes return `Pending`.
const WRITE_BYTES_MAX: usize = 64 << 10;
/// Writes of at least this size bypass the buffer if the socket has its own. See [`SocketHandle::bypass_buffers`].
const BYPASS_BYTES_MIN: usize = 2 << 10;

struct State<S> {
    io: S,
    /// Bytes that protocol detection read before h2 started.
    sniffed: Bytes,
    input: Option<ReadBuffer>,
    /// A read returned `Pending` in this pass.
    is_read_blocked: bool,
    /// Once set, nothing more is read.
    flood: Option<Flood>,
    /// Bytes that this pass may still read.
    pass_left: usize,
    /// Another pass is needed: the read limit was reached, or buffer space was freed for a blocked h2.
    has_more: bool,
    /// One of h2's writes returned `Pending` on a full buffer.
    is_write_blocked: bool,
    /// Bytes were read since the last call of `activity`.
    has_read: bool,
    out: Vec<u8>,
    out_offset: usize,
    may_bypass: bool,
    /// `io` may still buffer written bytes, as TLS does.
    is_unflushed: bool,
    /// Bytes were written since the last call of `activity`.
    has_written: bool,
    written_bytes: u64,
    flood_detector: Option<FloodDetector>,
    metrics: Rc<NetMetrics>,
}

impl<S: AsyncRead + AsyncWrite + Unpin> State<S> {
    fn poll_read(&mut self, cx: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if !self.sniffed.is_empty() {
            let take = self.sniffed.len().min(out.remaining());
            let bytes = self.sniffed.split_to(take);
            self.deliver(&bytes, out);
            return if self.flood.is_some() { Poll::Pending } else { Poll::Ready(Ok(())) };
        }
        if self.input.is_none() {
            if self.is_read_blocked || self.flood.is_some() {
                return Poll::Pending;
            }
            if self.pass_left == 0 {
                self.has_more = true;
                return Poll::Pending;
            }
            if self.may_bypass {
                return self.poll_read_unbuffered(cx, out);
            }
            let mut input = ReadBuffer::empty();
            let Poll::Ready(read) = input.poll_fill(&mut self.io, cx)? else {
                self.is_read_blocked = true;
                return Poll::Pending;
            };
            if read == 0 {
                return Poll::Ready(Ok(()));
            }
            self.record_read(read);
            self.input = Some(input);
        }
        let mut input = self.input.take().expect("set above");
        let take = input.unread().len().min(out.remaining());
        self.deliver(&input.unread()[..take], out);
        input.advance(take);
        if !input.unread().is_empty() {
            self.input = Some(input);
        }
        if self.flood.is_some() { Poll::Pending } else { Poll::Ready(Ok(())) }
    }

    /// Reads into h2's buffer, and takes the bytes back if they contain a flood.
    fn poll_read_unbuffered(&mut self, cx: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = out.filled().len();
        if Pin::new(&mut self.io).poll_read(cx, out)?.is_pending() {
            self.is_read_blocked = true;
            return Poll::Pending;
        }
        let bytes = &out.filled()[before..];
        if bytes.is_empty() {
            return Poll::Ready(Ok(()));
        }
        self.record_read(bytes.len());
        self.flood = self.flood_detector.as_mut().and_then(|detector| detector.inspect(bytes).err());
        if self.flood.is_some() {
            out.set_filled(before);
            return Poll::Pending;
        }
        Poll::Ready(Ok(()))
    }

    fn record_read(&mut self, bytes: usize) {
        self.pass_left = self.pass_left.saturating_sub(bytes);
        self.has_read = true;
        add(&self.metrics.socket_reads_total, 1);
        add(&self.metrics.received_bytes_total, bytes as u64);
    }

    /// Passes `bytes` to h2, unless they contain a flood.
    fn deliver(&mut self, bytes: &[u8], out: &mut ReadBuf<'_>) {
        if let Some(flood_detector) = &mut self.flood_detector
            && let Err(flood) = flood_detector.inspect(bytes)
        {
            self.flood = Some(flood);
            return;
        }
        out.put_slice(bytes);
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.out.is_empty() && !self.is_unflushed {
            return Poll::Ready(Ok(()));
        }
        while self.out_offset < self.out.len() {
            let written = ready!(Pin::new(&mut self.io).poll_write(cx, &self.out[self.out_offset..]))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.out_offset += written;
            self.record_written(written);
        }
        self.out_offset = 0;
        return_spare(&mut self.out);
        ready!(Pin::new(&mut self.io).poll_flush(cx))?;
        self.is_unflushed = false;
        self.has_written = true;
        Poll::Ready(Ok(()))
    }

    fn record_written(&mut self, bytes: usize) {
        self.written_bytes += bytes as u64;
        self.has_written = true;
        self.is_unflushed = true;
        add(&self.metrics.socket_writes_total, 1);
        add(&self.metrics.sent_bytes_total, bytes as u64);
    }

    /// Writes the buffered output and then `slices` to the socket. Returns `Pending` if it takes none of `slices`.
    fn poll_bypass(&mut self, cx: &mut Context<'_>, slices: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        ready!(self.poll_flush(cx))?;
        let written = ready!(Pin::new(&mut self.io).poll_write_vectored(cx, slices))?;
        self.record_written(written);
        Poll::Ready(Ok(written))
    }

    /// Returns the free space in the write buffer, or `Pending` if there is none.
    fn poll_free_space(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        if self.free_space() == 0
            && let Poll::Ready(Err(error)) = self.poll_flush(cx)
        {
            return Poll::Ready(Err(error));
        }
        // Drop the written prefix, so that a buffer that never empties still stays within twice its limit.
        if self.out_offset >= WRITE_BYTES_MAX {
            self.out.drain(..self.out_offset);
            self.out_offset = 0;
        }
        if self.free_space() > 0 {
            return Poll::Ready(Ok(self.free_space()));
        }
        self.is_write_blocked = true;
        Poll::Pending
    }

    fn free_space(&self) -> usize {
        WRITE_BYTES_MAX.saturating_sub(self.out.len() - self.out_offset)
    }
}

/// The side of the socket that h2 owns.
pub(crate) struct BufferedSocket<S>(Rc<RefCell<State<S>>>);

/// The side of the socket that the connection's task keeps.
pub(crate) struct SocketHandle<S>(Rc<RefCell<State<S>>>);

/// The state of a socket, and its activity since the previous report.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Activity {
    pub(crate) has_read: bool,
    pub(crate) has_written: bool,
    /// Total bytes written on this socket.
    pub(crate) written_bytes: u64,
    /// Another pass is needed.
    pub(crate) has_more: bool,
    /// A frame or header block from the peer is incomplete.
    pub(crate) is_inside_frame: bool,
    /// The peer's first SETTINGS frame has arrived.
    pub(crate) has_settings: bool,
    /// Output is waiting for the socket.
    pub(crate) has_unwritten: bool,
    /// A flood was detected, and reading has stopped.
    pub(crate) flood: Option<Flood>,
}

/// Wraps `io` for h2. `sniffed` holds the bytes that were already read from it.
pub(crate) fn wrap_socket<S: AsyncRead + AsyncWrite + Unpin>(
    io: S,
    sniffed: Bytes,
    flood_detector: Option<FloodDetector>,
    metrics: Rc<NetMetrics>,
) -> (BufferedSocket<S>, SocketHandle<S>) {
    let state = Rc::new(RefCell::new(State {
        io,
        sniffed,
        input: None,
        is_read_blocked: false,
        flood: None,
        pass_left: PASS_READ_BYTES,
        has_more: false,
        is_write_blocked: false,
        has_read: false,
        out: Vec::new(),
        out_offset: 0,
        may_bypass: false,
        is_unflushed: false,
        has_written: false,
        written_bytes: 0,
        flood_detector,
        metrics,
    }));
    (BufferedSocket(Rc::clone(&state)), SocketHandle(state))
}

impl<S> Clone for SocketHandle<S> {
    fn clone(&self) -> SocketHandle<S> {
        SocketHandle(Rc::clone(&self.0))
    }
}

impl<S> SocketHandle<S> {
    /// Returns the underlying stream, if no other handle to it is left.
    pub(crate) fn into_io(self) -> Option<S> {
        Rc::try_unwrap(self.0).ok().map(|state| state.into_inner().io)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> SocketHandle<S> {
    /// Starts a pass: reads are tried again, with a fresh read limit.
    pub(crate) fn start_pass(&self) {
        let mut state = self.0.borrow_mut();
        state.is_read_blocked = false;
        state.has_more = false;
        state.pass_left = PASS_READ_BYTES;
    }

    /// On io_uring, whose sockets have buffers of their own, saves a copy of all reads and of large writes. It has no
    /// effect with TLS, which would make a record of each frame header.
    pub(crate) fn bypass_buffers(&self) {
        let mut state = self.0.borrow_mut();
        state.may_bypass = executor::io_kind() == executor::IoKind::Uring && state.io.is_write_vectored();
    }

    /// Writes the buffered output. Returns `Pending` while the socket is full.
    pub(crate) fn flush(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut state = self.0.borrow_mut();
        let flushed = state.poll_flush(cx);
        if flushed.is_ready() && state.is_write_blocked {
            // h2 waits for the socket to be writable, but this flush may have consumed that wakeup. Run another pass.
            state.is_write_blocked = false;
            state.has_more = true;
        }
        flushed
    }

    /// Returns the activity since the last call.
    pub(crate) fn activity(&self) -> Activity {
        let mut state = self.0.borrow_mut();
        let state = &mut *state;
        Activity {
            has_read: std::mem::take(&mut state.has_read),
            has_written: std::mem::take(&mut state.has_written),
            written_bytes: state.written_bytes,
            has_more: state.has_more,
            is_inside_frame: state.flood_detector.as_ref().is_some_and(FloodDetector::is_inside_frame),
            has_settings: state.flood_detector.as_ref().is_some_and(FloodDetector::has_settings),
            has_unwritten: state.out_offset < state.out.len() || state.is_unflushed,
            flood: state.flood,
        }
    }

    /// Updates the flood detector, if there is one.
    pub(crate) fn with_flood_detector(&self, change: impl FnOnce(&mut FloodDetector)) {
        if let Some(flood_detector) = &mut self.0.borrow_mut().flood_detector {
            change(flood_detector);
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for BufferedSocket<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.0.borrow_mut().poll_read(cx, out)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for BufferedSocket<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let mut state = self.0.borrow_mut();
        let space = ready!(state.poll_free_space(cx))?;
        let taken = bytes.len().min(space);
        borrow_spare(&mut state.out, taken);
        state.out.extend_from_slice(&bytes[..taken]);
        Poll::Ready(Ok(taken))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut state = self.0.borrow_mut();
        let offered: usize = slices.iter().map(|slice| slice.len()).sum();
        if state.may_bypass
            && offered >= BYPASS_BYTES_MIN
            && let Poll::Ready(written) = state.poll_bypass(cx, slices)
        {
            return Poll::Ready(written);
        }
        // A client may allow 16 MiB frames. The buffer is not charged to any quota, so it takes only a part of such a
        // frame.
        let space = ready!(state.poll_free_space(cx))?;
        borrow_spare(&mut state.out, offered.min(space));
        let mut taken = 0;
        for slice in slices {
            let part = slice.len().min(space - taken);
            state.out.extend_from_slice(&slice[..part]);
            taken += part;
        }
        Poll::Ready(Ok(taken))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    /// Does nothing, because the connection's task flushes once per pass.
    fn poll_flush(self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut state = self.0.borrow_mut();
        ready!(state.poll_flush(cx))?;
        Pin::new(&mut state.io).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::assert_matches;
    use std::task::Waker;

    /// A socket that accepts at most `may_take` bytes.
    #[derive(Default)]
    struct SlowSocket {
        may_take: usize,
        taken: usize,
        /// Keeps flushes pending, as TLS can.
        blocks_flush: bool,
    }

    impl AsyncRead for SlowSocket {
        fn poll_read(self: Pin<&mut Self>, _: &mut Context<'_>, _: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
            Poll::Pending
        }
    }

    impl AsyncWrite for SlowSocket {
        fn poll_write(mut self: Pin<&mut Self>, _: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
            let take = bytes.len().min(self.may_take);
            self.may_take -= take;
            self.taken += take;
            if take == 0 { Poll::Pending } else { Poll::Ready(Ok(take)) }
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            if self.blocks_flush { Poll::Pending } else { Poll::Ready(Ok(())) }
        }

        fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    #[test]
    fn a_pending_flush_is_retried_and_counts_as_unwritten() {
        let (mut socket, handle) = wrap_socket(
            SlowSocket { may_take: 100, blocks_flush: true, ..SlowSocket::default() },
            Bytes::new(),
            None,
            Rc::default(),
        );
        let cx = &mut Context::from_waker(Waker::noop());
        assert!(Pin::new(&mut socket).poll_write(cx, b"response").is_ready());
        for _ in 0..2 {
            assert!(handle.flush(cx).is_pending());
            assert!(handle.activity().has_unwritten);
        }
        handle.0.borrow_mut().io.blocks_flush = false;
        assert!(handle.flush(cx).is_ready());
        let activity = handle.activity();
        assert!(activity.has_written && !activity.has_unwritten);
    }

    #[test]
    fn buffering_for_a_slow_socket_is_bounded_for_any_frame_size() {
        let (mut socket, handle) = wrap_socket(SlowSocket::default(), Bytes::new(), None, Rc::default());
        let cx = &mut Context::from_waker(Waker::noop());
        let frame = vec![7; 1 << 20];
        let first = Pin::new(&mut socket).poll_write_vectored(cx, &[IoSlice::new(&frame[..9]), IoSlice::new(&frame)]);
        assert_matches!(first, Poll::Ready(Ok(WRITE_BYTES_MAX)));
        assert!(Pin::new(&mut socket).poll_write(cx, &frame).is_pending());
        // The socket accepts a little between h2's writes, so the buffer never empties.
        let mut written = WRITE_BYTES_MAX;
        for _ in 0..1000 {
            handle.0.borrow_mut().io.may_take = 1000;
            assert!(handle.flush(cx).is_pending());
            while let Poll::Ready(taken) = Pin::new(&mut socket).poll_write(cx, &frame) {
                written += taken.expect("no error");
            }
        }
        let state = handle.0.borrow();
        assert_eq!(written - state.io.taken, WRITE_BYTES_MAX);
        assert!(state.out.capacity() <= 4 * WRITE_BYTES_MAX, "{}", state.out.capacity());
    }
}
