//! Reads the messages of a request stream: deframing, decompression, memory accounting and read timeouts.

use super::shared::ConnectionShared;
use crate::grpc::gzip::{self, InflateError};
use crate::grpc::headers::Encoding;
use crate::grpc::message::{Deframer, FrameError};
use crate::memory::{InboundCharge, Line};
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
//RENAME INFLATE_HERE_BYTES_MAX INLINE_INFLATE_BYTES_MAX
const INFLATE_HERE_BYTES_MAX: usize = 64 << 10;

/// The reason that a reader waits. It selects the timeout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Waiting {
    /// The reader is not waiting, or waits between messages. No timeout applies.
    No,
    /// The reader waits for the rest of a message.
    HalfSent,
    /// The reader waits for memory quota.
    Memory,
    /// The reader heads the memory queue and may exceed the quotas, so it only waits for a slow client.
    //RENAME MemoryFavoured QueueHead
    MemoryFavoured,
}

/// A reader's wait state, which the connection checks for timeouts.
pub(crate) struct Progress {
    pub(crate) waiting: Cell<Waiting>,
    pub(crate) since: Cell<Instant>,
}

/// A [`Progress`] that is shared only if a handler owns the reader. Unary calls avoid the allocation.
//RENAME Watched ProgressRef
enum Watched {
    Own(Progress),
    Shared(Rc<Progress>),
}

impl Deref for Watched {
    type Target = Progress;

    fn deref(&self) -> &Progress {
        match self {
            Watched::Own(progress) => progress,
            Watched::Shared(progress) => progress,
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
    progress: Watched,
    shared: Rc<ConnectionShared>,
    /// The read timeout also applies between messages, until the half-close. Set for unary calls.
    //RENAME owes_end expects_half_close
    owes_end: bool,
    /// The client may stream indefinitely, so the reader fails when the server drains.
    //RENAME is_session is_client_streaming
    is_session: bool,
    //RENAME is_over is_finished
    is_over: bool,
    /// See [`RawInbound::exempt_small_messages`].
    exempt_bytes: usize,
}

/// A complete message that is still compressed.
enum Inflating {
    /// Waiting for quota for the decompressed size.
    //RENAME Waits AwaitingQuota
    Waits(Bytes, usize),
    /// Running on the blocking pool.
    //RENAME Runs Running
    Runs(LocalFuture<Result<Bytes, InflateError>>),
}

/// The resources that a unary request holds while its handler runs.
//RENAME Held RequestGuard
pub(crate) enum Held {
    Charge(#[allow(dead_code, reason = "kept for its drop")] InboundCharge),
    /// The whole reader, because its window could not be released for lack of quota.
    Stream(Box<Reader>),
}

impl Held {
    /// Releases the flow-control window if there is quota.
    pub(crate) fn release(&mut self, cx: &mut Context<'_>) {
        if let Held::Stream(reader) = self {
            reader.charge.release(reader.body.flow_control(), false, cx);
        }
    }
}

pub(crate) enum ReadError {
    /// The client reset the stream or the connection broke, so no response is needed.
    //RENAME Gone Cancelled
    Gone(Status),
    /// The call must fail with this status.
    //RENAME Bad Failed
    Bad(Status),
}

impl Reader {
    pub(crate) fn new(body: RecvStream, encoding: Encoding, shape: Shape, shared: &Rc<ConnectionShared>) -> Reader {
        Reader {
            body,
            deframer: Deframer::new(shared.config().message_bytes_max),
            charge: InboundCharge::new(&shared.memory),
            encoding,
            inflating: None,
            progress: Watched::Own(Progress::new(shared.now.get())),
            shared: Rc::clone(shared),
            owes_end: shape == Shape::Unary,
            is_session: matches!(shape, Shape::Bidi | Shape::ClientStream),
            is_over: false,
            exempt_bytes: 0,
        }
    }

    pub(crate) fn progress(&self) -> &Progress {
        &self.progress
    }

    /// Returns a progress handle that stays usable while a handler owns the reader. Call it before the first read.
    pub(crate) fn share_progress(&mut self) -> Rc<Progress> {
        let progress = Rc::new(Progress::new(self.shared.now.get()));
        self.progress = Watched::Shared(Rc::clone(&progress));
        progress
    }

    /// Converts a finished reader to a guard that keeps the charge, and also the stream if its window is unreleased.
    //RENAME into_held into_guard
    pub(crate) fn into_held(self) -> Held {
        if self.charge.is_owing() { Held::Stream(Box::new(self)) } else { Held::Charge(self.charge) }
    }

    /// Frees the charge for the consumed messages.
    //RENAME settle discharge
    pub(crate) fn settle(&mut self) {
        self.charge.settle();
    }

    /// Returns the next message, or `None` at the end of the stream.
    pub(crate) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, ReadError>> {
        loop {
            if self.inflating.is_some() {
                return self.poll_inflated(cx).map(|result| result.map(Some).map_err(ReadError::Bad));
            }
            if let Some(message) = self.deframer.next_message().map_err(bad_frame)? {
                self.note(Waiting::No);
                self.charge.completed();
                self.charge.release(self.body.flow_control(), false, cx);
                if !message.is_compressed {
                    return Poll::Ready(Ok(Some(message.bytes)));
                }
                if self.encoding == Encoding::Identity {
                    let status = Status::internal("the message is compressed, but grpc-encoding is identity");
                    return Poll::Ready(Err(ReadError::Bad(status)));
                }
                let len = gzip::inflated_len(&message.bytes, self.shared.config().message_bytes_max);
                self.inflating =
                    Some(Inflating::Waits(message.bytes, len.map_err(|error| ReadError::Bad(bad_gzip(error)))?));
                continue;
            }
            if self.is_over || self.body.is_end_stream() {
                self.is_over = true;
                return Poll::Ready(if self.deframer.is_at_boundary() {
                    Ok(None)
                } else {
                    Err(ReadError::Bad(Status::internal("the stream ended in the middle of a message")))
                });
            }
            match self.body.poll_data(cx) {
                Poll::Ready(Some(Ok(chunk))) => {
                    self.progress.since.set(self.shared.now.get());
                    self.charge.arrived(chunk.len());
                    self.deframer.feed(chunk);
                }
                Poll::Ready(Some(Err(error))) => {
                    self.is_over = true;
                    return Poll::Ready(Err(ReadError::Gone(crate::grpc::status::from_h2(&error))));
                }
                Poll::Ready(None) => self.is_over = true,
                Poll::Pending => {
                    let is_inside = !self.deframer.is_at_boundary();
                    if self.is_session && !is_inside && self.shared.core.is_draining() {
                        self.is_over = true;
                        return Poll::Ready(Err(ReadError::Bad(Status::unavailable("the server is shutting down"))));
                    }
                    if self.deframer.partial_bytes() < self.exempt_bytes {
                        self.charge.release_now(self.body.flow_control());
                    } else {
                        self.charge.release(self.body.flow_control(), is_inside, cx);
                    }
                    let expects_data = is_inside || self.owes_end;
                    self.note(if expects_data { waiting_in(self.charge.line()) } else { Waiting::No });
                    return Poll::Pending;
                }
            }
        }
    }

    /// Waits for quota, and then decompresses the message. A small message is decompressed inline.
    fn poll_inflated(&mut self, cx: &mut Context<'_>) -> Poll<Result<Bytes, Status>> {
        if let Some(Inflating::Waits(message, len)) = &self.inflating {
            let (message, len) = (message.clone(), *len);
            if !self.charge.reserve(len, cx) {
                if self.progress.waiting.get() == Waiting::No {
                    self.progress.since.set(self.shared.now.get());
                }
                self.note(waiting_in(self.charge.line()));
                return Poll::Pending;
            }
            self.note(Waiting::No);
            self.inflating = None;
            if len <= INFLATE_HERE_BYTES_MAX {
                return Poll::Ready(gzip::inflate(&message, len).map_err(bad_gzip));
            }
            let inflate = move || gzip::inflate(&message, len);
            self.inflating = Some(Inflating::Runs(Box::pin(executor::blocking(Class::Foreground, inflate))));
        }
        let Some(Inflating::Runs(future)) = &mut self.inflating else {
            return Poll::Ready(Err(Status::internal("no message is being inflated")));
        };
        let result = ready!(future.as_mut().poll(cx));
        self.inflating = None;
        Poll::Ready(result.map_err(bad_gzip))
    }

    //RENAME note set_waiting
    fn note(&self, waiting: Waiting) {
        self.progress.waiting.set(waiting);
        if let Some(at) = self.progress.deadline(&self.shared) {
            self.shared.look_at(at);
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
            Waiting::MemoryFavoured => 2 * config.memory_wait,
        };
        Some(self.since.get() + timeout)
    }

    /// Returns the status for a wait that timed out.
    //RENAME complaint timeout_status
    pub(crate) fn complaint(&self) -> Status {
        match self.waiting.get() {
            Waiting::No | Waiting::HalfSent => Status::deadline_exceeded("timed out waiting for the rest of a message"),
            Waiting::Memory | Waiting::MemoryFavoured => {
                Status::resource_exhausted("the request memory quota is exhausted; try again later")
            }
        }
    }
}

/// Returns the wait reason of a reader that expects more data.
//RENAME waiting_in wait_reason
fn waiting_in(position: Line) -> Waiting {
    match position {
        Line::No => Waiting::HalfSent,
        Line::Waits => Waiting::Memory,
        Line::Head => Waiting::MemoryFavoured,
    }
}

fn bad_gzip(error: InflateError) -> Status {
    match error {
        InflateError::TooLarge(_) => Status::resource_exhausted(error.to_string()),
        InflateError::Corrupt => Status::internal(error.to_string()),
    }
}

fn bad_frame(error: FrameError) -> ReadError {
    ReadError::Bad(match error {
        FrameError::TooLarge(..) => Status::resource_exhausted(error.to_string()),
        FrameError::BadFlag(_) => Status::internal(error.to_string()),
    })
}

impl RawInbound for Reader {
    fn poll_message(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Status>>> {
        if self.inflating.is_none() {
            self.settle();
        }
        self.poll_next(cx).map(|result| match result {
            Ok(message) => message.map(Ok),
            Err(ReadError::Gone(status) | ReadError::Bad(status)) => Some(Err(status)),
        })
    }

    fn partial_bytes(&self) -> usize {
        self.deframer.partial_bytes()
    }

    fn exempt_small_messages(&mut self, bytes: usize) {
        self.exempt_bytes = bytes;
    }
}
