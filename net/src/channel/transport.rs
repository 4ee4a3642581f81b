//! The byte stream under a client connection: TCP, or TLS over TCP.

use super::connect::Target;
use crate::tls::{Alpn, Tls, TlsStream};
use executor::io::{AsyncRead, AsyncWrite, ReadBuf};
use executor::net::TcpStream;
use rustls::pki_types::ServerName;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

/// A client's connected byte stream.
pub struct Transport(Kind);

enum Kind {
    Plain(TcpStream),
    Tls(TlsStream<TcpStream>),
}

impl Transport {
    /// Connects to `host:port`, with or without a scheme, for a client that implements HTTP/2 itself. Only the kernel's
    /// connect timeout applies.
    ///
    /// # Errors
    /// Fails if the address is invalid, the TCP connection fails, or either side rejects the TLS handshake.
    pub async fn dial(address: &str, tls: Option<&Tls>) -> io::Result<Transport> {
        Transport::dial_for(Alpn::Http2, address, tls).await
    }

    /// Like [`Transport::dial`], for a client that speaks `protocol`.
    pub(crate) async fn dial_for(protocol: Alpn, address: &str, tls: Option<&Tls>) -> io::Result<Transport> {
        let target = Target::parse(address, tls.is_some());
        let target = target.map_err(|status| io::Error::new(io::ErrorKind::InvalidInput, status.message))?;
        Transport::connect(protocol, &target, tls, None).await
    }

    /// Connects, and performs the TLS handshake if `tls` is set. See [`crate::ChannelConfig::user_timeout`].
    ///
    /// # Errors
    /// Fails if the TCP connection fails or either side rejects the handshake. With TLS 1.3, the server's rejection
    /// only shows at the first read.
    pub(crate) async fn connect(
        protocol: Alpn,
        target: &Target,
        tls: Option<&Tls>,
        user_timeout: Option<Duration>,
    ) -> io::Result<Transport> {
        let stream = target.connect().await?;
        if let Some(limit) = user_timeout {
            stream.set_user_timeout(limit)?;
        }
        // Nagle's algorithm would delay small requests. A broken socket fails the first write, so the error is ignored.
        let _ = stream.set_nodelay(true);
        let Some(tls) = tls else {
            return Ok(Transport(Kind::Plain(stream)));
        };
        let invalid_name = |_| io::Error::new(io::ErrorKind::InvalidInput, "the host is not a valid TLS server name");
        let name = ServerName::try_from(target.host.clone()).map_err(invalid_name)?;
        tls.refresh().await;
        let mut stream = TlsStream::client(stream, name, tls.client(protocol))?;
        stream.handshake().await.map_err(|error| io::Error::new(error.kind(), format!("TLS: {error}")))?;
        Ok(Transport(Kind::Tls(stream)))
    }
}

impl AsyncRead for Transport {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match &mut self.get_mut().0 {
            Kind::Plain(stream) => Pin::new(stream).poll_read(cx, out),
            Kind::Tls(stream) => Pin::new(stream).poll_read(cx, out),
        }
    }
}

impl AsyncWrite for Transport {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match &mut self.get_mut().0 {
            Kind::Plain(stream) => Pin::new(stream).poll_write(cx, bytes),
            Kind::Tls(stream) => Pin::new(stream).poll_write(cx, bytes),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match &mut self.get_mut().0 {
            Kind::Plain(stream) => Pin::new(stream).poll_write_vectored(cx, slices),
            Kind::Tls(stream) => Pin::new(stream).poll_write_vectored(cx, slices),
        }
    }

    fn is_write_vectored(&self) -> bool {
        matches!(&self.0, Kind::Plain(stream) if stream.is_write_vectored())
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.get_mut().0 {
            Kind::Plain(stream) => Pin::new(stream).poll_flush(cx),
            Kind::Tls(stream) => Pin::new(stream).poll_flush(cx),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.get_mut().0 {
            Kind::Plain(stream) => Pin::new(stream).poll_shutdown(cx),
            Kind::Tls(stream) => Pin::new(stream).poll_shutdown(cx),
        }
    }
}
