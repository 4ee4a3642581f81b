//! gRPC's framing, gzip and header values. The first byte of an input selects one of them.

use bytes::Bytes;
use http::header::{HeaderMap, HeaderName, HeaderValue};
use net::grpc::message::{Deframer, FrameError, Framed, prefix};
use net::grpc::{gzip, headers, status, timeout};
use proto::rpc::{Metadata, Status};
use std::time::Duration;

const STREAM: u8 = 0;
const GZIP: u8 = 1;
const HEADERS: u8 = 2;
/// The server's default message limit. It is above the fuzzer's allocation limit, so the fuzzer aborts if the decoder
/// allocates a message's announced length before the bytes arrive.
const MESSAGE_BYTES_MAX: usize = 256 << 20;
/// The result of inflating is allocated at once, so it has a lower limit here.
const INFLATED_BYTES_MAX: usize = 64 << 10;
const HEADER_NAMES: [&str; 8] = [
    "content-type",
    "grpc-encoding",
    "grpc-accept-encoding",
    "grpc-timeout",
    "grpc-status",
    "grpc-message",
    "trace-bin",
    "tikv-forwarded-host",
];

/// Runs the check that the first byte selects. Returns whether the decoder accepted the input.
pub(crate) fn run(input: &[u8]) -> bool {
    let Some((kind, input)) = input.split_first() else { return false };
    match kind % 3 {
        STREAM => input.split_first_chunk().is_some_and(|(chunk_lens, stream)| check_stream(chunk_lens, stream)),
        GZIP => check_gzip(input),
        _ => check_headers(input),
    }
}

/// Returns the messages of a stream, and either whether it ends on a message boundary or the framing error.
fn deframe(stream: &[u8], chunk_lens: impl IntoIterator<Item = usize>) -> (Vec<Framed>, Result<bool, FrameError>) {
    let mut deframer = Deframer::new(MESSAGE_BYTES_MAX);
    let (mut rest, mut messages) = (Bytes::copy_from_slice(stream), Vec::new());
    for len in chunk_lens {
        if rest.is_empty() {
            break;
        }
        deframer.feed(rest.split_to(len.min(rest.len())));
        loop {
            match deframer.next_message() {
                Ok(Some(message)) => messages.push(message),
                Ok(None) => break,
                Err(error) => return (messages, Err(error)),
            }
        }
    }
    (messages, Ok(deframer.is_at_boundary()))
}

/// Checks that the result does not depend on where the stream is split. Chunks may be empty, as DATA frames may.
/// Returns whether the stream consists of complete, valid messages.
fn check_stream(chunk_lens: &[u8; 4], stream: &[u8]) -> bool {
    let whole = deframe(stream, [stream.len()]);
    assert_eq!(deframe(stream, chunk_lens.map(usize::from).into_iter().chain([1]).cycle()), whole);
    let (messages, end) = whole;
    let encoded: Vec<u8> = messages.iter().flat_map(|message| frame(message.is_compressed, &message.bytes)).collect();
    assert!(stream.starts_with(&encoded));
    assert_eq!(end == Ok(true), encoded.len() == stream.len());
    let mut compressed = messages.iter().filter(|message| message.is_compressed);
    end == Ok(true) && compressed.all(|message| gzip::inflate(&message.bytes, INFLATED_BYTES_MAX).is_ok())
}

fn frame(is_compressed: bool, message: &[u8]) -> Vec<u8> {
    [&prefix(is_compressed, message.len()), message].concat()
}

/// Inflates the input, and also its compressed form, which has a valid checksum. Returns whether the input inflates.
fn check_gzip(input: &[u8]) -> bool {
    let deflated = gzip::deflate(input);
    assert_eq!(gzip::inflate(&deflated, input.len()).as_deref(), Ok(input));
    if let Some(less) = input.len().checked_sub(1) {
        assert_eq!(gzip::inflate(&deflated, less), Err(gzip::InflateError::TooLarge(less)));
    }
    gzip::inflate(input, INFLATED_BYTES_MAX).inspect(|inflated| assert!(inflated.len() <= INFLATED_BYTES_MAX)).is_ok()
}

/// Each line is a header: a byte that selects the name, and the value. Returns whether the headers are those of a
/// gRPC call that has a known encoding and accepts gzip.
fn check_headers(input: &[u8]) -> bool {
    let mut map = HeaderMap::new();
    for (&name, value) in input.split(|byte| *byte == b'\n').filter_map(<[u8]>::split_first).take(64) {
        let name = HeaderName::from_static(HEADER_NAMES[usize::from(name) % HEADER_NAMES.len()]);
        let Ok(value) = HeaderValue::from_bytes(value) else { return false };
        map.append(name, value);
    }
    if let Some(duration) = map.get("grpc-timeout").and_then(|value| timeout::parse(value.as_bytes())) {
        assert_eq!(timeout::parse(timeout::format(duration).as_bytes()), Some(duration));
    }
    if let Some(read) = status::read(&map) {
        let reread = status::read(&status::trailers(&read)).expect("trailers have a status");
        assert_eq!(reread.code, read.code);
        assert!(read.message.starts_with(&reread.message) && (reread == read || read.message.len() > 2048));
    }
    let metadata = headers::metadata(&map);
    let mut written = HeaderMap::new();
    if headers::append_metadata(&mut written, &metadata).is_ok() {
        assert_eq!(headers::metadata(&written), metadata);
    }
    headers::is_grpc(&map) & headers::encoding(&map).is_ok() & headers::accepts_gzip(&map)
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let deflated = gzip::deflate(&b"a message that repeats itself, ".repeat(40));
    let stream = [frame(false, b"first"), frame(false, b""), frame(true, &deflated), frame(false, &[7; 300])].concat();

    let mut map = status::trailers(&Status::unavailable("100% \u{e9}\n"));
    let mut metadata = Metadata::new();
    metadata.push("trace-bin", vec![0, 255, 10, 3]);
    metadata.push("tikv-forwarded-host", "127.0.0.1:20160");
    headers::append_metadata(&mut map, &metadata).expect("valid metadata");
    let timeout = timeout::format(Duration::from_secs(2));
    for (name, value) in HEADER_NAMES.into_iter().zip(["application/grpc+proto", "gzip", "identity, gzip", &timeout]) {
        map.insert(name, HeaderValue::from_str(value).expect("a valid value"));
    }
    let mut lines = vec![HEADERS];
    for (number, name) in (0..).zip(HEADER_NAMES) {
        lines.extend([&[number][..], map[name].as_bytes(), b"\n"].concat());
    }

    vec![
        [&[STREAM, 1, 0, 3, 40][..], &stream].concat(),
        [&[STREAM, 2, 2, 2, 2][..], &frame(false, b"one")].concat(),
        [&[GZIP][..], &deflated].concat(),
        lines,
    ]
}
