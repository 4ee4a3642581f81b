//! The HTTP/1.1 server for status pages and PD's REST API.
//!
//! hyper parses and encodes messages. This module bounds request bodies, and [`stream`] applies the timeouts.
//! hyper's timers and `Date` header are off, so the system clock cannot affect a simulated run.

mod stream;

use crate::memory::BodyCharge;
use crate::metrics::add;
use crate::server::CoreShared;
use bytes::{Bytes, BytesMut};
use executor::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use http::header::{CONNECTION, CONTENT_TYPE, HeaderValue};
use http::{Method, Request, Response, StatusCode, Version};
use http_body_util::{BodyExt, Full};
use hyper::body::{Body, Incoming};
use hyper::server::conn::http1::Builder;
use hyper::service::service_fn;
use proto::rpc::LocalFuture;
use std::cell::Cell;
use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;
use stream::{ServerStream, Stage};

/// Maximum size of a request line and its headers. hyper also limits a request to 100 headers.
const HEAD_BYTES_MAX: usize = 16 << 10;
/// Limits on how long [`linger`] waits, and on how many bytes it discards.
const LINGER_TIME: Duration = Duration::from_millis(500);
const LINGER_BYTES_MAX: usize = 1 << 20;

/// An HTTP request with its complete body.
#[derive(Clone, Debug)]
pub struct HttpRequest {
    /// The method, such as `GET`.
    pub method: String,
    /// The path without the query, as sent (not percent-decoded).
    pub path: String,
    /// The query without the `?`, or empty.
    pub query: String,
    /// The headers, with lower-case names. Values of the same name keep their order.
    pub headers: Vec<(String, Vec<u8>)>,
    /// The body.
    pub body: Bytes,
    /// The client's address.
    pub peer: Option<SocketAddr>,
}

impl HttpRequest {
    /// Returns the first value of the header with the lower-case `name`.
    pub fn header(&self, name: &str) -> Option<&[u8]> {
        let found = self.headers.iter().find(|(other, _)| other == name);
        found.map(|(_, value)| value.as_slice())
    }
}

/// An HTTP response.
#[derive(Clone, Debug)]
pub struct HttpResponse {
    /// The status code, such as 200.
    pub status: u16,
    /// The value of `Content-Type`.
    pub content_type: String,
    /// The body.
    pub body: Bytes,
}

impl HttpResponse {
    /// Creates a response.
    pub fn new(status: u16, content_type: &str, body: impl Into<Bytes>) -> HttpResponse {
        HttpResponse { status, content_type: content_type.to_owned(), body: body.into() }
    }

    /// Creates a plain-text response.
    pub fn text(status: u16, text: impl Into<String>) -> HttpResponse {
        HttpResponse::new(status, "text/plain; charset=utf-8", text.into())
    }

    /// Creates a response from serialized JSON.
    pub fn json(status: u16, json: impl Into<String>) -> HttpResponse {
        HttpResponse::new(status, "application/json; charset=UTF-8", json.into())
    }

    /// Creates an HTML response with status 200.
    pub fn html(page: impl Into<String>) -> HttpResponse {
        HttpResponse::new(200, "text/html; charset=utf-8", page.into())
    }
}

/// Handles HTTP/1.1 requests.
pub trait HttpHandler: 'static {
    /// Handles one request. A `HEAD` request arrives as `GET`, and the server omits the response body.
    fn handle(&self, request: HttpRequest) -> LocalFuture<HttpResponse>;
}

/// The status code and reason for a request that does not reach the handler. The connection closes afterwards.
#[derive(Clone, Copy)]
struct Rejection(StatusCode, &'static str);

impl Rejection {
    const TIMED_OUT: Rejection = Rejection(StatusCode::REQUEST_TIMEOUT, "timed out reading the request");
    const TOO_LARGE: Rejection = Rejection(StatusCode::PAYLOAD_TOO_LARGE, "the request body is too large");
    const MALFORMED_BODY: Rejection = Rejection(StatusCode::BAD_REQUEST, "the request body is malformed");
    const NO_MEMORY: Rejection = Rejection(StatusCode::SERVICE_UNAVAILABLE, "the request memory quota is exhausted");

    fn response(self) -> HttpResponse {
        HttpResponse::text(self.0.as_u16(), format!("{}\n", self.1))
    }
}

/// The state that a connection's request handling shares with its [`ServerStream`].
struct Connection<'a> {
    core: &'a CoreShared,
    handler: &'a dyn HttpHandler,
    peer: Option<SocketAddr>,
    stage: Cell<Stage>,
    /// Set when the stream fails a read, and taken when the response is written.
    rejection: Cell<Option<Rejection>>,
}

/// Serves a connection until it closes. `sniffed` holds the bytes that were already read from it.
///
/// The caller must poll this future when the server starts draining, so that an idle connection closes.
pub(crate) async fn serve(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    sniffed: Bytes,
    peer: Option<SocketAddr>,
    handler: &dyn HttpHandler,
    core: &CoreShared,
) {
    let connection = &Connection { core, handler, peer, stage: Cell::new(Stage::Idle), rejection: Cell::new(None) };
    let mut stream = ServerStream::new(stream, sniffed, connection);
    let service = service_fn(|request: Request<Incoming>| {
        // Set the stage now, because hyper starts to read the body before it polls the returned future.
        connection.stage.set(request.body().size_hint().exact().map_or(Stage::ChunkedBody, Stage::Body));
        async move { Ok::<_, Infallible>(connection.respond(request).await) }
    });
    let mut builder = Builder::new();
    builder.auto_date_header(false).header_read_timeout(None).max_header_size(HEAD_BYTES_MAX);
    builder.half_close(true).title_case_headers(true).writev(false);
    // hyper responds to a malformed head by itself. After any other error the client is unreachable or was rejected.
    let _ = Box::pin(builder.serve_connection(&mut stream, service)).await;
    if let Some(rejection) = connection.rejection.take() {
        let _ = stream.reject_head(rejection).await;
    }
    linger(&mut stream.into_inner(), core.config.stalled_write_timeout).await;
}

impl Connection<'_> {
    async fn respond(&self, request: Request<Incoming>) -> Response<Full<Bytes>> {
        let is_single_use = request.version() == Version::HTTP_10 && !request.headers().contains_key(CONNECTION);
        match self.read_request(request).await {
            Ok((request, _charge)) => {
                add(&self.core.metrics.http1_requests_total, 1);
                let response = self.handler.handle(request).await;
                self.stage.set(Stage::Idle);
                to_hyper(response, is_single_use || self.core.is_draining())
            }
            Err(rejection) => {
                self.stage.set(Stage::Closing);
                self.rejection.set(None);
                to_hyper(rejection.response(), true)
            }
        }
    }

    /// Reads the body, and charges it to the core's memory quota.
    async fn read_request(&self, request: Request<Incoming>) -> Result<(HttpRequest, BodyCharge), Rejection> {
        let (head, mut incoming) = request.into_parts();
        let limit = self.core.config.http1_body_bytes_max;
        let len = incoming.size_hint().exact().unwrap_or(limit as u64);
        if len > limit as u64 {
            return Err(Rejection::TOO_LARGE);
        }
        let charge = BodyCharge::new(&self.core.memory, len as usize).ok_or(Rejection::NO_MEMORY)?;
        let mut body = BytesMut::new();
        while let Some(frame) = incoming.frame().await {
            let frame = frame.map_err(|_| self.rejection.get().unwrap_or(Rejection::MALFORMED_BODY))?;
            let data = frame.into_data().unwrap_or_default();
            if data.len() > limit - body.len() {
                return Err(Rejection::TOO_LARGE);
            }
            body.extend_from_slice(&data);
        }
        let request = HttpRequest {
            method: if head.method == Method::HEAD { Method::GET } else { head.method }.to_string(),
            path: head.uri.path().to_owned(),
            query: head.uri.query().unwrap_or_default().to_owned(),
            headers: head.headers.iter().map(|(name, value)| (name.to_string(), value.as_bytes().to_vec())).collect(),
            body: body.freeze(),
            peer: self.peer,
        };
        Ok((request, charge))
    }
}

fn to_hyper(response: HttpResponse, close: bool) -> Response<Full<Bytes>> {
    let len = response.body.len();
    let mut out = Response::new(Full::new(response.body));
    *out.status_mut() = StatusCode::from_u16(response.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let headers = out.headers_mut();
    if let Ok(content_type) = HeaderValue::try_from(response.content_type) {
        headers.insert(CONTENT_TYPE, content_type);
    }
    headers.insert(http::header::CONTENT_LENGTH, len.into());
    if close {
        headers.insert(CONNECTION, HeaderValue::from_static("close"));
    }
    out
}

/// Shuts down the write side and discards input until the client closes. Closing a socket with unread input resets the
/// connection, and the client may then lose the last response.
pub(crate) async fn linger(stream: &mut (impl AsyncRead + AsyncWrite + Unpin), timeout: Duration) {
    let drain = executor::timeout(timeout.min(LINGER_TIME), async {
        stream.shutdown().await?;
        let mut bytes = vec![0u8; 4096];
        let mut left = LINGER_BYTES_MAX;
        while left > 0 {
            match stream.read(&mut bytes).await? {
                0 => break,
                read => left = left.saturating_sub(read),
            }
        }
        Ok::<_, io::Error>(())
    });
    // The connection closes regardless of the outcome.
    drop(drain.await);
}
