//! A one-shot HTTP/1.1 client, for tools that query PD's REST API and status pages.

use crate::channel::Transport;
use crate::server::plain::HttpResponse;
use crate::tls::{Alpn, Tls};
use bytes::Bytes;
use executor::io::{AsyncRead, AsyncWrite, ReadBuf};
use http::Request;
use http::header::{CONNECTION, CONTENT_LENGTH, CONTENT_TYPE, HOST, WARNING};
use http_body_util::{BodyExt, Full, Limited};
use hyper::rt::ReadBufCursor;
use std::error::Error;
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::Duration;

/// Maximum size of a response body. It allows for `/regions` of a large cluster.
const BODY_BYTES_MAX: usize = 4 << 30;
const READ_BYTES: usize = 16 << 10;

/// Sends one request on a new connection, and returns the response regardless of its status code.
///
/// `address` is `host:port` with an optional scheme. A non-empty `body` must be JSON. With `tls`, the connection uses
/// mutual TLS.
///
/// # Errors
/// Fails if the request is invalid, connecting fails, `timeout` expires, or the response is malformed.
pub async fn fetch(
    address: &str,
    tls: Option<&Tls>,
    (method, path): (&str, &str),
    body: &[u8],
    timeout: Duration,
) -> io::Result<HttpResponse> {
    if path.contains('#') {
        // A URI would drop the rest as a fragment, and the request would address another resource.
        return Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            format!("invalid request {method} {path}: `#` in the path"),
        ));
    }
    let response = async {
        let host = address.split_once("://").map_or(address, |(_, host)| host).trim_end_matches('/');
        let mut request = Request::builder().method(method).uri(path).header(HOST, host).header(CONNECTION, "close");
        if !body.is_empty() || method != "GET" {
            request = request.header(CONTENT_TYPE, "application/json").header(CONTENT_LENGTH, body.len());
        }
        let request = request.body(Full::new(Bytes::copy_from_slice(body))).map_err(|error| {
            io::Error::new(io::ErrorKind::InvalidInput, format!("invalid request {method} {path}: {error}"))
        })?;
        let stream = Transport::dial_for(Alpn::Http1, address, tls).await?;
        Box::pin(exchange(stream, request)).await.map_err(|error| to_io_error(address, &*error))
    };
    let timed_out = |_| io::Error::new(io::ErrorKind::TimedOut, format!("timed out waiting for {address}"));
    executor::timeout(timeout, response).await.map_err(timed_out)?
}

async fn exchange(
    stream: Transport,
    request: Request<Full<Bytes>>,
) -> Result<HttpResponse, Box<dyn Error + Send + Sync>> {
    let mut builder = hyper::client::conn::http1::Builder::new();
    let (mut sender, connection) = builder.writev(false).handshake(ClientStream(stream)).await?;
    let response = sender.send_request(request);
    let mut response = pin!(async {
        let (head, body) = response.await?.into_parts();
        let content_type = head.headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
        let body = Limited::new(body, BODY_BYTES_MAX).collect().await?.to_bytes();
        let texts = head.headers.get_all(WARNING).iter().filter_map(|value| value.to_str().ok()?.split('"').nth(1));
        let warnings = texts.map(str::to_owned).collect();
        Ok(HttpResponse { warnings, ..HttpResponse::new(head.status.as_u16(), content_type, body) })
    });
    // The connection reports its errors through the response.
    let mut connection = Some(connection);
    poll_fn(|cx| {
        connection.take_if(|connection| Pin::new(connection).poll(cx).is_ready());
        response.as_mut().poll(cx)
    })
    .await
}

/// Returns the socket or TLS error that caused `error`, if any, because hyper's message omits it.
fn to_io_error(address: &str, error: &(dyn Error + 'static)) -> io::Error {
    match std::iter::successors(Some(error), |&error| error.source()).find_map(<dyn Error>::downcast_ref::<io::Error>) {
        Some(cause) => io::Error::new(cause.kind(), cause.to_string()),
        None => io::Error::new(io::ErrorKind::InvalidData, format!("invalid HTTP/1 response from {address}: {error}")),
    }
}

/// Adapts a [`Transport`] to hyper's I/O traits.
struct ClientStream(Transport);

impl hyper::rt::Read for ClientStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, mut out: ReadBufCursor<'_>) -> Poll<io::Result<()>> {
        let mut bytes = [0; READ_BYTES];
        let mut buffer = ReadBuf::new(&mut bytes[..out.remaining().min(READ_BYTES)]);
        ready!(Pin::new(&mut self.0).poll_read(cx, &mut buffer))?;
        out.put_slice(buffer.filled());
        Poll::Ready(Ok(()))
    }
}

impl hyper::rt::Write for ClientStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use executor::io::{AsyncReadExt, AsyncWriteExt};

    /// Fetches from a server that replies with `raw`. Returns the status code and the body, or `None` on an error.
    fn fetch_from(raw: &str) -> Option<(u16, Bytes)> {
        let raw = raw.to_owned();
        executor::run_one(executor::IoChoice::Epoll, || async {
            let any = "127.0.0.1:0".parse().expect("an address");
            let listener = executor::net::TcpListener::bind(any).await.expect("a free port");
            let address = listener.local_addr().expect("bound").to_string();
            executor::spawn_local(executor::Class::Foreground, async move {
                let (mut stream, _) = listener.accept().await.expect("a client");
                assert_ne!(stream.read(&mut [0; 1000]).await.expect("a request"), 0);
                stream.write_all(raw.as_bytes()).await.expect("the client reads");
            });
            let response = fetch(&address, None, ("GET", "/"), b"", Duration::from_secs(30)).await;
            let response = response.inspect_err(|error| assert_ne!(error.kind(), io::ErrorKind::TimedOut)).ok()?;
            Some((response.status, response.body))
        })
    }

    #[test]
    fn bodies_are_read_in_every_framing() {
        for rest in [
            "Content-Length: 6\r\n\r\nabcdef",
            "\r\nabcdef",
            "Transfer-Encoding: chunked\r\n\r\n2\r\nab\r\n4\r\ncdef\r\n0\r\n\r\n",
        ] {
            assert_eq!(fetch_from(&format!("HTTP/1.1 200 OK\r\n{rest}")), Some((200, "abcdef".into())));
        }
        assert_eq!(fetch_from("HTTP/1.1 404 Not Found\r\ncontent-length: 0\r\n\r\n"), Some((404, Bytes::new())));
    }

    #[test]
    fn a_path_with_a_fragment_is_not_sent() {
        let kind = executor::run_one(executor::IoChoice::Epoll, || async {
            let any = "127.0.0.1:0".parse().expect("an address");
            let listener = executor::net::TcpListener::bind(any).await.expect("a free port");
            let address = listener.local_addr().expect("bound").to_string();
            let response = fetch(&address, None, ("DELETE", "/name/a#b"), b"", Duration::from_secs(1)).await;
            response.err().map(|error| error.kind())
        });
        assert_eq!(kind, Some(io::ErrorKind::InvalidInput));
    }

    #[test]
    fn truncated_responses_are_errors() {
        for truncated in [
            "",
            "HTTP/1.1 200 OK\r\n",
            "HTTP/1.1 200 OK\r\ncontent-length: 6\r\n\r\nabc",
            "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n2\r\nab\r\n4\r\ncd",
            "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n2\r\nab\r\n",
            "\u{16}\u{3}\u{3}",
        ] {
            assert_eq!(fetch_from(truncated), None, "{truncated:?}");
        }
    }
}
