//! Conversion of gRPC statuses to and from headers, and of HTTP/2 errors to statuses.

use super::headers::{CONTENT_TYPE_GRPC, GRPC_MESSAGE, GRPC_STATUS};
use h2::Reason;
use http::StatusCode;
use http::header::{HeaderMap, HeaderValue};
use percent_encoding::{AsciiSet, CONTROLS, percent_decode, utf8_percent_encode};
use proto::rpc::{Code, Status};

/// Maximum size of a sent status message, in UTF-8 bytes. Percent-encoding can triple it, and the header must stay
/// below the 8 KiB that gRPC core accepts.
const MESSAGE_BYTES_MAX: usize = 2048;
/// The ASCII characters that are percent-encoded in `grpc-message`. Non-ASCII bytes always are.
const ESCAPED: &AsciiSet = &CONTROLS.add(b'%');

/// Returns the trailers of a successful call.
pub(crate) fn ok_trailers() -> HeaderMap {
    let mut trailers = HeaderMap::with_capacity(1);
    trailers.insert(GRPC_STATUS, HeaderValue::from_static("0"));
    trailers
}

/// Returns the trailers of a call that finished with `status`.
pub fn trailers(status: &Status) -> HeaderMap {
    let mut trailers = HeaderMap::with_capacity(3);
    write(&mut trailers, status);
    trailers
}

/// Returns the headers of a Trailers-Only response, which is a single header block that ends the stream.
pub(crate) fn trailers_only(status: &Status) -> HeaderMap {
    let mut headers = HeaderMap::with_capacity(4);
    headers.insert(http::header::CONTENT_TYPE, CONTENT_TYPE_GRPC);
    write(&mut headers, status);
    headers
}

fn write(headers: &mut HeaderMap, status: &Status) {
    headers.insert(GRPC_STATUS, HeaderValue::from(status.code.number()));
    if !status.message.is_empty() {
        let message = &status.message[..status.message.floor_char_boundary(MESSAGE_BYTES_MAX)];
        let value = HeaderValue::try_from(utf8_percent_encode(message, ESCAPED).to_string());
        headers.insert(GRPC_MESSAGE, value.expect("percent-encoding leaves printable ASCII"));
    }
}

/// Returns the status in trailers or Trailers-Only headers, if there is one.
pub fn read(headers: &HeaderMap) -> Option<Status> {
    let code = std::str::from_utf8(headers.get(GRPC_STATUS)?.as_bytes()).ok();
    let number = code.and_then(|text| text.parse().ok()).unwrap_or(Code::Unknown.number());
    // Decoding is lossy, because a malformed message must not hide the status code.
    let message = headers.get(GRPC_MESSAGE).map(|value| percent_decode(value.as_bytes()).decode_utf8_lossy());
    Some(Status::new(Code::from_number(number), message.unwrap_or_default()))
}

/// Maps the HTTP status of a response without a gRPC status, as the gRPC specification defines.
pub(crate) fn from_http(status: StatusCode) -> Status {
    let code = match status.as_u16() {
        400 => Code::Internal,
        401 => Code::Unauthenticated,
        403 => Code::PermissionDenied,
        404 => Code::Unimplemented,
        429 | 502 | 503 | 504 => Code::Unavailable,
        _ => Code::Unknown,
    };
    Status::new(code, format!("HTTP status {status} without a gRPC status"))
}

/// Maps an HTTP/2 error to the status of a call.
pub(crate) fn from_h2(error: &h2::Error) -> Status {
    let code = match error.reason() {
        Some(Reason::REFUSED_STREAM) => Code::Unavailable,
        Some(Reason::CANCEL) => Code::Cancelled,
        Some(Reason::ENHANCE_YOUR_CALM) => Code::ResourceExhausted,
        Some(Reason::INADEQUATE_SECURITY) if error.is_reset() => Code::PermissionDenied,
        Some(_) if error.is_reset() => Code::Internal,
        _ => Code::Unavailable,
    };
    let text = error.to_string();
    // h2 prints the debug data of a GOAWAY frame as a byte string. A server gives the cause and the remedy there.
    let cause =
        text.split_once(" (b\"").and_then(|(_, data)| data.strip_suffix("\")")).filter(|data| data.contains("; "));
    Status::new(code, cause.filter(|_| error.is_go_away()).map_or_else(|| format!("HTTP/2: {text}"), str::to_owned))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn statuses_round_trip_through_trailers() {
        for status in [Status::new(Code::Ok, ""), Status::unavailable("später: 100%\n"), Status::unauthenticated("no")]
        {
            assert_eq!(read(&trailers(&status)), Some(status.clone()));
            assert_eq!(read(&trailers_only(&status)), Some(status));
        }
        assert_eq!(read(&ok_trailers()), Some(Status::new(Code::Ok, "")));
        assert_eq!(read(&HeaderMap::new()), None);
    }

    #[test]
    fn messages_are_percent_encoded_and_invalid_escapes_are_kept() {
        let mut headers = trailers(&Status::internal("a %\n\u{7f}é"));
        assert_eq!(headers[GRPC_MESSAGE], "a %25%0A%7F%C3%A9");
        for (value, message) in [("50%", "50%"), ("%4", "%4"), ("%zz!", "%zz!"), ("%FF", "\u{fffd}"), ("%2541", "%41")]
        {
            headers.insert(GRPC_MESSAGE, HeaderValue::from_static(value));
            assert_eq!(read(&headers), Some(Status::internal(message)));
        }
    }

    #[test]
    fn an_unreadable_code_is_unknown() {
        for bad in ["", "x", "-1", "99999999999", "42"] {
            let mut headers = HeaderMap::new();
            headers.insert(GRPC_STATUS, HeaderValue::from_static(bad));
            assert_eq!(read(&headers).map(|status| status.code), Some(Code::Unknown), "{bad:?}");
        }
    }

    #[test]
    fn a_long_message_is_truncated_at_a_character_boundary() {
        let long = "é".repeat(5000);
        let status = read(&trailers(&Status::internal(long))).expect("written above");
        assert_eq!(status.message, "é".repeat(1024));
    }
}
