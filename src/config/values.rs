//! Value formats, as serde `with` modules. Each accepts a TOML value or the string of an environment variable.

use std::collections::BTreeMap;
use std::convert::identity;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use jiff::SpanRelativeTo;
use jiff::fmt::friendly::SpanParser;
use serde::de::value::StringDeserializer;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use toml::Value;

/// Longer durations are clamped to a century, so that adding one to a clock cannot overflow.
const DURATION_MAX: Duration = Duration::from_secs(100 * 365 * 24 * 3600);

/// Values of `server.grpc-compression-type`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum GrpcCompression {
    /// Responses are not compressed.
    None,
    /// Responses are compressed for clients that accept gzip.
    Gzip,
    /// Accepted for TiKV's files, but responses are not compressed.
    Deflate,
}

/// Values of `basalt.bottommost-compression`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SstCompression {
    /// Faster reads.
    Lz4,
    /// Smaller files.
    Zstd,
}

/// Values of `basalt.log-sync`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogSyncMode {
    /// A probe at start-up selects the mode.
    Auto,
    /// Each write is followed by `fdatasync`.
    Fdatasync,
    /// Log files are opened with `O_DSYNC`.
    Dsync,
}

/// Parses a size such as `256MiB` or `1.5GB`. All units are binary, as in TiKV.
pub(crate) fn parse_size(text: &str) -> Result<u64> {
    // parse-size rounds up at the first digit that does not fit a `u64`, and panics if it already holds `u64::MAX`.
    let digits: String = text.chars().filter(char::is_ascii_digit).collect();
    let excess = digits.trim_start_matches('0').strip_prefix(&u64::MAX.to_string());
    ensure!(excess.is_none_or(|excess| excess < "5"), "`{text}` has too many digits");
    match parse_size::Config::new().with_binary().parse_size(normalize_spaces(text)) {
        Ok(bytes) => Ok(bytes),
        Err(parse_size::Error::PosOverflow) => bail!("`{text}` is too large"),
        Err(_) => bail!("`{text}` is not a size; write it like 512KiB, 256MiB or 1.5GB"),
    }
}

/// Parses a duration such as `500ms`, `1h30m` or `7d`, and rounds it up to whole milliseconds.
pub(crate) fn parse_duration(text: &str) -> Result<Duration> {
    let (parser, input) = (SpanParser::new(), normalize_spaces(text));
    // Only a `Span` accepts days, but its range is smaller than a `Duration`'s.
    let with_days = |_| parser.parse_span(&input)?.to_duration(SpanRelativeTo::days_are_24_hours())?.try_into();
    let Ok(duration) = parser.parse_unsigned_duration(&input).or_else(with_days) else {
        bail!("`{text}` is not a duration; write it like 500ms, 10s, 1h30m or 7d");
    };
    Ok(Duration::from_millis(duration.min(DURATION_MAX).as_nanos().div_ceil(1_000_000) as u64))
}

fn normalize_spaces(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Formats a size in MiB if it is a whole number of them, and otherwise in bytes.
pub(super) fn format_size(bytes: u64) -> String {
    if bytes.is_multiple_of(1 << 20) { format!("{}MiB", bytes >> 20) } else { format!("{bytes}B") }
}

fn to_string(value: &Value) -> Result<String> {
    value.as_str().map(str::to_owned).with_context(|| format!("expected a string in quotes, found {value}"))
}

fn to_integer(value: &Value) -> Result<u64> {
    let integer = match value {
        Value::String(text) => text.trim().parse().ok(),
        other => other.as_integer().and_then(|integer| integer.try_into().ok()),
    };
    integer.with_context(|| format!("expected a non-negative integer, found {value}"))
}

fn to_number(value: &Value) -> Result<f64> {
    let number = match value {
        Value::String(text) => text.trim().parse().ok(),
        other => other.as_float().or(other.as_integer().map(|integer| integer as f64)),
    };
    number.filter(|number| number.is_finite()).with_context(|| format!("expected a number, found {value}"))
}

fn to_ratio(value: &Value) -> Result<f64> {
    let ratio = to_number(value).ok().filter(|number| (0.0..=1.0).contains(number));
    ratio.with_context(|| format!("expected a number from 0 to 1, found {value}"))
}

pub(super) fn to_size(value: &Value) -> Result<u64> {
    value.as_str().map_or_else(|| to_integer(value), parse_size)
}

fn to_duration(value: &Value) -> Result<Duration> {
    value
        .as_str()
        .map_or_else(|| bail!("{value} is not a duration; write it like \"500ms\" or \"10s\""), parse_duration)
}

fn to_duration_or_millis(value: &Value) -> Result<Duration> {
    match value.as_integer() {
        Some(millis) => parse_duration(&format!("{millis}ms")),
        None => to_duration(value),
    }
}

pub(super) fn to_boolean(value: &Value) -> Result<bool> {
    let boolean = value.as_bool().or_else(|| value.as_str()?.trim().to_ascii_lowercase().parse().ok());
    boolean.with_context(|| format!("expected true or false, found {value}"))
}

/// Accepts an array of strings, or one string with commas.
fn to_list(value: &Value) -> Result<Vec<String>> {
    match value {
        Value::Array(items) => items.iter().map(to_string).collect(),
        Value::String(items) => Ok(items.split(',').map(|item| item.trim().into()).collect()),
        other => bail!("expected a list of strings, found {other}"),
    }
}

/// Accepts `host:port`, a URL, or nothing.
fn to_address(value: &Value) -> Result<String> {
    let text = to_string(value)?.trim().to_owned();
    if !text.is_empty() {
        super::address::split(&text)?;
    }
    Ok(text)
}

fn to_addresses(value: &Value) -> Result<Vec<String>> {
    let items = to_list(value)?.into_iter().filter(|item| !item.is_empty());
    items.map(|item| to_address(&Value::String(item))).collect()
}

fn to_table(value: &Value) -> Result<BTreeMap<String, String>> {
    let table =
        value.as_table().with_context(|| format!("expected a table like {{ zone = \"east\" }}, found {value}"))?;
    table.iter().map(|(name, value)| Ok((name.clone(), to_string(value)?))).collect()
}

/// Defines a serde `with` module. `read` converts a TOML value, and `write` returns the value to serialize. The field
/// may have the type `$type` or `Option<$type>`.
macro_rules! format_module {
    ($name:ident: $type:ty, read: $read:expr, write: $write:expr) => {
        pub(super) mod $name {
            use super::*;

            pub(in crate::config) fn deserialize<'de, D, T>(deserializer: D) -> Result<T, D::Error>
            where
                D: Deserializer<'de>,
                T: From<$type>,
            {
                let read: fn(&Value) -> Result<$type> = $read;
                read(&Value::deserialize(deserializer)?).map(T::from).map_err(serde::de::Error::custom)
            }

            pub(in crate::config) fn serialize<S, T>(field: &T, serializer: S) -> Result<S::Ok, S::Error>
            where
                S: Serializer,
                T: Clone + Into<Option<$type>>,
            {
                field.clone().into().map($write).serialize(serializer)
            }
        }
    };
}

format_module!(integer: u64, read: to_integer, write: identity);
format_module!(number: f64, read: to_number, write: identity);
format_module!(ratio: f64, read: to_ratio, write: identity);
format_module!(size: u64, read: to_size, write: format_size);
format_module!(size_in_kib: u64, read: to_size, write: |bytes| format!("{}KiB", bytes >> 10));
format_module!(size_in_bytes: u64, read: to_size, write: |bytes| format!("{bytes}B"));
format_module!(duration: Duration, read: to_duration, write: |duration| format!("{}ms", duration.as_millis()));
format_module!(duration_or_millis: Duration, read: to_duration_or_millis, write: |wait| format!("{}ms", wait.as_millis()));
format_module!(boolean: bool, read: to_boolean, write: identity);
format_module!(string: String, read: to_string, write: identity);
format_module!(path: PathBuf, read: |value| to_string(value).map(PathBuf::from), write: |path| path.display().to_string());
format_module!(address: String, read: to_address, write: identity);
format_module!(addresses: Vec<String>, read: to_addresses, write: identity);
format_module!(list: Vec<String>, read: to_list, write: identity);
format_module!(table: BTreeMap<String, String>, read: to_table, write: identity);

/// A size for which 0 selects the default, as in TiKV.
pub(super) mod size_or_auto {
    pub(in crate::config) use super::size::serialize;
    use super::*;

    pub(in crate::config) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<u64>, D::Error> {
        size::deserialize(deserializer).map(|bytes: u64| (bytes > 0).then_some(bytes))
    }
}

/// An enum variant, by name only and in any case: figment would also accept its index.
pub(super) mod choice {
    use super::*;

    pub(in crate::config) fn deserialize<'de, D, T>(deserializer: D) -> Result<T, D::Error>
    where
        D: Deserializer<'de>,
        T: Deserialize<'de>,
    {
        let name: String = string::deserialize(deserializer)?;
        let name = StringDeserializer::<serde::de::value::Error>::new(name.trim().to_ascii_lowercase());
        T::deserialize(name).map_err(serde::de::Error::custom)
    }

    pub(in crate::config) fn serialize<S: Serializer>(
        field: &impl Serialize,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        field.serialize(serializer)
    }
}
