//! Reads the messages of a request stream: deframing, decompression, memory accounting and read timeouts.

use super::shared::ConnectionShared;
use crate::grpc::gzip::{self, InflateError};
use crate::grpc::headers::Encoding;
use crate::grpc::message::Deframer;
use crate::memory::{InboundCharge, QueuePosition};
use base::Instant;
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

/// The reason that a reader waits. It selects the timeout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Waiting {
    /// The reader is not waiting, or waits between messages. No timeout applies.
    No,
    /// The reader waits for the rest of a message.
    HalfSent,
    /// The reader waits for memory quota.
    Memory,
    /// The reader heads the core's queue for memory quota. It may exceed the quotas, so it only waits for the client.
    QueueHead,
}

/// A reader's wait state, which the connection checks for timeouts.
pub(crate) struct Progress {
    pub(crate) waiting: Cell<Waiting>,
    /// When the last data arrived, or when the wait for decompression quota began. The timeout counts from here.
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
    charge: InboundCharge,
    encoding: Encoding,
    inflating: Option<Inflating>,
    progress: ProgressRef,
    shared: Rc<ConnectionShared>,
    /// Whether the read timeout also applies between messages, until the half-close. Set for unary calls.
    expects_half_close: bool,
    /// The client may stream indefinitely, so the reader fails when the server drains.
    is_client_streaming: bool,
    is_finished: bool,
    /// The reader releases the flow-control window regardless of the quotas while it has fewer than this many bytes of
    /// a message. See [`RawInbound::exempt_small_messages`].
    exempt_bytes: usize,
}

/// A complete message that is still compressed.
enum Inflating {
    /// Waiting for quota for the decompressed size.
    AwaitingQuota(Bytes, usize),
    /// Running on the blocking pool.
    Running(LocalFuture<Result<Bytes, InflateError>>),
}

/// The resources that a unary request holds while its handler runs.
pub(crate) enum RequestGuard {
    Charge(#[allow(dead_code, reason = "kept for its drop")] InboundCharge),
    /// The whole reader. The memory quota was exhausted, so the reader still has to release the request's HTTP/2
    /// flow-control window.
    Stream(Box<Reader>),
}

impl RequestGuard {
    /// Releases the flow-control window if there is quota.
    pub(crate) fn release(&mut self, cx: &mut Context<'_>) {
        if let RequestGuard::Stream(reader) = self {
            reader.charge.release(reader.body.flow_control(), false, cx);
        }
    }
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
            charge: InboundCharge::new(&shared.memory),
            encoding,
            inflating: None,
            progress: ProgressRef::Own(Progress::new(shared.now.get())),
            shared: Rc::clone(shared),
            expects_half_close: shape == Shape::Unary,
            is_client_streaming: matches!(shape, Shape::Bidi | Shape::ClientStream),
            is_finished: false,
            exempt_bytes: 0,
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

    /// Converts a finished reader to a guard that keeps the charge, and also the stream if its window is unreleased.
    pub(crate) fn into_guard(self) -> RequestGuard {
        if self.charge.has_unreleased_window() {
            RequestGuard::Stream(Box::new(self))
        } else {
            RequestGuard::Charge(self.charge)
        }
    }

    /// Frees the charge for the consumed messages.
    pub(crate) fn discharge(&mut self) {
        self.charge.discharge();
    }

    /// Returns the next message, or `None` at the end of the stream.
    pub(crate) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, ReadError>> {
        loop {
            if self.inflating.is_some() {
                return self.poll_inflated(cx).map(|result| result.map(Some).map_err(ReadError::Failed));
            }
            if let Some(message) = self.deframer.next_message().map_err(|error| ReadError::Failed(error.into()))? {
                self.set_waiting(Waiting::No);
                self.charge.finish_message();
                self.charge.release(self.body.flow_control(), false, cx);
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
                    self.charge.record_received(chunk.len());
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
                    if self.deframer.partial_bytes() < self.exempt_bytes {
                        self.charge.release_now(self.body.flow_control());
                    } else {
                        self.charge.release(self.body.flow_control(), is_inside, cx);
                    }
                    let expects_data = is_inside || self.expects_half_close;
                    self.set_waiting(if expects_data {
                        wait_reason(self.charge.queue_position())
                    } else {
                        Waiting::No
                    });
                    return Poll::Pending;
                }
            }
        }
    }

    /// Waits for quota, and then decompresses the message. A small message is decompressed inline.
    fn poll_inflated(&mut self, cx: &mut Context<'_>) -> Poll<Result<Bytes, Status>> {
        if let Some(Inflating::AwaitingQuota(message, len)) = &self.inflating {
            let (message, len) = (message.clone(), *len);
            if !self.charge.reserve(len, cx) {
                if self.progress.waiting.get() == Waiting::No {
                    self.progress.since.set(self.shared.now.get());
                }
                self.set_waiting(wait_reason(self.charge.queue_position()));
                return Poll::Pending;
            }
            self.set_waiting(Waiting::No);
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
            Waiting::QueueHead => 2 * config.memory_wait,
        };
        Some(self.since.get() + timeout)
    }

    /// Returns the status for a wait that timed out.
    pub(crate) fn timeout_status(&self) -> Status {
        match self.waiting.get() {
            Waiting::No | Waiting::HalfSent => Status::deadline_exceeded("timed out waiting for the rest of a message"),
            Waiting::Memory | Waiting::QueueHead => {
                Status::resource_exhausted("the request memory quota is exhausted; try again later")
            }
        }
    }
}

/// Returns the wait reason of a reader that expects more data.
fn wait_reason(position: QueuePosition) -> Waiting {
    match position {
        QueuePosition::NotQueued => Waiting::HalfSent,
        QueuePosition::Queued => Waiting::Memory,
        QueuePosition::Head => Waiting::QueueHead,
    }
}

impl RawInbound for Reader {
    fn poll_message(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Status>>> {
        // The handler asks for another message, so it has consumed the previous one.
        if self.inflating.is_none() {
            self.discharge();
        }
        self.poll_next(cx).map(|result| match result {
            Ok(message) => message.map(Ok),
            Err(ReadError::Cancelled(status) | ReadError::Failed(status)) => Some(Err(status)),
        })
    }

    fn partial_bytes(&self) -> usize {
        self.deframer.partial_bytes()
    }

    fn exempt_small_messages(&mut self, bytes: usize) {
        self.exempt_bytes = bytes;
    }

    fn accept_large_messages(&mut self, bytes: usize) {
        self.deframer.raise_limit(bytes);
    }
}
