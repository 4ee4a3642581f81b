//! The HTTP/1.1 server for status pages and PD's REST API.
//!
//! hyper parses and encodes messages. [`stream`] applies the timeouts, and a rejection closes the connection.
//! hyper's timers and `Date` header are off, so the system clock cannot affect a simulated run.

mod body;
mod stream;

use crate::memory::BodyCharge;
use crate::metrics::add;
use crate::server::CoreShared;
use crate::server::departure::Departure;
use crate::server::plain::{BodyBuffer, HEAD_BYTES_MAX, HttpHandler, HttpRequest, HttpResponse, Rejection};
use crate::server::shared::Client;
use body::ResponseBody;
use bytes::Bytes;
use executor::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use http::header::{CONNECTION, HeaderValue};
use http::{Request, Response, Version};
use http_body_util::BodyExt;
use hyper::body::{Body, Incoming};
use hyper::server::conn::http1::Builder;
use hyper::service::service_fn;
use std::cell::Cell;
use std::io;
use std::time::Duration;
use stream::{ServerStream, Stage};

/// Limits on how long [`linger`] waits, and on how many bytes it discards.
const LINGER_TIME: Duration = Duration::from_millis(500);
const LINGER_BYTES_MAX: usize = 1 << 20;

/// The state that a connection's request handling shares with its [`ServerStream`].
struct Connection<'a> {
    core: &'a CoreShared,
    handler: &'a dyn HttpHandler,
    client: Client,
    stage: Cell<Stage>,
    /// Set when the stream fails a read, and taken when the response is written.
    rejection: Cell<Option<Rejection>>,
    departure: Departure,
}

/// Serves a connection until it closes. `sniffed` holds the bytes that were already read from it.
///
/// The caller must poll this future when the server starts draining, so that an idle connection closes.
pub(crate) async fn serve(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    sniffed: Bytes,
    client: Client,
    handler: &dyn HttpHandler,
    core: &CoreShared,
) {
    let (stage, rejection, departure) = (Cell::new(Stage::Idle), Cell::new(None), Departure::default());
    let connection = &Connection { core, handler, client, stage, rejection, departure };
    let mut stream = ServerStream::new(stream, sniffed, connection);
    let service = service_fn(|request: Request<Incoming>| {
        // Set the stage now, because hyper starts to read the body before it polls the returned future.
        connection.stage.set(request.body().size_hint().exact().map_or(Stage::ChunkedBody, Stage::Body));
        async move { Ok::<_, !>(connection.respond(request).await) }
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
    async fn respond(&self, request: Request<Incoming>) -> Response<ResponseBody> {
        let is_single_use = request.version() == Version::HTTP_10 && !request.headers().contains_key(CONNECTION);
        match self.read_request(request).await {
            Ok((request, _charge)) => {
                add(&self.core.metrics.http1_requests_total, 1);
                let response = self.handler.handle(HttpRequest { departure: self.departure.clone(), ..request }).await;
                self.departure.forget();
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
        super::browser::check(&head, &self.core.config)?;
        let mut body = BodyBuffer::new(self.core, incoming.size_hint().exact())?;
        while let Some(frame) = incoming.frame().await {
            let frame = frame.map_err(|_| self.rejection.get().unwrap_or(Rejection::MALFORMED_BODY))?;
            body.append(&frame.into_data().unwrap_or_default())?;
        }
        Ok(body.into_request(&head, &self.client))
    }
}

fn to_hyper(response: HttpResponse, close: bool) -> Response<ResponseBody> {
    let mut response = response.into_http().map(ResponseBody);
    if close {
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    }
    response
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
