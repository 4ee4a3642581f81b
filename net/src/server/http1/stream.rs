//! The socket of an HTTP/1.1 connection as hyper sees it, with timeouts on the executor's clock.
//!
//! hyper never receives bytes beyond the current request. The stream therefore knows when each request starts, which
//! decides between the idle timeout and the request timeout, and it sees each head before hyper normalizes it.

use super::Connection;
use crate::metrics::add;
use crate::server::plain::{HttpResponse, Rejection};
use bytes::{Buf, Bytes, BytesMut};
use executor::Sleep;
use executor::io::{AsyncRead, AsyncWrite, ReadBuf};
use http::StatusCode;
use hyper::rt::{Read, ReadBufCursor, Write};
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

const READ_BYTES: usize = 4096;

/// The part of a request that hyper reads next.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    /// No byte of the next request has arrived.
    Idle,
    Head,
    /// A body with this many bytes left.
    Body(u64),
    ChunkedBody,
    /// The request was rejected, and nothing more is read.
    Closing,
}

pub(super) struct ServerStream<'a, S> {
    io: S,
    connection: &'a Connection<'a>,
    /// Input that hyper has not received yet.
    input: BytesMut,
    /// The part of the current head that hyper has received.
    head: Vec<u8>,
    idle_timer: Option<Sleep>,
    request_timer: Option<Sleep>,
    write_timer: Option<Sleep>,
}

impl<'a, S: AsyncRead + AsyncWrite + Unpin> ServerStream<'a, S> {
    pub(super) fn new(io: S, sniffed: Bytes, connection: &'a Connection<'a>) -> Self {
        add(&connection.core.metrics.received_bytes_total, sniffed.len() as u64);
        let (input, head) = (sniffed.into(), Vec::new());
        ServerStream { io, connection, input, head, idle_timer: None, request_timer: None, write_timer: None }
    }

    pub(super) fn into_inner(self) -> S {
        self.io
    }

    /// Writes the response to a head that this stream rejected. hyper sends nothing after a read error.
    pub(super) async fn reject_head(&mut self, rejection: Rejection) -> io::Result<()> {
        let HttpResponse { content_type, body, .. } = rejection.response();
        let (status, len) = (rejection.0, body.len());
        let head = format!("HTTP/1.1 {status}\r\nContent-Type: {content_type}\r\nContent-Length: {len}\r\n");
        let mut rest = Bytes::from([head.as_bytes(), b"Connection: close\r\n\r\n", &body].concat());
        while !rest.is_empty() {
            match poll_fn(|cx| Pin::new(&mut *self).poll_write(cx, &rest)).await? {
                0 => return Err(io::ErrorKind::WriteZero.into()),
                written => rest.advance(written),
            }
        }
        poll_fn(|cx| Pin::new(&mut *self).poll_flush(cx)).await
    }

    fn reject(&self, rejection: Rejection) -> io::Error {
        self.connection.rejection.set(Some(rejection));
        io::Error::other(rejection.1)
    }

    /// Reads from the socket into `input`, which stays empty if the connection is to be closed.
    fn poll_fill(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let core = self.connection.core;
        let mut bytes = [0; READ_BYTES];
        let mut buffer = ReadBuf::new(&mut bytes);
        if Pin::new(&mut self.io).poll_read(cx, &mut buffer)?.is_ready() {
            add(&core.metrics.received_bytes_total, buffer.filled().len() as u64);
            self.input.extend_from_slice(buffer.filled());
            return Poll::Ready(Ok(()));
        }
        if let Some(timer) = &mut self.request_timer {
            ready!(Pin::new(timer).poll(cx));
            add(&core.metrics.stalled_total, 1);
            return Poll::Ready(Err(self.reject(Rejection::TIMED_OUT)));
        }
        if core.is_draining() {
            return Poll::Ready(Ok(()));
        }
        let timer = self.idle_timer.get_or_insert_with(|| executor::sleep(core.config.http1_idle_timeout));
        Pin::new(timer).poll(cx).map(Ok)
    }

    /// Tells a handler that waits for it when the input ends. hyper does not read while a handler runs.
    fn watch_client(&mut self, cx: &mut Context<'_>) {
        // A client that has sent its next request is still there.
        if !self.connection.departure.is_awaited() || !self.input.is_empty() {
            return;
        }
        let mut bytes = [0; READ_BYTES];
        let mut buffer = ReadBuf::new(&mut bytes);
        match Pin::new(&mut self.io).poll_read(cx, &mut buffer) {
            Poll::Pending => {}
            Poll::Ready(Ok(())) if !buffer.filled().is_empty() => {
                add(&self.connection.core.metrics.received_bytes_total, buffer.filled().len() as u64);
                self.input.extend_from_slice(buffer.filled());
            }
            Poll::Ready(_) => self.connection.departure.announce(),
        }
    }

    /// Returns how many bytes of `input`, up to `limit`, certainly belong to the current request.
    fn take_len(&mut self, limit: usize) -> Result<usize, Rejection> {
        let input = &self.input[..self.input.len().min(limit)];
        Ok(match self.connection.stage.get() {
            Stage::Head => {
                let known = self.head.len();
                self.head.extend_from_slice(input);
                let Some(len) = head_len(&self.head) else { return Ok(input.len()) };
                check_head(&std::mem::take(&mut self.head)[..len])?;
                len - known
            }
            Stage::Body(left) => {
                let len = left.min(input.len() as u64);
                self.connection.stage.set(Stage::Body(left - len));
                len as usize
            }
            // A chunked body ends with a line feed, so passing one line at a time never goes past its end.
            Stage::ChunkedBody => input.iter().position(|byte| *byte == b'\n').map_or(input.len(), |at| at + 1),
            Stage::Idle | Stage::Closing => 0,
        })
    }

    /// Fails a write or flush that has been pending for `stalled_write_timeout`.
    fn limit_stall<T>(&mut self, cx: &mut Context<'_>, polled: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if polled.is_ready() {
            self.write_timer = None;
            return polled;
        }
        let core = self.connection.core;
        let timer = self.write_timer.get_or_insert_with(|| executor::sleep(core.config.stalled_write_timeout));
        ready!(Pin::new(timer).poll(cx));
        add(&core.metrics.stalled_total, 1);
        Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Read for ServerStream<'_, S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, mut out: ReadBufCursor<'_>) -> Poll<io::Result<()>> {
        let Connection { core, stage, .. } = self.connection;
        match stage.get() {
            Stage::Closing => return Poll::Ready(Ok(())),
            Stage::Idle => self.request_timer = None,
            Stage::Head | Stage::Body(_) | Stage::ChunkedBody => {}
        }
        if self.input.is_empty() {
            ready!(self.poll_fill(cx))?;
        }
        if stage.get() == Stage::Idle && !self.input.is_empty() {
            stage.set(Stage::Head);
            self.idle_timer = None;
            self.request_timer = Some(executor::sleep(core.config.half_sent_timeout));
        }
        let len = self.take_len(out.remaining()).map_err(|rejection| self.reject(rejection))?;
        out.put_slice(&self.input[..len]);
        self.input.advance(len);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Write for ServerStream<'_, S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.io).poll_write(cx, bytes);
        let written = ready!(self.limit_stall(cx, polled))?;
        add(&self.connection.core.metrics.socket_writes_total, 1);
        add(&self.connection.core.metrics.sent_bytes_total, written as u64);
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // hyper flushes after each poll of a handler.
        self.watch_client(cx);
        let polled = Pin::new(&mut self.io).poll_flush(cx);
        self.limit_stall(cx, polled)
    }

    /// Only flushes: [`linger`](super::linger) shuts the socket down.
    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_flush(cx)
    }
}

/// Returns the length of the head at the start of `bytes`, if it is complete. Empty lines may precede a head.
fn head_len(bytes: &[u8]) -> Option<usize> {
    let start = bytes.iter().position(|byte| !b"\r\n".contains(byte))?;
    (start..=bytes.len()).find(|end| matches!(bytes[start..*end], [.., b'\n', b'\n'] | [.., b'\n', b'\r', b'\n']))
}

/// Rejects the heads that hyper tolerates: a target with a fragment, which hyper would cut off; transfer codings other
/// than `chunked`; and `Transfer-Encoding` with `Content-Length`, used for request smuggling (RFC 9112, section 6.3).
fn check_head(head: &[u8]) -> Result<(), Rejection> {
    let head = String::from_utf8_lossy(head).to_ascii_lowercase();
    if head.trim_start().lines().next().is_some_and(|request_line| request_line.contains('#')) {
        return Err(Rejection(StatusCode::BAD_REQUEST, "the request target contains `#`; encode it as %23"));
    }
    let values = |name| head.lines().filter_map(move |line| line.strip_prefix(name));
    if values("transfer-encoding:").any(|coding| coding.trim() != "chunked") {
        return Err(Rejection(StatusCode::NOT_IMPLEMENTED, "only the chunked transfer encoding is supported"));
    }
    if values("transfer-encoding:").next().is_some() && values("content-length:").next().is_some() {
        return Err(Rejection(StatusCode::BAD_REQUEST, "the request has both Content-Length and Transfer-Encoding"));
    }
    Ok(())
}
