//! The server side of a plain HTTP request on an HTTP/2 stream, under the limits of HTTP/1.1.

use super::shared::ConnectionShared;
use super::writer::response;
use crate::memory::OutMessage;
use crate::metrics::{add, sub};
use crate::server::plain::{BodyBuffer, HEAD_BYTES_MAX, HEADERS_MAX, HttpHandler, HttpResponse, Rejection};
use h2::RecvStream;
use h2::server::SendResponse;
use http::header::{CONTENT_LENGTH, EXPECT, HeaderMap};
use http::request::Parts;
use http::{Method, Response, StatusCode};
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Context, Poll};

/// How many handlers of one connection run at a time. A response is charged only once it is complete, so this bounds
/// the memory of those that are being built.
const HANDLERS_MAX: u64 = 8;

const HEAD_TOO_LARGE: Rejection =
    Rejection(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, "the request's path and headers are too large");

/// A request that has not been responded to.
pub(super) struct PlainCall {
    pub(super) head: Parts,
    pub(super) respond: SendResponse<OutMessage>,
    pub(super) shared: Rc<ConnectionShared>,
}

impl PlainCall {
    /// Reads the body, runs the handler and responds. A handler that has started also finishes if the client resets the
    /// stream, but not if the connection closes.
    pub(super) async fn serve(mut self, stream: RecvStream, handler: Rc<dyn HttpHandler>) {
        let body = executor::timeout(self.shared.config().half_sent_timeout, self.read_body(stream)).await;
        let (request, _charge) = match body.unwrap_or(Err(Rejection::TIMED_OUT)) {
            Ok(body) => body.into_request(&self.head, &self.shared.client),
            Err(rejection) => return self.finish(rejection.response()),
        };
        let Some(_slot) = poll_fn(|cx| self.poll_slot(cx)).await else { return };
        add(&self.shared.metrics().http2_requests_total, 1);
        let departure = request.departure.clone();
        let mut handling = handler.handle(request);
        let response = poll_fn(|cx| {
            let polled = handling.as_mut().poll(cx);
            if departure.is_awaited() && self.respond.poll_reset(cx).is_ready() {
                departure.announce();
            }
            polled
        })
        .await;
        self.finish(response);
    }

    async fn read_body(&mut self, mut stream: RecvStream) -> Result<BodyBuffer, Rejection> {
        check_head(&self.head)?;
        super::browser::check(&self.head, self.shared.config())?;
        if stream.is_end_stream() {
            return BodyBuffer::new(&self.shared.core, Some(0));
        }
        let announced = self.head.headers.get(CONTENT_LENGTH).and_then(|value| value.to_str().ok()?.parse().ok());
        let mut body = BodyBuffer::new(&self.shared.core, announced)?;
        if self.head.headers.get(EXPECT).is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"100-continue")) {
            // If the stream was reset, the read fails too.
            let _ = self.respond.send_informational(response(StatusCode::CONTINUE, HeaderMap::new()));
        }
        while let Some(data) = stream.data().await {
            let data = data.map_err(|_| Rejection::MALFORMED_BODY)?;
            // The whole body is charged already. An error means that the stream is closed.
            let _ = stream.flow_control().release_capacity(data.len());
            body.append(&data)?;
        }
        Ok(body)
    }

    /// Waits until the handler may run, and its response has outbound quota. Returns `None` if the client cancels.
    fn poll_slot(&mut self, cx: &mut Context<'_>) -> Poll<Option<HandlerSlot>> {
        let shared = &self.shared;
        if self.respond.poll_reset(cx).is_ready() {
            add(&shared.metrics().cancelled_total, 1);
            return Poll::Ready(None);
        }
        if shared.plain_handlers.get() >= HANDLERS_MAX || !shared.memory.has_outbound_quota() {
            shared.memory.wait_for_outbound_quota(cx.waker());
            return Poll::Pending;
        }
        add(&shared.plain_handlers, 1);
        Poll::Ready(Some(HandlerSlot(Rc::clone(shared))))
    }

    /// Sends the response. A send fails only if the stream was reset, and then the client no longer waits for it.
    pub(super) fn finish(mut self, response: HttpResponse) {
        let (head, body) = response.into_http().into_parts();
        let has_body = !body.is_empty() && self.head.method != Method::HEAD;
        if let Ok(mut stream) = self.respond.send_response(Response::from_parts(head, ()), !has_body) {
            if has_body {
                drop(stream.send_data(OutMessage::unframed(&self.shared.memory, body), true));
            }
            add(&self.shared.finished_calls, 1);
        }
    }
}

/// Counts a handler as running until it is dropped.
struct HandlerSlot(Rc<ConnectionShared>);

impl Drop for HandlerSlot {
    fn drop(&mut self) {
        sub(&self.0.plain_handlers, 1);
        self.0.memory.schedule_wakeup();
    }
}

fn check_head(head: &Parts) -> Result<(), Rejection> {
    let target = head.uri.path_and_query().map_or(0, |target| target.as_str().len());
    let headers: usize = head.headers.iter().map(|(name, value)| name.as_str().len() + value.len()).sum();
    if target + headers > HEAD_BYTES_MAX || head.headers.len() > HEADERS_MAX { Err(HEAD_TOO_LARGE) } else { Ok(()) }
}
