//! Minimal HTTP/2 framing for the load generator. It encodes constant request headers and parses frames, but never
//! decodes headers. See RFC 9113 (frames) and RFC 7541 (HPACK).

use std::ops::Range;

use crate::client::deframe::{PREFIX_BYTES, message_prefix};

/// Frame types that the generator handles.
pub(crate) mod kind {
    pub(crate) const DATA: u8 = 0;
    pub(crate) const HEADERS: u8 = 1;
    pub(crate) const RST_STREAM: u8 = 3;
    pub(crate) const SETTINGS: u8 = 4;
    pub(crate) const PING: u8 = 6;
    pub(crate) const GOAWAY: u8 = 7;
    pub(crate) const WINDOW_UPDATE: u8 = 8;
    pub(crate) const CONTINUATION: u8 = 9;
}

/// `END_STREAM` of DATA and HEADERS.
pub(crate) const FLAG_END_STREAM: u8 = 1;
/// `ACK` of SETTINGS and PING.
pub(crate) const FLAG_ACK: u8 = 1;
const FLAG_END_HEADERS: u8 = 4;
/// `PADDED`. gRPC servers do not pad.
pub(crate) const FLAG_PADDED: u8 = 8;

/// Initial flow-control window of a connection and of a stream.
pub(crate) const WINDOW_DEFAULT: i64 = 65_535;
const WINDOW_MAX: u32 = (1 << 31) - 1;
const HEADER_BYTES: usize = 9;
/// Default `SETTINGS_MAX_FRAME_SIZE`.
const PAYLOAD_MAX: usize = 16_384;

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Frame<'a> {
    pub(crate) kind: u8,
    pub(crate) flags: u8,
    pub(crate) stream: u32,
    pub(crate) payload: &'a [u8],
}

/// Parses the first frame of `bytes`. Returns the frame and its encoded length, or `None` if it is incomplete.
pub(crate) fn next_frame(bytes: &[u8]) -> Option<(Frame<'_>, usize)> {
    let header = bytes.first_chunk::<HEADER_BYTES>()?;
    let length = usize::from(header[0]) << 16 | usize::from(header[1]) << 8 | usize::from(header[2]);
    let payload = bytes.get(HEADER_BYTES..HEADER_BYTES + length)?;
    let frame = Frame { kind: header[3], flags: header[4], stream: read_u32(&header[5..]) & WINDOW_MAX, payload };
    Some((frame, HEADER_BYTES + length))
}

/// Reads a big-endian `u32` from the front of `bytes`. Returns 0 if `bytes` is too short.
pub(crate) fn read_u32(bytes: &[u8]) -> u32 {
    bytes.first_chunk::<4>().map_or(0, |four| u32::from_be_bytes(*four))
}

/// Returns `SETTINGS_INITIAL_WINDOW_SIZE` if this SETTINGS payload sets it.
pub(crate) fn initial_window(settings: &[u8]) -> Option<i64> {
    let is_window = |setting: &&[u8; 6]| setting[..2] == [0, 4];
    let found = settings.as_chunks().0.iter().rfind(is_window);
    found.map(|setting| i64::from(read_u32(&setting[2..])))
}

fn put_header(out: &mut Vec<u8>, length: usize, kind: u8, flags: u8, stream: u32) {
    assert!(length <= PAYLOAD_MAX);
    out.extend_from_slice(&(length as u32).to_be_bytes()[1..]);
    out.extend_from_slice(&[kind, flags]);
    out.extend_from_slice(&stream.to_be_bytes());
}

/// Writes the client preface, SETTINGS (no push, maximum window) and a WINDOW_UPDATE for the connection.
pub(crate) fn put_preface(out: &mut Vec<u8>) {
    out.extend_from_slice(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n");
    put_header(out, 12, kind::SETTINGS, 0, 0);
    out.extend_from_slice(&[0, 2, 0, 0, 0, 0]);
    out.extend_from_slice(&[0, 4]);
    out.extend_from_slice(&WINDOW_MAX.to_be_bytes());
    put_window_update(out, 0, WINDOW_MAX - WINDOW_DEFAULT as u32);
}

/// Grants the server `bytes` more of the window of `stream`. Stream 0 is the connection.
pub(crate) fn put_window_update(out: &mut Vec<u8>, stream: u32, bytes: u32) {
    put_header(out, 4, kind::WINDOW_UPDATE, 0, stream);
    out.extend_from_slice(&bytes.to_be_bytes());
}

pub(crate) fn put_settings_ack(out: &mut Vec<u8>) {
    put_header(out, 0, kind::SETTINGS, FLAG_ACK, 0);
}

pub(crate) fn put_ping_ack(out: &mut Vec<u8>, payload: &[u8]) {
    put_header(out, payload.len(), kind::PING, FLAG_ACK, 0);
    out.extend_from_slice(payload);
}

/// Writes a `part` of the [bytes](message_window) of an uncompressed gRPC message to `stream`, in one or more frames. The
/// last byte closes the stream if `end` is set.
pub(crate) fn put_message(out: &mut Vec<u8>, stream: u32, message: &[u8], part: Range<usize>, end: bool) {
    let prefix = message_prefix(message);
    for first in part.clone().step_by(PAYLOAD_MAX) {
        let last = part.end.min(first + PAYLOAD_MAX);
        let flags = if end && last == message_window(message) { FLAG_END_STREAM } else { 0 };
        put_header(out, last - first, kind::DATA, flags, stream);
        out.extend_from_slice(&prefix[first.min(PREFIX_BYTES)..last.min(PREFIX_BYTES)]);
        out.extend_from_slice(&message[first.saturating_sub(PREFIX_BYTES)..last.saturating_sub(PREFIX_BYTES)]);
    }
}

/// Returns the flow-control bytes of `message`, which include its prefix.
pub(crate) fn message_window(message: &[u8]) -> usize {
    message.len() + PREFIX_BYTES
}

/// HPACK encoder for the request headers of one connection.
///
/// The first use of a field adds it to the server's dynamic table. Later uses encode its index in one byte.
#[derive(Default)]
pub(crate) struct RequestHeaders {
    /// The dynamic table, oldest field first.
    table: Vec<(&'static str, &'static str)>,
}

/// Index of the newest entry of the dynamic table (RFC 7541, 2.3.3).
const TABLE_NEWEST: usize = 62;
/// Number of entries that always fit in a 4096-byte table. Each takes 32 bytes plus its short name and value.
const TABLE_MAX: usize = 40;

impl RequestHeaders {
    /// Writes the HEADERS of a call to `path`. A connection may use up to 30 paths, each shorter than 127 bytes.
    pub(crate) fn put(&mut self, out: &mut Vec<u8>, stream: u32, path: &'static str) {
        // `:method: POST` and `:scheme: http`, from the static table.
        let mut block = vec![0x83, 0x86];
        for field in
            [(":path", path), (":authority", "localhost"), ("te", "trailers"), ("content-type", "application/grpc")]
        {
            self.put_field(&mut block, field);
        }
        put_header(out, block.len(), kind::HEADERS, FLAG_END_HEADERS, stream);
        out.extend_from_slice(&block);
    }

    /// Encodes a field by its index, or as a literal with incremental indexing (RFC 7541, 6.1 and 6.2.1).
    fn put_field(&mut self, block: &mut Vec<u8>, (name, value): (&'static str, &'static str)) {
        if let Some(at) = self.table.iter().position(|field| *field == (name, value)) {
            block.push(0x80 | (TABLE_NEWEST + self.table.len() - 1 - at) as u8);
            return;
        }
        assert!(
            self.table.len() < TABLE_MAX && name.len() < 127 && value.len() < 127,
            "header table full or field too long"
        );
        block.push(0x40);
        for text in [name, value] {
            block.push(text.len() as u8);
            block.extend_from_slice(text.as_bytes());
        }
        self.table.push((name, value));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_round_trip() {
        let mut bytes = Vec::new();
        put_message(&mut bytes, 7, b"hello", 0..10, true);
        put_window_update(&mut bytes, 0, 99);
        let (first, taken) = next_frame(&bytes).expect("a complete frame");
        assert_eq!(first, Frame { kind: kind::DATA, flags: FLAG_END_STREAM, stream: 7, payload: b"\0\0\0\0\x05hello" });
        let (second, rest) = next_frame(&bytes[taken..]).expect("a complete frame");
        assert_eq!((second.kind, read_u32(second.payload)), (kind::WINDOW_UPDATE, 99));
        assert_eq!(taken + rest, bytes.len());
        for end in 0..taken {
            assert_eq!(next_frame(&bytes[..end]), None);
        }
    }

    #[test]
    fn the_last_initial_window_setting_wins() {
        let settings = [0, 3, 0, 0, 4, 0, 0, 4, 0, 0, 1, 0, 0, 4, 0, 0x20, 0, 0];
        assert_eq!(initial_window(&settings), Some(2 << 20));
        assert_eq!(initial_window(&settings[..6]), None);
    }

    #[test]
    fn a_long_message_spans_frames_and_only_the_last_ends_the_stream() {
        let message: Vec<u8> = (0..40_000).map(|at| (at % 251) as u8).collect();
        let mut bytes = Vec::new();
        put_message(&mut bytes, 1, &message, 0..message_window(&message), true);
        let (mut at, mut seen, mut flags) = (0, Vec::new(), Vec::new());
        while let Some((frame, taken)) = next_frame(&bytes[at..]) {
            seen.extend_from_slice(frame.payload);
            flags.push(frame.flags);
            at += taken;
        }
        assert_eq!((at, flags), (bytes.len(), vec![0, 0, FLAG_END_STREAM]));
        assert_eq!(seen, [&message_prefix(&message)[..], &message].concat());
    }

    #[test]
    fn only_the_first_call_sends_literal_headers() {
        let mut headers = RequestHeaders::default();
        let mut block = |path| {
            let mut out = Vec::new();
            headers.put(&mut out, 1, path);
            out.split_off(HEADER_BYTES)
        };
        assert!(block("/a.B/C").windows(6).any(|window| window == b"/a.B/C"));
        assert_eq!(block("/a.B/C"), [0x83, 0x86, 0x80 | 65, 0x80 | 64, 0x80 | 63, 0x80 | 62]);
        let other = block("/a.B/D");
        assert!(other.ends_with(&[b'D', 0x80 | 65, 0x80 | 64, 0x80 | 63]), "a new path shifts the indexes: {other:?}");
        assert_eq!(block("/a.B/C")[2..], [0x80 | 66, 0x80 | 65, 0x80 | 64, 0x80 | 63]);
    }
}
