//! A minimal HTTP/1.1 client, with or without TLS, and a parser for Prometheus metrics.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use serde_json::Value;

use crate::certificates::Certificates;

/// An HTTP response.
#[derive(Clone, Debug)]
pub struct Response {
    pub(crate) head: String,
    /// The body, with any chunked encoding removed.
    pub body: String,
}

impl Response {
    /// Returns whether the status is 200.
    pub fn is_ok(&self) -> bool {
        self.head.starts_with("HTTP/1.1 200 ")
    }

    /// Returns the body.
    ///
    /// # Panics
    /// If the status is not 200.
    pub fn expect_ok(self, what: &str) -> String {
        assert!(self.is_ok(), "{what}: {}", self.head);
        self.body
    }
}

/// Formats a GET request.
pub fn get(path: &str) -> String {
    format!("GET {path} HTTP/1.1\r\nHost: basalt\r\nConnection: close\r\n\r\n")
}

/// Formats a POST request.
pub fn post(path: &str, body: &Value) -> String {
    request("POST", path, body)
}

/// Formats a request with any method. A `Null` body is omitted.
pub fn request(method: &str, path: &str, body: &Value) -> String {
    let body = if body.is_null() { String::new() } else { body.to_string() };
    let length = body.len();
    format!("{method} {path} HTTP/1.1\r\nHost: basalt\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{body}")
}

/// Sends a request to `host:port`, over TLS if `certificates` is set, and returns the response.
///
/// # Panics
/// If no response arrives within a minute.
pub fn send(address: &str, certificates: Option<&Certificates>, request: &str) -> Response {
    try_send(address, certificates, request).unwrap_or_else(|error| panic!("{address}: {error}"))
}

/// Like [`send`], for a process that may be exiting.
///
/// # Errors
/// Fails on a connection error, a truncated response, or a one-minute timeout.
pub fn try_send(address: &str, certificates: Option<&Certificates>, request: &str) -> io::Result<Response> {
    let socket = TcpStream::connect(address)?;
    socket.set_read_timeout(Some(Duration::from_secs(60)))?;
    match certificates {
        None => exchange(socket, request),
        Some(certificates) => exchange(certificates.wrap(socket), request),
    }
}

/// Sends one request and reads the response until the server closes the connection.
pub(crate) fn exchange(mut stream: impl Read + Write, request: &str) -> io::Result<Response> {
    stream.write_all(request.as_bytes())?;
    let mut response = Vec::new();
    stream.read_to_end(&mut response)?;
    parse_response(&response)
}

/// Returns the bytes before and after the first `mark`.
fn split_at_mark<'a>(bytes: &'a [u8], mark: &[u8]) -> io::Result<(&'a [u8], &'a [u8])> {
    let at = bytes.windows(mark.len()).position(|window| window == mark).ok_or(io::ErrorKind::UnexpectedEof)?;
    Ok((&bytes[..at], &bytes[at + mark.len()..]))
}

fn text(bytes: &[u8]) -> io::Result<String> {
    String::from_utf8(bytes.to_vec()).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

fn parse_response(response: &[u8]) -> io::Result<Response> {
    let (head, body) = split_at_mark(response, b"\r\n\r\n")?;
    let head = text(head)?;
    let is_chunked = head.to_ascii_lowercase().contains("\r\ntransfer-encoding: chunked");
    let body = if is_chunked { text(&decode_chunks(body)?)? } else { text(body)? };
    Ok(Response { head, body })
}

/// Decodes a chunked body (RFC 9112, section 7.1).
fn decode_chunks(mut rest: &[u8]) -> io::Result<Vec<u8>> {
    let mut body = Vec::new();
    loop {
        let (line, after) = split_at_mark(rest, b"\r\n")?;
        let digits = std::str::from_utf8(line).unwrap_or("").split(';').next().unwrap_or("").trim();
        let length = usize::from_str_radix(digits, 16).map_err(|_| io::ErrorKind::InvalidData)?;
        if length == 0 {
            return Ok(body);
        }
        let (chunk, next) = after.split_at_checked(length).ok_or(io::ErrorKind::UnexpectedEof)?;
        body.extend_from_slice(chunk);
        rest = next.strip_prefix(b"\r\n").ok_or(io::ErrorKind::UnexpectedEof)?;
    }
}

/// Returns a metric from a Prometheus text page, summed over all labels.
///
/// # Panics
/// If the page lacks the metric.
pub fn metric(page: &str, name: &str) -> u64 {
    let mut values = page
        .lines()
        .filter(|line| line.strip_prefix(name).is_some_and(|rest| rest.starts_with(['{', ' '])))
        .map(|line| line.rsplit(' ').next().and_then(|value| value.parse::<u64>().ok()).expect("a number"))
        .peekable();
    assert!(values.peek().is_some(), "there is no metric {name}");
    values.sum()
}

#[cfg(test)]
mod tests {
    use super::parse_response;

    #[test]
    fn parses_plain_and_chunked_bodies() {
        let plain = parse_response(b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\na\r\n1").expect("a response");
        assert!(plain.is_ok());
        assert_eq!(plain.body, "a\r\n1");
        let head = "HTTP/1.1 404 Not Found\r\nTransfer-Encoding: chunked\r\n\r\n";
        // The second chunk starts inside a UTF-8 character.
        let chunks = [head.as_bytes(), b"2\r\na\xc3\r\nC;x=1\r\n\xa4 twelve byt\r\n0\r\n\r\n"].concat();
        let chunked = parse_response(&chunks).expect("a response");
        assert!(!chunked.is_ok());
        assert_eq!(chunked.body, "a\u{e4} twelve byt");
        for end in head.len()..chunks.len() - 4 {
            assert!(parse_response(&chunks[..end]).is_err(), "cut off after {end} bytes");
        }
    }
}
