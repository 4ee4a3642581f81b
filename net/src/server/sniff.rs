//! Detects TLS, HTTP/2 or HTTP/1.1 from the first bytes of a connection.

use bytes::{Bytes, BytesMut};
use executor::io::{AsyncRead, AsyncReadExt};
use std::io;

/// The HTTP/2 client preface (RFC 9113, section 3.4).
const PREFACE: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// The first byte of a TLS handshake record (RFC 8446, section 5.1). No HTTP/1.1 request starts with it.
const TLS_HANDSHAKE: u8 = 0x16;

/// The detected protocol, with the bytes read so far.
pub(crate) enum Sniffed {
    Tls(Bytes),
    Http2(Bytes),
    Http1(Bytes),
    /// The client closed the connection without sending anything.
    Nothing,
}

/// Reads until the bytes identify TLS or the HTTP/2 preface, or rule both out.
pub(crate) async fn sniff(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Sniffed> {
    let mut bytes = BytesMut::with_capacity(1024);
    loop {
        if stream.read_buf(&mut bytes).await? == 0 {
            return Ok(if bytes.is_empty() { Sniffed::Nothing } else { Sniffed::Http1(bytes.freeze()) });
        }
        if bytes[0] == TLS_HANDSHAKE {
            return Ok(Sniffed::Tls(bytes.freeze()));
        }
        let common = bytes.len().min(PREFACE.len());
        if bytes[..common] != PREFACE[..common] {
            return Ok(Sniffed::Http1(bytes.freeze()));
        }
        if common == PREFACE.len() {
            return Ok(Sniffed::Http2(bytes.freeze()));
        }
    }
}
