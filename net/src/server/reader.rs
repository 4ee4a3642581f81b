//! Reads the messages of a request stream: deframing, decompression, memory accounting and read timeouts.

use super::shared::ConnectionShared;
use crate::grpc::gzip::{self, InflateError};
use crate::grpc::headers::Encoding;
use crate::grpc::message::Deframer;
use crate::memory::InboundCharge;
use crate::metrics::add;
use base::Instant;
use base::quota::Charge;
use bytes::Bytes;
use executor::Class;
use h2::RecvStream;
use proto::rpc::{LocalFuture, RawInbound, Shape, Status};
use std::cell::Cell;
use std::ops::Deref;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

/// Messages with a larger decompressed size would block the core, and are decompressed on the blocking pool.
const INLINE_INFLATE_BYTES_MAX: usize = 64 << 10;

/// What a unary call takes besides its message: its stream, its headers and its handler.
const CALL_BYTES: u64 = 4 << 10;

/// The reason that a reader waits. It selects the timeout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Waiting {
    /// The reader is not waiting, or is that of a stream and waits for a message or for memory. No timeout applies.
    No,
    /// The reader waits for the rest of a message.
    HalfSent,
    /// A unary call waits for memory.
    Memory,
    /// The reader waits for the rest of a message that has the overdraft, which others may need.
    Overdraft,
}

/// A reader's wait state, which the connection checks for timeouts.
pub(crate) struct Progress {
    pub(crate) waiting: Cell<Waiting>,
    /// When the last data arrived, or when a wait for memory began or ended. The timeout counts from here.
    pub(crate) since: Cell<Instant>,
}

/// A [`Progress`] that is shared only if a handler owns the reader. Unary calls avoid the allocation.
enum ProgressRef {
    Own(Progress),
    Shared(Rc<Progress>),
}

impl Deref for ProgressRef {
    type Target = Progress;

    fn deref(&self) -> &Progress {
        match self {
            ProgressRef::Own(progress) => progress,
            ProgressRef::Shared(progress) => progress,
        }
    }
}

/// Reads messages from a request stream.
pub(crate) struct Reader {
    body: RecvStream,
    deframer: Deframer,
    memory: InboundCharge,
    /// Whether the current message is charged.
    is_admitted: bool,
    /// The received bytes whose flow-control window has not been released.
    unreleased_bytes: usize,
    encoding: Encoding,
    inflating: Option<Inflating>,
    progress: ProgressRef,
    shared: Rc<ConnectionShared>,
    /// Whether the read timeout also applies between messages, until the half-close. Set for unary calls.
    expects_half_close: bool,
    /// The client may stream indefinitely, so the reader fails when the server drains.
    is_client_streaming: bool,
    is_finished: bool,
    /// See [`RawInbound::skip_memory_queue`].
    skips_queue: bool,
}

/// A complete message that is still compressed.
enum Inflating {
    /// Waiting for memory for the decompressed size.
    AwaitingQuota(Bytes, usize),
    /// Running on the blocking pool.
    Running(LocalFuture<Result<Bytes, InflateError>>),
}

pub(crate) enum ReadError {
    /// The client reset the stream or the connection broke, so no response is needed.
    Cancelled(Status),
    /// The call must fail with this status.
    Failed(Status),
}

impl Reader {
    pub(crate) fn new(body: RecvStream, encoding: Encoding, shape: Shape, shared: &Rc<ConnectionShared>) -> Reader {
        Reader {
            body,
            deframer: Deframer::new(shared.config().message_bytes_max),
            memory: InboundCharge::new(&shared.memory),
            is_admitted: false,
            unreleased_bytes: 0,
            encoding,
            inflating: None,
            progress: ProgressRef::Own(Progress::new(shared.now.get())),
            shared: Rc::clone(shared),
            expects_half_close: shape == Shape::Unary,
            is_client_streaming: matches!(shape, Shape::Bidi | Shape::ClientStream),
            is_finished: false,
            skips_queue: false,
        }
    }

    pub(crate) fn progress(&self) -> &Progress {
        &self.progress
    }

    /// Returns a progress handle that stays usable while a handler owns the reader. Call it before the first read.
    pub(crate) fn share_progress(&mut self) -> Rc<Progress> {
        let progress = Rc::new(Progress::new(self.shared.now.get()));
        self.progress = ProgressRef::Shared(Rc::clone(&progress));
        progress
    }

    /// Returns the charge of a unary call, which lasts while its handler runs.
    pub(crate) fn into_charge(mut self) -> Charge {
        self.memory.charge.take()
    }

    /// Returns the next message, or `None` at the end of the stream.
    pub(crate) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, ReadError>> {
        loop {
            if self.inflating.is_some() {
                return self.poll_inflated(cx).map(|result| result.map(Some).map_err(ReadError::Failed));
            }
            if !self.is_admitted
                && let Some(len) = self.deframer.next_len().map_err(|error| ReadError::Failed(error.into()))?
            {
                ready!(self.poll_memory(len, cx));
                self.is_admitted = true;
            }
            if self.is_admitted
                && let Some(message) = self.deframer.next_message().map_err(|error| ReadError::Failed(error.into()))?
            {
                self.is_admitted = false;
                self.memory.set_incomplete(false);
                self.set_waiting(Waiting::No);
                self.release_window();
                if !message.is_compressed {
                    return Poll::Ready(Ok(Some(message.bytes)));
                }
                if self.encoding == Encoding::Identity {
                    let status = Status::internal("the message is compressed, but grpc-encoding is identity");
                    return Poll::Ready(Err(ReadError::Failed(status)));
                }
                let len = gzip::inflated_len(&message.bytes, self.shared.config().message_bytes_max);
                let len = len.map_err(|error| ReadError::Failed(error.into()))?;
                self.inflating = Some(Inflating::AwaitingQuota(message.bytes, len));
                continue;
            }
            if self.is_finished || self.body.is_end_stream() {
                self.is_finished = true;
                return Poll::Ready(if self.deframer.is_at_boundary() {
                    Ok(None)
                } else {
                    Err(ReadError::Failed(Status::internal("the stream ended in the middle of a message")))
                });
            }
            match self.body.poll_data(cx) {
                Poll::Ready(Some(Ok(chunk))) => {
                    self.progress.since.set(self.shared.now.get());
                    add(&self.shared.memory.received, chunk.len() as u64);
                    self.unreleased_bytes += chunk.len();
                    self.deframer.feed(chunk);
                }
                Poll::Ready(Some(Err(error))) => {
                    self.is_finished = true;
                    return Poll::Ready(Err(ReadError::Cancelled(crate::grpc::status::from_h2(&error))));
                }
                Poll::Ready(None) => self.is_finished = true,
                Poll::Pending => {
                    let is_inside = !self.deframer.is_at_boundary();
                    if self.is_client_streaming && !is_inside && self.shared.core.is_draining() {
                        self.is_finished = true;
                        return Poll::Ready(Err(ReadError::Failed(Status::unavailable("the server is shutting down"))));
                    }
                    self.release_window();
                    self.memory.set_incomplete(self.is_admitted);
                    self.set_waiting(match () {
                        () if self.is_admitted && self.memory.charge.is_overdraft() => Waiting::Overdraft,
                        () if is_inside || self.expects_half_close => Waiting::HalfSent,
                        () => Waiting::No,
                    });
                    return Poll::Pending;
                }
            }
        }
    }

    /// Waits until the charge has grown by `len`.
    fn poll_memory(&mut self, len: usize, cx: &mut Context<'_>) -> Poll<()> {
        let is_unary = self.expects_half_close;
        let bytes = self.memory.charge.bytes().max(if is_unary { CALL_BYTES } else { 0 }) + len as u64;
        if self.skips_queue {
            self.memory.charge.set(bytes);
            return Poll::Ready(());
        }
        // The client of a stream goes on with its next messages.
        let unread_bytes_max = if is_unary { len as u64 } else { u32::MAX.into() };
        let has_waited = self.memory.is_waiting();
        let admission = self.memory.poll_admission(bytes, unread_bytes_max, cx);
        if has_waited != admission.is_pending() {
            self.progress.since.set(self.shared.now.get());
            self.set_waiting(if is_unary && !has_waited { Waiting::Memory } else { Waiting::No });
        }
        admission
    }

    /// Lets the client send as much again as it has sent.
    fn release_window(&mut self) {
        if self.unreleased_bytes > 0 {
            // An error means that the stream is closed, and its window no longer matters.
            let _ = self.body.flow_control().release_capacity(std::mem::take(&mut self.unreleased_bytes));
        }
    }

    /// Waits for memory, and then decompresses the message. A small message is decompressed inline.
    fn poll_inflated(&mut self, cx: &mut Context<'_>) -> Poll<Result<Bytes, Status>> {
        if let Some(Inflating::AwaitingQuota(message, len)) = &self.inflating {
            let (message, len) = (message.clone(), *len);
            ready!(self.poll_memory(len, cx));
            self.inflating = None;
            if len <= INLINE_INFLATE_BYTES_MAX {
                return Poll::Ready(gzip::inflate(&message, len).map_err(Status::from));
            }
            let inflate = move || gzip::inflate(&message, len);
            self.inflating = Some(Inflating::Running(Box::pin(executor::blocking(Class::Foreground, inflate))));
        }
        let Some(Inflating::Running(future)) = &mut self.inflating else {
            return Poll::Ready(Err(Status::internal("no message is being inflated")));
        };
        let result = ready!(future.as_mut().poll(cx));
        self.inflating = None;
        Poll::Ready(result.map_err(Status::from))
    }

    fn set_waiting(&self, waiting: Waiting) {
        self.progress.waiting.set(waiting);
        if let Some(at) = self.progress.deadline(&self.shared) {
            self.shared.schedule_check(at);
        }
    }
}

impl Progress {
    fn new(now: Instant) -> Progress {
        Progress { waiting: Cell::new(Waiting::No), since: Cell::new(now) }
    }

    /// Returns when the current wait times out, if it has a timeout.
    pub(crate) fn deadline(&self, shared: &ConnectionShared) -> Option<Instant> {
        let config = shared.config();
        let timeout = match self.waiting.get() {
            Waiting::No => return None,
            Waiting::HalfSent => config.half_sent_timeout,
            Waiting::Memory => config.memory_wait,
            Waiting::Overdraft => config.half_sent_timeout.min(2 * config.memory_wait),
        };
        Some(self.since.get() + timeout)
    }
}

impl RawInbound for Reader {
    fn poll_message(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Status>>> {
        // The handler asks for another message, so it has consumed the previous one.
        if !self.is_admitted && self.inflating.is_none() && !self.memory.is_waiting() {
            self.memory.charge.set(0);
        }
        self.poll_next(cx).map(|result| match result {
            Ok(message) => message.map(Ok),
            Err(ReadError::Cancelled(status) | ReadError::Failed(status)) => Some(Err(status)),
        })
    }

    fn partial_bytes(&self) -> usize {
        self.deframer.partial_bytes()
    }

    fn skip_memory_queue(&mut self) {
        self.skips_queue = true;
    }

    fn take_charge(&mut self) -> Option<Charge> {
        Some(self.memory.charge.take())
    }

    fn accept_large_messages(&mut self, bytes: usize) {
        self.deframer.raise_limit(bytes);
    }
}
