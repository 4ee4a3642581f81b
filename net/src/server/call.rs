//! The server side of one gRPC call, from its headers to its trailers.
//!
//! ```text
//!   accept ─> Collect ─> Handle ─> finished      unary: one message, half-close, handler, response
//!          └> Stream ────────────> finished      streaming: the handler reads and writes by itself
//!          └> Plain ─────────────> finished      not gRPC: see `plain_call`
//! ```
//! A call is polled within its connection's task. Dropping the call drops its handler.

use super::arrival::with_arrival;
use super::plain_call::PlainCall;
use super::reader::{Progress, ReadError, Reader, Waiting};
use super::shared::{ConnectionShared, OpenCall};
use super::writer::{Writer, response};
use crate::grpc::headers::{self, GRPC_TIMEOUT};
use crate::grpc::{gzip, timeout};
use crate::memory::{BodyCharge, OutMessage, RequestCharge};
use crate::metrics::{NetMetrics, add};
use crate::server::plain::{HttpHandler, Rejection};
use base::Instant;
use bytes::Bytes;
use h2::RecvStream;
use h2::server::SendResponse;
use http::header::{HeaderMap, HeaderValue};
use http::{Method, Request, StatusCode};
use proto::rpc::{CallContext, LocalFuture, RawInbound, RawOutbound, Service, Shape, Status};
use std::rc::Rc;
use std::task::{Context, Poll, ready};

/// A call in progress.
pub(crate) struct Call {
    stage: Stage,
    deadline: Option<Instant>,
    shared: Rc<ConnectionShared>,
    _open: OpenCall,
    /// The memory charge for large headers.
    _header_charge: Option<BodyCharge>,
}

/// Headers up to this size are not charged. Stock clients send a few hundred bytes.
const UNCHARGED_HEADER_BYTES: usize = 1 << 10;

const TOO_MANY_REQUESTS: Rejection =
    Rejection(StatusCode::SERVICE_UNAVAILABLE, "too many requests in progress on the server");

#[allow(clippy::large_enum_variant, reason = "most calls pass through the large stage; a box would cost each of them")]
enum Stage {
    Collect(Collect),
    Handle {
        future: LocalFuture<Result<Bytes, Status>>,
        writer: Writer,
        charge: RequestCharge,
        /// Whether `future` yields a compressed response.
        is_compressed: bool,
    },
    Stream {
        future: LocalFuture<Result<(), Status>>,
        writer: Rc<Writer>,
        progress: Rc<Progress>,
    },
    Plain(LocalFuture<()>),
}

/// A unary call that is still receiving its request.
struct Collect {
    reader: Option<Reader>,
    message: Option<Bytes>,
    writer: Option<Writer>,
    context: CallContext,
    service: Rc<dyn Service>,
    path: http::Uri,
    /// When the request was read. `None` once the call has waited for its client.
    arrived: Option<Instant>,
}

impl Call {
    /// Validates the request headers and starts the call. Returns `None` if the request was rejected with a response.
    pub(crate) fn accept(
        request: Request<RecvStream>,
        mut respond: SendResponse<OutMessage>,
        arrived: Option<Instant>,
        shared: &Rc<ConnectionShared>,
    ) -> Option<Call> {
        let rejection = reject_non_grpc(request.method(), request.headers());
        if let (Some(_), Some(handler)) = (&rejection, &shared.core.http) {
            return Call::start_plain(request, respond, handler, shared);
        }
        add(&shared.metrics().requests_total, 1);
        let is_allowed = shared.provisional.get().is_none_or(|provisional| provisional.allows(&request));
        let (parts, body) = request.into_parts();
        if let Some(rejection) = rejection {
            add(&shared.metrics().errors_total, 1);
            drop(respond.send_response(rejection, true));
            return None;
        }
        let writer = Writer::new(respond, headers::accepts_gzip(&parts.headers), shared);
        if !is_allowed {
            add(&shared.metrics().refused_total, 1);
            writer.finish(Err(Status::unavailable("the server has too many connections; see max-connections")));
            return None;
        }
        match Call::start(parts, body, arrived, shared, writer) {
            Ok(call) => Some(call),
            Err((writer, status)) => {
                writer.finish(Err(status));
                None
            }
        }
    }

    #[cold]
    fn start_plain(
        request: Request<RecvStream>,
        respond: SendResponse<OutMessage>,
        handler: &Rc<dyn HttpHandler>,
        shared: &Rc<ConnectionShared>,
    ) -> Option<Call> {
        let (head, body) = request.into_parts();
        let open = OpenCall::try_new(&shared.core).ok_or(TOO_MANY_REQUESTS);
        let charge = charge_headers(&head.headers, shared).map_err(|()| Rejection::NO_MEMORY);
        let call = PlainCall { head, respond, shared: Rc::clone(shared) };
        match (open, charge) {
            (Ok(_open), Ok(_header_charge)) => {
                let stage = Stage::Plain(Box::pin(call.serve(body, Rc::clone(handler))));
                Some(Call { stage, deadline: None, shared: Rc::clone(shared), _open, _header_charge })
            }
            (Err(rejection), _) | (_, Err(rejection)) => {
                add(&shared.metrics().refused_total, 1);
                call.finish(rejection.response());
                None
            }
        }
    }

    #[allow(clippy::result_large_err, reason = "the error is consumed at once by the one caller")]
    fn start(
        parts: http::request::Parts,
        body: RecvStream,
        arrived: Option<Instant>,
        shared: &Rc<ConnectionShared>,
        writer: Writer,
    ) -> Result<Call, (Writer, Status)> {
        let (service, method, shape) = match shared.core.router.find(parts.uri.path()) {
            Ok(found) => found,
            Err(status) => return Err((writer, status)),
        };
        let encoding = match headers::encoding(&parts.headers) {
            Ok(encoding) => encoding,
            Err(name) => {
                return Err((writer, Status::unimplemented(format!("message encoding {name:?} is not supported"))));
            }
        };
        let deadline = match deadline(&parts.headers, shared.now.get()) {
            Ok(deadline) => deadline,
            Err(status) => return Err((writer, status)),
        };
        let Some(open) = OpenCall::try_new(&shared.core) else {
            add(&shared.metrics().refused_total, 1);
            return Err((writer, Status::resource_exhausted("too many calls in progress on the server")));
        };
        let Ok(header_charge) = charge_headers(&parts.headers, shared) else {
            add(&shared.metrics().refused_total, 1);
            return Err((writer, Status::resource_exhausted("the request memory quota is exhausted")));
        };
        if let Some(deadline) = deadline {
            shared.schedule_check(deadline);
        }
        let mut metadata = headers::metadata(&parts.headers);
        if shared.config().passes_user_agent
            && metadata.get(crate::USER_AGENT_KEY).is_none()
            && let Some(agent) = parts.headers.get(http::header::USER_AGENT)
        {
            metadata.push(crate::USER_AGENT_KEY, agent.as_bytes());
        }
        let caller = shared.client.caller.clone().map(crate::Caller::erased);
        let context = CallContext { deadline, metadata, peer: shared.client.peer, caller };
        let mut reader = Reader::new(body, encoding, shape, shared);
        let stage = if shape == Shape::Unary {
            Stage::Collect(Collect {
                reader: Some(reader),
                message: None,
                writer: Some(writer),
                context,
                service: Rc::clone(service),
                path: parts.uri,
                arrived,
            })
        } else {
            let writer = Rc::new(writer);
            let progress = reader.share_progress();
            let outbound: Rc<dyn RawOutbound> = Rc::<Writer>::clone(&writer);
            let inbound: Box<dyn RawInbound> = Box::new(reader);
            let future = service.stream(method, context, inbound, outbound);
            Stage::Stream { future, writer, progress }
        };
        Ok(Call { stage, deadline, shared: Rc::clone(shared), _open: open, _header_charge: header_charge })
    }

    /// Drives the call. Returns `Ready` once it has finished.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            match &mut self.stage {
                Stage::Collect(collect) => match ready!(collect.poll(self.shared.metrics(), cx)) {
                    Some(next) => self.stage = next,
                    None => return Poll::Ready(()),
                },
                Stage::Handle { future, writer, charge, is_compressed } => {
                    let Poll::Ready(result) = future.as_mut().poll(cx) else {
                        return self.poll_cancelled(cx);
                    };
                    charge.complete();
                    let sent = match result {
                        Ok(message) if *is_compressed => writer.send_encoded(message, true, false),
                        Ok(message) if writer.needs_blocking_compression(&message) => {
                            *is_compressed = true;
                            *future = compress(message);
                            continue;
                        }
                        Ok(message) => writer.send(message, false),
                        Err(status) => Err(status),
                    };
                    writer.finish(sent);
                    return Poll::Ready(());
                }
                Stage::Stream { future, writer, .. } => {
                    let Poll::Ready(result) = future.as_mut().poll(cx) else {
                        // Clients may wait for the headers before they send anything.
                        writer.send_headers();
                        return self.poll_cancelled(cx);
                    };
                    // The handler may have returned because it saw the client's reset. Count that call as cancelled.
                    if writer.poll_reset(cx).is_ready() {
                        add(&self.shared.metrics().cancelled_total, 1);
                    } else {
                        writer.finish(result);
                    }
                    return Poll::Ready(());
                }
                Stage::Plain(future) => return future.as_mut().poll(cx),
            }
        }
    }

    /// Checks the call's deadline and its read timeouts. Returns `Ready` if that failed the call.
    pub(crate) fn check_timeouts(&mut self, now: Instant) -> Poll<()> {
        if let Some(deadline) = self.deadline {
            if now >= deadline {
                add(&self.shared.metrics().deadlines_total, 1);
                self.fail(Status::deadline_exceeded("deadline exceeded while handling the call"));
                return Poll::Ready(());
            }
            self.shared.schedule_check(deadline);
        }
        let progress = match &self.stage {
            Stage::Collect(Collect { reader: Some(reader), .. }) => reader.progress(),
            Stage::Stream { progress, .. } => progress,
            Stage::Collect(_) | Stage::Handle { .. } | Stage::Plain(_) => return Poll::Pending,
        };
        let Some(at) = progress.deadline(&self.shared) else { return Poll::Pending };
        if now < at {
            self.shared.schedule_check(at);
            return Poll::Pending;
        }
        if self.waits_for_memory() {
            self.refuse_for_memory();
        } else {
            add(&self.shared.metrics().refused_total, 1);
            self.fail(Status::deadline_exceeded("timed out waiting for the rest of a message"));
        }
        Poll::Ready(())
    }

    /// Returns whether this is a unary call whose message has not been admitted.
    pub(crate) fn waits_for_memory(&self) -> bool {
        matches!(&self.stage, Stage::Collect(collect) if collect.waits_for_memory())
    }

    /// Ends a call that [waits for memory](Call::waits_for_memory), in a way that makes its client try again.
    pub(crate) fn refuse_for_memory(&mut self) {
        const REASON: &str = "the request memory quota is exhausted; try again later";
        add(&self.shared.metrics().refused_total, 1);
        if let Stage::Collect(Collect { writer: Some(writer), service, path, .. }) = &self.stage {
            let response = service.busy_response(method_of(path), REASON).ok_or(Status::resource_exhausted(REASON));
            writer.finish(response.and_then(|response| writer.send(response, false)));
        }
    }

    fn fail(&mut self, status: Status) {
        match &self.stage {
            Stage::Collect(Collect { writer: Some(writer), .. }) | Stage::Handle { writer, .. } => {
                writer.finish(Err(status));
            }
            Stage::Stream { writer, .. } => writer.finish(Err(status)),
            Stage::Collect(_) | Stage::Plain(_) => {}
        }
    }

    fn poll_cancelled(&self, cx: &mut Context<'_>) -> Poll<()> {
        let reset = match &self.stage {
            Stage::Handle { writer, .. } => writer.poll_reset(cx),
            Stage::Stream { writer, .. } => writer.poll_reset(cx),
            Stage::Collect(_) | Stage::Plain(_) => Poll::Pending,
        };
        if reset.is_ready() {
            add(&self.shared.metrics().cancelled_total, 1);
        }
        reset
    }
}

impl Collect {
    /// Reads until the half-close. Returns the next stage, or `None` if the call has finished.
    fn poll(&mut self, metrics: &NetMetrics, cx: &mut Context<'_>) -> Poll<Option<Stage>> {
        loop {
            let Some(reader) = &mut self.reader else {
                return Poll::Ready(None);
            };
            let Poll::Ready(next) = reader.poll_next(cx) else {
                self.arrived = None;
                // The stream is not read meanwhile, so only the writer notices a reset.
                if self.waits_for_memory()
                    && self.writer.as_ref().is_some_and(|writer| writer.poll_reset(cx).is_ready())
                {
                    add(&metrics.cancelled_total, 1);
                    return Poll::Ready(None);
                }
                return Poll::Pending;
            };
            let status = match next {
                Err(ReadError::Cancelled(_)) => {
                    add(&metrics.cancelled_total, 1);
                    return Poll::Ready(None);
                }
                Err(ReadError::Failed(status)) => status,
                Ok(Some(message)) if self.message.is_none() => {
                    self.message = Some(message);
                    continue;
                }
                Ok(Some(_)) => Status::internal("more than one message for a unary call"),
                Ok(None) => match self.message.take() {
                    Some(message) => return Poll::Ready(Some(self.handle(message))),
                    None => Status::internal("no message for a unary call"),
                },
            };
            if let Some(writer) = self.writer.take() {
                writer.finish(Err(status));
            }
            return Poll::Ready(None);
        }
    }

    fn waits_for_memory(&self) -> bool {
        self.reader.as_ref().is_some_and(|reader| reader.progress().waiting.get() == Waiting::Memory)
    }

    fn handle(&mut self, message: Bytes) -> Stage {
        let path = std::mem::take(&mut self.path);
        let method = method_of(&path);
        let context = std::mem::take(&mut self.context);
        let reader = self.reader.take().expect("the reader just returned the message");
        let (charge, message) = RequestCharge::new(reader.into_charge(), message);
        let future = with_arrival(self.arrived, || self.service.unary(method, context, message));
        let writer = self.writer.take().expect("the call has not finished");
        Stage::Handle { future, writer, charge, is_compressed: false }
    }
}

fn method_of(path: &http::Uri) -> &str {
    path.path().rsplit_once('/').map_or("", |(_, method)| method)
}

/// Compresses a large response on the blocking pool.
fn compress(message: Bytes) -> LocalFuture<Result<Bytes, Status>> {
    Box::pin(async move { Ok(executor::blocking(executor::Class::Foreground, move || gzip::deflate(&message)).await) })
}

/// If the request is not gRPC, returns the response of a server that serves nothing else.
fn reject_non_grpc(method: &Method, headers: &HeaderMap) -> Option<http::Response<()>> {
    if method != Method::POST {
        let allow = HeaderMap::from_iter([(http::header::ALLOW, HeaderValue::from_static("POST"))]);
        return Some(response(StatusCode::METHOD_NOT_ALLOWED, allow));
    }
    if !headers::is_grpc(headers) {
        return Some(response(StatusCode::UNSUPPORTED_MEDIA_TYPE, HeaderMap::new()));
    }
    None
}

/// Charges large headers, because the call's context copies them. Fails if the quota is exhausted.
fn charge_headers(headers: &HeaderMap, shared: &ConnectionShared) -> Result<Option<BodyCharge>, ()> {
    let bytes = headers.iter().map(|(name, value)| name.as_str().len() + value.len()).sum();
    if bytes <= UNCHARGED_HEADER_BYTES {
        return Ok(None);
    }
    BodyCharge::new(&shared.core.memory, bytes).map(Some).ok_or(())
}

/// Returns the deadline that `grpc-timeout` sets, if any.
fn deadline(headers: &HeaderMap, now: Instant) -> Result<Option<Instant>, Status> {
    let Some(value) = headers.get(GRPC_TIMEOUT) else {
        return Ok(None);
    };
    match timeout::parse(value.as_bytes()) {
        None => Err(Status::internal("malformed grpc-timeout")),
        Some(timeout) if timeout.is_zero() => Err(Status::deadline_exceeded("deadline exceeded on arrival")),
        Some(timeout) => Ok(Some(now + timeout)),
    }
}
