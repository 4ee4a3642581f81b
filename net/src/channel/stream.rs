//! The receiving and sending halves of a client call.

use super::OpenCall;
use crate::grpc::gzip;
use crate::grpc::headers::{self, Encoding};
use crate::grpc::message::Deframer;
use crate::grpc::status;
use crate::memory::{ConnectionMemory, OutMessage};
use base::Instant;
use bytes::Bytes;
use executor::Sleep;
use h2::client::ResponseFuture;
use h2::{Reason, RecvStream, SendStream};
use http::StatusCode;
use proto::rpc::{Code, RawInbound, RawOutbound, Status};
use std::cell::{Cell, RefCell};
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::task::{Context, Poll, ready};

enum Stage {
    Headers(ResponseFuture),
    Body(RecvStream, Encoding),
    Trailers(RecvStream),
    Finished,
}

/// Reads the response messages and the status of a call.
pub(crate) struct ClientReader {
    stage: Stage,
    deframer: Deframer,
    message_bytes_max: usize,
    timer: Option<Sleep>,
    /// Weak, so that dropping the writer half-closes the stream.
    writer: Weak<ClientWriter>,
    open: Option<OpenCall>,
}

impl ClientReader {
    pub(crate) fn new(response: ResponseFuture, message_bytes_max: usize, deadline: Option<Instant>) -> ClientReader {
        ClientReader {
            stage: Stage::Headers(response),
            deframer: Deframer::new(message_bytes_max),
            message_bytes_max,
            timer: deadline.map(executor::sleep_until),
            writer: Weak::new(),
            open: None,
        }
    }

    /// Makes this reader the receiving half of a streaming call. Dropping the reader then resets the call.
    pub(crate) fn attach(&mut self, writer: &Rc<ClientWriter>, open: OpenCall) {
        self.writer = Rc::downgrade(writer);
        self.open = Some(open);
    }

    /// Returns the next response message, or `None` after an OK status.
    pub(crate) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Status>> {
        let result = match self.poll_stages(cx) {
            Poll::Pending => {
                let Some(timer) = &mut self.timer else { return Poll::Pending };
                ready!(Pin::new(timer).poll(cx));
                self.reset();
                Err(super::deadline_exceeded())
            }
            Poll::Ready(result) => result,
        };
        if !matches!(result, Ok(Some(_))) {
            self.finish();
        }
        Poll::Ready(result)
    }

    fn poll_stages(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Status>> {
        loop {
            match &mut self.stage {
                Stage::Headers(response) => {
                    let response = ready!(Pin::new(response).poll(cx)).map_err(|error| status::from_h2(&error))?;
                    let (parts, body) = response.into_parts();
                    if let Some(status) = status::read(&parts.headers) {
                        return Poll::Ready(end_of_stream(status));
                    }
                    if parts.status != StatusCode::OK || !headers::is_grpc(&parts.headers) {
                        return Poll::Ready(Err(status::from_http(parts.status)));
                    }
                    let unknown = |name| Status::internal(format!("unknown response encoding {name:?}"));
                    let encoding = headers::encoding(&parts.headers).map_err(unknown)?;
                    self.stage = Stage::Body(body, encoding);
                }
                Stage::Body(body, encoding) => {
                    if let Some(message) = self.deframer.next_message()? {
                        if !message.is_compressed {
                            return Poll::Ready(Ok(Some(message.bytes)));
                        }
                        if *encoding == Encoding::Identity {
                            let status = Status::internal("the response is compressed, but grpc-encoding is identity");
                            return Poll::Ready(Err(status));
                        }
                        return Poll::Ready(Ok(Some(gzip::inflate(&message.bytes, self.message_bytes_max)?)));
                    }
                    match ready!(body.poll_data(cx)) {
                        Some(Ok(chunk)) => {
                            // An error means that the stream is closed, and its window no longer matters.
                            let _ = body.flow_control().release_capacity(chunk.len());
                            self.deframer.feed(chunk);
                        }
                        Some(Err(error)) => return Poll::Ready(Err(status::from_h2(&error))),
                        None => {
                            let Stage::Body(body, _) = std::mem::replace(&mut self.stage, Stage::Finished) else {
                                unreachable!("matched above")
                            };
                            self.stage = Stage::Trailers(body);
                        }
                    }
                }
                Stage::Trailers(body) => {
                    let trailers = ready!(body.poll_trailers(cx)).map_err(|error| status::from_h2(&error))?;
                    let status = trailers.as_ref().and_then(status::read);
                    let status = status.unwrap_or_else(|| Status::unknown("the stream ended without a status"));
                    if status.code == Code::Ok && !self.deframer.is_at_boundary() {
                        return Poll::Ready(Err(Status::internal("the stream ended in the middle of a message")));
                    }
                    return Poll::Ready(end_of_stream(status));
                }
                Stage::Finished => return Poll::Ready(Ok(None)),
            }
        }
    }

    /// Finishes the call. Later sends fail.
    fn finish(&mut self) {
        self.stage = Stage::Finished;
        self.timer = None;
        self.open = None;
        if let Some(writer) = self.writer.upgrade() {
            writer.abort(None);
        }
    }

    fn reset(&mut self) {
        if let Some(writer) = self.writer.upgrade() {
            writer.abort(Some(Reason::CANCEL));
        }
    }
}

impl RawInbound for ClientReader {
    fn poll_message(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Status>>> {
        self.poll_next(cx).map(Result::transpose)
    }
}

impl Drop for ClientReader {
    fn drop(&mut self) {
        if !matches!(self.stage, Stage::Finished) {
            self.reset();
        }
    }
}

fn end_of_stream(status: Status) -> Result<Option<Bytes>, Status> {
    if status.code == Code::Ok { Ok(None) } else { Err(status) }
}

/// Writes the requests of a streaming call.
pub(crate) struct ClientWriter {
    send: RefCell<Option<SendStream<OutMessage>>>,
    memory: Rc<ConnectionMemory>,
    /// The bytes that this stream has queued in h2. A send waits while there are `pending_max` or more.
    pending: Rc<Cell<u64>>,
    pending_max: u64,
}

impl ClientWriter {
    pub(crate) fn new(send: SendStream<OutMessage>, memory: &Rc<ConnectionMemory>, pending_max: u64) -> ClientWriter {
        ClientWriter { send: RefCell::new(Some(send)), memory: Rc::clone(memory), pending: Rc::default(), pending_max }
    }

    /// Stops sending. Resets the stream if `reset` is set; otherwise the server has already finished it.
    fn abort(&self, reset: Option<Reason>) {
        if let Some(mut send) = self.send.borrow_mut().take()
            && let Some(reason) = reset
        {
            send.send_reset(reason);
        }
        self.memory.schedule_wakeup();
    }

    /// Returns `Ready` once there is space for another message, or the call has finished.
    fn poll_space(&self, cx: &mut Context<'_>) -> Poll<Result<(), Status>> {
        if self.send.borrow().is_none() {
            return Poll::Ready(Err(Status::cancelled("the call has finished")));
        }
        if self.memory.is_closed() {
            return Poll::Ready(Err(Status::unavailable("the connection is closed")));
        }
        if self.pending.get() >= self.pending_max || !self.memory.has_outbound_quota() {
            self.memory.wait_for_outbound_quota(cx.waker());
            return Poll::Pending;
        }
        Poll::Ready(Ok(()))
    }

    fn send_data(&self, data: OutMessage) -> Result<(), Status> {
        let mut send = self.send.borrow_mut();
        let stream = send.as_mut().ok_or_else(|| Status::cancelled("the call has finished"))?;
        stream.send_data(data, false).map_err(|error| {
            *send = None;
            Status::unavailable(format!("HTTP/2: {error}"))
        })
    }
}

impl RawOutbound for ClientWriter {
    fn poll_send(&self, cx: &mut Context<'_>, message: &mut Option<Bytes>) -> Poll<Result<(), Status>> {
        ready!(self.poll_space(cx))?;
        let framed = |bytes| OutMessage::new(&self.memory, Some(Rc::clone(&self.pending)), false, bytes);
        Poll::Ready(message.take().map_or(Ok(()), |bytes| self.send_data(framed(bytes))))
    }

    fn poll_send_parts(&self, cx: &mut Context<'_>, parts: &mut Vec<Bytes>) -> Poll<Result<(), Status>> {
        ready!(self.poll_space(cx))?;
        let mut message_len = Some(parts.iter().map(Bytes::len).sum());
        Poll::Ready(parts.drain(..).try_for_each(|part| {
            self.send_data(OutMessage::part(&self.memory, Rc::clone(&self.pending), message_len.take(), part))
        }))
    }

    fn close(&self) {
        if let Some(mut send) = self.send.borrow_mut().take() {
            // This fails only if the server has already finished the call.
            let _ = send.send_data(OutMessage::end_of_stream(&self.memory), true);
        }
    }
}

impl Drop for ClientWriter {
    fn drop(&mut self) {
        self.close();
    }
}
