//! An asynchronous TLS stream over rustls.
//!
//! ```text
//!   poll_read    socket ── 64 KiB read buffer ──> rustls ──> caller      one socket read, all of its records
//!   poll_write   caller ── up to 64 KiB ──> rustls ──> socket            one socket write, if the socket takes it all
//! ```
//! Buffering is bounded by one socket read, one partial record, and the records of one write. A write accepts new bytes
//! only after the previous records were sent. The caller must flush.

use crate::socket::ReadBuffer;
use bytes::{Buf, Bytes};
use executor::io::{AsyncRead, AsyncWrite, ReadBuf};
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection, Connection, Error, ServerConfig, ServerConnection};
use std::future::poll_fn;
use std::io::{self, IoSlice, Read, Write};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

/// Maximum plaintext bytes that one write accepts.
const WRITE_BYTES_MAX: usize = 64 << 10;
/// A read yields to other tasks after this many socket reads without plaintext (partial records or control messages).
const EMPTY_READS_MAX: usize = 4;

/// One side of a TLS connection over `io`.
pub(crate) struct TlsStream<S> {
    io: S,
    session: Box<Connection>,
    /// Bytes that protocol detection read before the handshake.
    sniffed: Bytes,
    /// Received bytes that are not decrypted yet.
    input: Option<ReadBuffer>,
    /// The protocol error that fails all further reads.
    read_error: Option<Error>,
    sent_close_notify: bool,
}

impl<S: AsyncRead + AsyncWrite + Unpin> TlsStream<S> {
    /// Creates the server side. `sniffed` holds the bytes that were already read from `io`.
    ///
    /// # Errors
    /// Fails if rustls rejects the configuration.
    pub(crate) fn server(io: S, sniffed: Bytes, config: Arc<ServerConfig>) -> io::Result<TlsStream<S>> {
        let session = ServerConnection::new(config).map_err(io::Error::other)?;
        Ok(TlsStream::new(io, sniffed, session.into()))
    }

    /// Creates the client side of a connection to the server `name`.
    ///
    /// # Errors
    /// Fails if rustls rejects the configuration.
    pub(crate) fn client(io: S, name: ServerName<'static>, config: Arc<ClientConfig>) -> io::Result<TlsStream<S>> {
        let session = ClientConnection::new(config, name).map_err(io::Error::other)?;
        Ok(TlsStream::new(io, Bytes::new(), session.into()))
    }

    fn new(io: S, sniffed: Bytes, mut session: Connection) -> TlsStream<S> {
        session.set_buffer_limit(Some(WRITE_BYTES_MAX));
        let session = Box::new(session);
        TlsStream { io, session, sniffed, input: None, read_error: None, sent_close_notify: false }
    }

    /// Performs the handshake and verifies the peer. It must complete before any read or write.
    ///
    /// # Errors
    /// Fails if either side rejects the other, or if the peer violates the protocol or disconnects.
    pub(crate) async fn handshake(&mut self) -> io::Result<()> {
        poll_fn(|cx| self.poll_handshake(cx)).await
    }

    /// Returns the common name of the peer's verified certificate, if that has exactly one.
    pub(crate) fn peer_name(&self) -> Option<String> {
        super::common_name::common_name(self.session.peer_certificates()?.first()?)
    }

    /// Returns the underlying stream.
    pub(crate) fn io_mut(&mut self) -> &mut S {
        &mut self.io
    }

    fn poll_handshake(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        loop {
            ready!(self.poll_write_records(cx))?;
            if !self.session.is_handshaking() {
                return Pin::new(&mut self.io).poll_flush(cx);
            }
            if !self.has_input() && ready!(self.poll_fill(cx))? == 0 {
                let reason = "the peer closed the connection during the TLS handshake";
                return Poll::Ready(Err(io::Error::new(io::ErrorKind::UnexpectedEof, reason)));
            }
            if let Err(error) = self.decrypt() {
                // Try to send the alert, so that the peer learns the reason.
                let _ = self.poll_write_records(cx);
                return Poll::Ready(Err(error));
            }
        }
    }

    fn has_input(&self) -> bool {
        !self.sniffed.is_empty() || self.input.is_some()
    }

    /// Reads from the socket once. Returns 0 at EOF, and passes the EOF on to rustls.
    fn poll_fill(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        let mut buffer = ReadBuffer::empty();
        let read = ready!(buffer.poll_fill(&mut self.io, cx))?;
        if read == 0 {
            self.session.read_tls(&mut io::empty())?;
        } else {
            self.input = Some(buffer);
        }
        Poll::Ready(Ok(read))
    }

    /// Feeds rustls as much buffered input as it takes in one call.
    fn decrypt(&mut self) -> io::Result<()> {
        if let Some(input) = self.input.as_mut().filter(|_| self.sniffed.is_empty()) {
            let taken = self.session.read_tls(&mut input.unread())?;
            input.advance(taken);
            if input.unread().is_empty() {
                self.input = None;
            }
        } else {
            let taken = self.session.read_tls(&mut &self.sniffed[..])?;
            self.sniffed.advance(taken);
        }
        self.session.process_new_packets().map(drop).map_err(|error| {
            self.read_error = Some(error.clone());
            self.input = None;
            to_io_error(&error, self.session.is_handshaking())
        })
    }

    /// Writes the pending records.
    fn poll_write_records(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.session.wants_write() {
            match self.session.write_tls(&mut Sink { io: &mut self.io, cx }) {
                Ok(0) => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Poll::Pending,
                Err(error) => return Poll::Ready(Err(error)),
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Fills `out` with buffered plaintext, and decrypts buffered input as needed.
    ///
    /// # Errors
    /// Returns a fatal error only after all the plaintext that preceded it.
    fn drain(&mut self, out: &mut ReadBuf<'_>) -> io::Result<Drained> {
        loop {
            match self.session.reader().read(out.initialize_unfilled()) {
                Ok(0) => return Ok(Drained::Full),
                Ok(read) => out.advance(read),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    if let Some(error) = &self.read_error {
                        return Err(to_io_error(error, false));
                    }
                    if !self.has_input() {
                        return Ok(Drained::Empty);
                    }
                    match self.decrypt() {
                        // `decrypt` keeps a protocol error in `read_error`, so earlier plaintext is returned first.
                        Err(error) if self.read_error.is_none() => return Err(error),
                        _ => {}
                    }
                }
                Err(_) => {
                    let reason = "the peer closed the connection without a TLS close_notify";
                    return Err(io::Error::new(io::ErrorKind::UnexpectedEof, reason));
                }
            }
        }
    }
}

/// Why `drain` stopped.
enum Drained {
    /// The caller's buffer is full, or the peer sent close_notify.
    Full,
    /// No buffered input is left.
    Empty,
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for TlsStream<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = out.filled().len();
        for _ in 0..EMPTY_READS_MAX {
            let drained = self.drain(out);
            // Reading can queue alerts and key updates. If they cannot be sent, the next write retries and reports the
            // error.
            let _ = self.poll_write_records(cx);
            let has_plaintext = out.filled().len() > before;
            match drained {
                Ok(Drained::Full) => return Poll::Ready(Ok(())),
                // The next read returns the error again.
                _ if has_plaintext => return Poll::Ready(Ok(())),
                Ok(Drained::Empty) => {}
                Err(error) => return Poll::Ready(Err(error)),
            }
            ready!(self.poll_fill(cx))?;
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for TlsStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        ready!(self.poll_write_records(cx))?;
        let taken = self.session.writer().write(bytes)?;
        // The next write or flush sends any remaining records.
        match self.poll_write_records(cx) {
            Poll::Ready(Err(error)) => Poll::Ready(Err(error)),
            _ => Poll::Ready(Ok(taken)),
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_write_records(cx))?;
        Pin::new(&mut self.io).poll_flush(cx)
    }

    /// Sends close_notify, and then shuts down the write side of the underlying stream.
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.sent_close_notify {
            self.sent_close_notify = true;
            self.session.send_close_notify();
        }
        ready!(self.poll_write_records(cx))?;
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

/// Adapts the underlying stream to [`Write`] for rustls. `Pending` becomes `WouldBlock`.
struct Sink<'a, 'b, S> {
    io: &'a mut S,
    cx: &'a mut Context<'b>,
}

impl<S: AsyncWrite + Unpin> Write for Sink<'_, '_, S> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        or_would_block(Pin::new(&mut *self.io).poll_write(self.cx, bytes))
    }

    fn write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        or_would_block(Pin::new(&mut *self.io).poll_write_vectored(self.cx, slices))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn or_would_block<T>(polled: Poll<io::Result<T>>) -> io::Result<T> {
    match polled {
        Poll::Ready(done) => done,
        Poll::Pending => Err(io::ErrorKind::WouldBlock.into()),
    }
}

fn to_io_error(error: &Error, is_handshaking: bool) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, super::explain::describe(error, is_handshaking))
}

#[cfg(test)]
mod tests;
