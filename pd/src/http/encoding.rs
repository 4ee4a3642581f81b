//! URL queries, keys, sizes and times in the formats of PD's REST API.

use base::UnixTime;
use bytes::Bytes;
pub(super) use net::input::Query;

/// Returns a key parameter, decoded from hex if the query has `format=hex`. Returns `None` for invalid hex.
pub(super) fn query_key(query: &Query, name: &str) -> Option<Bytes> {
    let bytes = query.bytes(name).unwrap_or_default();
    if query.text("format") == Some("hex") { unhex(bytes) } else { Some(Bytes::copy_from_slice(bytes)) }
}

/// Decodes percent escapes, and `+` as a space if `plus` is set. Malformed escapes are kept literally.
pub(super) fn unescape(text: &str, plus: bool) -> Vec<u8> {
    let text = if plus { &text.replace('+', " ") } else { text };
    percent_encoding::percent_decode_str(text).collect()
}

/// Decodes a segment of a path.
pub(super) fn segment_text(segment: &str) -> String {
    String::from_utf8_lossy(&unescape(segment, false)).into_owned()
}

/// Decodes hex digits of either case.
pub(super) fn unhex(digits: &[u8]) -> Option<Bytes> {
    hex::decode(digits).ok().map(Bytes::from)
}

/// Formats a time in UTC with nine fractional digits, such as `2026-08-05T12:00:00.000000001Z`.
pub(super) fn rfc3339(time: UnixTime) -> String {
    let time = jiff::Timestamp::from_nanosecond(time.0.into()).expect("u64 nanoseconds end in the year 2554");
    format!("{time:.9}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::byte_size::byte_size;
    use pd_core::schedule::duration;
    use std::time::Duration;

    #[test]
    fn sizes_and_times_match_pd_formats() {
        let sizes =
            [(0, "0B"), (1023, "1023B"), (1536, "1.5KiB"), (100 << 30, "100GiB"), (1_979_120_929_996, "1.8TiB")];
        for (bytes, text) in sizes {
            assert_eq!(byte_size(bytes), text);
        }
        assert_eq!(duration::print(Duration::from_nanos(3_723_500_000_000)), "1h2m3.5s");
        assert_eq!(duration::print(Duration::ZERO), "0s");
        assert_eq!(rfc3339(UnixTime(951_782_400_000_000_001)), "2000-02-29T00:00:00.000000001Z");
        assert_eq!(rfc3339(UnixTime(0)), "1970-01-01T00:00:00.000000000Z");
        assert_eq!(rfc3339(UnixTime(u64::MAX)), "2554-07-21T23:34:33.709551615Z");
    }

    #[test]
    fn queries_decode_percent_escapes_and_hex_keys() {
        let query = Query::parse("key=%00a+%2B%zz&format=&empty&n=12");
        assert_eq!(query.bytes("key"), Some(&b"\0a +%zz"[..]));
        assert_eq!((query.text("n"), query.bytes("empty"), query.bytes("none")), (Some("12"), Some(&b""[..]), None));
        assert_eq!(query_key(&Query::parse("format=hex&key=7A00fF"), "key"), Some(Bytes::from_static(b"z\0\xff")));
        assert_eq!(query_key(&Query::parse("format=hex&key=7A0"), "key"), None);
        assert_eq!(unescape("a+b%", false), b"a+b%");
        assert_eq!(unescape("%%41%+1%fF%4", true), b"%A% 1\xff%4");
    }
}
