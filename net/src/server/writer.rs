//! Writes the response of a call: headers, messages and trailers.

use super::shared::ConnectionShared;
use crate::grpc::gzip::{COMPRESS_BYTES_MIN, deflate};
use crate::grpc::headers::{CONTENT_TYPE_GRPC, ENCODINGS, GRPC_ACCEPT_ENCODING, GRPC_ENCODING, GZIP};
use crate::grpc::status;
use crate::memory::OutMessage;
use crate::metrics::add;
use bytes::Bytes;
use h2::SendStream;
use h2::server::SendResponse;
use http::header::HeaderMap;
use http::{Response, StatusCode};
use proto::rpc::{Code, RawOutbound, Status};
use std::cell::{Cell, OnceCell, RefCell};
use std::rc::Rc;
use std::task::{Context, Poll, ready};

/// The largest message that h2 can send, because its windows have 31 bits.
const SENT_BYTES_MAX: usize = (1 << 31) - 64;

/// Compressing a larger message would block the core. A larger unary response is compressed on the blocking pool, and a
/// larger stream message is sent uncompressed.
const INLINE_DEFLATE_BYTES_MAX: usize = 16 << 10;

enum Stage {
    /// Nothing was sent.
    Initial(SendResponse<OutMessage>),
    /// Headers were sent.
    Open(SendStream<OutMessage>),
    /// The trailers were sent, or the stream was reset.
    Closed,
}

pub(crate) struct Writer {
    stage: RefCell<Stage>,
    /// The unwritten bytes of this stream.
    pending: OnceCell<Rc<Cell<u64>>>,
    gzip: bool,
    shared: Rc<ConnectionShared>,
}

impl Writer {
    /// `accepts_gzip` is whether the client can read compressed responses.
    pub(crate) fn new(respond: SendResponse<OutMessage>, accepts_gzip: bool, shared: &Rc<ConnectionShared>) -> Writer {
        Writer {
            stage: RefCell::new(Stage::Initial(respond)),
            pending: OnceCell::new(),
            gzip: accepts_gzip && shared.config().gzip,
            shared: Rc::clone(shared),
        }
    }

    /// Sends the response headers, unless they were already sent.
    pub(crate) fn send_headers(&self) {
        let mut stage = self.stage.borrow_mut();
        if let Stage::Initial(respond) = &mut *stage {
            let mut headers = HeaderMap::with_capacity(2);
            headers.insert(http::header::CONTENT_TYPE, CONTENT_TYPE_GRPC);
            if self.gzip {
                headers.insert(GRPC_ENCODING, GZIP);
            }
            *stage = match respond.send_response(response(StatusCode::OK, headers), false) {
                Ok(send) => Stage::Open(send),
                Err(_) => Stage::Closed,
            };
        }
    }

    /// Returns whether `message` should be compressed on the blocking pool.
    pub(crate) fn needs_blocking_compression(&self, message: &Bytes) -> bool {
        self.gzip && message.len() > INLINE_DEFLATE_BYTES_MAX
    }

    /// Sends one message, compressed inline if worthwhile. `charge_stream` charges it to the stream's outbound quota.
    ///
    /// # Errors
    /// Returns CANCELLED if the stream is closed, and RESOURCE_EXHAUSTED if the message is too large for HTTP/2.
    pub(crate) fn send(&self, message: Bytes, charge_stream: bool) -> Result<(), Status> {
        if self.compresses_inline(message.len()) {
            self.send_encoded(deflate(&message), true, charge_stream)
        } else {
            self.send_encoded(message, false, charge_stream)
        }
    }

    /// Like [`Writer::send`], but does not compress the message.
    pub(crate) fn send_encoded(&self, message: Bytes, is_compressed: bool, charge_stream: bool) -> Result<(), Status> {
        check_size(message.len())?;
        let stream = charge_stream.then(|| self.stream_bytes());
        self.send_data(OutMessage::new(&self.shared.memory, stream, is_compressed, message))
    }

    /// Sends the concatenation of `parts` as one message of a stream. It copies them only to compress them.
    fn send_parts(&self, parts: Vec<Bytes>) -> Result<(), Status> {
        let len = parts.iter().map(Bytes::len).sum();
        if self.compresses_inline(len) {
            return self.send(parts.concat().into(), true);
        }
        check_size(len)?;
        let mut message_len = Some(len);
        parts.into_iter().try_for_each(|part| {
            self.send_data(OutMessage::part(&self.shared.memory, self.stream_bytes(), message_len.take(), part))
        })
    }

    fn send_data(&self, data: OutMessage) -> Result<(), Status> {
        self.send_headers();
        let mut stage = self.stage.borrow_mut();
        let Stage::Open(send) = &mut *stage else {
            return Err(Status::cancelled("the call has finished"));
        };
        send.send_data(data, false).map_err(|_| {
            *stage = Stage::Closed;
            Status::cancelled("the client has reset the stream")
        })
    }

    fn compresses_inline(&self, len: usize) -> bool {
        self.gzip && (COMPRESS_BYTES_MIN..=INLINE_DEFLATE_BYTES_MAX).contains(&len)
    }

    fn stream_bytes(&self) -> Rc<Cell<u64>> {
        Rc::clone(self.pending.get_or_init(Rc::default))
    }

    /// Returns `Ready` once the stream and the core have outbound quota for another message, or the call has finished.
    fn poll_space(&self, cx: &mut Context<'_>) -> Poll<Result<(), Status>> {
        if matches!(*self.stage.borrow(), Stage::Closed) || self.shared.memory.is_closed() {
            return Poll::Ready(Err(Status::cancelled("the call has finished")));
        }
        let pending = self.pending.get().map_or(0, |pending| pending.get());
        let is_full = pending >= self.shared.config().stream_outbound_bytes;
        if is_full || !self.shared.memory.has_outbound_quota() {
            self.shared.memory.wait_for_outbound_quota(cx.waker());
            return Poll::Pending;
        }
        Poll::Ready(Ok(()))
    }

    /// Finishes the call with `result`, unless it has already finished.
    pub(crate) fn finish(&self, result: Result<(), Status>) {
        // A send fails only if the stream was reset, and then the client no longer waits for it.
        match (std::mem::replace(&mut *self.stage.borrow_mut(), Stage::Closed), &result) {
            (Stage::Closed, _) => return,
            (Stage::Open(mut send), Ok(())) => drop(send.send_trailers(status::ok_trailers())),
            (Stage::Open(mut send), Err(status)) => drop(send.send_trailers(status::trailers(status))),
            (Stage::Initial(mut respond), result) => {
                let ok = Status::new(Code::Ok, "");
                let mut headers = status::trailers_only(result.as_ref().err().unwrap_or(&ok));
                if result.as_ref().is_err_and(|status| status.code == Code::Unimplemented) {
                    headers.insert(GRPC_ACCEPT_ENCODING, ENCODINGS);
                }
                drop(respond.send_response(response(StatusCode::OK, headers), true));
            }
        }
        // A send may be waiting for outbound quota. Wake it, so that it sees that the call has finished.
        self.shared.memory.schedule_wakeup();
        add(&self.shared.finished_calls, 1);
        if result.is_err() {
            add(&self.shared.metrics().errors_total, 1);
        }
    }

    /// Returns `Ready` once the client has reset the stream or the connection has closed.
    pub(crate) fn poll_reset(&self, cx: &mut Context<'_>) -> Poll<()> {
        let mut stage = self.stage.borrow_mut();
        let reset = match &mut *stage {
            Stage::Initial(respond) => respond.poll_reset(cx),
            Stage::Open(send) => send.poll_reset(cx),
            Stage::Closed => return Poll::Ready(()),
        };
        reset.map(|_| *stage = Stage::Closed)
    }
}

impl RawOutbound for Writer {
    fn poll_send(&self, cx: &mut Context<'_>, message: &mut Option<Bytes>) -> Poll<Result<(), Status>> {
        ready!(self.poll_space(cx))?;
        Poll::Ready(match message.take() {
            Some(message) => self.send(message, true),
            None => Ok(()),
        })
    }

    fn poll_send_parts(&self, cx: &mut Context<'_>, parts: &mut Vec<Bytes>) -> Poll<Result<(), Status>> {
        ready!(self.poll_space(cx))?;
        Poll::Ready(self.send_parts(std::mem::take(parts)))
    }

    fn close(&self) {}
}

fn check_size(len: usize) -> Result<(), Status> {
    if len > SENT_BYTES_MAX {
        return Err(Status::resource_exhausted(format!("a response of {len} bytes is too large")));
    }
    Ok(())
}

/// Builds the head of an HTTP response.
pub(crate) fn response(status: StatusCode, headers: HeaderMap) -> Response<()> {
    let mut response = Response::new(());
    *response.status_mut() = status;
    *response.headers_mut() = headers;
    response
}
