//! A frame-level HTTP/2 client, for sending input that a real client would not.
#![allow(missing_docs, reason = "the names are those of RFC 9113")]

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

pub const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
pub const DATA: u8 = 0;
pub const HEADERS: u8 = 1;
pub const RST_STREAM: u8 = 3;
pub const SETTINGS: u8 = 4;
pub const PING: u8 = 6;
pub const GOAWAY: u8 = 7;
pub const WINDOW_UPDATE: u8 = 8;
pub const CONTINUATION: u8 = 9;
pub const END_STREAM: u8 = 1;
pub const ACK: u8 = 1;
pub const END_HEADERS: u8 = 4;

pub struct Raw(pub TcpStream);

#[derive(Debug)]
pub struct Frame {
    pub kind: u8,
    pub flags: u8,
    pub stream: u32,
    pub payload: Vec<u8>,
}

/// Why a read returned no frame.
#[derive(Debug, PartialEq, Eq)]
pub enum End {
    Closed,
    TimedOut,
}

pub fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let mut out = (payload.len() as u32).to_be_bytes()[1..].to_vec();
    out.extend_from_slice(&[kind, flags]);
    out.extend_from_slice(&stream.to_be_bytes());
    out.extend_from_slice(payload);
    out
}

/// Encodes a header as an HPACK literal without indexing.
pub fn header(name: &str, value: &str) -> Vec<u8> {
    let mut out = vec![0];
    for text in [name, value] {
        if text.len() < 127 {
            out.push(text.len() as u8);
        } else {
            out.push(127);
            let mut rest = text.len() - 127;
            while rest >= 128 {
                out.push((rest % 128) as u8 | 128);
                rest /= 128;
            }
            out.push(rest as u8);
        }
        out.extend_from_slice(text.as_bytes());
    }
    out
}

/// Returns the header block of a gRPC call.
pub fn call(path: &str) -> Vec<u8> {
    let pairs = [
        (":method", "POST"),
        (":scheme", "http"),
        (":path", path),
        (":authority", "test"),
        ("content-type", "application/grpc"),
        ("te", "trailers"),
    ];
    pairs.iter().flat_map(|(name, value)| header(name, value)).collect()
}

/// Frames a gRPC message.
pub fn message(body: &[u8]) -> Vec<u8> {
    let mut out = vec![0];
    out.extend_from_slice(&(body.len() as u32).to_be_bytes());
    out.extend_from_slice(body);
    out
}

impl Raw {
    pub fn connect(address: SocketAddr) -> Raw {
        let stream = TcpStream::connect(address).expect("the server accepts");
        stream.set_nodelay(true).expect("a socket");
        stream.set_write_timeout(Some(Duration::from_secs(5))).expect("a socket");
        Raw(stream)
    }

    /// Connects, and sends the preface and `settings` as (identifier, value) pairs.
    pub fn handshake(address: SocketAddr, settings: &[(u16, u32)]) -> Raw {
        let mut raw = Raw::connect(address);
        let mut payload = Vec::new();
        for (number, value) in settings {
            payload.extend_from_slice(&number.to_be_bytes());
            payload.extend_from_slice(&value.to_be_bytes());
        }
        raw.send(PREFACE);
        raw.send(&frame(SETTINGS, 0, 0, &payload));
        raw.send(&frame(SETTINGS, ACK, 0, &[]));
        raw
    }

    /// Writes `bytes`. Returns `false` if the write failed, as it does after the server has closed the connection.
    pub fn send(&mut self, bytes: &[u8]) -> bool {
        self.0.write_all(bytes).is_ok()
    }

    /// Reads the next frame. Fails at EOF, or after `timeout` without data.
    pub fn frame(&mut self, timeout: Duration) -> Result<Frame, End> {
        self.0.set_read_timeout(Some(timeout)).expect("a socket");
        let mut head = [0; 9];
        self.fill(&mut head)?;
        let mut payload = vec![0; u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize];
        self.fill(&mut payload)?;
        let stream = u32::from_be_bytes([head[5], head[6], head[7], head[8]]);
        Ok(Frame { kind: head[3], flags: head[4], stream, payload })
    }

    /// Reads frames until EOF or `timeout` without data. Returns them with the reason for stopping.
    pub fn read_to_close(&mut self, timeout: Duration) -> (Vec<Frame>, End) {
        let mut frames = Vec::new();
        loop {
            match self.frame(timeout) {
                Ok(frame) => frames.push(frame),
                Err(end) => return (frames, end),
            }
        }
    }

    fn fill(&mut self, into: &mut [u8]) -> Result<(), End> {
        self.0.read_exact(into).map_err(|error| match error.kind() {
            ErrorKind::WouldBlock | ErrorKind::TimedOut => End::TimedOut,
            _ => End::Closed,
        })
    }
}

/// Returns the error code of the first GOAWAY.
pub fn go_away(frames: &[Frame]) -> Option<u32> {
    let frame = frames.iter().find(|frame| frame.kind == GOAWAY)?;
    let code = frame.payload.get(4..8)?;
    Some(u32::from_be_bytes(code.try_into().expect("four bytes")))
}
