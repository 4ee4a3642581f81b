//! The values of keys, from TOML or from the text of an environment variable.

use std::time::Duration;

use engine::rocks::Compression;
use toml::Value;

/// Longer times are cut to this, a century, so that they can be added to a clock.
const SPAN_MAX: Duration = Duration::from_secs(100 * 365 * 24 * 3600);

/// A number of bytes: an integer, or text such as `"256MiB"`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bytes(pub u64);

/// A time: text such as `"10s"`, `"100ms"`, `"1m"`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span(pub Duration);

impl std::str::FromStr for Bytes {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        let text = text.trim();
        let digits = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
        let number: u64 = text[..digits].parse().map_err(|_| format!("`{text}` is not a number of bytes"))?;
        let shift = match text[digits..].trim() {
            "" | "B" => 0,
            "K" | "KB" | "KiB" => 10,
            "M" | "MB" | "MiB" => 20,
            "G" | "GB" | "GiB" => 30,
            "T" | "TB" | "TiB" => 40,
            unit => return Err(format!("`{unit}` is no unit of bytes; try KiB, MiB or GiB")),
        };
        number.checked_mul(1 << shift).map(Bytes).ok_or_else(|| format!("`{text}` is too large"))
    }
}

impl std::str::FromStr for Span {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        let text = text.trim();
        let digits = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
        let number: u64 = text[..digits].parse().map_err(|_| format!("`{text}` is not a time"))?;
        let millis = match text[digits..].trim() {
            "ms" => 1,
            "s" => 1000,
            "m" => 60_000,
            "h" => 3_600_000,
            unit => return Err(format!("`{unit}` is no unit of time; try ms, s, m or h")),
        };
        number
            .checked_mul(millis)
            .map(|millis| Span(Duration::from_millis(millis)))
            .ok_or_else(|| format!("`{text}` is too long"))
    }
}

pub(super) fn number(key: &str, value: &Value) -> Result<u64, String> {
    let number = match value {
        Value::Integer(number) => u64::try_from(*number).ok(),
        Value::String(text) => text.parse().ok(),
        _ => None,
    };
    number.ok_or_else(|| format!("{key} must be a whole number, not {value}"))
}

pub(super) fn bytes(key: &str, value: &Value) -> Result<u64, String> {
    match value {
        Value::String(text) => text.parse().map(|Bytes(bytes)| bytes).map_err(|error| format!("{key}: {error}")),
        other => number(key, other),
    }
}

pub(super) fn size(key: &str, value: &Value) -> Result<usize, String> {
    Ok(usize::try_from(bytes(key, value)?).unwrap_or(usize::MAX))
}

pub(super) fn span(key: &str, value: &Value) -> Result<Duration, String> {
    let text = text(key, value)?;
    text.parse().map(|Span(span)| span.min(SPAN_MAX)).map_err(|error| format!("{key}: {error}"))
}

pub(super) fn flag(key: &str, value: &Value) -> Result<bool, String> {
    match value {
        Value::Boolean(flag) => Ok(*flag),
        Value::String(text) => text.parse().map_err(|_| format!("{key} must be true or false, not `{text}`")),
        other => Err(format!("{key} must be true or false, not {other}")),
    }
}

pub(super) fn text(key: &str, value: &Value) -> Result<String, String> {
    value.as_str().map(str::to_string).ok_or_else(|| format!("{key} must be text, not {value}"))
}

pub(super) fn sst_compression(key: &str, value: &Value) -> Result<Compression, String> {
    match text(key, value)?.as_str() {
        "lz4" => Ok(Compression::Lz4),
        "zstd" => Ok(Compression::Zstd),
        other => Err(format!("{key} is `{other}`; use lz4 or zstd")),
    }
}

/// A list; from the environment, with commas.
pub(super) fn names(key: &str, value: &Value) -> Result<Vec<String>, String> {
    match value {
        Value::Array(names) => names.iter().map(|name| text(key, name)).collect(),
        Value::String(names) => Ok(names.split(',').map(|name| name.trim().into()).collect()),
        other => Err(format!("{key} must be a list of names, not {other}")),
    }
}

pub(super) fn compression(key: &str, value: &Value) -> Result<bool, String> {
    match text(key, value)?.as_str() {
        "none" => Ok(false),
        "gzip" => Ok(true),
        other => Err(format!("{key} is `{other}`; Basalt knows none and gzip")),
    }
}

pub(super) fn labels(key: &str, value: &Value) -> Result<Vec<(String, String)>, String> {
    let table = value.as_table().ok_or_else(|| format!("{key} must be a table"))?;
    table.iter().map(|(name, value)| Ok((name.clone(), text(name, value)?))).collect()
}

/// A size for which 0 asks for the default, as in TiKV.
pub(super) fn bytes_or_default(key: &str, value: &Value) -> Result<Option<u64>, String> {
    Ok(Some(bytes(key, value)?).filter(|bytes| *bytes > 0))
}

/// A size as it is written in a configuration.
pub(super) fn show(bytes: u64) -> String {
    if bytes.is_multiple_of(1 << 20) { format!("{}MiB", bytes >> 20) } else { format!("{bytes}B") }
}
