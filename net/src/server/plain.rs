//! Plain HTTP, as opposed to gRPC: the handler's interface, and the limits that HTTP/1.1 and HTTP/2 share.

use crate::guard::Caller;
use crate::memory::BodyCharge;
use crate::server::CoreShared;
use crate::server::departure::Departure;
use crate::server::shared::Client;
use bytes::{Bytes, BytesMut};
use http::header::{CONTENT_LENGTH, CONTENT_TYPE, HeaderValue, WARNING};
use http::request::Parts;
use http::{Method, Response, StatusCode};
use proto::rpc::LocalFuture;
use std::net::SocketAddr;
use std::rc::Rc;

/// Maximum size of a request line and its headers.
pub(crate) const HEAD_BYTES_MAX: usize = 16 << 10;
/// Maximum number of headers. It is hyper's default, which hyper parses without an allocation.
pub(crate) const HEADERS_MAX: usize = 100;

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
    /// The client, under TLS.
    pub caller: Option<Rc<Caller>>,
    /// For a long handler that is useless without its client.
    pub departure: Departure,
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
    /// The texts of the `Warning` headers, in printable ASCII without `"` and `\`.
    pub warnings: Vec<String>,
}

impl HttpResponse {
    /// Creates a response.
    pub fn new(status: u16, content_type: &str, body: impl Into<Bytes>) -> HttpResponse {
        HttpResponse { status, content_type: content_type.to_owned(), body: body.into(), warnings: Vec::new() }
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

    pub(crate) fn into_http(self) -> Response<Bytes> {
        let len = self.body.len();
        let mut response = Response::new(self.body);
        *response.status_mut() = StatusCode::from_u16(self.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        if let Ok(content_type) = HeaderValue::try_from(self.content_type) {
            response.headers_mut().insert(CONTENT_TYPE, content_type);
        }
        // 299 is the code of a "miscellaneous persistent warning" (RFC 7234, section 5.5).
        for warning in self.warnings.iter().flat_map(|text| HeaderValue::try_from(format!("299 basalt \"{text}\""))) {
            response.headers_mut().append(WARNING, warning);
        }
        response.headers_mut().insert(CONTENT_LENGTH, len.into());
        response
    }
}

/// Handles the requests that are not gRPC calls, over HTTP/1.1 and HTTP/2.
pub trait HttpHandler: 'static {
    /// Handles one request. A `HEAD` request arrives as `GET`, and the server omits the response body.
    fn handle(&self, request: HttpRequest) -> LocalFuture<HttpResponse>;
}

/// The status code and reason for a request that does not reach the handler.
#[derive(Clone, Copy)]
pub(crate) struct Rejection(pub(crate) StatusCode, pub(crate) &'static str);

impl Rejection {
    pub(crate) const TIMED_OUT: Rejection = Rejection(StatusCode::REQUEST_TIMEOUT, "timed out reading the request");
    pub(crate) const MALFORMED_BODY: Rejection = Rejection(StatusCode::BAD_REQUEST, "the request body is malformed");
    pub(crate) const TOO_LARGE: Rejection = Rejection(StatusCode::PAYLOAD_TOO_LARGE, "the request body is too large");
    pub(crate) const NO_MEMORY: Rejection =
        Rejection(StatusCode::SERVICE_UNAVAILABLE, "the request memory quota is exhausted");

    pub(crate) fn response(self) -> HttpResponse {
        HttpResponse::text(self.0.as_u16(), format!("{}\n", self.1))
    }
}

/// A request body that is being received. It is charged to the core's memory quota.
pub(crate) struct BodyBuffer {
    bytes: BytesMut,
    limit: usize,
    charge: BodyCharge,
}

impl BodyBuffer {
    /// Charges the `announced` length, or the largest allowed one if the request has not announced any.
    pub(crate) fn new(core: &CoreShared, announced: Option<u64>) -> Result<BodyBuffer, Rejection> {
        let bytes_max = core.config.http1_body_bytes_max;
        let limit = announced.map_or(Ok(bytes_max), usize::try_from).ok().filter(|limit| *limit <= bytes_max);
        let limit = limit.ok_or(Rejection::TOO_LARGE)?;
        let charge = BodyCharge::new(&core.memory, limit).ok_or(Rejection::NO_MEMORY)?;
        Ok(BodyBuffer { bytes: BytesMut::new(), limit, charge })
    }

    pub(crate) fn append(&mut self, data: &[u8]) -> Result<(), Rejection> {
        if data.len() > self.limit - self.bytes.len() {
            return Err(Rejection::TOO_LARGE);
        }
        self.bytes.extend_from_slice(data);
        Ok(())
    }

    /// Returns the complete request, and the charge to hold while its handler runs.
    pub(crate) fn into_request(self, head: &Parts, client: &Client) -> (HttpRequest, BodyCharge) {
        let request = HttpRequest {
            method: if head.method == Method::HEAD { "GET" } else { head.method.as_str() }.to_owned(),
            path: head.uri.path().to_owned(),
            query: head.uri.query().unwrap_or_default().to_owned(),
            headers: head.headers.iter().map(|(name, value)| (name.to_string(), value.as_bytes().to_vec())).collect(),
            body: self.bytes.freeze(),
            peer: client.peer,
            caller: client.caller.clone(),
            departure: Departure::default(),
        };
        (request, self.charge)
    }
}
