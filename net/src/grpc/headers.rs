//! gRPC headers: custom metadata, content types and encodings.

use base64::Engine;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use http::header::{HeaderMap, HeaderName, HeaderValue};
use proto::rpc::{Metadata, Status};

pub(crate) const GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");
pub(crate) const GRPC_MESSAGE: HeaderName = HeaderName::from_static("grpc-message");
pub(crate) const GRPC_TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");
pub(crate) const GRPC_ENCODING: HeaderName = HeaderName::from_static("grpc-encoding");
pub(crate) const GRPC_ACCEPT_ENCODING: HeaderName = HeaderName::from_static("grpc-accept-encoding");
pub(crate) const CONTENT_TYPE_GRPC: HeaderValue = HeaderValue::from_static("application/grpc");
pub(crate) const ENCODINGS: HeaderValue = HeaderValue::from_static("identity,gzip");
pub(crate) const GZIP: HeaderValue = HeaderValue::from_static("gzip");

/// The encoding of `-bin` metadata. gRPC asks senders to omit the padding, and receivers to accept both forms.
const BASE64: GeneralPurpose = GeneralPurpose::new(
    &base64::alphabet::STANDARD,
    GeneralPurposeConfig::new()
        .with_encode_padding(false)
        .with_decode_padding_mode(DecodePaddingMode::Indifferent)
        .with_decode_allow_trailing_bits(true),
);

/// Returns whether the content type is `application/grpc`, optionally with `+proto` or parameters.
pub fn is_grpc(headers: &HeaderMap) -> bool {
    let content_type = headers.get(http::header::CONTENT_TYPE).map(HeaderValue::as_bytes);
    let Some(suffix) = content_type.and_then(|value| value.strip_prefix(b"application/grpc")) else { return false };
    matches!(suffix.trim_prefix(b"+proto"), [] | [b';', ..])
}

/// The compression of the peer's messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encoding {
    Identity,
    Gzip,
}

/// Parses `grpc-encoding`. The error is the name of an unsupported encoding.
pub fn encoding(headers: &HeaderMap) -> Result<Encoding, String> {
    match headers.get(GRPC_ENCODING).map(HeaderValue::as_bytes) {
        None | Some(b"identity") => Ok(Encoding::Identity),
        Some(b"gzip") => Ok(Encoding::Gzip),
        Some(other) => Err(String::from_utf8_lossy(other).into_owned()),
    }
}

/// Returns whether the peer's `grpc-accept-encoding` includes gzip.
pub fn accepts_gzip(headers: &HeaderMap) -> bool {
    headers
        .get_all(GRPC_ACCEPT_ENCODING)
        .iter()
        .any(|value| value.as_bytes().split(|byte| *byte == b',').any(|name| name.trim_ascii() == b"gzip"))
}

/// Extracts the custom metadata from `headers`. Skips `-bin` values that are not valid base64.
pub fn metadata(headers: &HeaderMap) -> Metadata {
    let mut metadata = Metadata::new();
    for (name, value) in headers {
        let name = name.as_str();
        if is_reserved(name) {
            continue;
        }
        if !name.ends_with("-bin") {
            metadata.push(name, value.as_bytes());
            continue;
        }
        for part in value.as_bytes().split(|byte| *byte == b',') {
            if let Some(bytes) = decode_base64(part.trim_ascii()) {
                metadata.push(name, bytes);
            }
        }
    }
    metadata
}

/// Decodes base64 that is fully padded or not padded at all. `BASE64` alone also accepts partial padding.
fn decode_base64(text: &[u8]) -> Option<Vec<u8>> {
    if text.ends_with(b"=") && !text.len().is_multiple_of(4) {
        return None;
    }
    BASE64.decode(text).ok()
}

/// Adds custom metadata to `headers`.
///
/// # Errors
/// Returns INVALID_ARGUMENT for a reserved name, or for a name or value that HTTP/2 cannot carry.
pub fn append_metadata(headers: &mut HeaderMap, metadata: &Metadata) -> Result<(), Status> {
    for (name, value) in metadata.iter() {
        let bad = |what: &str| Status::invalid_argument(format!("metadata {name:?} {what}"));
        if is_reserved(name) {
            return Err(bad("has a reserved name"));
        }
        let header = HeaderName::from_bytes(name.as_bytes()).map_err(|_| bad("has an invalid name"))?;
        let value = if name.ends_with("-bin") {
            HeaderValue::try_from(BASE64.encode(value))
        } else {
            HeaderValue::from_bytes(value)
        };
        headers
            .try_append(header, value.map_err(|_| bad("has an invalid value"))?)
            .map_err(|_| bad("exceeds the header limit"))?;
    }
    Ok(())
}

/// Returns whether `name` belongs to HTTP/2 or gRPC rather than to custom metadata.
fn is_reserved(name: &str) -> bool {
    name.starts_with("grpc-")
        || matches!(
            name,
            "content-type"
                | "te"
                | "user-agent"
                | "content-length"
                | "accept-encoding"
                | "connection"
                | "host"
                | "date"
        )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(name: &'static str, value: &'static str) -> HeaderMap {
        let mut headers = HeaderMap::new();
        headers.insert(name, HeaderValue::from_static(value));
        headers
    }

    #[test]
    fn content_types_of_stock_clients_are_grpc_and_others_are_not() {
        for good in ["application/grpc", "application/grpc+proto", "application/grpc;charset=utf-8"] {
            assert!(is_grpc(&with("content-type", good)), "{good}");
        }
        for bad in ["application/grpc-web", "application/grpc+json", "application/json", "text/plain", ""] {
            assert!(!is_grpc(&with("content-type", bad)), "{bad}");
        }
        assert!(!is_grpc(&HeaderMap::new()));
    }

    #[test]
    fn encodings_are_parsed() {
        assert_eq!(encoding(&HeaderMap::new()), Ok(Encoding::Identity));
        assert_eq!(encoding(&with("grpc-encoding", "gzip")), Ok(Encoding::Gzip));
        assert_eq!(encoding(&with("grpc-encoding", "snappy")), Err("snappy".to_string()));
        assert!(accepts_gzip(&with("grpc-accept-encoding", "identity, deflate, gzip")));
        assert!(!accepts_gzip(&with("grpc-accept-encoding", "identity,xgzip")));
    }

    #[test]
    fn metadata_round_trips_through_headers() {
        let mut metadata = Metadata::new();
        metadata.push("tikv-forwarded-host", "127.0.0.1:20160");
        metadata.push("trace-bin", vec![0, 255, 10]);
        metadata.push("twice", "a");
        metadata.push("twice", "b");
        let mut headers = with("content-type", "application/grpc");
        headers.insert("grpc-timeout", HeaderValue::from_static("1S"));
        append_metadata(&mut headers, &metadata).expect("all are valid");
        let back = super::metadata(&headers);
        let sorted = |metadata: &Metadata| {
            let mut pairs: Vec<_> = metadata.iter().map(|(n, v)| (n.to_string(), v.to_vec())).collect();
            pairs.sort();
            pairs
        };
        assert_eq!(sorted(&back), sorted(&metadata));
    }

    #[test]
    fn base64_is_decoded_with_full_padding_or_none() {
        for (plain, padded) in [("", ""), ("f", "Zg=="), ("fo", "Zm8="), ("foo", "Zm9v"), ("foob", "Zm9vYg==")] {
            let unpadded = padded.trim_end_matches('=');
            assert_eq!(BASE64.encode(plain), unpadded);
            for text in [padded, unpadded] {
                assert_eq!(decode_base64(text.as_bytes()), Some(plain.into()), "{text}");
            }
        }
        assert_eq!(decode_base64(b"Zh"), Some(b"f".into()), "trailing bits are ignored");
        for bad in ["A", "AA*A", "====", "Zg=", "Z g=", "Z===", "Zm9v====", "Zg==Zg==", "Zg=A", "-_-_"] {
            assert_eq!(decode_base64(bad.as_bytes()), None, "{bad}");
        }
    }

    #[test]
    fn invalid_metadata_is_rejected() {
        for (name, value) in [("grpc-timeout", "1S"), ("te", "x"), ("with space", "x"), ("line", "a\nb")] {
            let mut metadata = Metadata::new();
            metadata.push(name, value);
            assert!(append_metadata(&mut HeaderMap::new(), &metadata).is_err(), "{name}");
        }
    }
}
